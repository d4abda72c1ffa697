// Intra-node collectives on a non-blocking NCCL communicator. NCCL does not detect that a local process has
// exited and its kernels would hang, so a watchdog thread aborts the communicator.
#include <fmt/format.h>
#include <poll.h>
#include <sys/eventfd.h>

#include <algorithm>
#include <cstring>
#include <mutex>
#include <optional>
#include <thread>

#include "base/cuda_driver.h"
#include "base/message.h"
#include "kernels/cuda/cuda.h"
#include "kernels/device/vector.h"
#include "runtime/node/nccl.h"
#include "runtime/node/node.pb.h"
#include "runtime/node/node_group.h"

namespace gossamer {
namespace {

constexpr Duration kNcclTimeout = std::chrono::minutes(2);
constexpr Duration kNcclPause = std::chrono::microseconds(100);

class NcclGroup final : public NodeGroup {
 public:
  NcclGroup(const nccl::Library& library, NodeMembers& members) : nccl_(library), members_(members) {}

  ~NcclGroup() override {
    if (watch_.joinable()) {
      ::eventfd_write(stop_.number(), 1);
      watch_.join();
    }
    if (communicator_ == nullptr) return;
    // Destroying a non-blocking communicator does not wait for a failed process.
    if (!error_ && nccl_.ncclCommFinalize(communicator_) != nccl::kSuccess)
      (void)wait_until_enqueued("finalization");
    if (communicator_ != nullptr) (void)nccl_.ncclCommDestroy(communicator_);
  }

  Result<> start(int device) {
    GOSSAMER_TRY(agree_on_version());
    GOSSAMER_TRY_ASSIGN(kernels_, make_cuda_stream(device));
    nccl::UniqueId id{};
    if (members_.rank() == 0) GOSSAMER_TRY(to_result(nccl_.ncclGetUniqueId(&id), "creating the unique ID"));
    GOSSAMER_TRY_ASSIGN(const auto ids, members_.all_gather({id.bytes, sizeof id.bytes}));
    std::copy(ids.front().begin(), ids.front().end(), id.bytes);
    nccl::Config config;
    const auto size = static_cast<int>(members_.size());
    const auto rank = static_cast<int>(members_.rank());
    GOSSAMER_TRY_ASSIGN(const auto context, cuda::PrimaryContext::open(device));
    const cuda::ContextScope scope(context);  // NCCL selects the GPU of the current context
    const std::lock_guard lock(mutex_);
    GOSSAMER_TRY(
        complete(nccl_.ncclCommInitRankConfig(&communicator_, size, id, rank, &config), "initialization"));
    stop_ = FileDescriptor(::eventfd(0, EFD_CLOEXEC));
    watch_ = std::thread([this, context] {
      const cuda::ContextScope thread_scope(context);
      watch();
    });
    return {};
  }

  Result<> average(std::span<float> vector, void* stream) override {
    // NVLink switches can add up the terms of a sum, but not those of ncclAvg.
    const WeightedVector share[] = {{1.0f / static_cast<float>(members_.size()), vector}};
    kernels_->divert(stream, [&] { weighted_sum(*kernels_, share, vector); });
    GOSSAMER_TRY(kernels_->reached(0));  // reports a failed launch without waiting
    return call("all-reduce", [&] {
      return nccl_.ncclAllReduce(vector.data(), vector.data(), vector.size(), nccl::kFloat32, nccl::kSum,
                                 communicator_, stream);
    });
  }
  Result<> gather(std::span<float> vector, void* stream) override {
    const std::size_t slice = slice_size(vector.size(), members_.size());
    if (slice * members_.size() != vector.size()) {  // ncclAllGather needs equal slices
      for (std::size_t rank = 0; rank < members_.size(); ++rank)
        GOSSAMER_TRY(broadcast(slice_of(vector, rank, members_.size()), rank, stream));
      return {};
    }
    return call("all-gather", [&] {
      return nccl_.ncclAllGather(vector.data() + members_.rank() * slice, vector.data(), slice,
                                 nccl::kFloat32, communicator_, stream);
    });
  }
  Result<> share(std::span<float> vector, void* stream) override { return broadcast(vector, 0, stream); }

  Result<> check() override {
    const std::lock_guard lock(mutex_);
    if (!error_) (void)query_status();
    return current_status();
  }

