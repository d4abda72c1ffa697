// Fabrics with device memory: the cases that the general suites do not cover.
#include <gtest/gtest.h>

#include <optional>

#include "tests/cuda/fake_cuda.h"
#include "tests/transports/fabric_fixture.h"
#include "transports/libfabric/ofi.h"
#include "transports/loopback.h"
#include "transports/ucx/ucx.h"

namespace gossamer::testing::fabric_device_test {
namespace {

class FabricDevice : public FabricFixture {
 protected:
  static std::unique_ptr<Region> allocate_host(Side& side, std::size_t size) {
    auto region = side.fabric->allocate(size);
    EXPECT_TRUE(region) << region.error().message;
    return std::move(*region);
  }
  bool is_fake() const { return GetParam().device == fake_cuda::device(); }

  // Puts the whole source region, and waits until it has arrived.
  static void exchange(Side& sender, Side& receiver, Link& link, const Region& source, const Region& sink,
                       std::uint64_t number) {
    const std::size_t size = source.memory().size;
    fill_region(source, 0, size, number);
    const auto target = open(link, sink.remote());
    ASSERT_EQ(put_with_retry(link,
                             {.source = &source,
                              .size = size,
                              .target = target.get(),
                              .notification = as_notification(number),
                              .token = number},
                             {&sender, &receiver}),
              Errc::ok);
    ASSERT_TRUE(wait_until({&sender, &receiver}, [&] {
      return !receiver.events.notifications.empty() && !sender.events.completions.empty();
    })) << size;
    EXPECT_EQ(from_notification<std::uint64_t>(receiver.events.notifications[0]), number);
    EXPECT_EQ(sender.events.completions[0].status, Errc::ok);
    EXPECT_EQ(first_mismatch(sink, 0, size, number), size) << size;
    sender.events.clear();
    receiver.events.clear();
  }
};

TEST_P(FabricDevice, PutsBetweenHostAndDevice) {
  Side sender = make_side(), receiver = make_side();
  EXPECT_TRUE(sender.fabric->limits().device_memory);
  EXPECT_NE(sender.fabric->description().find(GetParam().device->name()), std::string::npos)
      << sender.fabric->description();
  auto link = connect(sender, receiver);
  std::uint64_t number = 0;
  for (const std::size_t size :
       {std::size_t{1}, std::size_t{500}, std::size_t{8'191}, std::size_t{70'001}, std::size_t{3'000'001}}) {
    const auto of_device = allocate(sender, size), to_device = allocate(receiver, size);
    const auto of_host = allocate_host(sender, size), to_host = allocate_host(receiver, size);
    EXPECT_EQ(of_device->memory().kind, MemoryKind::cuda);
    EXPECT_EQ(of_host->memory().kind, MemoryKind::host);
    exchange(sender, receiver, *link, *of_host, *to_device, ++number);
    exchange(sender, receiver, *link, *of_device, *to_host, ++number);
    exchange(sender, receiver, *link, *of_device, *to_device, ++number);
    exchange(sender, receiver, *link, *of_host, *to_host, ++number);
  }
}

TEST_P(FabricDevice, UsesSharedMemoryWhereHostMemoryDoes) {
  Side sender = make_side(), receiver = make_side();
  const auto link = connect(sender, receiver);
  const auto on_host = allocate_host(receiver, 100'000), on_device = allocate(receiver, 100'000);
  const bool local = open(*link, on_host->remote())->mapped();
  exchange(sender, receiver, *link, *allocate(sender, 100'000), *on_device, 1);
  EXPECT_FALSE(open(*link, on_device->remote())->mapped());
  for (const FabricRoute& route : sender.fabric->routes())
    EXPECT_TRUE(route.direct || (route.transport == "shared memory") == local) << describe(route);
}

TEST_P(FabricDevice, NeverMapsDeviceMemory) {
  Side owner = make_side(), reader = make_side();
  const auto region = allocate(owner, 100'000);
  const auto sink = allocate_host(owner, 10), source = allocate_host(reader, 10);
  const auto link = connect(reader, owner);
  exchange(reader, owner, *link, *source, *sink, 1);  // waits until both sides are connected
  const auto mapping = link->map(region->remote());
  ASSERT_FALSE(mapping) << "reading it would be a segmentation fault";
  EXPECT_EQ(mapping.error().code, Errc::unsupported);
}

TEST_P(FabricDevice, FreesDeviceMemory) {
  if (!is_fake()) GTEST_SKIP() << "other processes use the GPU's memory, too";
  const std::size_t before = fake_cuda::bytes_in_use();
  {
    Side sender = make_side(), receiver = make_side();
    const auto source = allocate(sender, 100'000), sink = allocate(receiver, 100'000);
    EXPECT_GT(fake_cuda::bytes_in_use(), before);
    const auto link = connect(sender, receiver);
    exchange(sender, receiver, *link, *source, *sink, 1);
  }
  EXPECT_EQ(fake_cuda::bytes_in_use(), before);
  EXPECT_EQ(fake_cuda::counters().context_depth, 0u);
}

TEST_P(FabricDevice, ReadErrorSendsNothing) {
  if (!is_fake()) GTEST_SKIP() << "cannot inject faults into a real GPU";
  Side sender = make_side(), receiver = make_side();
  const auto link = connect(sender, receiver);
  const auto sink = allocate_host(receiver, 100'000);
  const auto target = open(*link, sink->remote());
  for (const std::size_t size : {std::size_t{100}, std::size_t{100'000}}) {
    const auto source = allocate(sender, size);
    exchange(sender, receiver, *link, *source, *sink, size);  // the device works
    const Put put{.source = source.get(),
                  .size = size,
                  .target = target.get(),
                  .notification = as_notification(size),
                  .token = 1};
    {
      const fake_cuda::FailingCopies broken;
      EXPECT_EQ(link->put(put), Errc::io);
    }
    EXPECT_NE(sender.fabric->description().find("unspecified launch failure"), std::string::npos)
        << sender.fabric->description();
    (void)wait_until(
        {&sender, &receiver}, [] { return false; }, std::chrono::milliseconds(20));
    EXPECT_TRUE(sender.events.empty() && receiver.events.empty());
    exchange(sender, receiver, *link, *source, *sink, size + 1);  // the device works again
  }
}

TEST_P(FabricDevice, WriteErrorBreaksLink) {
  if (!is_fake()) GTEST_SKIP() << "cannot inject faults into a real GPU";
  for (const std::size_t size : {std::size_t{100}, std::size_t{100'000}}) {
    Side sender = make_side(), receiver = make_side();
    const auto link = connect(sender, receiver);
    const auto source = allocate_host(sender, size), sink = allocate(receiver, size);
    exchange(sender, receiver, *link, *source, *sink, 1);
    const auto target = open(*link, sink->remote());
    const fake_cuda::FailingCopies broken;
    const Errc status = link->put({.source = source.get(),
                                   .size = size,
                                   .target = target.get(),
                                   .notification = as_notification(size),
                                   .token = 1});
    if (status == Errc::io) continue;  // here the sender copies the bytes, so put() returns the error
    ASSERT_EQ(status, Errc::ok);
    EXPECT_TRUE(wait_until({&sender, &receiver}, [&] {
      return !sender.events.down.empty() && !sender.events.completions.empty();
    })) << size;
    EXPECT_TRUE(receiver.events.notifications.empty());
    EXPECT_NE(receiver.fabric->description().find("unspecified launch failure"), std::string::npos)
        << receiver.fabric->description();
  }
}

INSTANTIATE_TEST_SUITE_P(OnDevice, FabricDevice, ::testing::ValuesIn(device_backends()),
                         [](const auto& info) { return info.param.name; });

// Two connected fabrics, and regions of both kinds on each.
class FabricStaging : public FabricDevice {
 protected:
  static constexpr std::size_t kSlot = 1'100'000;  // more than one frame or batch of fragments
  static constexpr std::array<std::size_t, 3> kSizes{100, 100'000, kSlot};

  void SetUp() override {
    FabricDevice::SetUp();
    if (IsSkipped()) return;
    sender_ = make_side();
    receiver_ = make_side();
    link_ = connect(sender_, receiver_);
    for (const bool on_device : {false, true}) {
      const auto make = on_device ? allocate : allocate_host;
      sources_[on_device] = make(sender_, kSizes.size() * kSlot);
      sinks_[on_device] = make(receiver_, kSizes.size() * kSlot);
      exchange(sender_, receiver_, *link_, *sources_[on_device], *sinks_[on_device], 100);
      for (std::size_t i = 0; i < kSizes.size(); ++i)
        fill_region(*sources_[on_device], i * kSlot, kSizes[i], i);
    }
  }

  // Starts one put of each size. The puts outlive their Target and their notification.
  void put_all(bool from_device, bool to_device) {
    const auto target = open(*link_, sinks_[to_device]->remote());
    for (std::uint64_t i = 0; i < kSizes.size(); ++i)
      ASSERT_EQ(link_->put({.source = sources_[from_device].get(),
                            .source_offset = i * kSlot,
                            .size = kSizes[i],
                            .target = target.get(),
                            .target_offset = i * kSlot,
                            .notification = as_notification(i),
                            .token = i}),
                Errc::ok);
  }
  bool wait(const std::function<bool()>& done) { return wait_until({&sender_, &receiver_}, done); }
  bool all_completed() const { return sender_.events.completions.size() == kSizes.size(); }
  bool all_notified() const { return receiver_.events.notifications.size() == kSizes.size(); }

  // Waits until the receiver has started to upload all puts from host memory.
  void start_uploads() {
    std::uint64_t bytes = receiver_.fabric->traffic().bytes_received;
    for (const std::size_t size : kSizes) bytes += size + sizeof(std::uint64_t);
    put_all(false, true);
    ASSERT_TRUE(wait([&] { return all_completed() && receiver_.fabric->traffic().bytes_received >= bytes; }));
  }

  void expect_delivery(bool to_device) {
    ASSERT_TRUE(wait([&] { return all_completed() && all_notified(); }));
    for (const Completion& completion : sender_.events.completions) EXPECT_EQ(completion.status, Errc::ok);
    for (std::size_t i = 0; i < kSizes.size(); ++i)
      EXPECT_EQ(first_mismatch(*sinks_[to_device], i * kSlot, kSizes[i], i), kSizes[i]);
  }

  // Arms a fabric, lets the copies complete, and returns whether that wakes it.
  bool wakes(Side& side) {
    while (!side.fabric->arm()) side.poll();
    held_.reset();
    pollfd descriptor{side.fabric->wait_fd(), POLLIN, 0};
    return ::poll(&descriptor, 1, static_cast<int>(1000 * kTimeout.count())) == 1;
  }

  Side sender_, receiver_;
  std::array<std::unique_ptr<Region>, 2> sources_, sinks_;  // on the host, and on the device
  std::unique_ptr<Link> link_;
  std::optional<fake_cuda::HeldCopies> held_;
};

TEST_P(FabricStaging, NeverSynchronizes) {
  const fake_cuda::Counters before = fake_cuda::counters();
  put_all(true, true);
  ASSERT_TRUE(wait([&] { return all_completed() && all_notified(); }));
  const fake_cuda::Counters after = fake_cuda::counters();
  EXPECT_EQ(after.synchronizations, before.synchronizations);
  EXPECT_EQ(after.pageable_copies, before.pageable_copies);
  EXPECT_GE(after.host_copies, before.host_copies + 2 * kSizes.size());
  expect_delivery(true);
}

TEST_P(FabricStaging, SendsAndWakesAfterDownload) {
  held_.emplace();
  const std::uint64_t sent = sender_.fabric->traffic().puts_sent;
  put_all(true, false);
  sender_.poll();
  EXPECT_TRUE(sender_.events.empty());
  EXPECT_EQ(sender_.fabric->traffic().puts_sent, sent);
  EXPECT_TRUE(wakes(sender_));
  // The sender is not polled, as when it computes.
  EXPECT_TRUE(wait_until({}, [&] { return sender_.fabric->traffic().puts_sent == sent + kSizes.size(); }));
  expect_delivery(false);
}

TEST_P(FabricStaging, NotifiesAndWakesAfterUpload) {
  held_.emplace();
  start_uploads();
  EXPECT_TRUE(receiver_.events.empty());
  EXPECT_TRUE(wakes(receiver_));
  expect_delivery(true);
}

TEST_P(FabricStaging, LossOfSenderDoesNotOvertakeUploads) {
  const auto back = connect(receiver_, sender_);
  exchange(receiver_, sender_, *back, *allocate_host(receiver_, 1), *allocate_host(sender_, 1), 1);
  held_.emplace();
  start_uploads();
  link_.reset();
  sender_.fabric.reset();
  ASSERT_TRUE(wait_until({&receiver_}, [&] { return back->notify({}) == Errc::peer_gone; }));
  receiver_.poll();
  EXPECT_TRUE(receiver_.events.empty());
  held_.reset();
  ASSERT_TRUE(wait_until({&receiver_}, [&] { return !receiver_.events.down.empty(); }));
  EXPECT_TRUE(all_notified());
}

TEST_P(FabricStaging, DownloadsCountTowardsLimit) {
  held_.emplace();
  const auto target = open(*link_, sinks_[0]->remote());
  const Put put{.source = sources_[1].get(), .size = 1, .target = target.get()};
  const std::size_t limit = sender_.fabric->limits().puts_in_flight_max;
  for (std::size_t i = 0; i < limit; ++i) ASSERT_EQ(link_->put(put), Errc::ok);
  EXPECT_EQ(link_->put(put), Errc::would_block);
  held_.reset();
  EXPECT_TRUE(wait([&] {
    return sender_.events.completions.size() == limit && receiver_.events.notifications.size() == limit;
  }));
}

TEST_P(FabricStaging, ClosedLinkCompletesItsDownloads) {
  held_.emplace();
  put_all(true, false);
  link_.reset();
  EXPECT_TRUE(wait([&] { return all_completed(); }));
}

// The fake device would fault if a copy outlived its memory.
TEST_P(FabricStaging, TearsDownWithCopiesInFlight) {
  held_.emplace();
  start_uploads();
  put_all(true, true);
  sinks_[1].reset();
  receiver_.fabric.reset();  // first, because UCX over TCP aborts on a write from a peer that has left
  sender_.fabric.reset();
  sources_[1].reset();
  EXPECT_EQ(link_->notify({}), Errc::peer_gone);
}

TEST_P(FabricStaging, FailedDownloadSendsNothing) {
  held_.emplace();
  const std::uint64_t sent = sender_.fabric->traffic().puts_sent;
  put_all(true, false);
  held_->fail();
  ASSERT_TRUE(wait([&] { return all_completed(); }));
  for (const Completion& completion : sender_.events.completions) EXPECT_EQ(completion.status, Errc::io);
  EXPECT_EQ(sender_.fabric->traffic().puts_sent, sent);
  EXPECT_NE(sender_.fabric->last_error().find("unspecified launch failure"), std::string::npos);
}

TEST_P(FabricStaging, FailedUploadBreaksLinks) {
  const auto back = connect(receiver_, sender_);
  held_.emplace();
  start_uploads();
  held_->fail();
  ASSERT_TRUE(wait([&] { return !receiver_.events.down.empty(); }));
  EXPECT_TRUE(receiver_.events.notifications.empty());
  EXPECT_NE(receiver_.fabric->last_error().find("unspecified launch failure"), std::string::npos);
}

std::vector<Backend> staging_backends() {
  std::vector<Backend> backends = device_backends();
  std::erase_if(backends, [](const Backend& backend) { return !backend.name.ends_with("_staged"); });
  return backends;
}

INSTANTIATE_TEST_SUITE_P(OnDevice, FabricStaging, ::testing::ValuesIn(staging_backends()),
                         [](const auto& info) { return info.param.name; });

class FabricWithoutDevice : public FabricFixture {};

TEST_P(FabricWithoutDevice, RejectsDeviceMemory) {
  const Side side = make_side();
  EXPECT_FALSE(side.fabric->limits().device_memory);
  const auto allocated = side.fabric->allocate_device(100);
  ASSERT_FALSE(allocated);
  EXPECT_EQ(allocated.error().code, Errc::unsupported);
  EXPECT_NE(allocated.error().message.find("no device"), std::string::npos) << allocated.error().message;
}

INSTANTIATE_TEST_SUITE_P(Over, FabricWithoutDevice, ::testing::ValuesIn(all_backends()),
                         [](const auto& info) { return info.param.name; });

// Missing device support must be reported when the fabric is created, not on the first put.
TEST(DirectDevice, RejectedByUcxWithoutCuda) {
  if (ucx_version().empty()) GTEST_SKIP() << "UCX is unavailable";
  if (ucx_supports_cuda()) GTEST_SKIP() << "this UCX supports CUDA memory";
  const auto fabric =
      make_ucx({.tls = "tcp,self", .interface = "lo", .device = {fake_cuda::device(), DevicePath::direct}});
  ASSERT_FALSE(fabric);
  EXPECT_EQ(fabric.error().code, Errc::unsupported);
  for (const char* word : {"UCX 1.", "does not support CUDA memory", "--with-cuda", "ucx-cuda", "staged"})
    EXPECT_NE(fabric.error().message.find(word), std::string::npos) << fabric.error().message;
}

TEST(DirectDevice, RejectedByLibfabricWithoutCuda) {
  if (ofi_version().empty()) GTEST_SKIP() << "libfabric is unavailable";
  if (make_cuda_memory()) GTEST_SKIP() << "libfabric may support this host's GPU";
  for (const char* provider : {"", "tcp", "shm"}) {
    const auto fabric = make_ofi({.provider = provider, .device = {fake_cuda::device(), DevicePath::direct}});
    ASSERT_FALSE(fabric) << provider << ": " << (*fabric)->description();
    EXPECT_EQ(fabric.error().code, Errc::unsupported);
    for (const char* word : {"libfabric", "--with-cuda", "staged"})
      EXPECT_NE(fabric.error().message.find(word), std::string::npos) << fabric.error().message;
  }
}

}  // namespace
}  // namespace gossamer::testing::fabric_device_test
