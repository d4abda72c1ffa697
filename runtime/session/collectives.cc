#include "runtime/session/collectives.h"

#include <fmt/format.h>
#include <xxhash.h>

#include <algorithm>
#include <deque>

#include "kernels/buffer.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr std::string_view kChunkRequestTopic = "chunk-request";
constexpr std::string_view kChunkTopic = "chunk";

constexpr std::size_t kChunkSize = std::size_t{1} << 20;
constexpr std::size_t kChunksInFlight = 8;
constexpr std::size_t kInlineSizeMax = std::size_t{16} << 10;  // larger all_gather() inputs are broadcast

std::span<std::byte> chunk_at(MemoryView buffer, std::size_t offset) {
  return buffer.bytes().subspan(offset, std::min(kChunkSize, buffer.size - offset));
}

Failure malformed_collective(PeerId peer) {
  return fail(Errc::corrupt, fmt::format("peer {} sent a malformed collective message", peer));
}

Failure lost_in_collective(PeerId peer, const std::string& call) {
  return fail(Errc::not_found, fmt::format("{} failed because peer {} has left the run or one of the two "
                                           "peers has only just joined; use a current member as the source",
                                           call, peer));
}

std::string no_result(const std::map<PeerId, std::string>&) { return {}; }

std::string largest_value(const std::map<PeerId, std::string>& values) {
  std::string largest;
  for (const auto& [peer, value] : values) largest = std::max(largest, value);
  return largest;
}

// One peer's link in a broadcast chain. Receivers pull the chunks, which bounds the memory in flight and lets
// them switch to another source.
class ChunkRelay {
 public:
  // Without a `source`, the buffer is already complete. `id` filters out messages of a failed broadcast.
  ChunkRelay(Messenger& messenger, Stream& stream, MemoryView buffer, std::optional<PeerId> source, CallId id)
      : messenger_(messenger),
        suffix_(fmt::format("/{}/{}", id.step, id.number)),
        device_(buffer.kind == MemoryKind::host ? nullptr : &stream),
        buffer_(buffer),
        source_(source.value_or(0)),
        received_(source ? 0 : buffer.size),
        requested_(received_) {}

  bool complete() const { return received_ == buffer_.size; }
  PeerId source() const { return source_; }

  void switch_source(PeerId source) {
    source_ = source;
    requested_ = received_;
  }

  Result<> pull() {
    for (const auto& [peer, bytes] : take(kChunkTopic)) {
      if (peer != source_) continue;
      const std::span<std::byte> chunk = chunk_at(buffer_, received_);
      if (bytes.size() != chunk.size()) return malformed_collective(peer);
      from_host(device_, std::as_bytes(std::span(bytes)), chunk);
      if (device_) GOSSAMER_TRY(device_->finish());
      received_ += chunk.size();
    }
    for (; requested_ < std::min(buffer_.size, received_ + kChunksInFlight * kChunkSize);
         requested_ += kChunkSize) {
      Writer request;
      request.put<std::uint64_t>(requested_);
      messenger_.send(source_, kChunkRequestTopic, request.string() + suffix_);
    }
    return {};
  }

  void serve() {
    for (const auto& [peer, bytes] : take(kChunkRequestTopic))
      requests_[peer].push_back(Reader(bytes).get<std::uint64_t>());
    for (auto& [peer, offsets] : requests_)
      for (; !offsets.empty() && offsets.front() < received_; offsets.pop_front())
        messenger_.send(
            peer, kChunkTopic,
            string_of(OnHost<std::byte>(device_, chunk_at(buffer_, offsets.front())).span()) + suffix_);
  }

 private:
  Messenger::Messages take(std::string_view topic) {
    Messenger::Messages messages = messenger_.take(topic);
    std::erase_if(messages, [this](const auto& message) { return !message.second.ends_with(suffix_); });
    for (auto& [peer, bytes] : messages) bytes.resize(bytes.size() - suffix_.size());
    return messages;
  }

  Messenger& messenger_;
  std::string suffix_;
  Stream* device_;  // null for host memory
  MemoryView buffer_;
  PeerId source_;
  std::size_t received_, requested_;  // bytes
  std::map<PeerId, std::deque<std::size_t>> requests_;
};

}  // namespace

// Sends `value` to the coordinator and returns the result of `reduce` on all peers. Calls `serve` while
// waiting.
Result<std::string> Collectives::all_reduce(std::string_view value, const Reducer& reduce,
                                            const std::function<void()>& serve) {
  if (const Elastic* elastic = peers_.elastic()) {
    GOSSAMER_TRY(peers_.poll());
    GOSSAMER_TRY(wait_.for_control([&] { return !elastic->changing(); }));
  }
  Writer contribution;
  contribution.text(calls_.name());
  contribution.text(value);
  Agreement& agreement = peers_.begin_agreement(contribution.string());
  GOSSAMER_TRY(wait_.for_control([&] {
    if (serve) serve();
    if (auto values = agreement.take_values()) agreement.decide(check_and_reduce(std::move(*values), reduce));
    peers_.flush_agreement();
    return agreement.result().has_value();
  }));
  Reader reader(*agreement.result());
  std::string error = reader.text(), result = reader.text();
  if (!reader.ok()) return fail(Errc::corrupt, "received a malformed collective result");
  if (!error.empty()) return fail(Errc::invalid_argument, std::move(error));
  return result;
}

