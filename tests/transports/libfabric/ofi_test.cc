// Tests specific to the libfabric backend.
#include "transports/libfabric/ofi.h"

#include <gtest/gtest.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <set>
#include <string>

#include "tests/transports/fabric_harness.h"
#include "transports/libfabric/ofi_provider.h"

namespace gossamer::testing {
namespace {

namespace fs = std::filesystem;

// The files of this process's endpoints. Their names are PROCESS:USER:COUNT, with a new count for each
// endpoint.
std::set<std::string> own_segments() {
  std::set<std::string> names;
  for (const auto& file : fs::directory_iterator("/dev/shm"))
    if (const std::string name = file.path().filename(); name.starts_with(std::to_string(::getpid()) + ':'))
      names.insert(name);
  return names;
}

Result<std::unique_ptr<Fabric>> make_shm() { return make_ofi({.provider = "shm"}); }

TEST(Ofi, ExplainsSocketProvider) {
  const std::string tcp = "tcp;ofi_rxm (eth0)", verbs = "verbs;ofi_rxm (mlx5_0)";
  EXPECT_EQ(ofi::explain_socket_provider("verbs;ofi_rxm", {verbs, tcp}), "");
  EXPECT_TRUE(ofi::explain_socket_provider("tcp;ofi_rxm", {verbs, tcp})
                  .starts_with("libfabric selected provider tcp;ofi_rxm although " + verbs));
  EXPECT_TRUE(ofi::explain_socket_provider("net", {tcp, "shm (shm)"})
                  .starts_with("libfabric has no usable RDMA provider"));
}

TEST(OfiShm, RemovesStaleFilesAfterPidReuse) {
  auto first = make_shm();
  if (!first) GTEST_SKIP() << first.error().message;
  const std::set<std::string> names = own_segments();
  if (names.empty()) GTEST_SKIP() << "this libfabric does not name shm files by PID";
  ASSERT_EQ(names.size(), 1u);
  const std::string name = *names.begin(), stem = name.substr(0, name.rfind(':') + 1);
  const int count = std::stoi(name.substr(stem.size()));
  // Imitate the files of two killed processes: a complete one, and one that was just created.
  const std::string whole = "/dev/shm/" + stem + std::to_string(count + 1),
                    empty_file = "/dev/shm/" + stem + std::to_string(count + 2);
  fs::copy_file("/dev/shm/" + name, whole);
  std::ofstream(empty_file).close();
  {
    auto second = make_shm(), third = make_shm();
    ASSERT_TRUE(second) << second.error().message;
    ASSERT_TRUE(third) << third.error().message;
    EXPECT_EQ(own_segments().size(), 3u) << "this libfabric uses other file names than the test expects";
    Side a{std::move(*second), {}}, b{std::move(*third), {}};
    auto link = a.fabric->connect(b.fabric->address());
    ASSERT_TRUE(link) << link.error().message;
    ASSERT_EQ((*link)->notify(as_notification(7)), Errc::ok);
    EXPECT_TRUE(wait_until({&a, &b}, [&] { return b.events.notifications.size() == 1; }));
  }
  EXPECT_EQ(own_segments().size(), 1u) << "an endpoint that is closed leaves no file";
}

}  // namespace
}  // namespace gossamer::testing
