#include "runtime/session/exchange/fragment_tuner.h"

#include <algorithm>
#include <cmath>

#include "base/message.h"
#include "runtime/options/composition.h"
#include "runtime/session/exchange/exchange.pb.h"

namespace gossamer {
namespace {

constexpr std::string_view kBlockReportTopic = "step-times";

std::string encode_block_report(Round round, const BlockReport& report) {
  wire::BlockTimes message;
  message.set_round(round);
  for (std::size_t i = 0; i < BlockReport::kSteps; ++i) {
    message.add_computing(report.computing[i]);
    message.add_waiting(report.waiting[i]);
    message.add_sending(report.sending[i]);
  }
  message.set_latency(report.latency);
  message.set_distance(report.distance);
  message.set_sent_state(report.sent_state);
  return message.SerializeAsString();
}

std::optional<BlockReport> read_block_report(const wire::BlockTimes& message) {
  const auto is_time = [](double value) { return std::isfinite(value) && value >= 0; };
  const auto read = [&](const auto& from, BlockReport::Times& to) {
    if (std::cmp_not_equal(from.size(), to.size())) return false;
    std::copy(from.begin(), from.end(), to.begin());
    return std::ranges::all_of(to, is_time);
  };
  BlockReport report{
      .latency = message.latency(), .distance = message.distance(), .sent_state = message.sent_state()};
  const bool has_times = read(message.computing(), report.computing) &&
                         read(message.waiting(), report.waiting) && read(message.sending(), report.sending);
  if (!has_times || !is_time(report.latency) || !(report.distance >= 0)) return std::nullopt;
  return report;
}

}  // namespace

FragmentTuner::FragmentTuner(const ExchangeOptions& options, const Clock& clock, Messenger& messenger,
                             DataPlane& data, PeerTracker& peers, WaitLoop& wait, bool is_joining)
    : options_(options),
      clock_(clock),
      messenger_(messenger),
      data_(data),
      peers_(peers),
      wait_(wait),
      agreement_(peers.is_elastic(), is_joining),
      policy_(options) {}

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
  messenger_.send(engine->view().aggregator, kBlockReportTopic, encode_block_report(round, own_));
}

Result<> FragmentTuner::poll() {
  if (status_) status_ = handle_messages();
  return status_;
}

Result<> FragmentTuner::handle_messages() {
  const LockedEngine engine = data_.lock();
  if (peers_.is_elastic() && !(peers_.elastic() && peers_.elastic()->member())) return {};
  // This must be the engine's view, because that discards what a failed peer has sent under a lost commit.
  const View& view = engine->view();
  agreement_.advance(view, engine->next_round());
  for (const auto& [peer, bytes] : messenger_.take(FragmentAgreement::kTopic))
    GOSSAMER_TRY(agreement_.receive(peer, bytes));
  for (const auto& [peer, bytes] : messenger_.take(kBlockReportTopic))
    GOSSAMER_TRY(receive_report(peer, bytes, view));
  for (auto& [peer, bytes] : agreement_.take_messages())
    messenger_.send(peer, FragmentAgreement::kTopic, std::move(bytes));
  return {};
}

Result<> FragmentTuner::receive_report(PeerId from, std::string_view bytes, const View& view) {
  const auto message = parse_message<wire::BlockTimes>(bytes);
  if (!message) return malformed_topic(from, kBlockReportTopic);
  const std::optional<BlockReport> report = read_block_report(*message);
  if (!report) return malformed_topic(from, kBlockReportTopic);
  const Round round = message->round();
  reports_[from] = {round, *report};

  std::vector<BlockReport> all;
  for (const auto& [peer, latest] : reports_)
    if (view.has(peer) && latest.first == round) all.push_back(latest.second);
  if (all.size() < view.members() || view.aggregator != peers_.rank()) return {};
  reports_.clear();
  // A lone member exchanges nothing, and a change that is still to come makes these times obsolete.
  const std::vector<FragmentChange>& changes = agreement_.changes();
  if (all.size() == 1 || (!changes.empty() && changes.back().round > round)) return {};
  if (const auto change = policy_.decide(fragment_schedule(options_), round, all))
    agreement_.propose(*change);
  return {};
}

Result<> FragmentTuner::await_decision(Round round) {
  GOSSAMER_TRY(poll());
  if (agreement_.is_decided(round)) return {};
  return wait_.for_control([&] { return agreement_.is_decided(round); });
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