 private:
  Result<> agree_on_version() {
    wire::NcclVersion own;
    own.set_version(nccl_.version);
    GOSSAMER_TRY_ASSIGN(const auto messages, members_.all_gather(own.SerializeAsString()));
    std::vector<int> versions;
    for (const std::string& bytes : messages) {
      const auto message = parse_message<wire::NcclVersion>(bytes);
      if (!message) return malformed_node_message();
      versions.push_back(message->version());
    }
    for (std::size_t rank = 1; rank < versions.size(); ++rank)
      if (versions[rank] != versions[0])
        return fail(Errc::version,
                    fmt::format("process {} of this node has NCCL {}, and process 0 has {}; install "
                                "the same version for all",
                                rank, nccl::version_text(versions[rank]), nccl::version_text(versions[0])));
    return {};
  }

  Result<> to_result(nccl::Status status, std::string_view operation) const {
    if (status == nccl::kSuccess) return {};
    return fail(Errc::internal, fmt::format("NCCL, {}: {}", operation, nccl_.ncclGetErrorString(status)));
  }

  Result<> broadcast(std::span<float> vector, std::size_t from, void* stream) {
    return call("broadcast", [&] {
      return nccl_.ncclBroadcast(vector.data(), vector.data(), vector.size(), nccl::kFloat32,
                                 static_cast<int>(from), communicator_, stream);
    });
  }

  template <class Call>
  Result<> call(std::string_view operation, const Call& enqueue) {
    const std::lock_guard lock(mutex_);
    GOSSAMER_TRY(current_status());
    return complete(enqueue(), operation);
  }

  Result<> current_status() const {
    if (error_) return Failure(*error_);
    return {};
  }

  // The functions below require `mutex_`.

  Result<> complete(nccl::Status status, std::string_view operation) {
    if (status == nccl::kInProgress) return wait_until_enqueued(operation);
    if (const auto good = to_result(status, operation); !good) abort(good.error());
    return current_status();
  }

  // Waits until NCCL has enqueued the pending operation.
  Result<> wait_until_enqueued(std::string_view operation) {
    for (const Time end = clock_.now() + kNcclTimeout;;) {
      const nccl::Status status = query_status();
      if (status != nccl::kInProgress) return current_status();
      if (const auto text = members_.lost()) abort({Errc::peer_gone, *text});
      if (!error_ && clock_.now() > end)
        abort({Errc::timed_out, fmt::format("NCCL, {}: the GPUs of this node did not respond within {:g} s",
                                            operation, seconds(kNcclTimeout))});
      GOSSAMER_TRY(current_status());
      std::this_thread::sleep_for(kNcclPause);
    }
  }

  // Returns the communicator's status, and aborts it after an error.
  nccl::Status query_status() {
    nccl::Status status = nccl::kSuccess;
    const nccl::Status query = nccl_.ncclCommGetAsyncError(communicator_, &status);
    if (query != nccl::kSuccess) status = query;
    if (status == nccl::kSuccess || status == nccl::kInProgress) return status;
    // Report an exited process in preference to the errors that it causes.
    const auto text = members_.lost();
    if (text)
      abort(Error{Errc::peer_gone, *text});
    else
      abort(to_result(status, "intra-node collective").error());
    return status;
  }

  void abort(Error why) {
    if (error_) return;
    error_ = std::move(why);
    if (communicator_ != nullptr) (void)nccl_.ncclCommAbort(communicator_);
    communicator_ = nullptr;
  }

  void watch() {
    for (;;) {
      members_.wait(stop_.number(), std::chrono::seconds(1));
      eventfd_t stop = 0;
      pollfd query{stop_.number(), POLLIN, 0};
      if (::poll(&query, 1, 0) > 0 && ::eventfd_read(stop_.number(), &stop) == 0) return;
      const std::lock_guard lock(mutex_);
      if (error_) return;
      (void)query_status();
      if (const auto text = members_.lost()) abort({Errc::peer_gone, *text});
    }
  }

  const nccl::Library& nccl_;
  NodeMembers& members_;
  std::unique_ptr<DeviceStream> kernels_;  // only launches on the callers' streams
  SteadyClock clock_;
  std::mutex mutex_;  // serializes NCCL calls
  nccl::Communicator communicator_ = nullptr;
  std::optional<Error> error_;
  FileDescriptor stop_;
  std::thread watch_;
};

}  // namespace

Result<std::unique_ptr<NodeGroup>> make_nccl_group(NodeMembers& members, int device) {
  GOSSAMER_TRY_ASSIGN(const nccl::Library* const library, nccl::load());
  auto group = std::make_unique<NcclGroup>(*library, members);
  GOSSAMER_TRY(group->start(device));
  return group;
}

}  // namespace gossamer
