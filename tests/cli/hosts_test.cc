#include "cli/hosts.h"

#include <fcntl.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include "base/file.h"
#include "tests/base/temp_dir.h"

namespace gossamer::hosts_test {
namespace {

// Returns the hosts and their peer counts ("n1 4, n2 4"), or the error message.
std::string hosts_in(const std::string& text, std::optional<std::size_t> peers = {}, std::size_t all = 0) {
  auto hosts = parse_hosts(text, &peers);
  if (!hosts) return hosts.error().message;
  distribute_peers(*hosts, peers.value_or(all));
  std::string reported;
  for (const Host& host : *hosts)
    reported += (reported.empty() ? "" : ", ") + host.name + " " + std::to_string(host.peers);
  return reported;
}

TEST(Hosts, ParsesList) {
  EXPECT_EQ(hosts_in("n1:4,me@n2:2"), "n1 4, me@n2 2");
  EXPECT_EQ(hosts_in("10.0.0.1:1,[fe80::1]:3"), "10.0.0.1 1, fe80::1 3");
  EXPECT_EQ(hosts_in("n1,n2,fe80::1", {}, 8), "n1 3, n2 3, fe80::1 2");
  EXPECT_EQ(hosts_in("n[1-2]:4,m1:1"), "n1 4, n2 4, m1 1");
  EXPECT_EQ(hosts_in("n1,n2,n3", 2), "n1 1, n2 1") << "no more hosts than peers";
}

TEST(Hosts, ParsesHostfile) {
  const test::TempDir directory;
  const std::string file = directory / "machines";
  ASSERT_TRUE(write_file_atomically(
      file, std::string_view("# the first rack\nn1 slots=4 max_slots=8\n\nn2:2  # half of it\nn3 slots=1")));
  EXPECT_EQ(hosts_in(file), "n1 4, n2 2, n3 1");
}

TEST(Hosts, ReadsHostfilesOnlyAsUtf8) {
  using namespace std::string_view_literals;
  const test::TempDir directory;
  const std::string file = directory / "machines";
  ASSERT_TRUE(write_file_atomically(file, "\uFEFFn1 slots=4\r\nn2 slots=2\r"sv));
  EXPECT_EQ(hosts_in(file), "n1 4, n2 2");
  ASSERT_TRUE(write_file_atomically(file, "\xFF\xFEn\0\x31\0"sv));
  EXPECT_THAT(hosts_in(file), testing::HasSubstr("UTF-16"));
}

TEST(Hosts, RejectsTooManyHosts) {
  EXPECT_THAT(hosts_in("a[1-60000]\nb[1-60000]"), testing::HasSubstr("limit of 100000 hosts"));
}

TEST(Hosts, MergesRepeatedNames) {
  EXPECT_EQ(hosts_in("n1,n1,n1,n2", 4), "n1 3, n2 1");
  EXPECT_EQ(hosts_in("n1,n2,n1,n2", 8), "n1 4, n2 4");
  EXPECT_EQ(hosts_in("n1:1,n2:2,n1:3"), "n1 4, n2 2");
}

TEST(Hosts, RejectsInvalidEntries) {
  for (const char* wrong :
       {"n1:0", "n1:four", "-oProxyCommand=touch", ":4", "n1:4000000", "n[2-1]", "n[1", "n1 2"})
    EXPECT_THAT(hosts_in(wrong), testing::HasSubstr("expected HOST or HOST:PEERS, e.g. n1:4")) << wrong;
  EXPECT_THAT(hosts_in(","), testing::HasSubstr("no hosts found in `,`"));
  EXPECT_THAT(hosts_in("n1:4,n2"), testing::HasSubstr("for all hosts or for none; n2 has none"));
  EXPECT_THAT(hosts_in("n1:4,n2:4", 6), testing::HasSubstr("--hosts specifies 8 peers but --peers is 6"));
}

TEST(Hosts, AreRestoredOnResume) {
  const test::TempDir directory;
  const auto again = [&](std::optional<std::size_t> peers) {
    auto hosts = load_hosts(directory.path(), &peers);
    if (!hosts) return hosts.error().message;
    if (!hosts->empty()) distribute_peers(*hosts, *peers);
    return to_text(*hosts);
  };
  EXPECT_EQ(again({}), "");
  ASSERT_TRUE(save_hosts(directory.path(), {{"n1", 3}, {"fe80::1", 1}}));
  EXPECT_EQ(again({}), " on n1 (0 to 2), fe80::1 (3)");
  EXPECT_EQ(again(2), " on n1 (0), fe80::1 (1)") << "--peers";
  ASSERT_TRUE(save_hosts(directory.path(), {}));
  EXPECT_EQ(again({}), "") << "a local run clears the saved hosts";
}

TEST(LaunchRequest, ProbeReplyIsOneLineAndRejectsOtherOutput) {
  const ProbeReply reply{"10.0.0.1", 10, 65535, "id\n\xff", {0, ~std::uint64_t{0}}};
  const std::string line = format_probe_reply(reply);
  EXPECT_EQ(line.find('\n'), std::string::npos);
  const auto parsed = parse_probe_reply(line);
  ASSERT_TRUE(parsed) << parsed.error().message;
  EXPECT_EQ(parsed->address, reply.address);
  EXPECT_EQ(parsed->rendezvous_port, reply.rendezvous_port);
  EXPECT_EQ(parsed->master_port, reply.master_port);
  EXPECT_EQ(parsed->machine_id, reply.machine_id);
  EXPECT_EQ(parsed->file_hashes, reply.file_hashes);
  for (const char* other : {"", "logout", "0", "ff", "1001"}) EXPECT_FALSE(parse_probe_reply(other)) << other;
}

TEST(LaunchRequest, RoundTrips) {
  const LaunchRequest request{.kind = LaunchRequest::Kind::launch,
                              .environment = {{"NAME", "not UTF-8: \xff\n"}},
                              .arguments = {{"a", ""}, {"b"}},
                              .ranks = {7, 9},
                              .policy = {.elastic = true, .stop_timeout = std::chrono::seconds(3)}};
  int ends[2];
  ASSERT_EQ(::pipe(ends), 0);
  ASSERT_TRUE(write_all(ends[1], pack(request) + "next", "pipe"));
  const auto read = read_launch_request(ends[0]);
  ASSERT_TRUE(read) << read.error().message;
  EXPECT_EQ(pack(*read), pack(request));
  EXPECT_EQ(read->environment, request.environment);
  EXPECT_EQ(read->arguments, request.arguments);
  EXPECT_EQ(read->ranks, request.ranks);
  EXPECT_EQ(read->policy.stop_timeout, request.policy.stop_timeout);
  char rest[8];
  EXPECT_EQ(::read(ends[0], rest, sizeof rest), 4) << "trailing bytes must not be consumed";
  ASSERT_TRUE(write_all(ends[1], "0.0.1 5\n", "pipe"));
  EXPECT_EQ(read_launch_request(ends[0]).error().code, Errc::version);
  ::close(ends[1]);
  EXPECT_FALSE(read_launch_request(ends[0])) << "end of input";
  ::close(ends[0]);
}

}  // namespace
}  // namespace gossamer::hosts_test
