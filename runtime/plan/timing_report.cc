#include "runtime/plan/timing_report.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "base/message.h"
#include "runtime/plan/plan.pb.h"

namespace gossamer {
namespace {

void write_timings(const TimingReport::Block& block, wire::TimingReport::Block& to) {
  const BlockReport& times = block.times;
  to.set_round(block.round);
  to.mutable_computing()->Add(times.computing.begin(), times.computing.end());
  to.mutable_waiting()->Add(times.waiting.begin(), times.waiting.end());
  to.mutable_sending()->Add(times.sending.begin(), times.sending.end());
  to.set_latency(times.latency);
  to.set_distance(times.distance);
  to.set_sent_state(times.sent_state);
}

void write_timings(const TimingReport::Speed& speed, wire::TimingReport::Speed& to) {
  to.set_nominal(speed.nominal);
  to.set_count(speed.times.count);
  to.mutable_seconds()->Add(speed.times.seconds.begin(), speed.times.seconds.end());
}

std::optional<TimingReport::Block> read_timings(const wire::TimingReport::Block& block) {
  const auto is_time = [](double value) { return std::isfinite(value) && value >= 0; };
  const auto read = [&](const auto& from, BlockReport::Times& to) {
    if (std::cmp_not_equal(from.size(), to.size())) return false;
    std::copy(from.begin(), from.end(), to.begin());
    return std::ranges::all_of(to, is_time);
  };
  BlockReport times{
      .latency = block.latency(), .distance = block.distance(), .sent_state = block.sent_state()};
  const bool has_times = read(block.computing(), times.computing) && read(block.waiting(), times.waiting) &&
                         read(block.sending(), times.sending);
  if (!has_times || !is_time(times.latency) || !(times.distance >= 0)) return std::nullopt;
  return TimingReport::Block{block.round(), times};
}

std::optional<TimingReport::Speed> read_timings(const wire::TimingReport::Speed& speed) {
  const auto is_time = [](double time) {
    return time >= TimingReport::kShortestStepSeconds && time <= TimingReport::kLongestStepSeconds;
  };
  SpeedReport times{speed.count(), {speed.seconds().begin(), speed.seconds().end()}};
  const std::size_t steps = times.seconds.size();
  const bool has_times =
      times.count > 0 && steps >= SpeedReport::kFewestSteps && steps <= SpeedReport::kSteps;
  if (steps > 0 && !has_times) return std::nullopt;
  if (!std::ranges::all_of(times.seconds, is_time)) return std::nullopt;
  return TimingReport::Speed{speed.nominal(), std::move(times)};
}

}  // namespace

std::string encode_timings(const TimingReport& report) {
  wire::TimingReport message;
  if (report.block) write_timings(*report.block, *message.mutable_block());
  if (report.speed) write_timings(*report.speed, *message.mutable_speed());
  return message.SerializeAsString();
}

std::optional<TimingReport> decode_timings(std::string_view bytes) {
  const auto message = parse_message<wire::TimingReport>(bytes);
  if (!message) return std::nullopt;
  TimingReport report;
  if (message->has_block()) {
    report.block = read_timings(message->block());
    if (!report.block) return std::nullopt;
  }
  if (message->has_speed()) {
    report.speed = read_timings(message->speed());
    if (!report.speed) return std::nullopt;
  }
  return report;
}

}  // namespace gossamer
