// How the peers of a run come to a common start, and a newcomer to the state of a run that is under way.
#include <fmt/format.h>
#include <xxhash.h>
#include <cstring>

#include "runtime/session/session_impl.h"

namespace gossamer {
namespace {

constexpr std::size_t kPiece = std::size_t{4} << 20;  // bytes of a model in one message

// A vector without an optimizer that the session knows of.
class Alone final : public ModelState {
 public:
  explicit Alone(std::span<float> model) : model_(model) {}
  Vector model() override { return model_; }
  std::uint64_t step() const override { return step_; }
  void set_step(std::uint64_t step) override { step_ = step; }

 private:
  std::span<float> model_;
  std::uint64_t step_ = 0;
};

}  // namespace

Result<> Session::Impl::start(std::span<float> model) {
  if (elastic())
    return fail(
        Errc::invalid_argument,
        "an elastic run hands its state to newcomers: start() needs a ModelState, or membership.mode: fixed");
  own_state_ = std::make_unique<Alone>(model);
  return start(*own_state_);
}

Result<> Session::Impl::start(ModelState& state) {
  GOSSAMER_TRY(require(Phase::joined, "start()"));
  GOSSAMER_TRY(check(state.model(), layout_.size()));
  const StreamGuard turn(*this, state.model());
  state_ = &state;
  model_ = state.model().span();
  if (elastic()) {
    MembershipSetup setup{.self = rank(),
                          .incarnation = roster_.peers[rank()].incarnation,
                          .alive = std::vector<Incarnation>(peers()),
                          .ended = std::vector<Incarnation>(peers()),
                          .rounds_shared = !engine_->traits().asynchronous,
                          .member = !roster_.started};
    for (const Roster::Entry& peer : roster_.peers)
      (peer.alive ? setup.alive : setup.ended)[peer.rank] = peer.incarnation;
    elastic_ = std::make_unique<Elastic>(std::move(setup), *topology_, options_.exchange.synchronization, *engine_,
                                         state, *stream_);
  }
  GOSSAMER_TRY(roster_.started ? catch_up() : common_start());
  world_.probe_listener = {};  // all have come, and have looked at it
  names_transport_ = !roster_.started && options_.log && !options_.hub;
  phase_ = Phase::started;
  steps_ = state.step();
  model_ = state.model().span();
  return follow();
}

// All peers begin with the model of rank 0.  As a rule one seed has made the same bits everywhere, and a hash
// shows it; if not, the model travels.
Result<> Session::Impl::common_start() {
  const std::span<const float> model = state_->model().span();
  const std::string hash =
      std::to_string(XXH3_64bits(OnHost<float>(stream_.get(), model).span().data(), model.size_bytes()));
  if (rank() == 0) {
    for (PeerId peer = 1; peer < peers(); ++peer) post(peer, topics::kStartHash, hash);
    std::map<PeerId, std::string> replies;
    // A peer that dies now and returns is a newcomer, and does not reply.
    const std::vector<Roster::Entry> first = roster_.peers;
    const auto present = [&](PeerId peer) {
      return here(peer) && roster_.peers[peer].incarnation == first[peer].incarnation;
    };
    GOSSAMER_TRY(until(For::control, [&] {
      for (auto& [peer, reply] : take(topics::kStartReply)) replies[peer] = reply;
      for (PeerId peer = 1; peer < peers(); ++peer)
        if (present(peer) && !replies.contains(peer)) return false;
      return true;
    }));
    for (const auto& [peer, reply] : replies) {
      if (!present(peer)) continue;
      if (reply != "same") GOSSAMER_TRY(send_model(peer));
      post(peer, topics::kStart, "");
    }
    GOSSAMER_TRY(follow());
  } else {
    std::string theirs;
    GOSSAMER_TRY(until(For::control, [&] {
      if (const Letters hashes = take(topics::kStartHash); !hashes.empty()) theirs = hashes.front().second;
      return !theirs.empty();
    }));
    const bool same = theirs == hash;
    post(0, topics::kStartReply, same ? "same" : "send");
    GOSSAMER_TRY(follow());
    if (!same) GOSSAMER_TRY(receive_model());
    GOSSAMER_TRY(until(For::control, [&] { return !take(topics::kStart).empty(); }));
  }
  const auto guard = driver_->lock();
  engine_->start(state_->model().span());
  return {};
}

// Piece by piece, so that neither side ever has a second copy of a large model.
Result<> Session::Impl::send_model(PeerId to) {
  const OnHost<float> model(stream_.get(), state_->model().span());
  const auto bytes = std::as_bytes(model.span());
  for (std::size_t at = 0; at < bytes.size(); at += kPiece) {
    const auto piece = bytes.subspan(at, std::min(kPiece, bytes.size() - at));
    post(to, topics::kStartModel, {reinterpret_cast<const char*>(piece.data()), piece.size()});
    GOSSAMER_TRY(until(For::control, [&] {
      flush();
      return outbox_.empty() || !here(to);
    }));
  }
  return {};
}

Result<> Session::Impl::receive_model() {
  const std::span<float> model = state_->model().span();
  std::vector<float> come_here(device() ? model.size() : 0);
  const auto bytes = std::as_writable_bytes(device() ? std::span(come_here) : model);
  std::size_t come = 0;
  bool fits = true;
  GOSSAMER_TRY(until(For::control, [&] {
    for (auto& [peer, piece] : take(topics::kStartModel)) {
      fits = fits && piece.size() <= bytes.size() - come;
      if (!fits) return true;
      std::memcpy(bytes.data() + come, piece.data(), piece.size());
      come += piece.size();
    }
    return come == bytes.size();
  }));
  if (!fits) return fail(Errc::corrupt, "peer 0 begins with a model of another size");
  if (device()) from_host<float>(stream_.get(), come_here, model);
  return {};
}

Result<> Session::Impl::end_if_over() {
  if (!over()) return {};
  phase_ = Phase::left;
  (void)world_.control->abort(std::chrono::seconds(2)).has_value();
  return fail(Errc::finished, "the run has ended before this peer was one of its members");
}

// Into a run that is under way: first a neighbour's model, then a place among the members.
Result<> Session::Impl::catch_up() {
  aggregator_.reset();
  const Duration timeout = options_.exchange.timeouts.join;
  const Time deadline = clock_.now() + timeout;
  GOSSAMER_TRY(until(For::control, [&] { return over() || elastic_->member() || clock_.now() > deadline; }));
  GOSSAMER_TRY(end_if_over());
  if (!elastic_->member())
    return fail(Errc::timed_out,
                fmt::format("the members of the run did not take this peer in within {:g} s (timeouts.join)",
                            seconds(timeout)));
  emit({Event::Kind::joined, rank(),
        fmt::format("member of view {} from round {} on", elastic_->view().number, engine_->next_round())});
  return {};
}

}  // namespace gossamer
