#include "benchmarks/transport_references.h"

#include <poll.h>

#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <cstring>
#include <memory>
#include <sstream>
#include <vector>

#include "base/reserved_port.h"
#include "benchmarks/bare_libfabric.h"
#include "benchmarks/figures.h"
#include "benchmarks/talk.h"

namespace gossamer::bench {
namespace {

constexpr int kDeadline_s = 60;

// A port that was free a moment ago.
Result<std::string> free_port() {
  return reserve_port().map([](const ReservedPort& port) { return std::to_string(port.number); });
}

// Starts a server and retries the client until it connects. Returns the numeric fields of the client's last
// output line that has at least `min_count` of them.
Result<std::vector<double>> last_numbers(const std::vector<std::string>& server_words,
                                         const std::vector<std::string>& words,
                                         const std::vector<std::string>& environment, std::size_t least) {
  auto started = Program::start(server_words, environment);
  if (!started && started.error().code == Errc::unsupported)
    return fail(
        Errc::unsupported,
        words.front() + " is not installed (Debian packages: ucx-utils, libfabric-bin)");
  GOSSAMER_TRY_ASSIGN(const Program server, std::move(started));
  for (int attempt = 0;; ++attempt) {
    pollfd none{-1, 0, 0};
    (void)::poll(&none, 1, 100);  // give the server time to listen
    GOSSAMER_TRY_ASSIGN(Program client, Program::start(words, environment));
    const auto text = client.output(kDeadline_s);
    if (!text && text.error().code == Errc::io && attempt < 20) continue;  // not listening yet
    if (!text) return fail(text.error().code, text.error().message);
    std::istringstream lines(*text);
    std::vector<double> all;
    for (std::string line; std::getline(lines, line);) {
      if (line.find('|') != std::string::npos) continue;  // a heading
      std::vector<double> numbers;
      std::istringstream in(line);
      for (std::string word; in >> word;) {
        const std::size_t digit = word.front() == '=' ? 1 : 0;
        char* end = nullptr;
        const double number = std::strtod(word.c_str() + digit, &end);
        if (end != word.c_str() + digit) numbers.push_back(number);
      }
      if (numbers.size() >= least) all = std::move(numbers);
    }
    if (all.empty()) return fail(Errc::io, words.front() + " produced unexpected output: " + *text);
    return all;
  }
}

// Median bandwidth of copy(), which copies `workload.size` bytes, in bytes per second.
template <class Copy>
Result<double> copy_bandwidth(Amount amount, Copy&& copy) {
  std::vector<double> times;
  // Enough copies that reading the clock does not matter.
  const std::size_t at_once =
      std::max<std::size_t>(1, (std::size_t{1} << 20) / std::max<std::size_t>(1, amount.size));
  for (std::size_t i = 0; i < amount.count; ++i) {
    const auto start = std::chrono::steady_clock::now();
    for (std::size_t k = 0; k < at_once; ++k) GOSSAMER_TRY(copy());
    times.push_back(std::chrono::duration<double>(std::chrono::steady_clock::now() - start).count());
  }
  return static_cast<double>(amount.size * at_once) / median(times);
}

}  // namespace

double memcpy_bandwidth(Amount amount) {
  std::vector<std::byte> from(amount.size, std::byte{1}), to(amount.size, std::byte{2});
  return *copy_bandwidth(amount, [&]() -> Result<> {
    std::memcpy(to.data(), from.data(), amount.size);
    asm volatile("" : : "r"(to.data()) : "memory");  // prevents dead-store elimination
    return {};
  });
}

Result<double> device_copy_bandwidth(DeviceMemory& device, Amount amount) {
  const auto release = [&device](std::byte* memory) { device.release(memory); };
  std::unique_ptr<std::byte, decltype(release)> from(nullptr, release), to(nullptr, release);
  for (auto* const side : {&from, &to}) {
    GOSSAMER_TRY_ASSIGN(std::byte* const memory, device.allocate(amount.size));
    side->reset(memory);
  }
  return copy_bandwidth(amount, [&] { return device.copy(from.get(), to.get(), amount.size); });
}

Result<double> ucx_perftest(const Wire& wire, const std::string& test, Amount amount) {
  const bool cuda = wire.fabric.ucx.device.memory != nullptr;
  if (cuda && !ucx_knows_cuda())
    return fail(Errc::unsupported, "ucx_perftest -m cuda: this UCX does not support CUDA memory; see `gossamer doctor`");
  GOSSAMER_TRY_ASSIGN(const std::string port, free_port());
  std::vector<std::string> environment = {"UCX_TLS=" + wire.ucx_tls, "UCX_LOG_LEVEL=fatal"};
  if (!wire.ucx_devices.empty()) environment.push_back("UCX_NET_DEVICES=" + wire.ucx_devices);
  std::vector<std::string> server = {"ucx_perftest", "-p", port}, client = server;
  const std::size_t warm_up = std::max<std::size_t>(1, amount.count / 8);
  client.insert(client.end(),
                {"127.0.0.1", "-t", test.substr(0, test.find(' ')), "-s", std::to_string(amount.size), "-n",
                 std::to_string(amount.count), "-w", std::to_string(warm_up), "-f"});
  if (test.ends_with(" -e"))
    for (auto* const side : {&server, &client}) side->push_back("-e");
  if (cuda) client.insert(client.end(), {"-m", "cuda,cuda"});
  // With -f the last line holds: iterations, the 50th percentile, average and overall time, average and
  // overall MB/s, ...
  const auto numbers = last_numbers(server, client, environment, 6);
  // ucx_perftest may lack CUDA support even if the library has it.
  if (!numbers && cuda) return fail(Errc::unsupported, "ucx_perftest -m cuda: " + numbers.error().message);
  GOSSAMER_TRY_ASSIGN(const auto all, numbers);
  return test.ends_with("_lat") ? all[1] : all[5] * (1 << 20);
}

Result<double> fi_pingpong(const Wire& wire, Amount amount) {
  GOSSAMER_TRY_ASSIGN(const std::string port, free_port());
  std::vector<std::string> words = {"fi_pingpong",
                                    "-e",
                                    "rdm",
                                    "-p",
                                    wire.bare_provider,
                                    "-I",
                                    std::to_string(amount.count),
                                    "-S",
                                    std::to_string(amount.size)};
  if (!wire.fabric.ofi.interface.empty()) words.insert(words.end(), {"-d", wire.fabric.ofi.interface});
  std::vector<std::string> server = words, client = words;
  server.insert(server.end(), {"-B", port});
  client.insert(client.end(), {"-P", port, bare_address(wire)});
  // Columns: bytes, sent, acknowledged, total, time, MB/s, one-way microseconds, ...
  GOSSAMER_TRY_ASSIGN(const auto all, last_numbers(server, client, {}, 7));
  return all[6];
}

}  // namespace gossamer::bench