// Runs on the coordinator. Returns an error message, which is empty on success, and the result.
std::string Collectives::check_and_reduce(Contributions values, const Reducer& reduce) const {
  std::string error;
  for (auto& [peer, value] : values) {
    Reader reader(value);
    const std::string call = reader.text();
    value = reader.text();
    if (!reader.ok() || call != calls_.name())
      error = fmt::format(
          "peer {} called {}, but peer {} called {}; all peers must make the same collective calls in the "
          "same order",
          peers_.rank(), calls_.name(), peer, call);
  }
  Writer reply;
  reply.text(error);
  reply.text(error.empty() ? reduce(values) : "");
  return reply.string();
}

Result<> Collectives::barrier() {
  GOSSAMER_TRY(all_reduce("", no_result));
  return {};
}

std::string Collectives::hash(MemoryView buffer) {
  const auto guard = data_.lock();
  std::uint64_t hash = 0;
  for (std::size_t offset = 0; offset < buffer.size; offset += kChunkSize) {
    const OnHost<std::byte> chunk(buffer.kind == MemoryKind::host ? nullptr : &data_.stream(),
                                  chunk_at(buffer, offset));
    hash = XXH3_64bits_withSeed(chunk.span().data(), chunk.span().size(), hash);
  }
  return fmt::format("{:016x}", hash);
}

Result<bool> Collectives::all_equal(std::span<const std::span<std::byte>> buffers) {
  std::string local;
  for (const auto& buffer : buffers) local += hash({buffer.data(), buffer.size(), data_.stream().kind()});
  const auto find_other = [&](const Contributions& hashes) {
    for (const auto& [peer, other] : hashes)
      if (other != local) return other;
    return std::string();
  };
  GOSSAMER_TRY_ASSIGN(const std::string other, all_reduce(local, find_other));
  return other.empty();
}

Result<> Collectives::broadcast(MemoryView buffer, PeerId root) {
  // Peers often have the data already, from a common seed or file. Only the others join the chain.
  const auto select_receivers = [root](const Contributions& hashes) {
    Writer chain;
    for (const auto& [peer, hash] : hashes)
      if (!hashes.contains(root) || hash != hashes.at(root)) chain.put(peer);
    return chain.string();
  };
  GOSSAMER_TRY_ASSIGN(const std::string chain, all_reduce(hash(buffer), select_receivers));
  if (chain.empty()) return {};
  std::optional<PeerId> source;
  Reader reader(chain);
  for (PeerId previous = root; reader.left() > 0;) {
    const auto peer = reader.get<PeerId>();
    if (!reader.ok() || peer >= peers_.size()) return malformed_collective(*peers_.aggregator());
    if (peer == peers_.rank()) source = previous;
    previous = peer;
  }

  ChunkRelay relay(messenger_, data_.stream(), buffer, source, peers_.agreement_id());
  const View members = peers_.participants();
  const auto is_alive = [&](PeerId peer) { return peers_.is_alive(peer, members.incarnations[peer]); };
  Result<> status;
  GOSSAMER_TRY(wait_.for_control([&] {
    if (!is_alive(root)) return true;
    if (!is_alive(relay.source())) relay.switch_source(root);
    status = relay.pull();
    relay.serve();
    return !status || relay.complete();
  }));
  GOSSAMER_TRY(status);
  // The caller may modify the buffer only after the rest of the chain has read it.
  GOSSAMER_TRY_ASSIGN(const std::string failed,
                      all_reduce(relay.complete() ? "" : "failed", largest_value, [&] { relay.serve(); }));
  if (!failed.empty()) return lost_in_collective(root, calls_.name());
  return {};
}

Result<std::vector<std::string>> Collectives::all_gather(std::string_view bytes) {
  Writer entry;
  entry.put(peers_.rank());
  entry.put<std::uint64_t>(bytes.size());
  if (bytes.size() <= kInlineSizeMax) entry.bytes(std::as_bytes(std::span(bytes)));
  const auto concatenate = [](const Contributions& entries) {
    std::string table;
    for (const auto& [peer, value] : entries) table += value;
    return table;
  };
  GOSSAMER_TRY_ASSIGN(const std::string table, all_reduce(entry.string(), concatenate));

  std::vector<std::string> gathered(peers_.size());
  for (Reader reader(table); reader.left() > 0;) {
    const auto peer = reader.get<PeerId>();
    const auto size = reader.get<std::uint64_t>();
    const auto inlined = reader.bytes(size <= kInlineSizeMax ? size : 0);
    if (!reader.ok() || peer >= gathered.size()) return malformed_collective(*peers_.aggregator());
    std::string& value = gathered[peer] = peer == peers_.rank() ? std::string(bytes) : string_of(inlined);
    if (size <= kInlineSizeMax) continue;
    value.resize(size);
    const Result<> status = broadcast({reinterpret_cast<std::byte*>(value.data()), size}, peer);
    if (!status && status.error().code != Errc::not_found) return Failure(status.error());
    if (!status) value.clear();
  }
  return gathered;
}

