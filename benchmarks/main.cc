// `gossamer-bench`: benchmarks for developers. It is not installed; see benchmarks/README.md.
#include <fmt/format.h>

#include <algorithm>
#include <atomic>
#include <cmath>
#include <cstring>
#include <nlohmann/json.hpp>

#include "base/clock.h"
#include "benchmarks/device_measure.h"
#include "benchmarks/rendezvous.h"
#include "cli/command_line.h"
#include "kernels/cuda/cuda.h"
#include "kernels/parallel.h"

namespace gossamer {
namespace {

struct Flags {
  std::size_t elements = 25'000'000, threads = 1, repetitions = 9;
  std::string only, implementation;
  bool json = false;
};

using ShowRow = std::function<void(const KernelRow&)>;

// The top 1 % by magnitude, with the standard library.
void select_by_sorting(const KernelVectors& v) {
  std::ranges::transform(v.x, v.scratch.begin(), [](float x) { return std::abs(x); });
  const auto last = v.scratch.begin() + static_cast<std::ptrdiff_t>(v.x.size() / 100);
  std::ranges::nth_element(v.scratch, last, std::greater<>());
  std::ranges::copy_if(v.x, v.out.begin(), [&](float x) { return std::abs(x) > *last; });
}

Result<> measure_host(const Flags& flags, const Kernels* kernels, const ShowRow& show) {
  const std::size_t n = flags.elements;
  AlignedBuffer<float> x(n), y(n), z(n), out(n), scratch(n), zeros(n);
  AlignedBuffer<std::byte> payload(KernelVectors::payload_capacity(n));
  const KernelVectors v{x.span(), y.span(), z.span(), out.span(), scratch.span(), payload.span()};
  std::uint64_t seed = 0;
  for (const std::span<float> values : {v.x, v.y, v.z}) fill_normal(values, ++seed);
  const std::unique_ptr<Stream> stream =
      flags.threads == 1 ? std::make_unique<Stream>() : std::make_unique<ThreadedStream>(flags.threads);

  std::vector<KernelCase> cases;
  add_vector_cases(*stream, v, &cases);
  add_step_cases(*stream, v, &cases);
  add_one_bit_cases(*stream, v, &cases);
  for (const NamedCodec& named : measured_codecs()) {
    GOSSAMER_TRY_ASSIGN(auto codec, make_compressor(named.options, kernels));
    const std::size_t encoder = cases.size();
    add_codec_cases(named.name, std::move(codec), named.options, *stream, v, &cases);
    if (named.options.codec != CodecId::top_k) continue;
    cases[encoder].baseline = "std::nth_element";
    cases[encoder].run_baseline = [&] { return select_by_sorting(v), Result<>(); };
  }

  // The limits share no code with the kernels, so a kernel change cannot move them. Each thread gets one
  // range, because memcpy() uses non-temporal stores only for large ones.
  const auto in_parallel = [&](auto pass) {
    return [&, pass] { return parallel_for(*stream, n, n / flags.threads + 1, pass), Result<>(); };
  };
  std::atomic<const void*> found = nullptr;  // keeps the compiler from removing the search
  const KernelCase copy{
      .name = "memcpy", .bytes = 8, .run = in_parallel([&](std::size_t begin, std::size_t end) {
                                      std::memcpy(out.data() + begin, x.data() + begin, 4 * (end - begin));
                                    })};
  const KernelCase read{
      .name = "memchr", .bytes = 4, .run = in_parallel([&](std::size_t begin, std::size_t end) {
                                      found = std::memchr(zeros.data() + begin, 1, 4 * (end - begin));
                                    })};
  const KernelTimer time = [](const std::function<Result<>()>& work) {
    const Time start = SteadyClock().now();
    return work().transform([&] { return seconds(SteadyClock().now() - start); });
  };
  for (const KernelCase& entry : cases) {
    if (entry.name.find(flags.only) == std::string::npos) continue;
    std::ranges::fill(v.out, 0.0f);  // decoders add to it
    GOSSAMER_TRY(
        measure_case(entry, entry.read_bound ? read : copy, n, flags.repetitions, time).transform(show));
  }
  return {};
}

Result<> measure(const Flags& flags, const ShowRow& show) {
  if (flags.implementation.empty()) return measure_host(flags, &best_kernels(), show);
  if (flags.implementation == "cuda") {
    if (flags.threads > 1)
      return fail(Errc::invalid_argument, "--threads applies only to the CPU; remove it");
    GOSSAMER_TRY_ASSIGN(const auto stream, make_cuda_stream(0));
    return measure_device(*stream, {flags.elements, flags.repetitions, flags.only}, show);
  }
  std::string names = "cuda";
  for (const Kernels* kernels : all_kernels()) {
    if (kernels->name == flags.implementation) return measure_host(flags, kernels, show);
    names += fmt::format(", {}", kernels->name);
  }
  return fail(Errc::invalid_argument, fmt::format("--implementation {} is not available; choose one of {}",
                                                  flags.implementation, names));
}

void print_row(const KernelRow& row) {
  fmt::print("{:<40} {:>9.3f} ms {:>7.1f} GB/s  {:>5.2f} of {} ({:.1f} GB/s)  {}\n", row.name,
             row.seconds * 1e3, row.bytes / row.seconds / 1e9, row.ratio, row.limit,
             row.limit_bytes_per_second / 1e9,
             row.baseline.empty() ? "" : fmt::format("{:.1f} x {}", row.speedup, row.baseline));
  std::fflush(stdout);
}

}  // namespace

NLOHMANN_DEFINE_TYPE_NON_INTRUSIVE(KernelRow, name, elements, seconds, bytes, limit, limit_bytes_per_second,
                                   ratio, baseline, speedup)

}  // namespace gossamer

int main(int argc, char** argv) {
  using namespace gossamer;
  Flags flags;
  const auto count = [](const char* name, std::size_t* value, const char* help) {
    return Argument{.name = name, .value = value, .help = help, .type = "N", .min = 1};
  };
  const Command kernels{
      .name = "kernels",
      .help = "Benchmark codecs and vector kernels against memory bandwidth",
      .arguments = {count("--elements", &flags.elements, "Vector length; default 25000000"),
                    count("--threads", &flags.threads, "Number of CPU threads; default 1"),
                    count("--repeat", &flags.repetitions, "Number of measurements; default 9"),
                    {"--only", &flags.only, "Run only the kernels whose name contains this text"},
                    {"--implementation", &flags.implementation,
                     "One of scalar, AVX2, ..., cuda; default: the best one for this CPU", "NAME"},
                    {"--json", &flags.json, "Print one JSON object per line"}},
      .run = [&] {
        const auto done = measure(flags, [&](const KernelRow& row) {
          flags.json ? fmt::print("{}\n", nlohmann::json(row).dump()) : print_row(row);
        });
        return done ? 0 : reject("gossamer-bench", done.error());
      }};
  return run_program({.name = "gossamer-bench",
                      .help = "Benchmarks for developers",
                      .commands = {kernels, rendezvous_command()}},
                     argc, argv);
}
