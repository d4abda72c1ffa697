#include "runtime/group/group.h"

#include <fmt/format.h>

#include <algorithm>
#include <set>

#include "runtime/group/collectives.h"
#include "runtime/group/link_probe.h"

namespace gossamer {

Group::Group(const SessionEnv& env, SessionPosition& position, Messenger& messenger, const DataPlane& data,
             PeerTracker& peers, CallChecker& calls, WaitLoop& wait, Collectives& collectives)
    : env_(env),
      position_(position),
      messenger_(messenger),
      data_(data),
      peers_(peers),
      calls_(calls),
      wait_(wait),
      collectives_(collectives) {}

PeerId Group::rank() const { return peers_.rank(); }

std::size_t Group::size() const { return peers_.size(); }

const std::string& Group::host(PeerId peer) const { return peers_.known_host(peer); }

std::string_view Group::backend() const { return env_.fabric->name(); }

std::uint64_t Group::rendezvous_id() const { return peers_.roster().id; }

std::optional<PeerId> Group::server() const { return data_.traits().server; }

PeerId Group::root() const { return peers_.root(); }

bool Group::joining() const { return peers_.roster().started; }

bool Group::member(PeerId peer) const { return peer < size() && peers_.known_peer(peer).admitted != 0; }

std::vector<PeerId> Group::members() const {
  std::vector<PeerId> ranks;
  for (PeerId peer = 0; peer < size(); ++peer)
    if (member(peer)) ranks.push_back(peer);
  return ranks;
}

std::size_t Group::member_count() const { return peers_.known().members; }

const std::vector<PeerId>& Group::excluded() const { return data_.excluded(); }

bool Group::is_excluded() const { return data_.is_excluded(); }

Incarnation Group::incarnation(PeerId peer) const {
  const PeerTracker::KnownPeer known = peers_.known_peer(peer);
  return member(peer) ? known.admitted : known.incarnation;
}

bool Group::alive(PeerId peer) const { return peers_.known_peer(peer).alive; }

std::uint32_t Group::view() const { return peers_.known().view; }

std::optional<PeerId> Group::aggregator() const { return peers_.known().aggregator; }

std::string Group::address(PeerId peer) const {
  const auto turn = peers_.exclude_background();
  return peers_.roster().peers[peer].endpoint();
}

FormerRun Group::former_run() const {
  const auto turn = peers_.exclude_background();
  return peers_.former_run();
}

void Group::set_step_offset(std::int64_t offset) {
  const auto turn = peers_.exclude_background();
  position_.step_offset = offset;
}

void Group::begin_step() {
  const auto turn = peers_.exclude_background();
  position_.begin_step();
}

std::uint64_t Group::loop_position() const { return position_.loop_position(); }

CallId Group::last_collective() const { return peers_.all_reduce_id(); }

std::uint64_t Group::collectives_begun() const { return calls_.count(); }

void Group::set_caller(std::string name) { calls_.set_caller(std::move(name)); }

Result<> Group::barrier(std::string name) {
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(check_collective("barrier()"));
  const CallChecker::Scope call(calls_, std::move(name));
  const bool has_messages = data_.lock()->messages() != nullptr;
  if (has_messages) GOSSAMER_TRY(wait_.for_delivery());
  const Result<> status = collectives_.barrier();
  if (is_isolated(status)) return {};
  return status;
}

Result<> Group::broadcast(std::span<std::byte> bytes, PeerId root) {
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(check_collective("broadcast()"));
  GOSSAMER_TRY(check_rank(root));
  const CallChecker::Scope call(calls_,
                                fmt::format("broadcast() of {} bytes from peer {}", bytes.size(), root));
  const Result<> status = collectives_.broadcast({MemoryView{bytes.data(), bytes.size()}}, root);
  if (!is_isolated(status)) return status;
  if (root == rank()) return {};
  return fail(Errc::not_found, fmt::format("{} failed: {}", calls_.name(), status.error().message));
}

Result<std::vector<std::string>> Group::all_gather(std::string_view bytes, bool omits_repeats) {
  GOSSAMER_TRY_ASSIGN(const auto values, all_gather_pieces({bytes}, omits_repeats, SmallValues::uncounted));
  return std::vector<std::string>(values.begin(), values.end());
}

Result<std::vector<MessageBytes>> Group::all_gather_pieces(const MessagePieces& value, bool omits_repeats,
                                                           SmallValues small) {
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(check_collective("all_gather()"));
  const char* name = small == SmallValues::uncounted ? "all_gather()" : "all_gather() of the script's values";
  if (omits_repeats) name = "all_gather() of distinct values";
  const CallChecker::Scope call(calls_, name);
  auto gathered = collectives_.all_gather_pieces(value, omits_repeats, small);
  if (!is_isolated(gathered)) return gathered;
  std::vector<MessageBytes> own(size());
  own[rank()] = join_pieces(value);
  return own;
}

Result<std::map<PeerId, MessageBytes>> Group::send_receive(const MessagePieces& message,
                                                           std::span<const PeerId> send_to,
                                                           std::span<const PeerId> receive_from) {
  constexpr std::string_view kCall = "a neighbour exchange";
  GOSSAMER_TRY(position_.require(SessionStage::training, kCall));
  GOSSAMER_TRY(require_fixed(kCall, Errc::invalid_argument));
  GOSSAMER_TRY(check_neighbours("send_to", send_to));
  GOSSAMER_TRY(check_neighbours("receive_from", receive_from));
  const CallChecker::Scope call(calls_, std::string(kCall));
  calls_.record_neighbours(send_to, receive_from);
  GOSSAMER_TRY(peers_.poll());
  GOSSAMER_TRY(calls_.check());
  return collectives_.send_receive(message, send_to, receive_from, /*enlarges_mailboxes=*/true);
}

Result<std::vector<LinkEstimate>> Group::measure_links() {
  GOSSAMER_TRY(position_.require(SessionStage::training, "links()"));
  GOSSAMER_TRY(require_fixed("measuring the links", Errc::invalid_argument));
  const CallChecker::Scope call(calls_, "links()");
  // Payloads in flight would delay the probes.
  if (!position_.has_published_bucket) GOSSAMER_TRY(wait_.for_rounds());
  return probe_links(env_, data_, peers_, collectives_);
}

TransferTracker& Group::transfer_tracker() const { return data_.transfer_tracker(); }

Result<> Group::send(PeerId to, std::string_view topic, std::string bytes) {
  const auto turn = peers_.exclude_background();
  if (to != kAllPeers) GOSSAMER_TRY(check_rank(to));
  GOSSAMER_TRY(check_message_size(to, application_topic(topic), bytes.size()));
  // The message is for an incarnation that the caller does not know to have ended.
  if (to != kAllPeers && peers_.restarted_unnoticed(to)) return {};
  messenger_.send(to, application_topic(topic), std::move(bytes));
  return {};
}

// The messages of a new incarnation must not overtake the event that reports it.
bool Group::holds_back_messages() const {
  for (PeerId peer = 0; peers_.is_ahead() && peer < size(); ++peer)
    if (peers_.restarted_unnoticed(peer)) return true;
  return false;
}

Messenger::Messages Group::receive(std::string_view topic) {
  const auto turn = peers_.exclude_background();
  if (holds_back_messages()) return {};
  return messenger_.take(application_topic(topic));
}

std::vector<ArrivedMessage> Group::receive_with_times(std::string_view topic) {
  const auto turn = peers_.exclude_background();
  if (holds_back_messages()) return {};
  return messenger_.take_with_times(application_topic(topic));
}

void Group::greet_joiners(std::string_view topic, std::string bytes) {
  const auto turn = peers_.exclude_background();
  peers_.set_greeting(application_topic(topic), std::move(bytes));
}

Result<> Group::wait(const std::function<bool()>& done, std::optional<Time> deadline) {
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(wait_.for_caller([&] { return done() || peers_.missed_run(); }, deadline));
  return leave_if_run_missed();
}

Duration Group::current_wait() const { return wait_.current_wait(); }

ProtocolDriver& Group::protocols() const { return peers_.protocols(); }

std::unique_lock<std::recursive_mutex> Group::exclude_background() const {
  return peers_.exclude_background();
}

Result<> Group::require_fixed(std::string_view operation, Errc code) const {
  if (!peers_.is_elastic()) return {};
  return fail(code,
              fmt::format("{} is not supported in an elastic run; use membership.mode: fixed", operation));
}

bool Group::has_mismatched_calls() const { return calls_.has_mismatch(); }

bool Group::ended_by_divergence() const {
  const auto turn = peers_.exclude_background();
  return peers_.ended_by_divergence();
}

Result<> Group::leave_if_run_missed() {
  const auto turn = peers_.exclude_background();
  if (!peers_.missed_run()) return {};
  position_.stage = SessionStage::left;
  (void)env_.control->abort(std::chrono::seconds(2)).has_value();
  return fail(Errc::finished, "the run finished before this peer could join it");
}

Result<> Group::check_collective(std::string_view call) const {
  if (position_.stage == SessionStage::joined || position_.stage == SessionStage::finished) return {};
  return position_.require(SessionStage::training, call);
}

Result<> Group::check_rank(PeerId peer) const {
  if (peer < size()) return {};
  return fail(Errc::invalid_argument, fmt::format("rank {} is out of range for {} peers", peer, size()));
}

Result<> Group::check_neighbours(std::string_view list, std::span<const PeerId> ranks) const {
  std::set<PeerId> seen{rank()};
  for (const PeerId peer : ranks) {
    GOSSAMER_TRY(check_rank(peer));
    if (seen.insert(peer).second) continue;
    std::string mistake = fmt::format("rank {} twice", peer);
    if (peer == rank()) mistake = "this peer's own rank";
    return fail(Errc::invalid_argument,
                fmt::format("{} contains {}; list only other peers, once each", list, mistake));
  }
  return {};
}

bool Group::is_isolated_by(const Error& error) {
  const bool trains = position_.stage == SessionStage::training || position_.stage == SessionStage::dry_run;
  if (error.code != Errc::evicted || !trains) return false;
  isolation_ = error;
  return true;
}

void Group::isolate(const std::string& reason) {
  const auto turn = peers_.exclude_background();
  if (isolation_) return;
  isolation_ = Error{Errc::evicted, reason};
  peers_.withdraw(*isolation_);
}

}  // namespace gossamer