Result<> Collectives::average(std::span<const float> input, std::span<float> mean) {
  if (!peers_.is_elastic() || input.data() != mean.data()) return average_on_ring(input, mean);

  // A retry needs the input, so an elastic run averages in place through a bounded buffer.
  constexpr std::size_t kBufferSize = std::size_t{4} << 20;  // elements
  Buffer<float> buffer(&data_.stream(), std::min(kBufferSize, mean.size()));
  while (!mean.empty()) {
    const std::span<float> chunk = mean.first(std::min(kBufferSize, mean.size()));
    const std::span<float> result = buffer.span().first(chunk.size());
    GOSSAMER_TRY(average(chunk, result));
    const auto guard = data_.lock();
    copy(data_.stream(), result, chunk);
    GOSSAMER_TRY(data_.stream().finish());
    mean = mean.subspan(chunk.size());
  }
  return {};
}

// An elastic run repeats the average among the survivors of a failure.
Result<> Collectives::average_on_ring(std::span<const float> input, std::span<float> mean) {
  GOSSAMER_TRY(peers_.poll());
  GOSSAMER_TRY(wait_.for_rounds());
  while (peers_.is_elastic()) {
    GOSSAMER_TRY_ASSIGN(const bool succeeded, try_average(input, mean));
    // After a failure only some members may have the result, so all must agree on whether to retry.
    GOSSAMER_TRY_ASSIGN(const std::string failed, all_reduce(succeeded ? "" : "failed", largest_value));
    if (failed.empty()) return {};
  }
  auto guard = data_.lock();
  // The ring neighbours may not be neighbours in the topology. Elastic runs register all members.
  for (const std::size_t distance : {std::size_t{1}, peers_.size() - 1}) {
    const Roster::Entry& peer = peers_.roster().peers[(peers_.rank() + distance) % peers_.size()];
    if (peer.rank != peers_.rank()) GOSSAMER_TRY(data_.add_peer(peer, peer.incarnation));
  }
  data_.engine().average(input, mean);
  GOSSAMER_TRY_ASSIGN(const bool succeeded, wait_for_average(std::move(guard)));
  if (succeeded) return {};
  return Failure(peers_.diagnose({Errc::peer_gone, "lost the connection to a peer while averaging"}));
}

// One attempt in an elastic run. All participants must use the same view, so that the next view either aborts
// the attempt on a peer or keeps it from starting.
Result<bool> Collectives::try_average(std::span<const float> input, std::span<float> mean) {
  const auto pack = [](std::uint32_t view, Round calls) {
    Writer writer;
    writer.put(view);
    writer.put(calls);
    return writer.string();
  };
  const auto find_latest = [&](const Contributions& values) {
    std::uint32_t view = 0;
    Round calls = 0;
    for (const auto& [peer, value] : values) {
      Reader reader(value);
      view = std::max(view, reader.get<std::uint32_t>());
      calls = std::max(calls, reader.get<Round>());
    }
    return pack(view, calls);
  };
  GOSSAMER_TRY_ASSIGN(const std::string latest, all_reduce(pack(peers_.view(), ring_calls_), find_latest));
  Reader reader(latest);
  const auto view = reader.get<std::uint32_t>();
  ring_calls_ = reader.get<Round>() + 1;
  Engine& engine = data_.engine();
  GOSSAMER_TRY(wait_.for_control([&] { return engine.view().number >= view; }));
  const View members = peers_.participants();
  if (members.number != view) return false;
  auto guard = data_.lock();
  engine.average(input, mean, members, ring_calls_);
  return wait_for_average(std::move(guard));
}

// Returns whether the average succeeded on this peer.
Result<bool> Collectives::wait_for_average(std::unique_lock<std::mutex> guard) {
  std::optional<Errc> outcome;
  auto status = wait_.progress(std::move(guard));
  if (status)
    status = wait_.for_engine([&] { return (outcome = data_.engine().average_status()).has_value(); });
  if (status) return outcome == Errc::ok;
  // The caller may free its vectors as soon as this call returns.
  guard = data_.lock();
  data_.engine().cancel();
  return Failure(status.error());
}

Result<std::uint64_t> Collectives::all_max(std::uint64_t value) {
  peers_.barrier().reach(value);
  GOSSAMER_TRY(peers_.poll());
  GOSSAMER_TRY(wait_.for_control([this] { return peers_.barrier().released(); }));
  return peers_.barrier().result();
}

}  // namespace gossamer
