// Tests for the key file, authenticated peers and unauthenticated clients.
#include <fcntl.h>
#include <sys/stat.h>
#include <sys/wait.h>

#include <cstdlib>
#include <filesystem>
#include <fstream>

#include "runtime/control/key.h"
#include "runtime/control/net/printable.h"
#include "runtime/control/net/warnings.h"
#include "runtime/control/rendezvous/rendezvous_state.h"
#include "tests/runtime/control/fixture.h"
#include "tests/runtime/control/raw_client.h"
#include "transports/tcp/unauthenticated.h"

namespace gossamer::key_test {
namespace {

using namespace control;

// ---- Key file

class KeyFile : public testing::Test {
 protected:
  KeyFile() {
    ::unsetenv("GOSSAMER_KEY_FILE");
    ::unsetenv("XDG_CONFIG_HOME");
    ::setenv("HOME", home_.c_str(), 1);
  }
  ~KeyFile() override { std::filesystem::remove_all(home_); }
  std::string write(const std::string& text, int mode) const {
    std::ofstream(home_ + "/key") << text;
    ::chmod((home_ + "/key").c_str(), mode);
    return home_ + "/key";
  }

  std::string home_ = [] {
    std::string directory = testing::TempDir() + "/gossamer-key-XXXXXX";
    return ::mkdtemp(directory.data()) == nullptr ? std::string("nowhere") : directory;
  }();
};

TEST_F(KeyFile, ConcurrentCreationYieldsOneKey) {
  int together[2], results[2];
  ASSERT_EQ(::pipe(together), 0);
  ASSERT_EQ(::pipe(results), 0);
  constexpr int kProcesses = 16;
  for (int i = 0; i < kProcesses; ++i) {
    if (::fork() != 0) continue;
    char go = 0;
    ::close(together[1]);
    (void)!::read(together[0], &go, 1);
    const auto key = load_or_create_key();
    const std::string secret = key ? key->secret : std::string(64, '?');
    ::_exit(::write(results[1], secret.data(), secret.size()) == 64 ? 0 : 1);
  }
  ::close(together[0]);
  ::close(together[1]);
  for (int i = 0; i < kProcesses; ++i) ::wait(nullptr);
  const auto key = load_key();
  ASSERT_TRUE(key) << key.error().message;
  EXPECT_EQ(key->file, home_ + "/.config/gossamer/key");
  for (int i = 0; i < kProcesses; ++i) {
    std::string secret(64, ' ');
    ASSERT_EQ(::read(results[0], secret.data(), 64), 64);
    EXPECT_EQ(secret, key->secret);
  }
  struct stat info {};
  ASSERT_EQ(::stat(key->file.c_str(), &info), 0);
  EXPECT_EQ(info.st_mode & 07777, 0600u);
  EXPECT_EQ(std::distance(std::filesystem::directory_iterator(home_ + "/.config/gossamer"), {}), 1)
      << "temporary files must be removed";
  for (const int fd : {results[0], results[1]}) ::close(fd);
}

TEST_F(KeyFile, HonoursEnvironment) {
  ::setenv("XDG_CONFIG_HOME", (home_ + "/settings").c_str(), 1);
  const auto made = load_or_create_key();
  ASSERT_TRUE(made) << made.error().message;
  EXPECT_EQ(made->file, home_ + "/settings/gossamer/key");
  const std::string file = write(std::string(64, 'a') + "\n", 0600);
  ::setenv("GOSSAMER_KEY_FILE", file.c_str(), 1);
  EXPECT_EQ(load_key()->secret, std::string(64, 'a'));
  ::setenv("GOSSAMER_KEY_FILE", (home_ + "/other").c_str(), 1);
  EXPECT_EQ(load_or_create_key().error().code, Errc::not_found) << "a misspelt path must not create a key";
  ::unsetenv("GOSSAMER_KEY_FILE");
}

TEST_F(KeyFile, RejectsInsecureOrMalformedFile) {
  ::setenv("GOSSAMER_KEY_FILE", (home_ + "/key").c_str(), 1);
  for (const int mode : {0640, 0604, 0602}) {
    write(std::string(64, 'a'), mode);
    const auto key = load_key();
    ASSERT_FALSE(key);
    EXPECT_EQ(key.error().code, Errc::invalid_argument);
    EXPECT_NE(key.error().message.find("chmod 600 " + home_ + "/key"), std::string::npos)
        << key.error().message;
  }
  for (const std::string& text :
       {std::string(), std::string("secret"), std::string(64, 'g'), std::string(65, 'a')}) {
    write(text, 0600);
    const auto key = load_key();
    ASSERT_FALSE(key) << text;
    EXPECT_EQ(key.error().code, Errc::invalid_argument);
    EXPECT_NE(key.error().message.find("openssl rand -hex 32"), std::string::npos) << key.error().message;
  }
  ::unsetenv("GOSSAMER_KEY_FILE");
}

TEST_F(KeyFile, LoadDoesNotCreate) {
  const auto key = load_key();
  ASSERT_FALSE(key);
  EXPECT_EQ(key.error().code, Errc::not_found);
  EXPECT_EQ(key.error().message,
            "no key file at " + home_ +
                "/.config/gossamer/key: copy it from the host of rank 0, or set GOSSAMER_KEY_FILE");
  EXPECT_TRUE(std::filesystem::is_empty(home_));
}

TEST_F(KeyFile, RequiresWritableHome) {
  for (const char* home : {"", "/dev/null", "/proc"}) {
    ::setenv("HOME", home, 1);
    const auto key = load_or_create_key();
    ASSERT_FALSE(key) << home;
    EXPECT_EQ(key.error().code, Errc::unsupported) << key.error().message;
    EXPECT_NE(key.error().message.find("GOSSAMER_KEY_FILE"), std::string::npos) << key.error().message;
  }
}

// ---- Peers

const Key kKey{std::string(64, 'a'), "/home/a/key"};
const Key kOther{std::string(64, 'b'), "/home/b/key"};

void keyed(ControlOptions& options) { options.key = kKey; }

TEST(Keyed, JoinsSendsAndLeaves) {
  Peers run(5, keyed);
  in_parallel(5, [&](std::size_t i) { EXPECT_TRUE(barrier(run[i], 0, 5)); });
  const std::string model(20 << 20, 'x');
  ASSERT_TRUE(run[3].send(1, "model", std::string(model)));
  const auto messages = run[1].receive("model", kTestTimeout);
  ASSERT_EQ(messages.size(), 1u);
  EXPECT_EQ(messages[0].bytes, model);
  run.leave();
  EXPECT_EQ(run.log.problems(), 0u);
}

TEST(Keyed, KilledPeerRejoins) {
  Peers run(4, [](ControlOptions& options) {
    keyed(options);
    elastic(options);
  });
  run.kill(2);
  EXPECT_EQ(EventHistory(run[0]).until("-2.1"), "-2.1");
  const auto back = run.restart(2, 3);
  ASSERT_TRUE(back) << back.error().message;
  EXPECT_EQ(back->peers[2].incarnation, 2u);
  expect_all_connected(run);
  run.leave();
}

// The keys of the coordinator and the client, and a fragment of the client's expected error.
struct Difference {
  const char* label;
  Key coordinator, client;
  const char* expected;
};
void PrintTo(const Difference& difference, std::ostream* out) { *out << difference.label; }

class DifferentKeys : public testing::TestWithParam<Difference> {};

TEST_P(DifferentKeys, FailOnlyTheClient) {
  Log log = Log::silent();
  const auto start = [&](PeerId rank, const std::string& rendezvous, const Key& key) {
    ControlOptions options = test_options(2, rank, rendezvous);
    options.join_timeout = 1h;
    options.key = key;
    return *Control::start(std::move(options), log);
  };
  const auto first = start(0, "", GetParam().coordinator);
  std::thread coordinator([&] { EXPECT_TRUE(first->join("")); });
  start(1, first->address(), GetParam().client)->decline("this would end the run");
  const auto rejected = start(1, first->address(), GetParam().client)->join("");
  ASSERT_FALSE(rejected);
  EXPECT_EQ(rejected.error().code, Errc::version);
  EXPECT_NE(rejected.error().message.find(GetParam().expected), std::string::npos)
      << rejected.error().message;
  EXPECT_NE(rejected.error().message.find("GOSSAMER_KEY_FILE"), std::string::npos)
      << rejected.error().message;
  EXPECT_TRUE(start(1, first->address(), GetParam().coordinator)->join(""));
  coordinator.join();
}

INSTANTIATE_TEST_SUITE_P(
    All, DifferentKeys,
    testing::Values(Difference{"Another", kKey, kOther, "this peer uses /home/b/key"},
                    Difference{"ClientWithoutKey", kKey, {}, "the client has none"},
                    Difference{"CoordinatorWithoutKey", {}, kKey, "has a different key or none"}),
    [](const auto& info) { return info.param.label; });

// ---- Unauthenticated clients

std::string valid_join(std::size_t peers) {
  const ControlOptions options = test_options(peers, 1);
  wire::Frame frame;
  wire::Join& join = *frame.mutable_join();
  join.set_protocol(kProtocolVersion);
  join.set_software_version(options.software_version);
  join.set_run_hash(options.run_hash);
  join.set_peers(static_cast<std::uint32_t>(peers));
  join.set_rank(1);
  join.set_control_port(1);
  join.set_instance(1);
  return encode(frame);
}

TEST(Keyed, RevealsNothingWithoutKey) {
  Peers run(3, keyed);
  for (const std::string& bytes :
       {valid_join(3), std::string("GET / HTTP/1.1\r\n\r\n"), std::string(4096, '\xa5')}) {
    RawClient client(run[0].address());
    client.send(bytes);
    const wire::Rejection rejection = client.rejection();
    EXPECT_EQ(rejection.code(), wire::Rejection::KEY);
    EXPECT_EQ(rejection.reason(), "this run requires a key, but the client has none; set GOSSAMER_KEY_FILE");
  }
  RawClient client(run[0].address());
  client.send(std::string("\x16\x03\x01\x00\x04\x02\x00\x00\x00", 9));  // a ServerHello
  EXPECT_LE(client.read_all().size(), 7u) << "expected only a TLS alert";
  in_parallel(3, [&](std::size_t i) {
    EXPECT_TRUE(barrier(run[i], 0, 3));
    EXPECT_TRUE(run[i].deaths().empty());
  });
}

// The process at the rendezvous address presents a certificate instead of the key.
TEST(Keyed, RejectsCertificate) {
  namespace ssl = boost::asio::ssl;
  ssl::context context(ssl::context::tlsv13);
  const std::unique_ptr<EVP_PKEY, decltype(&EVP_PKEY_free)> pair(::EVP_EC_gen("P-256"), ::EVP_PKEY_free);
  const std::unique_ptr<X509, decltype(&X509_free)> certificate(::X509_new(), ::X509_free);
  ::X509_gmtime_adj(X509_getm_notBefore(certificate.get()), 0);
  ::X509_gmtime_adj(X509_getm_notAfter(certificate.get()), 3600);
  ::X509_set_pubkey(certificate.get(), pair.get());
  ASSERT_GT(::X509_sign(certificate.get(), pair.get(), ::EVP_sha256()), 0);
  ASSERT_EQ(::SSL_CTX_use_certificate(context.native_handle(), certificate.get()), 1);
  ASSERT_EQ(::SSL_CTX_use_PrivateKey(context.native_handle(), pair.get()), 1);

  boost::asio::io_context io;
  boost::asio::ip::tcp::acceptor acceptor(io, {boost::asio::ip::address_v4::loopback(), 0});
  std::thread impostor([&] {
    ssl::stream<boost::asio::ip::tcp::socket> stream(acceptor.accept(), context);
    boost::system::error_code error;
    stream.handshake(ssl::stream_base::server, error);
    char byte = 0;
    EXPECT_EQ(stream.read_some(boost::asio::buffer(&byte, 1), error), 0u) << "the client sent data";
  });
  Log log = Log::silent();
  ControlOptions options =
      test_options(2, 1, "127.0.0.1:" + std::to_string(acceptor.local_endpoint().port()));
  keyed(options);
  const auto roster = (*Control::start(options, log))->join("");
  impostor.join();
  ASSERT_FALSE(roster);
  EXPECT_EQ(roster.error().code, Errc::version) << roster.error().message;
}

// Opens 600 idle connections, half of which send a few bytes. The parameter enables the key.
class Idle : public testing::TestWithParam<bool> {};

TEST_P(Idle, ConnectionsDoNotBlockPeers) {
  Log log = Log::silent();
  const auto options = [&](PeerId rank, const std::string& rendezvous) {
    ControlOptions all = test_options(3, rank, rendezvous);
    if (GetParam()) keyed(all);
    return all;
  };
  const auto first = *Control::start(options(0, ""), log);
  std::thread coordinator([&] { EXPECT_TRUE(first->join("")); });
  std::vector<std::unique_ptr<RawClient>> clients;
  for (int i = 0; i < 600; ++i) {
    clients.push_back(std::make_unique<RawClient>(first->address()));
    if (i % 2 == 0) clients.back()->send(GetParam() ? "\x16\x03\x01" : "GSC1");
  }
  in_parallel(2, [&](std::size_t i) {
    const auto control = *Control::start(options(static_cast<PeerId>(i + 1), first->address()), log);
    const auto roster = control->join("");
    EXPECT_TRUE(roster) << roster.error().message;
    EXPECT_TRUE(control->leave(kTestTimeout));
  });
  coordinator.join();
  EXPECT_LT(log.problems(), 60u) << "warnings must be rate limited";
}

INSTANTIATE_TEST_SUITE_P(All, Idle, testing::Bool(),
                         [](const auto& info) { return info.param ? "WithAKey" : "WithoutAKey"; });

TEST(UnauthenticatedConnections, TheClientWithTheMostLosesItsOldest) {
  const auto dropped = [](std::initializer_list<const char*> texts) {
    std::vector<boost::asio::ip::address> remotes;
    for (const char* text : texts) remotes.push_back(boost::asio::ip::make_address(text));
    return ::gossamer::tcp::connection_to_drop(remotes);
  };
  EXPECT_EQ(dropped({"192.0.2.3", "192.0.2.1", "192.0.2.2"}), 0u);
  EXPECT_EQ(dropped({"192.0.2.1", "192.0.2.9", "192.0.2.2", "192.0.2.9"}), 1u);
  EXPECT_EQ(dropped({"::ffff:192.0.2.1", "::ffff:192.0.2.9", "::ffff:192.0.2.9"}), 1u);
  EXPECT_EQ(dropped({"2001:db8:0:1::1", "2001:db8:0:2::1", "2001:db8:0:2::2"}), 1u);
}

TEST(RateLimitedWarnings, SuppressesExcess) {
  Log log = Log::silent();
  RateLimitedWarnings warnings(log);
  for (int i = 0; i < 100'000; ++i) warnings.add("rejected a connection");
  warnings.flush(true);
  EXPECT_EQ(log.problems(), 17u);
}

TEST(Printable, EscapesControlCharacters) {
  EXPECT_EQ(printable("n3\n\x1b[2J\x7f"), "n3\\x0a\\x1b[2J\\x7f");
  EXPECT_EQ(printable("Zürich \xc2\x9b"
                      "31m"),
            "Zürich \\x9b31m");
  EXPECT_LT(printable(std::string(1 << 20, 'x')).size(), 10'000u);
  wire::Frame frame;
  frame.mutable_join()->set_host("a\rb");
  make_printable(frame);
  EXPECT_EQ(frame.join().host(), "a\\x0db");
  frame.mutable_hello()->set_rank(1);
  make_printable(frame);
  EXPECT_FALSE(frame.hello().has_arrival());
}

}  // namespace
}  // namespace gossamer::key_test
