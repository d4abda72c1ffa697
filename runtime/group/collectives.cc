#include "runtime/group/collectives.h"

#include <fmt/format.h>
#include <xxhash.h>

#include <algorithm>
#include <numeric>
#include <set>

#include "base/input_limits.h"
#include "base/random.h"
#include "kernels/buffer.h"
#include "kernels/convert.h"
#include "runtime/group/group.pb.h"
#include "runtime/group/link_model.h"

namespace gossamer {
namespace {

constexpr std::size_t kHashChunkSize = std::size_t{1} << 20;
constexpr std::size_t kInlineSizeMax = std::size_t{16} << 10;  // of the control plane's part in all_gather()
// Up to this many weights are summed in fp64, which rounds only once. Their time is mostly latency.
constexpr double kFewWeights = 1 << 16;

// `series` separates calls that are numbered independently.
Transfers::Tag tag_of(CallId call, std::uint64_t series) {
  return mix_seed(mix_seed(call.step, call.number), series);
}

MemoryView view_of(std::string_view bytes) {
  return {reinterpret_cast<std::byte*>(const_cast<char*>(bytes.data())), bytes.size()};
}

Failure lost_in_collective(PeerId peer, const std::string& call) {
  return fail(Errc::not_found, fmt::format("{} failed because peer {} has left the run or one of the two "
                                           "peers has only just joined; use a current member as the source",
                                           call, peer));
}

std::string encode_outcome(const Result<std::string>& outcome) {
  wire::CollectiveResult message;
  if (outcome)
    message.set_value(*outcome);
  else if (outcome.error().code == Errc::invalid_argument)
    message.set_mismatch(outcome.error().message);
  else
    message.set_malformed(outcome.error().message);
  return message.SerializeAsString();
}

Result<std::string> decode_outcome(std::string_view bytes) {
  const auto message = parse_message<wire::CollectiveResult>(bytes);
  if (!message) return malformed_result();
  if (message->has_value()) return message->value();
  if (message->has_mismatch()) return fail(Errc::invalid_argument, message->mismatch());
  if (message->has_malformed()) return fail(Errc::corrupt, message->malformed());
  return malformed_result();
}

std::string encode_condition(bool holds) {
  wire::CollectiveCondition message;
  message.set_holds(holds);
  return message.SerializeAsString();
}

Result<bool> decode_condition(std::string_view bytes) {
  const auto message = parse_message<wire::CollectiveCondition>(bytes);
  if (!message) return malformed_result();
  return message->holds();
}

// The reducers for Collectives::all_reduce().

Result<std::string> no_result(const Collectives::Contributions&) { return std::string(); }

Result<std::string> any_condition_holds(const Collectives::Contributions& conditions) {
  bool holds = false;
  for (const auto& [peer, bytes] : conditions) {
    const auto condition = parse_message<wire::CollectiveCondition>(bytes);
    if (!condition) return malformed_contribution(peer);
    if (condition->holds()) holds = true;
  }
  return encode_condition(holds);
}

Result<std::string> hashes_are_equal(const Collectives::Contributions& statuses) {
  std::set<std::uint64_t> hashes;
  for (const auto& [peer, bytes] : statuses) {
    const auto status = parse_message<wire::BufferStatus>(bytes);
    if (!status) return malformed_contribution(peer);
    hashes.insert(status->hashes().begin(), status->hashes().end());
  }
  return encode_condition(hashes.size() <= 1);
}

bool has_large_value(const wire::GatheredValues& table) {
  return std::ranges::any_of(table.entries(),
                             [](const auto& entry) { return entry.size() > kInlineSizeMax; });
}

// Keeps the first entry of each value. Large values are not in the table, and all peers help to pass them on.
void remove_repeated_values(wire::GatheredValues& table) {
  if (has_large_value(table)) return;
  std::set<std::string_view> seen;
  wire::GatheredValues distinct;
  for (const wire::GatheredValues::Entry& entry : table.entries())
    if (seen.insert(entry.value()).second) *distinct.add_entries() = entry;
  table = std::move(distinct);
}

// Returns the non-empty buffers among `count` consecutive ones from `first` on, wrapping around at the end.
Transfers::Buffers cyclic_range(const Transfers::Buffers& all, std::size_t first, std::size_t count) {
  Transfers::Buffers range;
  for (std::size_t index = first; index < first + count; ++index)
    if (const MemoryView& buffer = all[index % all.size()]; buffer.size > 0) range.push_back(buffer);
  return range;
}

// The order changes the rounding of a sum. Training would amplify that in a gradient, and so depend on the
// measurements even with explicit settings.
bool follows_measured_order(const AverageTask& task) { return !task.gradient; }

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
  wire::CollectiveContribution contribution;
  contribution.set_call(calls_.name());
  contribution.set_label(calls_.label());
  contribution.set_value(std::string(value));
  ControlAllReduce& reduction = peers_.begin_all_reduce(contribution.SerializeAsString());
  GOSSAMER_TRY(wait_.for_control([&] {
    if (auto values = reduction.take_values())
      reduction.decide(encode_outcome(check_and_reduce(std::move(*values), reduce)));
    peers_.flush_all_reduce();
    return reduction.result().has_value();
  }));
  Result<std::string> outcome = decode_outcome(*reduction.result());
  if (outcome || outcome.error().code != Errc::invalid_argument) return outcome;
  return calls_.report_mismatch(outcome.error().message);
}

// Runs on the coordinator. Checks that all peers are in the same call, and reduces their values.
Result<std::string> Collectives::check_and_reduce(Contributions values, const Reducer& reduce) const {
  std::string mismatch;
  for (auto& [peer, bytes] : values) {
    const auto theirs = parse_message<wire::CollectiveContribution>(bytes);
    if (!theirs) return malformed_contribution(peer);
    bytes = theirs->value();
    if (theirs->call() == calls_.name()) continue;
    std::string_view own_call = calls_.label();
    std::string_view their_call = theirs->label();
    if (own_call == their_call) {  // the labels would hide what differs, such as the size of an average
      own_call = calls_.name();
      their_call = theirs->call();
    }
    mismatch = fmt::format(
        "peer {} called {}, but peer {} called {}; all peers must make the same collective calls in the "
        "same order",
        peers_.rank(), own_call, peer, their_call);
  }
  if (!mismatch.empty()) return fail(Errc::invalid_argument, std::move(mismatch));
  return reduce(values);
}

Result<> Collectives::barrier() {
  GOSSAMER_TRY(all_reduce("", no_result));
  return {};
}

std::uint64_t Collectives::hash(const Transfers::Buffers& buffers) {
  const auto guard = data_.lock();
  std::uint64_t hash = 0;
  for (const MemoryView& buffer : buffers)
    for (std::size_t at = 0; at < buffer.size; at += kHashChunkSize) {
      const OnHost<std::byte> chunk(buffer.kind == MemoryKind::host ? nullptr : &data_.stream(),
                                    buffer.bytes().subspan(at, std::min(kHashChunkSize, buffer.size - at)));
      hash = XXH3_64bits_withSeed(chunk.span().data(), chunk.span().size(), hash);
    }
  return hash;
}

Result<bool> Collectives::any(bool condition) {
  GOSSAMER_TRY_ASSIGN(const std::string result, all_reduce(encode_condition(condition), any_condition_holds));
  return decode_condition(result);
}

Result<bool> Collectives::all_equal(const Transfers::Buffers& buffers) {
  wire::BufferStatus own;
  if (!buffers.empty()) own.add_hashes(hash(buffers));
  GOSSAMER_TRY_ASSIGN(const std::string result, all_reduce(own.SerializeAsString(), hashes_are_equal));
  return decode_condition(result);
}

// Runs on the coordinator. Selects the peers that lack the root's data, or all peers if broken links keep
// those from reaching each other.
Result<std::string> Collectives::plan_broadcast(const Contributions& statuses, PeerId root) const {
  std::map<PeerId, wire::BufferStatus> parsed;
  for (const auto& [peer, bytes] : statuses) {
    const auto status = parse_message<wire::BufferStatus>(bytes);
    if (!status) return malformed_contribution(peer);
    parsed[peer] = *status;
  }
  const bool has_root = parsed.contains(root);
  const auto lacks_data = [&](const wire::BufferStatus& status) {
    if (status.hashes().empty()) return status.incomplete();
    return !has_root || !std::ranges::equal(status.hashes(), parsed.at(root).hashes());
  };
  std::vector<PeerId> involved = {root};
  for (const auto& [peer, status] : parsed)
    if (lacks_data(status)) involved.push_back(peer);
  const View view = peers_.participants();
  const bool needs_relays = has_root && !spanning_tree(view, involved, 1);

  wire::BroadcastPlan plan;
  plan.set_has_root(has_root);
  plan.set_view(view.number);
  // In ring order, a peer has the same source for every root, and so needs only one mailbox.
  std::vector<PeerId> ring = order_;
  if (ring.empty()) {
    ring.resize(peers_.size());
    std::iota(ring.begin(), ring.end(), PeerId{0});
  }
  std::rotate(ring.begin(), std::ranges::find(ring, root), ring.end());
  for (const PeerId peer : ring)
    if (peer != root && parsed.contains(peer) && (needs_relays || lacks_data(parsed.at(peer))))
      plan.add_receivers(peer);
  if (!has_root || plan.receivers().empty()) return plan.SerializeAsString();

  const auto& wanted = parsed.at(root).hashes();
  for (int part = 0; part < wanted.size(); ++part) {
    const auto has_part = [&](const auto& entry) {
      return entry.second.hashes_size() == wanted.size() && entry.second.hashes(part) == wanted[part];
    };
    if (std::ranges::all_of(parsed, has_part)) plan.add_equal_parts(static_cast<std::uint32_t>(part));
  }
  return plan.SerializeAsString();
}

Result<> Collectives::broadcast(const Transfers::Buffers& buffers, PeerId root) {
  return broadcast_parts({&buffers, 1}, root);
}

// Peers often have the data already, from a common seed or file, so only the others form the chain. If one of
// them fails in an elastic run, those that still lack data form a new chain.
Result<> Collectives::broadcast_parts(std::span<const Transfers::Buffers> parts, PeerId root) {
  const auto make_plan = [&](const Contributions& statuses) { return plan_broadcast(statuses, root); };
  wire::BufferStatus own;
  for (const Transfers::Buffers& part : parts) own.add_hashes(hash(part));
  std::set<std::size_t> equal_parts;
  for (;;) {
    GOSSAMER_TRY_ASSIGN(const std::string result, all_reduce(own.SerializeAsString(), make_plan));
    const auto plan = parse_message<wire::BroadcastPlan>(result);
    if (!plan) return malformed_result();
    std::vector<PeerId> chain = {root};
    for (const PeerId receiver : plan->receivers()) chain.push_back(receiver);
    const std::set<PeerId> distinct(chain.begin(), chain.end());
    if (distinct.size() != chain.size() || *distinct.rbegin() >= peers_.size()) return malformed_result();
    if (plan->receivers().empty()) return {};
    if (!plan->has_root()) return lost_in_collective(root, calls_.name());
    equal_parts.insert(plan->equal_parts().begin(), plan->equal_parts().end());
    Transfers::Buffers buffers;
    for (std::size_t part = 0; part < parts.size(); ++part)
      if (!equal_parts.contains(part)) buffers.insert(buffers.end(), parts[part].begin(), parts[part].end());
    GOSSAMER_TRY_ASSIGN(const bool complete, relay(buffers, chain, plan->view()));
    own.clear_hashes();
    own.set_incomplete(!complete);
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
  if (!links.above.empty()) {
    source = links.above.front();
    neighbours.push_back(*source);
  }
  if (participants.number != view) return !source;

  LockedEngine engine = data_.lock();
  Transfers& transfers = engine->transfers();
  for (const PeerId peer : neighbours) GOSSAMER_TRY(connect(peer));
  if (source) receive_into(*engine, *source, tag, buffers);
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

// Starts to receive a message of a collective. Requires the lock.
void Collectives::receive_into(Engine& engine, PeerId from, Transfers::Tag tag,
                               const Transfers::Buffers& buffers) {
  const std::size_t model_bytes = engine.vector_size() * sizeof(float);
  engine.transfers().receive(from, tag, [this, from, model_bytes, buffers](std::size_t size) {
    // The mailboxes are planned for the model. No other message follows at once, so this one may take the
    // room of two.
    Channels& channels = data_.transport();
    if (size > model_bytes && position_.has_started())
      channels.enlarge_mailbox(from, channels.payload_size_for((size + 1) / 2));
    return buffers;
  });
}

Result<std::map<PeerId, MessageBytes>> Collectives::send_receive(const MessagePieces& message,
                                                                 std::span<const PeerId> send_to,
                                                                 std::span<const PeerId> receive_from,
                                                                 bool enlarges_mailboxes,
                                                                 std::size_t slices) {
  GOSSAMER_TRY(wait_for_view());
  send_receive_id_ = send_receive_id_.next(peers_.is_elastic() ? position_.loop_position() : 0);
  const Transfers::Tag tag = tag_of(send_receive_id_, 1);
  const View participants = peers_.participants();
  std::vector<PeerId> neighbours;
  for (const auto& list : {send_to, receive_from})
    for (const PeerId peer : list)
      if (is_present(participants, peer)) neighbours.push_back(peer);

  LockedEngine engine = data_.lock();
  Transfers& transfers = engine->transfers();
  for (const PeerId peer : neighbours) GOSSAMER_TRY(connect(peer));
  Channels& channels = data_.transport();
  Transfers::Buffers pieces;
  for (const std::string_view piece : message) pieces.push_back(view_of(piece));
  std::map<PeerId, MessageBytes> received;
  Result<> fits;
  for (const PeerId peer : send_to)
    if (is_present(participants, peer)) transfers.send_eagerly(peer, tag, pieces, slices);
  for (const PeerId peer : receive_from)
    if (is_present(participants, peer))
      transfers.receive(peer, tag, [&, peer, &to = received[peer]](std::size_t size) {
        if (fits) fits = check_announced_size(size, fmt::format("the message of peer {}", peer));
        if (!fits) return Transfers::Buffers();  // which fails the transfer
        if (enlarges_mailboxes) channels.enlarge_mailbox(peer, channels.payload_size_for(size));
        to.resize(size);
        return Transfers::Buffers{view_of(to)};
      });
  // PeerTracker cancels the transfers of peers that fail.
  const Result<> status = wait_for_transfers(std::move(engine), neighbours, [] { return false; });
  GOSSAMER_TRY(fits);
  GOSSAMER_TRY(status);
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
  Result<> status = catch_out_of_memory([&]() -> Result<> {
    GOSSAMER_TRY(wait_.progress(std::move(engine)));
    return wait_.for_engine([&](Engine&) {
      lost = !peers_.is_elastic() && transfers.failures() > failures;
      return lost || transfers.waiting_for().empty() || give_up();
    });
  });
  engine = data_.lock();
  for (const PeerId peer : peers) transfers.cancel(peer);
  engine.unlock();
  if (!status || !lost) return status;
  return Failure(peers_.diagnose({Errc::peer_gone, "lost the connection to a peer in " + calls_.name()}));
}

// Runs on the coordinator. Lists all values, and chooses how the large ones travel.
Result<std::string> Collectives::plan_gather(const Contributions& values, bool omits_repeats) const {
  // Each sender needs a connection and a mailbox, which may be in the memory of a GPU.
  constexpr std::size_t kMaxRadix = 64;
  constexpr std::size_t kMailboxBytesPerStep = std::size_t{64} << 20;
  wire::GatheredValues all;
  for (const auto& [peer, bytes] : values) {
    const auto one = parse_message<wire::GatheredValues>(bytes);
    if (!one || one->entries_size() != 1 || one->entries(0).rank() != peer)
      return malformed_contribution(peer);
    *all.add_entries() = one->entries(0);
  }
  if (omits_repeats) remove_repeated_values(all);
  const View view = peers_.participants();
  all.set_view(view.number);
  if (view.broken.empty()) {
    const Channels& channels = data_.transport();
    const std::size_t senders = kMailboxBytesPerStep / (channels.window() * channels.payload_size_max());
    const std::size_t largest = has_large_value(all) ? kMaxRadix : 2;  // the latter sends the fewest messages
    all.set_radix(static_cast<std::uint32_t>(std::clamp<std::size_t>(senders + 1, 2, largest)));
  }
  return all.SerializeAsString();
}

// Sends this peer's entry to the coordinator, and returns the result of its plan_gather().
Result<std::string> Collectives::exchange_gather_plan(const std::string& own, bool omits_repeats,
                                                      SmallValues small) {
  std::size_t copies_sent = 0;
  std::optional<std::size_t> collected;  // the bytes of the other entries, on the coordinator
  const auto make_plan = [&](const Contributions& values) {
    collected = 0;
    for (const auto& [peer, value] : values)
      if (peer != peers_.rank()) *collected += value.size();
    copies_sent = values.size() - 1;
    return plan_gather(values, omits_repeats);
  };
  GOSSAMER_TRY_ASSIGN(std::string plan, all_reduce(own, make_plan));
  if (small == SmallValues::counted) {
    counted_bytes_sent_ += collected ? copies_sent * plan.size() : own.size();
    counted_bytes_received_ += collected.value_or(plan.size());
  }
  return plan;
}

// The all-gather of Bruck et al., "Efficient Algorithms for All-to-All Communications in Multiport
// Message-Passing Systems" (1997). Each step multiplies the number of values that a peer holds by `radix`,
// and each value reaches each peer once. Up to `radix` peers therefore send directly to each other.
//
// values[i] belongs to ranks[i]. Returns whether this peer has all of them, which can be false only if an
// elastic run leaves `view` or loses a member.
Result<bool> Collectives::disseminate(const std::vector<PeerId>& ranks, const Transfers::Buffers& values,
                                      std::size_t radix, std::uint32_t view) {
  const Transfers::Tag tag = tag_of(peers_.all_reduce_id(), 0);
  const Elastic* const elastic = peers_.elastic();
  if (elastic) GOSSAMER_TRY(wait_.for_control([&] { return elastic->view().number >= view; }));
  const View participants = peers_.participants();
  // All peers learn of either event, so the attempt ends on all of them.
  const auto is_interrupted = [&] {
    return participants.number != view || (elastic && elastic->view().number != view) ||
           !std::ranges::all_of(ranks, [&](PeerId peer) { return is_present(participants, peer); });
  };
  const std::size_t count = ranks.size();
  const auto self = static_cast<std::size_t>(std::ranges::find(ranks, peers_.rank()) - ranks.begin());
  // A peer holds its own value and those of the following peers.
  for (std::size_t held = 1; held < count; held *= radix) {
    if (is_interrupted()) return false;
    std::vector<std::pair<PeerId, Transfers::Buffers>> receives;
    std::vector<std::pair<PeerId, Transfers::Buffers>> sends;
    std::vector<PeerId> partners;
    for (std::size_t distance = held; distance < std::min(count, held * radix); distance += held) {
      const std::size_t length = std::min(held, count - distance);
      if (const auto incoming = cyclic_range(values, self + distance, length); !incoming.empty()) {
        partners.push_back(ranks[(self + distance) % count]);
        receives.emplace_back(partners.back(), incoming);
      }
      if (const auto outgoing = cyclic_range(values, self, length); !outgoing.empty()) {
        partners.push_back(ranks[(self + count - distance) % count]);
        sends.emplace_back(partners.back(), outgoing);
      }
    }
    // Connecting may fail, and no transfer may outlive its buffers.
    LockedEngine engine = data_.lock();
    for (const PeerId peer : partners) GOSSAMER_TRY(connect(peer));
    for (const auto& [from, incoming] : receives) receive_into(*engine, from, tag, incoming);
    for (const auto& [to, outgoing] : sends) engine->transfers().send(to, tag, outgoing);
    GOSSAMER_TRY(wait_for_transfers(std::move(engine), partners, is_interrupted));
    engine = data_.lock();
    for (const auto& [from, incoming] : receives)
      if (engine->transfers().receive_status(from) != Errc::ok) return false;
  }
  if (!position_.has_started()) {  // statistics cover only the traffic of training
    GOSSAMER_TRY(wait_.for_delivery());
    data_.reset_traffic();
  }
  return true;
}

Result<std::vector<std::string>> Collectives::all_gather(std::string_view bytes) {
  GOSSAMER_TRY_ASSIGN(const auto values,
                      all_gather_pieces({bytes}, /*omits_repeats=*/false, SmallValues::uncounted));
  return std::vector<std::string>(values.begin(), values.end());
}

// The one copy of this peer's value is part of the result, and is also what it sends.
Result<std::vector<MessageBytes>> Collectives::all_gather_pieces(const MessagePieces& own_value,
                                                                 bool omits_repeats, SmallValues small) {
  MessageBytes bytes = join_pieces(own_value);
  const std::size_t inline_size_max = small == SmallValues::on_data_plane ? 0 : kInlineSizeMax;
  wire::GatheredValues own;
  wire::GatheredValues::Entry& own_entry = *own.add_entries();
  own_entry.set_rank(peers_.rank());
  own_entry.set_size(bytes.size());
  if (bytes.size() <= inline_size_max) own_entry.set_value(std::string(bytes));
  GOSSAMER_TRY_ASSIGN(const std::string result,
                      exchange_gather_plan(own.SerializeAsString(), omits_repeats, small));
  const auto table = parse_message<wire::GatheredValues>(result);
  if (!table || table->radix() == 1) return malformed_result();
  const auto is_own = [&](const wire::GatheredValues::Entry& entry) { return entry.rank() == peers_.rank(); };
  const auto is_repeated_here = [&](const wire::GatheredValues::Entry& entry) {
    return entry.rank() < peers_.rank() && entry.size() == bytes.size() &&
           entry.value() == std::string_view(bytes);
  };
  const bool is_listed = std::ranges::any_of(table->entries(), is_own);
  if (!is_listed && !(omits_repeats && std::ranges::any_of(table->entries(), is_repeated_here)))
    return result_omits_this_peer(peers_.is_elastic());

  std::vector<MessageBytes> gathered(peers_.size());
  std::vector<PeerId> ranks;
  Transfers::Buffers large_values;  // of `ranks`; empty where the table has the value
  for (const wire::GatheredValues::Entry& entry : table->entries()) {
    const PeerId peer = entry.rank();
    if (peer >= gathered.size() || (!ranks.empty() && peer <= ranks.back())) return malformed_result();
    // Callers rely on their own value, which has passed through the coordinator.
    if (peer == peers_.rank() && (entry.size() != own_entry.size() || entry.value() != own_entry.value()))
      return malformed_result();
    ranks.push_back(peer);
    MessageBytes& value = gathered[peer];
    if (entry.size() <= inline_size_max) {
      if (entry.value().size() != entry.size()) return malformed_contribution(peer);
      value = std::string_view(entry.value());
      large_values.emplace_back();
      continue;
    }
    GOSSAMER_TRY(check_announced_size(entry.size(), fmt::format("the value of peer {}", peer)));
    if (peer == peers_.rank()) value.swap(bytes);
    value.resize(entry.size());
    large_values.push_back(view_of(value));
  }
  if (std::ranges::all_of(large_values, [](const MemoryView& value) { return value.size == 0; }))
    return gathered;
  if (!is_listed) return malformed_result();

  if (table->radix() > 0) {
    GOSSAMER_TRY_ASSIGN(const bool is_complete,
                        disseminate(ranks, large_values, table->radix(), table->view()));
    if (!peers_.is_elastic()) {
      if (!is_complete) return fail(Errc::peer_gone, "lost the connection to a peer in " + calls_.name());
      return gathered;
    }
    GOSSAMER_TRY_ASSIGN(const bool any_lacks_values, any(!is_complete));
    if (!any_lacks_values) return gathered;
  }
  // A broadcast avoids broken links and failed peers, and skips those that already have the value.
  for (std::size_t index = 0; index < ranks.size(); ++index) {
    if (large_values[index].size == 0) continue;
    const Result<> status = broadcast({large_values[index]}, ranks[index]);
    if (!status && status.error().code != Errc::not_found) return Failure(status.error());
    if (!status && ranks[index] != peers_.rank()) gathered[ranks[index]].clear();
  }
  return gathered;
}

Result<> Collectives::average(std::span<const float> input, std::span<float> mean) {
  if (input.data() == mean.data()) return average_in_place({.vector = mean, .mean = mean});
  return run_average({std::span(const_cast<float*>(input.data()), input.size()), mean});
}

Result<> Collectives::average_weights(std::span<const float> input, std::span<float> mean,
                                      std::optional<PartialMeans> means) {
  if (!means && static_cast<double>(input.size()) * size_multiplier_ > kFewWeights) means = PartialMeans();
  AverageTask task{
      .vector = std::span(const_cast<float*>(input.data()), input.size()), .mean = mean, .means = means};
  if (input.data() == mean.data())
    GOSSAMER_TRY(average_in_place(std::move(task)));
  else
    GOSSAMER_TRY(run_average(std::move(task)));
  if (position_.has_started()) return {};
  GOSSAMER_TRY(wait_.for_delivery());
  data_.reset_traffic();  // statistics cover only the traffic of training
  return {};
}

Result<> Collectives::average_gradient(VectorView gradient, const GradientFormat& format, bool contributes) {
  return average_in_place({.vector = gradient, .mean = gradient, .gradient = format}, contributes);
}

Result<> Collectives::speculate(VectorView gradient, const GradientFormat& format) {
  speculated_ = ring_calls_ + 1;
  return begin_average(
      {.vector = gradient, .mean = gradient, .gradient = format, .in_blocks = true, .speculative = true},
      speculated_);
}

Result<> Collectives::end_speculation() {
  ring_calls_ += 2;
  return end_average();
}

Result<> Collectives::average_in_place(AverageTask whole, bool contributes) {
  GOSSAMER_CHECK(contributes || peers_.is_elastic(), "only an elastic run leaves out gradients");
  if (!peers_.is_elastic()) {
    whole.in_blocks = whole.gradient.has_value();
    return run_average(std::move(whole));
  }
  const VectorView vector = whole.vector;
  const std::optional<GradientFormat>& gradient = whole.gradient;

  // A retry needs the input, so an elastic run averages through a bounded buffer.
  constexpr std::size_t kBufferSize = std::size_t{4} << 20;  // elements
  Buffer<float> buffer(&data_.stream(), std::min(kBufferSize, vector.size()));
  const GradientFormat format = gradient.value_or(GradientFormat());
  TransferTracker::Scope transfer(data_.transfer_tracker(), "averaging", format.payload_size(vector.size()));
  for (std::size_t at = 0; at < vector.size(); at += kBufferSize) {
    const VectorView chunk = vector.subspan(at, std::min(kBufferSize, vector.size() - at));
    const VectorSegment zeros[] = {{.count = chunk.size()}};
    AverageTask task{contributes ? chunk : VectorView(zeros), buffer.span().first(chunk.size())};
    if (gradient) task.gradient = gradient->slice(at, chunk.size());
    task.means = whole.means;
    if (task.means && !task.means->base.empty())
      task.means->base = task.means->base.subspan(at, chunk.size());
    transfer.begin_part(task.gradient.value_or(GradientFormat()).payload_size(chunk.size()));
    GOSSAMER_TRY(run_average(task));
    const auto guard = data_.lock();
    write_view(data_.stream(), task.mean.flat(), chunk);
  }
  return {};
}

// An elastic run repeats the average among the survivors of a failure.
Result<> Collectives::run_average(AverageTask task) {
  if (!peers_.is_elastic()) {
    ring_calls_ += 2;
    GOSSAMER_TRY(begin_average(std::move(task), ring_calls_));
    return end_average();
  }
  task.shares_hosts = data_.shares_hosts();
  GOSSAMER_TRY(peers_.poll());
  GOSSAMER_TRY(wait_.for_rounds());
  for (;;) {
    GOSSAMER_TRY_ASSIGN(const bool succeeded, try_average(task));
    // After a failure only some members may have the result, so all must agree on whether to retry.
    GOSSAMER_TRY_ASSIGN(const bool any_failed, any(!succeeded));
    if (!any_failed) return {};
  }
}

Result<> Collectives::begin_average(AverageTask task, Round number) {
  task.shares_hosts = data_.shares_hosts();
  if (follows_measured_order(task)) task.order = order_;
  GOSSAMER_TRY(peers_.poll());
  GOSSAMER_TRY(wait_.for_rounds_before_call());
  LockedEngine engine = data_.lock();
  View view = engine->view();
  view.broken = data_.separated();
  for (const PeerId peer : PipelinedAllReduce::neighbours(peers_.rank(), view, task))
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

// Runs on the coordinator.
Result<std::string> Collectives::plan_average(const Contributions& attempts) const {
  wire::AverageAttempt latest;
  for (const auto& [peer, bytes] : attempts) {
    const auto attempt = parse_message<wire::AverageAttempt>(bytes);
    if (!attempt) return malformed_contribution(peer);
    latest.set_view(std::max(latest.view(), attempt->view()));
    latest.set_last_average(std::max(latest.last_average(), attempt->last_average()));
  }
  latest.mutable_order()->Add(order_.begin(), order_.end());
  for (PeerId peer = 0; peer < peers_.size(); ++peer)
    if (!peers_.elastic() && !attempts.contains(peer)) latest.add_absent(peer);
  return latest.SerializeAsString();
}

// One attempt in an elastic run. All participants must use the same view, so that the next view either aborts
// the attempt on a peer or keeps it from starting.
Result<bool> Collectives::try_average(AverageTask task) {
  wire::AverageAttempt own;
  own.set_view(peers_.view());
  own.set_last_average(ring_calls_);
  const auto make_plan = [this](const Contributions& attempts) { return plan_average(attempts); };
  GOSSAMER_TRY_ASSIGN(const std::string result, all_reduce(own.SerializeAsString(), make_plan));
  const auto latest = parse_message<wire::AverageAttempt>(result);
  if (!latest) return malformed_result();
  if (follows_measured_order(task)) task.order.assign(latest->order().begin(), latest->order().end());
  if (!task.order.empty() && (task.order.size() != peers_.size() || !is_valid_order(task.order)))
    return malformed_result();
  const std::uint32_t view = latest->view();
  ring_calls_ = latest->last_average() + 1;
  GOSSAMER_TRY(wait_.for_control([&](Engine& engine) { return engine.view().number >= view; }));
  View members = peers_.participants();
  if (members.number != view) return false;
  // Before start(), as in a resume, no view follows a failure, so each peer has to notice it by itself.
  WaitLoop::Condition has_lost_member;
  if (!peers_.elastic()) {
    for (const PeerId peer : latest->absent()) {
      if (peer >= peers_.size() || peer == peers_.rank()) return malformed_result();
      members.incarnations[peer] = 0;
    }
    has_lost_member = [&] {
      for (PeerId peer = 0; peer < peers_.size(); ++peer)
        if (members.has(peer) && !is_present(members, peer)) return true;
      return false;
    };
  }
  LockedEngine engine = data_.lock();
  engine->average(std::move(task), members, ring_calls_);
  return wait_for_average(std::move(engine), has_lost_member);
}

// Returns whether the average succeeded on this peer.
Result<bool> Collectives::wait_for_average(LockedEngine engine, const WaitLoop::Condition& give_up) {
  std::optional<Errc> outcome;
  auto status = wait_.progress(std::move(engine));
  if (status)
    status = wait_.for_engine([&](Engine& locked) {
      if (give_up && give_up()) locked.current_average().abort();
      outcome = locked.average_status();
      return outcome.has_value();
    });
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
