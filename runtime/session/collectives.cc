#include "runtime/session/collectives.h"

#include <fmt/format.h>
#include <xxhash.h>

#include <algorithm>
#include <deque>

#include "kernels/buffer.h"

namespace gossamer {
namespace {

constexpr std::string_view kContributionTopic = "contribution";  // to the coordinator: call name and value
constexpr std::string_view kReductionTopic = "reduction";        // from the coordinator: error and result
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
  return fail(Errc::peer_gone, fmt::format("peer {} was lost during {}", peer, call));
}

std::string no_result(const std::map<PeerId, std::string>&) { return {}; }

// One peer's link in a broadcast chain. Receivers pull the chunks, which bounds the memory in flight and lets
// them switch to another source.
class ChunkRelay {
 public:
  // Without a `source`, the buffer is already complete.
  ChunkRelay(Messenger& messenger, Stream& stream, MemoryView buffer, std::optional<PeerId> source)
      : messenger_(messenger),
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
    for (const auto& [peer, bytes] : messenger_.take(kChunkTopic)) {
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
      messenger_.send(source_, kChunkRequestTopic, request.string());
    }
    return {};
  }

  void serve() {
    for (const auto& [peer, bytes] : messenger_.take(kChunkRequestTopic))
      requests_[peer].push_back(Reader(bytes).get<std::uint64_t>());
    for (auto& [peer, offsets] : requests_)
      for (; !offsets.empty() && offsets.front() < received_; offsets.pop_front())
        messenger_.send(peer, kChunkTopic,
                        string_of(OnHost<std::byte>(device_, chunk_at(buffer_, offsets.front())).span()));
  }

 private:
  Messenger& messenger_;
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
  const PeerId coordinator = *peers_.aggregator();
  Writer contribution;
  contribution.text(calls_.name());
  contribution.text(value);
  messenger_.send(coordinator, kContributionTopic, contribution.string());
  if (coordinator == peers_.rank()) GOSSAMER_TRY(coordinate(reduce, serve));

  Messenger::Messages replies;
  GOSSAMER_TRY(wait_.for_control([&] {
    if (serve) serve();
    replies = messenger_.take(kReductionTopic);
    return !replies.empty() || !peers_.is_participant(coordinator);
  }));
  if (replies.empty()) return lost_in_collective(coordinator, calls_.name());
  Reader reader(replies.front().second);
  std::string error = reader.text(), result = reader.text();
  if (!reader.ok()) return malformed_collective(coordinator);
  if (!error.empty()) return fail(Errc::invalid_argument, std::move(error));
  return result;
}

Result<> Collectives::coordinate(const Reducer& reduce, const std::function<void()>& serve) {
  Contributions values;
  PeerId next = 0;
  GOSSAMER_TRY(wait_.for_control([&] {
    if (serve) serve();
    for (auto& [peer, bytes] : messenger_.take(kContributionTopic)) values[peer] = std::move(bytes);
    while (next < peers_.size() && (values.contains(next) || !peers_.is_participant(next))) ++next;
    return next == peers_.size();
  }));
  std::erase_if(values, [&](const auto& entry) { return !peers_.is_participant(entry.first); });
  std::string error;
  for (auto& [peer, value] : values) {
    Reader reader(value);
    const std::string call = reader.text();
    value = reader.text();
    if (!reader.ok()) return malformed_collective(peer);
    if (call != calls_.name())
      error = fmt::format(
          "peer {} called {}, but peer {} called {}; all peers must make the same collective calls in the "
          "same order",
          peers_.rank(), calls_.name(), peer, call);
  }
  Writer reply;
  reply.text(error);
  reply.text(error.empty() ? reduce(values) : "");
  for (const auto& [peer, value] : values) messenger_.send(peer, kReductionTopic, reply.string());
  return {};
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

Result<bool> Collectives::all_equal(MemoryView buffer) {
  const std::string local = hash(buffer);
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

  ChunkRelay relay(messenger_, data_.stream(), buffer, source);
  Result<> status;
  GOSSAMER_TRY(wait_.for_control([&] {
    if (!peers_.is_participant(relay.source())) relay.switch_source(root);
    status = peers_.is_participant(root) ? relay.pull() : lost_in_collective(root, calls_.name());
    relay.serve();
    return !status || relay.complete();
  }));
  GOSSAMER_TRY(status);
  // The caller may modify the buffer only after the rest of the chain has read it.
  GOSSAMER_TRY(all_reduce("", no_result, [&] { relay.serve(); }));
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
    GOSSAMER_TRY(broadcast({reinterpret_cast<std::byte*>(value.data()), size}, peer));
  }
  return gathered;
}

Result<> Collectives::average(std::span<const float> input, std::span<float> mean) {
  Engine& engine = data_.engine();
  for (;;) {
    GOSSAMER_TRY(peers_.poll());
    GOSSAMER_TRY(wait_.for_engine([&] { return engine.open_rounds() == 0 && !engine.held(); }));
    auto guard = data_.lock();
    // The ring neighbours may not be neighbours in the topology. Elastic runs register all members.
    if (!peers_.is_elastic() && peers_.size() > 1) {
      for (const std::size_t distance : {std::size_t{1}, peers_.size() - 1}) {
        const Roster::Entry& peer = peers_.roster().peers[(peers_.rank() + distance) % peers_.size()];
        GOSSAMER_TRY(data_.add_peer(peer, peer.incarnation));
      }
    }
    engine.average(input, mean);
    GOSSAMER_TRY(wait_.progress(std::move(guard)));
    std::optional<Errc> status;
    GOSSAMER_TRY(wait_.for_engine([&] { return (status = engine.average_status()).has_value(); }));
    if (!peers_.is_elastic()) {
      if (status == Errc::ok) return {};
      return Failure(peers_.diagnose({Errc::peer_gone, "lost the connection to a peer while averaging"}));
    }
    // After a failure only some members may have the result, so all must agree on whether to retry.
    GOSSAMER_TRY_ASSIGN(const std::uint64_t failed, all_max(status == Errc::ok ? 0 : 1));
    if (failed == 0) return {};
  }
}

Result<std::uint64_t> Collectives::all_max(std::uint64_t value) {
  peers_.barrier().reach(value);
  GOSSAMER_TRY(peers_.poll());
  GOSSAMER_TRY(wait_.for_control([this] { return peers_.barrier().released(); }));
  return peers_.barrier().result();
}

}  // namespace gossamer
