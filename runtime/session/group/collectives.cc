#include "runtime/session/group/collectives.h"

#include <fmt/format.h>
#include <xxhash.h>

#include <algorithm>
#include <set>

#include "base/random.h"
#include "kernels/buffer.h"
#include "kernels/convert.h"

namespace gossamer {
namespace {

constexpr std::size_t kHashChunkSize = std::size_t{1} << 20;
constexpr std::size_t kInlineSizeMax = std::size_t{16} << 10;  // larger all_gather() inputs are broadcast

// `series` separates calls that are numbered independently.
Transfers::Tag tag_of(CallId call, std::uint64_t series) {
  return mix_seed(mix_seed(call.step, call.number), series);
}

MemoryView view_of(std::string_view bytes) {
  return {reinterpret_cast<std::byte*>(const_cast<char*>(bytes.data())), bytes.size()};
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

}  // namespace

// See Elastic::changing().
Result<> Collectives::wait_for_view() {
  const Elastic* const elastic = peers_.elastic();
  if (!elastic) return {};
  GOSSAMER_TRY(peers_.poll());
  return wait_.for_control([&] { return !elastic->changing(); });
}

Result<std::string> Collectives::all_reduce(std::string_view value, const Reducer& reduce) {
  GOSSAMER_TRY(wait_for_view());
  Writer contribution;
  contribution.text(calls_.name());
  contribution.text(calls_.label());
  contribution.text(value);
  ControlAllReduce& all_reduce = peers_.begin_all_reduce(contribution.string());
  GOSSAMER_TRY(wait_.for_control([&] {
    if (auto values = all_reduce.take_values())
      all_reduce.decide(check_and_reduce(std::move(*values), reduce));
    peers_.flush_all_reduce();
    return all_reduce.result().has_value();
  }));
  Reader reader(*all_reduce.result());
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
    const std::string call = reader.text(), label = reader.text();
    value = reader.text();
    // Equal labels would hide what differs, such as the size of an average.
    const bool by_label = label != calls_.label();
    if (!reader.ok() || call != calls_.name())
      error = fmt::format(
          "peer {} called {}, but peer {} called {}; all peers must make the same collective calls in the "
          "same order",
          peers_.rank(), by_label ? calls_.label() : calls_.name(), peer, by_label ? label : call);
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

std::string Collectives::hash(const Transfers::Buffers& buffers) {
  const auto guard = data_.lock();
  std::uint64_t hash = 0;
  for (const MemoryView& buffer : buffers)
    for (std::size_t at = 0; at < buffer.size; at += kHashChunkSize) {
      const OnHost<std::byte> chunk(buffer.kind == MemoryKind::host ? nullptr : &data_.stream(),
                                    buffer.bytes().subspan(at, std::min(kHashChunkSize, buffer.size - at)));
      hash = XXH3_64bits_withSeed(chunk.span().data(), chunk.span().size(), hash);
    }
  return fmt::format("{:016x}", hash);
}

Result<bool> Collectives::all_equal(const Transfers::Buffers& buffers) {
  const auto compare = [](const Contributions& hashes) {
    std::set<std::string> distinct;
    for (const auto& [peer, other] : hashes)
      if (!other.empty()) distinct.insert(other);
    return std::string(distinct.size() > 1 ? "different" : "");
  };
  GOSSAMER_TRY_ASSIGN(const std::string result, all_reduce(buffers.empty() ? "" : hash(buffers), compare));
  return result.empty();
}

// Peers often have the data already, from a common seed or file, so only the others form the chain. If one of
// them fails in an elastic run, those that still lack data form a new chain.
Result<> Collectives::broadcast(const Transfers::Buffers& buffers, PeerId root) {
  // Each peer reports its hash at first. After an attempt, it reports nothing if it has the data.
  std::string report = hash(buffers);
  for (bool first = true;; first = false) {
    const auto select_receivers = [&](const Contributions& reports) {
      const std::string wanted = first && reports.contains(root) ? reports.at(root) : "";
      std::vector<PeerId> involved = {root};
      for (const auto& [peer, other] : reports)
        if (other != wanted) involved.push_back(peer);
      const View view = peers_.participants();
      const bool needs_relays = reports.contains(root) && !spanning_tree(view, involved, 1);
      Writer chain;
      chain.put<std::uint8_t>(reports.contains(root));
      chain.put(view.number);
      for (const auto& [peer, other] : reports)
        if (other != wanted || (needs_relays && peer != root)) chain.put(peer);
      return chain.string();
    };
    const Result<std::string> selected = all_reduce(report, select_receivers);
    if (!selected) return Failure(selected.error());
    Reader reader(*selected);
    const bool has_root = reader.get<std::uint8_t>() != 0;
    const auto view = reader.get<std::uint32_t>();
    std::vector<PeerId> chain = {root};
    while (reader.ok() && reader.left() > 0) chain.push_back(reader.get<PeerId>());
    if (!reader.ok() || std::ranges::max(chain) >= peers_.size())
      return malformed_collective(*peers_.aggregator());
    if (chain.size() == 1) return {};
    if (!has_root) return lost_in_collective(root, calls_.name());
    // In ring order, a peer has the same source for every root, and so needs only one mailbox.
    std::rotate(chain.begin() + 1, std::upper_bound(chain.begin() + 1, chain.end(), root), chain.end());
    GOSSAMER_TRY_ASSIGN(const bool complete, relay(buffers, chain, view));
    report = complete ? "" : "incomplete";
  }
}

// Runs this peer's link of the chain, which is a tree if it is long or `view` has broken links. Returns
// whether this peer has all data.
Result<bool> Collectives::relay(const Transfers::Buffers& buffers, const std::vector<PeerId>& chain,
                                std::uint32_t view) {
  const auto self = std::ranges::find(chain, peers_.rank());
  if (self == chain.end()) return true;
  const Transfers::Tag tag = tag_of(peers_.all_reduce_id(), 0);
  const Elastic* const elastic = peers_.elastic();
  if (elastic) GOSSAMER_TRY(wait_.for_control([&] { return elastic->view().number >= view; }));
  const View participants = peers_.participants();
  TreeLinks links = tree_links(participants, chain, static_cast<std::size_t>(self - chain.begin()));
  std::vector<PeerId> neighbours = std::move(links.below);
  std::optional<PeerId> source;
  if (!links.above.empty()) neighbours.push_back(source.emplace(links.above.front()));
  if (participants.number != view) return !source;

  LockedEngine engine = data_.lock();
  Transfers& transfers = engine->transfers();
  for (const PeerId peer : neighbours) GOSSAMER_TRY(connect(peer));
  if (source) transfers.receive(*source, tag, [&](std::size_t) { return buffers; });
  for (const PeerId peer : neighbours)
    if (peer != source) transfers.send(peer, tag, buffers, source);
  // All peers learn of a new view, or of a failure anywhere in the chain, so the attempt ends on all of them.
  GOSSAMER_TRY(wait_for_transfers(std::move(engine), neighbours, [&] {
    return (elastic && elastic->view().number != view) ||
           !std::ranges::all_of(chain, [&](PeerId peer) { return is_present(participants, peer); });
  }));
  if (!position_.has_started()) {  // statistics cover only the traffic of training
    GOSSAMER_TRY(wait_.for_delivery());
    data_.reset_traffic();
  }
  engine = data_.lock();
  return !source || transfers.receive_status(*source) == Errc::ok;
}

Result<std::map<PeerId, std::string>> Collectives::send_receive(std::string_view bytes,
                                                                std::span<const PeerId> send_to,
                                                                std::span<const PeerId> receive_from) {
  GOSSAMER_TRY(wait_for_view());
  send_receive_id_ = send_receive_id_.next(peers_.is_elastic() ? position_.collective_step() : 0);
  const Transfers::Tag tag = tag_of(send_receive_id_, 1);
  const View participants = peers_.participants();
  std::vector<PeerId> neighbours;
  for (const auto& list : {send_to, receive_from})
    for (const PeerId peer : list)
      if (is_present(participants, peer)) neighbours.push_back(peer);

  LockedEngine engine = data_.lock();
  Transfers& transfers = engine->transfers();
  for (const PeerId peer : neighbours) GOSSAMER_TRY(connect(peer));
  std::map<PeerId, std::string> received;
  for (const PeerId peer : send_to)
    if (is_present(participants, peer)) transfers.send(peer, tag, {view_of(bytes)});
  for (const PeerId peer : receive_from)
    if (is_present(participants, peer))
      transfers.receive(peer, tag, [&to = received[peer]](std::size_t size) {
        to.resize(size);
        return Transfers::Buffers{view_of(to)};
      });
  // PeerTracker cancels the transfers of peers that fail.
  GOSSAMER_TRY(wait_for_transfers(std::move(engine), neighbours, [] { return false; }));
  engine = data_.lock();
  std::erase_if(received,
                [&](const auto& entry) { return transfers.receive_status(entry.first) != Errc::ok; });
  return received;
}

bool Collectives::is_present(const View& participants, PeerId peer) const {
  return peers_.is_member(peer) && peers_.is_alive(peer, participants.incarnations[peer]);
}

// Registers a peer that may not be a neighbour in the topology. Elastic runs have registered all members.
// Requires the lock.
Result<> Collectives::connect(PeerId peer) {
  if (peers_.is_elastic() || peer == peers_.rank()) return {};
  const Roster::Entry& entry = peers_.roster().peers[peer];
  return data_.add_peer(entry, entry.incarnation);
}

// Waits for the transfers with `peers` until they have ended or `give_up` is true. Cancels the rest, because
// the caller may free its buffers. With fixed membership, the loss of a peer is an error.
Result<> Collectives::wait_for_transfers(LockedEngine engine, const std::vector<PeerId>& peers,
                                         const WaitLoop::Condition& give_up) {
  Transfers& transfers = engine->transfers();
  const std::uint64_t failures = transfers.failures();
  bool lost = false;
  Result<> status = wait_.progress(std::move(engine));
  if (status)
    status = wait_.for_engine([&](Engine&) {
      lost = !peers_.is_elastic() && transfers.failures() > failures;
      return lost || transfers.waiting_for().empty() || give_up();
    });
  engine = data_.lock();
  for (const PeerId peer : peers) transfers.cancel(peer);
  engine.unlock();
  if (!status || !lost) return status;
  return Failure(peers_.diagnose({Errc::peer_gone, "lost the connection to a peer in " + calls_.name()}));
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
    const Result<> status = broadcast({view_of(value)}, peer);
    if (!status && status.error().code != Errc::not_found) return Failure(status.error());
    if (!status) value.clear();
  }
  return gathered;
}

Result<> Collectives::average(std::span<const float> input, std::span<float> mean) {
  if (input.data() == mean.data()) return average_in_place(mean, std::nullopt, true);
  return run_average({std::span(const_cast<float*>(input.data()), input.size()), mean});
}

Result<> Collectives::average_gradient(VectorView gradient, const GradientFormat& format, bool contributes) {
  return average_in_place(gradient, format, contributes);
}

Result<> Collectives::speculate(VectorView gradient) {
  return begin_average({.vector = gradient,
                        .mean = gradient,
                        .gradient = GradientFormat(gradient),
                        .in_blocks = true,
                        .speculative = true},
                       speculated_ = ring_calls_ + 1);
}

Result<> Collectives::end_speculation() {
  ring_calls_ += 2;
  return end_average();
}

Result<> Collectives::average_in_place(VectorView vector, const std::optional<GradientFormat>& gradient,
                                       bool contributes) {
  GOSSAMER_CHECK(contributes || peers_.is_elastic(), "only an elastic run leaves out gradients");
  if (!peers_.is_elastic())
    return run_average(
        {.vector = vector, .mean = vector, .gradient = gradient, .in_blocks = gradient.has_value()});

  // A retry needs the input, so an elastic run averages through a bounded buffer.
  constexpr std::size_t kBufferSize = std::size_t{4} << 20;  // elements
  Buffer<float> buffer(&data_.stream(), std::min(kBufferSize, vector.size()));
  for (std::size_t at = 0; at < vector.size(); at += kBufferSize) {
    const VectorView chunk = vector.subspan(at, std::min(kBufferSize, vector.size() - at));
    const VectorSegment zeros[] = {{.count = chunk.size()}};
    AverageTask task{contributes ? chunk : VectorView(zeros), buffer.span().first(chunk.size())};
    if (gradient) task.gradient = gradient->slice(at, chunk.size());
    GOSSAMER_TRY(run_average(task));
    const auto guard = data_.lock();
    write_view(data_.stream(), task.mean.flat(), chunk);
  }
  return {};
}

// An elastic run repeats the average among the survivors of a failure.
Result<> Collectives::run_average(AverageTask task) {
  if (!peers_.is_elastic()) {
    GOSSAMER_TRY(begin_average(std::move(task), ring_calls_ += 2));
    return end_average();
  }
  task.shares_hosts = data_.shares_hosts();
  GOSSAMER_TRY(peers_.poll());
  GOSSAMER_TRY(wait_.for_rounds());
  for (;;) {
    GOSSAMER_TRY_ASSIGN(const bool succeeded, try_average(task));
    // After a failure only some members may have the result, so all must agree on whether to retry.
    GOSSAMER_TRY_ASSIGN(const std::string failed, all_reduce(succeeded ? "" : "failed", largest_value));
    if (failed.empty()) return {};
  }
}

Result<> Collectives::begin_average(AverageTask task, Round number) {
  task.shares_hosts = data_.shares_hosts();
  GOSSAMER_TRY(peers_.poll());
  GOSSAMER_TRY(wait_.for_rounds_before_call());
  LockedEngine engine = data_.lock();
  View view = engine->view();
  view.broken = data_.separated();
  std::vector<PeerId> partners =
      PipelinedAllReduce::neighbours(peers_.rank(), peers_.size(), task.shares_hosts);
  if (!view.broken.empty())  // a tree may replace the ring
    for (PeerId peer = 0; peer < peers_.size(); ++peer) partners.push_back(peer);
  for (const PeerId peer : partners)
    if (view.reaches(peers_.rank(), peer)) GOSSAMER_TRY(connect(peer));
  engine->average(std::move(task), view, number);
  const Result<> status = wait_.progress(std::move(engine));
  if (!status) data_.lock()->cancel();  // as in wait_for_average()
  return status;
}

Result<> Collectives::end_average() {
  GOSSAMER_TRY_ASSIGN(const bool succeeded, wait_for_average(data_.lock()));
  if (succeeded) return {};
  return Failure(peers_.diagnose({Errc::peer_gone, "lost the connection to a peer while averaging"}));
}

// One attempt in an elastic run. All participants must use the same view, so that the next view either aborts
// the attempt on a peer or keeps it from starting.
Result<bool> Collectives::try_average(const AverageTask& task) {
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
  GOSSAMER_TRY(wait_.for_control([&](Engine& engine) { return engine.view().number >= view; }));
  const View members = peers_.participants();
  if (members.number != view) return false;
  LockedEngine engine = data_.lock();
  engine->average(task, members, ring_calls_);
  return wait_for_average(std::move(engine));
}

// Returns whether the average succeeded on this peer.
Result<bool> Collectives::wait_for_average(LockedEngine engine) {
  std::optional<Errc> outcome;
  auto status = wait_.progress(std::move(engine));
  if (status)
    status =
        wait_.for_engine([&](Engine& locked) { return (outcome = locked.average_status()).has_value(); });
  if (status) return outcome == Errc::ok;
  // The caller may free its vectors as soon as this call returns.
  data_.lock()->cancel();
  return Failure(status.error());
}

Result<std::uint64_t> Collectives::all_max(std::uint64_t value) {
  peers_.barrier().reach(value);
  GOSSAMER_TRY(peers_.poll());
  GOSSAMER_TRY(wait_.for_control([this] { return peers_.barrier().released(); }));
  return peers_.barrier().result();
}

}  // namespace gossamer
