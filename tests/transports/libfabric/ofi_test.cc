// Tests specific to the libfabric backend.
#include "transports/libfabric/ofi.h"

#include <dlfcn.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <set>
#include <string>

#include "tests/transports/fabric_harness.h"
#include "tests/transports/libfabric/fake_efa.h"
#include "transports/libfabric/ofi_provider.h"

namespace gossamer::testing::ofi_test {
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

// Loaded before the first test, so that it takes the place of libfabric.so.1.
FakeEfa& efa = *reinterpret_cast<decltype(&fake_efa)>(::dlsym(::dlopen(FAKE_EFA, RTLD_NOW), "fake_efa"))();

// Host memory that poses as a device, so that the provider behind the fake EFA can access it.
struct CountingDevice final : DeviceMemory {
  // Completes each copy at once.
  struct Queue final : CopyQueue {
    explicit Queue(DeviceMemory& device) : device(device) {}
    Result<> start(const std::byte* from, std::byte* to, std::size_t size,
                   std::shared_ptr<const void>) override {
      ++started;
      return device.copy(from, to, size);
    }
    Ticket last() override { return started; }
    Result<bool> is_complete(Ticket) override { return true; }
    void wait() override {}

    DeviceMemory& device;
    Ticket started = 0;
  };

  int device() const override { return 0; }
  std::string name() const override { return "counting device"; }
  Result<std::byte*> allocate(std::size_t size) override { return new std::byte[size](); }
  void release(std::byte* memory) override { delete[] memory; }
  Result<> copy(const std::byte* from, std::byte* to, std::size_t size) override {
    ++copies;
    std::memcpy(to, from, size);
    return {};
  }
  std::unique_ptr<CopyQueue> make_queue() override { return std::make_unique<Queue>(*this); }
  Result<> flush_remote_writes() override {
    ++flushes;
    return {};
  }
  Dmabuf export_dmabuf(MemoryView memory) override {
    return {FileDescriptor(exports ? ::dup(STDERR_FILENO) : -1),
            reinterpret_cast<std::uintptr_t>(memory.data) % 4096};
  }

  bool exports = true;
  int copies = 0, flushes = 0;
};

class Efa : public ::testing::Test {
 protected:
  static constexpr std::size_t kSize = 4 << 20;

  void SetUp() override { efa = {.provider = "efa"}; }
  void TearDown() override { efa = {}; }

  Result<std::unique_ptr<Fabric>> make(DevicePath path, const char* adapters = "rdmap0,rdmap1") {
    return make_ofi({.interface = adapters, .use_shared_memory = false, .device = {device_, path}});
  }
  // Puts kSize bytes from one device region into another, and returns the route.
  std::string transfer(DevicePath path, const char* receiving_adapters = "rdmap0,rdmap1") {
    Side sender{make(path).value(), {}}, receiver{make(path, receiving_adapters).value(), {}};
    efa.bytes_written = {};  // do not count the start-up probes
    device_->copies = device_->flushes = 0;
    const auto source = sender.fabric->allocate_device(kSize).value();
    const auto sink = receiver.fabric->allocate_device(kSize).value();
    const auto link = sender.fabric->connect(receiver.fabric->address()).value();
    const auto target = link->open(sink->remote()).value();
    fill({source->memory().data, kSize}, 1);
    EXPECT_EQ(link->put({.source = source.get(), .size = kSize, .target = target.get()}), Errc::ok);
    EXPECT_TRUE(wait_until({&sender, &receiver}, [&] { return !receiver.events.notifications.empty(); }));
    EXPECT_EQ(first_difference({sink->memory().data, kSize}, 1), kSize);
    EXPECT_TRUE(wait_until({&sender, &receiver}, [&] { return !sender.events.completions.empty(); }));
    EXPECT_LE(efa.messages, 3u) << "two hellos and the notification";
    const bool waits = efa.has_wait_descriptor && efa.provider != "efa";  // EFA's would stay readable
    EXPECT_THAT(sender.fabric->description(),
                ::testing::HasSubstr(waits ? "waits on the provider's descriptor" : "polls"));
    EXPECT_TRUE(efa.registers_whole_pages);
    return describe(sender.fabric->routes().at(0));
  }

