#include "runtime/plan/fragment_tuner.h"

#include <algorithm>
#include <functional>
#include <utility>

#include "runtime/config/composition.h"

namespace gossamer {

FragmentTuner::FragmentTuner(const ExchangeOptions& options, const Clock& clock, DataPlane& data,
                             PeerTracker& peers, WaitLoop& wait, AgendaDriver& agenda)
    : options_(options),
      clock_(clock),
      data_(data),
      peers_(peers),
      wait_(wait),
      agenda_(agenda),
      policy_(options) {
  agenda_.follow_fragments(std::bind_front(&FragmentTuner::receive_report, this));
}

FragmentTuner::~FragmentTuner() { agenda_.follow_fragments(nullptr); }

bool FragmentTuner::times_step() const { return counters_.has_value(); }

// The first step of a block may still wait for a round of the previous one, so it only starts the clock. The
// steps after the timed ones leave time for an agreement.
void FragmentTuner::end_step(double latency, double distance) {
  LockedEngine engine = data_.lock();
  const Round round = engine->next_round() - 1;
  const Round place = round % FragmentSchedule::kRoundsPerDoubling;
  if (place > BlockReport::kSteps) counters_.reset();
  if (place > 0 && !counters_) return;
  const Counters after{clock_.now(), wait_.completed_waits(), data_.transport().sending_time()};
  const std::optional<Counters> before = std::exchange(counters_, after);
  if (place == 0) own_ = {};
  if (engine->transfers().has_detached()) own_.sent_state = true;
  if (place == 0) return;

  const Duration waited = after.waited - before->waited;
  own_.waiting[place - 1] = seconds(waited);
  own_.computing[place - 1] = std::max(seconds(after.now - before->now - waited), 0.);
  own_.sending[place - 1] = seconds(after.sending - before->sending);
  if (place == BlockReport::kSteps / 2) halfway_distance_ = distance;
  if (place < BlockReport::kSteps) return;

  counters_.reset();
  own_.latency = latency;
  // A change takes effect only half a block later, by when a growing distance is much larger.
  if (halfway_distance_ > 0 && distance > halfway_distance_) {
    constexpr double kLargestGrowth = 2;  // more is a jump, which does not continue
    const double growth = std::min(distance / halfway_distance_, kLargestGrowth);
    distance *= growth * growth;
  }
  own_.distance = distance;
  agenda_.report({.block = {{round, own_}}});
}

void FragmentTuner::receive_report(PeerId from, const TimingReport::Block& report, const View& view,
                                   Agenda& agenda) {
  reports_[from] = report;
  std::vector<BlockReport> all;
  for (const auto& [peer, latest] : reports_)
    if (view.has(peer) && latest.round == report.round) all.push_back(latest.times);
  if (all.size() < view.members() || view.aggregator != peers_.rank()) return;
  reports_.clear();
  // A lone member exchanges nothing, and a change that is still to come makes these times obsolete.
  const std::vector<FragmentChange> changes = entries_of<FragmentChange>(agenda.entries());
  if (all.size() == 1 || (!changes.empty() && changes.back().round > report.round)) return;
  if (const auto change = policy_.decide(fragment_schedule(options_), report.round, all))
    agenda.propose(*change);
}

// An exchange that outlasts its step makes the peer skip the next one instead of waiting. The times therefore
// describe the rounds. They are means, because the partners take turns, and one of them may be slow.
std::optional<FragmentChange> AsyncFragmentTuner::end_step(double latency, double distance) {
  const LockedEngine engine = data_.lock();
  if (engine->next_round() == 0) return std::nullopt;
  const Round round = engine->next_round() - 1;
  const EngineStats stats = engine->stats();
  if (const Round end = FragmentSchedule::block_after(round); end != start_.end) {
    start_ = {end, clock_.now(), wait_.completed_waits(), stats.rounds, stats.round_time};
    steps_ = 0;
    has_decided_ = false;
    sent_state_ = engine->transfers().has_detached();
    return std::nullopt;
  }
  ++steps_;
  if (engine->transfers().has_detached()) sent_state_ = true;
  const Round rounds = stats.rounds - start_.closed_rounds;
  if (has_decided_ || rounds < BlockReport::kSteps) return std::nullopt;
  has_decided_ = true;

  const Duration waited = wait_.completed_waits() - start_.waited;
  const double step_seconds =
      std::max(seconds(clock_.now() - start_.now - waited), 0.) / static_cast<double>(steps_);
  const double round_seconds = seconds(stats.round_time - start_.round_time) / static_cast<double>(rounds);
  BlockReport report{.latency = latency, .distance = distance, .sent_state = sent_state_};
  report.computing.fill(step_seconds);
  report.waiting.fill(std::max(round_seconds - step_seconds, 0.));
  report.sending.fill(round_seconds);
  return policy_.decide(fragment_schedule(options_), round, {&report, 1});
}

}  // namespace gossamer
