#include "runtime/worker/job_progress.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <utility>

#include "runtime/worker/context.h"

namespace gossamer {
namespace {

constexpr std::string_view kFirstCallTopic = "loop-call";  // carries the step of a collective call
constexpr std::string_view kLoopTopic = "loop-range";      // carries a Loop to the next member
constexpr std::string_view kLoopsDifferTopic = "loops-differ";
// About the error of the estimated mean, which equally fast peers must not mistake for a difference in speed.
constexpr double kToleratedLead = 4;

std::uint64_t parse_step(const std::string& text) { return std::strtoull(text.c_str(), nullptr, 10); }

PeerId member_after_self(const Group& group) {
  PeerId peer = group.rank();
  do peer = static_cast<PeerId>((peer + 1) % group.size());
  while (peer != group.rank() && !group.member(peer));
  return peer;
}

}  // namespace

bool JobProgress::Loop::conflicts_with(const Loop& other) const {
  return end != other.end && std::max(begin, other.begin) < std::min(end, other.end);
}

std::uint64_t JobProgress::step() const { return peer_.steps + static_cast<std::uint64_t>(offset_); }

std::uint64_t JobProgress::steps_taken() const {
  return is_shared() ? counts_.steps_of(peer_.session->group().rank()) : peer_.steps;
}

bool JobProgress::is_shared() const { return peer_.config.synchronization.mode == Synchronization::async; }

// The peers take the steps of the exact start together, and local rank 0 speaks for its node.
bool JobProgress::communicates() const {
  return is_shared() && peer_.options.local_group.is_leader() && !peer_.finished() &&
         peer_.steps >= peer_.config.synchronization.exact_steps;
}

// These settings make collective calls after a number of the peer's own steps.
bool JobProgress::has_own_collectives() const {
  return peer_.config.mixing.optimizer_state_every > 0 || peer_.config.trainer.adapt_every > 0;
}

void JobProgress::set_total(std::optional<std::uint64_t> total) {
  if (total >= std::uint64_t{INT64_MAX} || has_own_collectives()) total.reset();
  if (std::exchange(total_, total) != total) has_stepped_ = false;
  if (total) begin_loop(*total);
}

// If the program has left the previous loop early, other peers may still be in it.
void JobProgress::begin_loop(std::uint64_t end) {
  if (loop_ && end == loop_->end) return;
  loop_ = Loop{loop_ ? std::max({step(), loop_->begin, loop_->end}) : step(), end};
  has_new_loop_ = true;
}

// The built-in trainer derives its total from settings that all peers have in common.
Result<> JobProgress::compare_loops() {
  if (!is_shared() || !peer_.config.external_loop || !peer_.options.local_group.is_leader() ||
      peer_.finished())
    return {};
  Group& group = peer_.session->group();
  const Loop own = loop_.value_or(Loop());
  if (member_after_self(group) != group.rank() && std::exchange(has_new_loop_, false)) {
    Writer message;
    message.put(own.begin);
    message.put(own.end);
    GOSSAMER_TRY(group.send(member_after_self(group), kLoopTopic, message.string()));
  }
  bool conflicts = neighbours_loop_.conflicts_with(own);
  for (const auto& [sender, message] : group.receive(kLoopTopic)) {
    Reader reader(message);
    neighbours_loop_ = {reader.get<std::uint64_t>(), reader.get<std::uint64_t>()};
    if (!reader.ok()) return fail(Errc::corrupt, fmt::format("peer {} sent a malformed loop", sender));
    conflicts |= neighbours_loop_.conflicts_with(own);
  }
  loops_differ_ |= !group.receive(kLoopsDifferTopic).empty();
  if (conflicts && !std::exchange(loops_differ_, true))
    GOSSAMER_TRY(group.send(kAllPeers, kLoopsDifferTopic, ""));
  if (loops_differ_)
    warn("the peers' loops have different lengths, so each peer counts its own steps",
         "to let fast peers take over, give all peers the same total and equally many batches per epoch");
  return {};
}

void JobProgress::create(std::size_t peers) { counts_.reset(std::vector<std::uint64_t>(peers)); }

void JobProgress::session_started() {
  if (is_shared()) peer_.session->group().set_step_offset(offset_);
}

void JobProgress::set_step(std::uint64_t step) {
  offset_ = static_cast<std::int64_t>(step - peer_.steps);
  if (!is_shared()) return;  // synchronous peers have their own count in common
  follows_ |= offset_ != 0 && !first_call_;
  peer_.session->group().set_step_offset(offset_);
}

// The members of an elastic run resume at a common step, which also stands for the absent ranks.
Result<> JobProgress::resume() {
  if (!is_shared() || peer_.has_stepped()) return {};
  Group& group = peer_.session->group();
  std::vector<std::uint64_t> steps(group.size(), step());
  if (!peer_.elastic()) {
    GOSSAMER_TRY_ASSIGN(const auto texts, group.all_gather(std::to_string(peer_.steps)));
    std::ranges::transform(texts, steps.begin(), parse_step);
  }
  counts_.reset(steps);
  return {};
}

// The size is a multiple of 8, which keeps the state that follows aligned.
void JobProgress::save(Writer& to) const {
  if (!is_shared()) return;
  to.put(offset_);
  to.put<std::uint64_t>(follows_);
  to.put<std::uint64_t>(loops_differ_);
  for (const auto& call : {own_first_call_, first_call_}) to.put<std::uint64_t>(call ? *call + 1 : 0);
  counts_.save(to);
}

Result<> JobProgress::load(Reader& from) {
  if (!is_shared()) return {};
  offset_ = from.get<std::int64_t>();
  follows_ = from.get<std::uint64_t>() != 0;
  loops_differ_ = from.get<std::uint64_t>() != 0;
  for (auto* const call : {&own_first_call_, &first_call_}) {
    call->reset();
    if (const auto saved = from.get<std::uint64_t>(); saved > 0) *call = saved - 1;
  }
  counts_.load(from);
  has_stepped_ = false;
  iteration_.reset();
  return from.ok() ? Result<>() : fail(Errc::corrupt, "received malformed step counts with the state");
}

void JobProgress::begin_iteration() {
  if (total_ && communicates()) iteration_ = Iteration{step(), peer_.session->group().collectives_begun()};
}

void JobProgress::end_iteration() {
  check_for_collective();
  iteration_.reset();
}

void JobProgress::check_for_collective() {
  if (iteration_ && !own_first_call_ && peer_.session &&
      peer_.session->group().collectives_begun() > iteration_->collectives)
    own_first_call_ = iteration_->step;
}

Result<> JobProgress::count_step(Duration compute_time, bool in_loop) {
  if (!is_shared()) return {};
  Group& group = peer_.session->group();
  if (peer_.steps <= peer_.config.synchronization.exact_steps) {
    std::vector<std::uint64_t> steps;  // all members have taken this step
    for (PeerId peer = 0; peer < group.size(); ++peer)
      steps.push_back(counts_.steps_of(peer) + (group.member(peer) ? 1 : 0));
    counts_.reset(steps);
    return {};
  }
  has_stepped_ = true;
  counts_.count_step(group, compute_time);
  if (has_own_collectives())
    warn("the settings average over all peers at fixed steps",
         "remove mixing.optimizer_state_every and trainer.adapt_every");
  else if ((!total_ || !in_loop) && peer_.config.external_loop)
    warn("this loop gives each peer a fixed number of steps",
         "to let fast peers take over, iterate with steps(N), or with epochs() and a shuffling "
         "DistributedSampler");
  if (!communicates()) return {};
  GOSSAMER_TRY(exchange_messages());
  return counts_.send(group);
}

Result<> JobProgress::exchange_messages() {
  Group& group = peer_.session->group();
  for (const auto& [sender, text] : group.receive(kFirstCallTopic))
    first_call_ = std::min(first_call_.value_or(UINT64_MAX), parse_step(text));
  if (own_first_call_ && (!first_call_ || *own_first_call_ < *first_call_)) {
    first_call_ = own_first_call_;
    GOSSAMER_TRY(group.send(kAllPeers, kFirstCallTopic, std::to_string(*first_call_)));
  }
  if (first_call_)
    warn(fmt::format("the loop makes a collective call in step {}, so all peers take every later step",
                     *first_call_),
         "to let fast peers take over, make such calls between loops, as in steps(100), steps(200), ...");
  return counts_.receive(group);
}

Result<> JobProgress::wait_for_news() {
  GOSSAMER_TRY(compare_loops());
  if (!has_stepped_ || !total_ || step() >= *total_ || first_call_ || loops_differ_ || !communicates())
    return {};
  GOSSAMER_TRY(exchange_messages());
  return counts_.wait_for_news(peer_.session->group(), *total_);
}

Result<> JobProgress::update() {
  if (!std::exchange(has_stepped_, false) || !total_) return {};
  std::uint64_t next = step();
  if (communicates()) {
    GOSSAMER_TRY(exchange_messages());
    next = first_call_ ? step_in_lockstep() : step_of_job();
  }
  GOSSAMER_TRY_ASSIGN(const std::string decided, peer_.options.local_group.from_leader(std::to_string(next)));
  set_step(parse_step(decided));
  peer_.reporter->advance_to(step());
  if (!communicates() || step() < *total_) return {};
  Group& group = peer_.session->group();
  return counts_.stop(group, std::min(static_cast<std::uint64_t>(counts_.mean(group)), *total_));
}

// step() is one more than the number of the last iteration.
std::uint64_t JobProgress::step_of_job() {
  if (step() >= *total_ || loops_differ_) return step();
  const double mean = counts_.mean(peer_.session->group());
  follows_ |= std::abs(mean - static_cast<double>(step())) > kToleratedLead;
  return follows_ ? std::clamp(static_cast<std::uint64_t>(mean), step() - 1, *total_ - 1) : step();
}

// A peer that has followed the mean may have skipped the iteration of the call, or have made the call in a
// later one.
std::uint64_t JobProgress::step_in_lockstep() {
  const bool may_have_skipped = std::exchange(follows_, false);
  if (!own_first_call_) return may_have_skipped ? *first_call_ : step();
  const std::uint64_t lead = *std::exchange(own_first_call_, first_call_) - *first_call_;
  return step() - lead;
}

Result<> JobProgress::waiting() {
  GOSSAMER_TRY(compare_loops());
  if (!communicates()) return {};
  check_for_collective();
  return exchange_messages();
}

Result<> JobProgress::finish() {
  iteration_.reset();
  // This peer takes no part in any later loop of the others.
  if (loop_) begin_loop(UINT64_MAX);
  GOSSAMER_TRY(compare_loops());
  return communicates() ? counts_.stop(peer_.session->group(), 0) : Result<>();
}

void JobProgress::warn(std::string_view cause, std::string_view remedy) {
  if (peer_.is_root() && peer_.session->group().size() > 1 && !std::exchange(has_warned_, true))
    peer_.log.warn("{}, and the slowest peer will decide the duration of the job and dominate the model; {}",
                   cause, remedy);
}

}  // namespace gossamer