  const std::shared_ptr<CountingDevice> device_ = std::make_shared<CountingDevice>();
};

TEST_F(Efa, StripesDeviceMemoryOverAdapters) {
  efa.has_peermem = false;
  EXPECT_EQ(transfer(DevicePath::direct),
            "efa on rdmap0+rdmap1, one-sided writes, directly from device memory");
  EXPECT_THAT(efa.bytes_written, ::testing::Each(kSize / 2));
  EXPECT_TRUE(efa.uses_device_rdma);
  EXPECT_FALSE(efa.cuda_api_permitted);
  EXPECT_GT(efa.dmabuf_registrations, 0u);
  EXPECT_EQ(device_->copies, 0);
  EXPECT_EQ(device_->flushes, 1);
}

TEST_F(Efa, UsesPeermemAndCommonAdapters) {
  device_->exports = false;
  EXPECT_EQ(transfer(DevicePath::automatic, "rdmap1"),
            "efa on rdmap0, one-sided writes, directly from device memory");
  EXPECT_THAT(efa.bytes_written, ::testing::ElementsAre(kSize, 0));
}

TEST_F(Efa, StagesWholePutsWithoutGpuDirect) {
  efa.has_gpudirect = false;
  EXPECT_THAT(transfer(DevicePath::automatic), ::testing::EndsWith("rdmap0 has no GPUDirect RDMA access"));
  EXPECT_THAT(efa.bytes_written, ::testing::Each(kSize / 2));
  EXPECT_EQ(device_->copies, 2);
  EXPECT_THAT(make(DevicePath::direct).error().message, ::testing::HasSubstr("no GPUDirect RDMA access"));
}

TEST_F(Efa, NamesCauseOfFailedRegistration) {
  efa.has_peermem = device_->exports = false;
  const auto error = [&] { return make(DevicePath::direct).error().message; };
  EXPECT_THAT(error(), ::testing::HasSubstr("bytes of device memory: Bad address (14)"));
  EXPECT_THAT(error(), ::testing::Not(::testing::HasSubstr("--with-cuda")));
  EXPECT_THAT(error(), ::testing::Not(::testing::HasSubstr("ulimit")));
  efa.is_built_with_cuda = false;
  EXPECT_THAT(error(), ::testing::HasSubstr("was not configured --with-cuda"));
  ::setenv("FI_HMEM", "system", 1);
  EXPECT_THAT(error(), ::testing::HasSubstr("FI_HMEM does not list cuda"));
  ::unsetenv("FI_HMEM");
}

TEST_F(Efa, DirectFailsIfPeerStages) {
  const auto sender = make(DevicePath::direct).value(), receiver = make(DevicePath::staged).value();
  const auto sink = receiver->allocate_device(kSize).value();
  const auto target = sender->connect(receiver->address()).value()->open(sink->remote());
  ASSERT_FALSE(target);
  EXPECT_THAT(target.error().message, ::testing::HasSubstr("the peer's libfabric cannot access"));
}

TEST_F(Efa, IsPreferredToProvidersWithMoreFeatures) {
  for (const std::string provider : {"efa", "cxi"}) {
    for (const bool is_listed_first : {true, false}) {
      efa = {.provider = provider, .is_listed_first = is_listed_first};
      const auto fabric = make_ofi().value();
      EXPECT_THAT(fabric->description(), ::testing::HasSubstr(" " + provider + ", protocol"));
      EXPECT_EQ(fabric->tcp_fallback_cause(), "");
    }
  }
  efa = {};
  EXPECT_THAT(make_ofi().value()->description(), ::testing::HasSubstr(" tcp"));
}

TEST_F(Efa, SlingshotGetsNoDmabuf) {
  efa.provider = "cxi";
  EXPECT_EQ(transfer(DevicePath::direct),
            "cxi on rdmap0+rdmap1, one-sided writes, directly from device memory");
}

TEST_F(Efa, DmabufCanBeDisabled) {
  ::setenv("FI_HMEM_CUDA_USE_DMABUF", "0", 1);
  EXPECT_THAT(transfer(DevicePath::direct), ::testing::EndsWith("directly from device memory"));
  ::unsetenv("FI_HMEM_CUDA_USE_DMABUF");
  EXPECT_EQ(efa.dmabuf_registrations, 0u);
}

TEST_F(Efa, StagesIfTheProbeDoesNotArrive) {
  efa.truncates_writes = true;
  EXPECT_THAT(make(DevicePath::direct).error().message,
              ::testing::HasSubstr("through rdmap0 failed (the data did not arrive"));
  EXPECT_THAT(make(DevicePath::automatic).value()->description(),
              ::testing::HasSubstr("staged through host memory"));
}

TEST_F(Efa, PollsQueueWithoutDescriptor) {
  efa.provider = "cxi";
  efa.has_wait_descriptor = false;
  EXPECT_THAT(transfer(DevicePath::direct), ::testing::EndsWith("directly from device memory"));
}

TEST_F(Efa, AcceptsCompletionsOutOfOrder) {
  constexpr int kMessages = 200;  // more than there are receive buffers
  efa.reverses_completions = true;
  Side sender{make(DevicePath::staged).value(), {}}, receiver{make(DevicePath::staged).value(), {}};
  const auto link = sender.fabric->connect(receiver.fabric->address()).value();
  for (int i = 0; i < kMessages; ++i) ASSERT_EQ(link->notify(as_notification(i)), Errc::ok);
  const auto& arrived = receiver.events.notifications;
  ASSERT_TRUE(wait_until({&sender, &receiver},
                         [&] { return arrived.size() == kMessages || !sender.events.down.empty(); }));
  ASSERT_THAT(sender.events.down, ::testing::IsEmpty());
  for (int i = 0; i < kMessages; ++i)
    EXPECT_TRUE(std::ranges::equal(arrived[static_cast<std::size_t>(i)].bytes(), as_notification(i))) << i;
  EXPECT_GT(efa.reversals, 0u);
}

TEST_F(Efa, LostMessageTakesTheLinkDown) {
  Side sender{make(DevicePath::staged).value(), {}}, receiver{make(DevicePath::staged).value(), {}};
  const auto link = sender.fabric->connect(receiver.fabric->address()).value();
  ASSERT_EQ(link->notify(as_notification(0)), Errc::ok);
  // Each side sends a hello.
  ASSERT_TRUE(wait_until({&sender, &receiver},
                         [&] { return receiver.events.notifications.size() == 1 && efa.messages == 3; }));
  efa.reverses_completions = efa.loses_next_message = true;
  for (int i = 1; i <= 2; ++i) ASSERT_EQ(link->notify(as_notification(i)), Errc::ok);
  EXPECT_TRUE(wait_until({&sender, &receiver}, [&] { return !sender.events.down.empty(); }));
  EXPECT_EQ(receiver.events.notifications.size(), 1u);
}

TEST_F(Efa, RejectsMissingAdapter) {
  const auto fabric = make(DevicePath::staged, "rdmap0,rdmap7");
  ASSERT_FALSE(fabric);
  EXPECT_EQ(fabric.error().code, Errc::invalid_argument);
}

}  // namespace
}  // namespace gossamer::testing::ofi_test
