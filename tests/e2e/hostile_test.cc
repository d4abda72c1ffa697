// Attacks a four-peer run with thousands of unauthenticated connections. The test parameter is their number.
#include <arpa/inet.h>
#include <gtest/gtest.h>
#include <netinet/in.h>
#include <openssl/ssl.h>
#include <sys/socket.h>

#include <deque>
#include <fstream>
#include <random>

#include "tests/e2e/command.h"
#include "transports/tcp/shared_port.h"
#include "transports/tcp/stream.h"

namespace gossamer::e2e::hostile_test {
namespace {

// Returns the TLS ClientHello of a peer with `key`, as an eavesdropper could record it.
std::string first_message(const std::string& key) {
  gossamer::tcp::Tls tls(key);
  SSL* const ssl = ::SSL_new(tls.context().native_handle());
  BIO* const written = ::BIO_new(::BIO_s_mem());
  ::SSL_set_bio(ssl, ::BIO_new(::BIO_s_mem()), written);
  ::SSL_connect(ssl);
  char* bytes = nullptr;
  const long size = BIO_get_mem_data(written, &bytes);
  std::string message(bytes, static_cast<std::size_t>(size));
  ::SSL_free(ssl);
  return message;
}

// Opens idle, malformed and replayed connections, and keeps the most recent ones open.
class Attacker {
 public:
  Attacker(const std::set<std::string>& addresses, const std::string& key) : recorded_(first_message(key)) {
    for (const std::string& address : addresses)
      ports_.push_back(
          static_cast<std::uint16_t>(std::stoi(address.substr(address.find(':') + 1), nullptr, 16)));
  }
  ~Attacker() {
    while (!open_.empty()) close_oldest();
  }

  bool connect(int number) {
    const int fd = ::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    open_.push_back(fd);
    // Vary the source address, because a single one would run out of ephemeral ports.
    sockaddr_in from{}, to{};
    from.sin_family = to.sin_family = AF_INET;
    from.sin_addr.s_addr = htonl(INADDR_LOOPBACK + 1 + static_cast<unsigned>(number) % 250);
    to.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    to.sin_port = htons(ports_[static_cast<std::size_t>(number) % ports_.size()]);
    if (::bind(fd, reinterpret_cast<const sockaddr*>(&from), sizeof from) != 0 ||
        ::connect(fd, reinterpret_cast<const sockaddr*>(&to), sizeof to) != 0)
      return false;
    // Half of the connections claim to carry payloads.
    const std::string bytes =
        std::string(random_() % 2, static_cast<char>(SharedPort::kPreamble)) + hostile();
    (void)!::send(fd, bytes.data(), bytes.size(), MSG_NOSIGNAL);
    // Trickle a byte into a random open connection, as in a slowloris attack.
    const std::size_t slow = random_() % open_.size();
    (void)!::send(open_[slow], "\x01", 1, MSG_NOSIGNAL | MSG_DONTWAIT);
    if (open_.size() > 300) close_oldest();
    return true;
  }

 private:
  std::string hostile() {
    std::string garbage(random_() % 3000, ' ');
    for (char& byte : garbage) byte = static_cast<char>(random_());
    switch (random_() % 6) {
      case 0: return "";
      case 1: return garbage;
      case 2: return recorded_.substr(0, random_() % recorded_.size());
      case 3: return recorded_ + garbage;
      case 4: return first_message(std::string(64, 'b'));
      default: return "GSC1" + garbage;
    }
  }
  void close_oldest() {
    const linger at_once{1, 0};
    if (random_() % 4 != 0) ::setsockopt(open_.front(), SOL_SOCKET, SO_LINGER, &at_once, sizeof at_once);
    ::close(open_.front());
    open_.pop_front();
  }

  const std::string recorded_;
  std::vector<std::uint16_t> ports_;
  std::deque<int> open_;
  std::minstd_rand random_{1};
};

// Returns the peak resident memory of a process in KiB.
long peak(pid_t pid) {
  std::ifstream status("/proc/" + std::to_string(pid) + "/status");
  for (std::string word; status >> word;)
    if (long size = 0; word == "VmHWM:" && status >> size) return size;
  return 0;
}

class Hostile : public testing::TestWithParam<int> {};

TEST_P(Hostile, ConnectionsDoNotAffectTraining) {
  const Scratch scratch;
  const std::string key(64, 'a');
  // Training outlasts the attack at 500 connections per second, with 15 s to spare for a loaded machine.
  const std::string file = scratch.file("run.yaml",
                                        "algorithm: d-psgd\n"
                                        "topology: {family: ring, peers: 4}\n"
                                        "trainer: {task: quadratic, dimension: 1000, steps: " +
                                            std::to_string(GetParam() / 5 + 1500) + "}\n");
  const auto models = [&](const std::string& out) {
    std::string bytes = contents(scratch / out + "/model.safetensors");
    for (int peer = 0; peer < 4; ++peer)
      bytes += contents(scratch / out + "/model-" + std::to_string(peer) + ".safetensors");
    return bytes;
  };
  ASSERT_EQ(gossamer(run_args(file, scratch / "baseline", {"transport={backend: tcp}"}), scratch).code, 0);

  const std::string key_file = scratch.file("key", key);
  std::filesystem::permissions(key_file, std::filesystem::perms::owner_read);
  const std::string out = scratch / "attacked";
  Process run(run_args(file, out, {"trainer.min_step_time=10 ms", "report.interval_steps=1"}), scratch,
              {{"GOSSAMER_KEY_FILE", key_file}});
  ASSERT_TRUE(eventually(kTimeout, [&] {
    const auto names = names_in(out);
    return std::count(names.begin(), names.end(), "peer-3.jsonl") == 1;
  })) << run.err();
  std::vector<long> before;
  for (std::size_t rank = 0; rank < 4; ++rank) before.push_back(peak(peer_process(out, rank)));
  {
    Attacker attacker(listening(out), key);
    for (int number = 0; number < GetParam(); ++number)
      ASSERT_TRUE(attacker.connect(number)) << "connection " << number << ": " << run.err();
  }
  for (std::size_t rank = 0; rank < 4; ++rank) {
    const long more = peak(peer_process(out, rank)) - before[rank];
    std::cout << "peer " << rank << " needed " << more << " KiB more\n";
    EXPECT_LT(more, 64 << 10);
  }
  const ProcessResult result = run.wait(kTimeout * 10);
  EXPECT_EQ(result.code, 0) << result.err;
  EXPECT_EQ(result.err.find("is gone"), std::string::npos) << result.err;
  std::cout << result.err.size() << " bytes of log in " << result.seconds << " s\n";
  EXPECT_LT(result.err.size(), 40'000 * (1 + result.seconds / 60)) << result.err.substr(0, 10'000);
  EXPECT_TRUE(models("attacked") == models("baseline"));
}

INSTANTIATE_TEST_SUITE_P(, Hostile, testing::Values(3000, 100'000),
                         [](const auto& info) { return std::to_string(info.param); });

}  // namespace
}  // namespace gossamer::e2e::hostile_test
