#include "runtime/monitor/status_reports.h"

#include <algorithm>
#include <cmath>

#include "runtime/metrics/messages.h"

namespace gossamer {

// So that the recorder of a large run gets a hundred pulses a second at most.
Duration pulse_interval(std::size_t peers) {
  return std::max<Duration>(std::chrono::seconds(1), std::chrono::milliseconds(10) * peers);
}

Pulses::Pulses(Session& session, const Clock& clock, Duration stall)
    : session_(session),
      clock_(clock),
      every_(pulse_interval(session.peers())),
      stalls_(session.rank(), stall, every_, [&session](PeerId peer) { return session.host(peer); }) {}

void Pulses::took(double loss) {
  if (std::isnan(loss)) return;
  loss_ = losses_ == 0 ? loss : loss_ + (loss - loss_) / static_cast<double>(losses_ + 1);
  ++losses_;
}

Pulse Pulses::take(std::uint64_t step, double since_start) {
  SessionStats stats = session_.stats();
  losses_ = 0;
  return {.step = step,
          .round = stats.next_round - std::min<Round>(stats.next_round, stats.waiting_for.size() > 0),
          .bytes_sent = stats.bytes_sent,
          .bytes_received = stats.bytes_received,
          .seconds = since_start,
          .loss = loss_,
          .wait_s = seconds(stats.waited),
          .waiting_s = seconds(stats.waiting),
          .waiting_for = std::move(stats.waiting_for),
          .staleness = std::move(stats.staleness),
          .sent_to = std::move(stats.sent_to)};
}

std::optional<PeerId> Pulses::deputy_of(PeerId recorder) const {
  for (PeerId peer = 0; peer < session_.peers(); ++peer)
    if (peer != recorder && session_.member(peer)) return peer;
  return std::nullopt;
}

Result<std::vector<std::pair<PeerId, Pulse>>> Pulses::exchange(std::uint64_t step, double since_start,
                                                               PeerId recorder) {
  const Time now = clock_.now();
  std::vector<std::pair<PeerId, Pulse>> heard;
  for (const auto& [peer, bytes] : session_.receive(messages::kPulse)) {
    GOSSAMER_TRY_ASSIGN(Pulse pulse, messages::unpack_pulse(bytes));
    heard.emplace_back(peer, std::move(pulse));
  }
  if (now >= next_) {
    next_ = now + every_;
    Pulse pulse = take(step, since_start);
    const bool recording = recorder == session_.rank();
    const bool for_recorder = pulse.waiting_s > 0 && std::ranges::count(pulse.waiting_for, recorder) > 0;
    if (!recording) GOSSAMER_TRY(session_.send(recorder, messages::kPulse, messages::pack(pulse)));
    if (recording || for_recorder || told_deputy_)
      if (const auto deputy = deputy_of(recorder))
        GOSSAMER_TRY(session_.send(*deputy, messages::kPulse, messages::pack(pulse)));
    told_deputy_ = for_recorder;
    if (recording) heard.emplace_back(recorder, std::move(pulse));
  }
  for (const auto& [peer, pulse] : heard) stalls_.heard(peer, pulse, now);
  return heard;
}

}  // namespace gossamer
