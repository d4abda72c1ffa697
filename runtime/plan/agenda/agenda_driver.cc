#include "runtime/plan/agenda/agenda_driver.h"

#include "base/check.h"
#include "runtime/group/wait_loop.h"

namespace gossamer {

AgendaDriver::AgendaDriver(bool leads_node, const SessionPosition& position, Messenger& messenger,
                           DataPlane& data, PeerTracker& peers, WaitLoop& wait)
    : leads_node_(leads_node),
      position_(position),
      messenger_(messenger),
      data_(data),
      peers_(peers),
      wait_(wait) {
  peers_.protocols().add(*this);
}

void AgendaDriver::follow_fragments(BlockHandler handler) {
  handle_block_ = std::move(handler);
  open_agenda();
}

void AgendaDriver::follow_steps() {
  const auto turn = peers_.exclude_background();
  follows_steps_ = true;
  open_agenda();
}

// A peer that is already a member at this point has missed no entry, even if it has joined late.
void AgendaDriver::open_agenda() {
  if (agenda_ || !takes_part()) return;
  const bool is_joining = peers_.roster().started && !position_.has_started();
  agenda_.emplace(peers_.is_elastic(), is_joining);
}

void AgendaDriver::report(const TimingReport& report) {
  const auto turn = peers_.exclude_background();
  messenger_.send(peers_.aggregator().value_or(peers_.rank()), TimingReport::kTopic, encode_timings(report));
}

std::vector<std::pair<PeerId, TimingReport::Speed>> AgendaDriver::take_speeds() {
  const auto turn = peers_.exclude_background();
  return std::exchange(speeds_, {});
}

Result<> AgendaDriver::propose(AgendaEntry entry) {
  const auto turn = peers_.exclude_background();
  GOSSAMER_CHECK(agenda_, "propose() needs follow_steps() or follow_fragments()");
  if (agenda_->entries().size() == entries_.size()) agenda_->propose(std::move(entry));
  return answer();
}

void AgendaDriver::refuse_fragments() {
  const auto turn = peers_.exclude_background();
  agenda_->refuse_fragments();
}

Result<> AgendaDriver::await_round(Round round) {
  return await([&] { return agenda_->is_round_decided(round); });
}

Result<> AgendaDriver::begin_step(std::uint64_t step) {
  if (!follows_steps_) return {};
  set_step(step);
  return await([&] { return agenda_->is_step_decided(step + kAnnouncedSteps); });
}

void AgendaDriver::set_step(std::uint64_t step) {
  const auto turn = peers_.exclude_background();
  step_ = step;
}

Result<> AgendaDriver::await(const std::function<bool()>& is_decided) {
  const auto turn = peers_.exclude_background();
  if (!takes_part()) return {};
  GOSSAMER_TRY(answer());
  if (!is_decided()) GOSSAMER_TRY(wait_.for_control(is_decided));
  if (agenda_->entries().size() > entries_.size()) entries_ = agenda_->entries();
  return {};
}

std::optional<std::string> AgendaDriver::take_news_for_node() {
  if (std::exchange(entries_sent_to_node_, entries_.size()) == entries_.size()) return std::nullopt;
  return encode_agenda(entries_);
}

Result<> AgendaDriver::follow_leader(std::string_view news) {
  std::optional<std::vector<AgendaEntry>> entries = decode_agenda(news);
  if (!entries) return fail(Errc::corrupt, "the leader of this node has sent a malformed agenda");
  entries_ = std::move(*entries);
  return {};
}

Result<> AgendaDriver::answer() {
  // Peers with fixed shares have no agenda, but report their number of micro-batches for comparison.
  if (!takes_part()) return receive_reports(/*view=*/nullptr);
  const LockedEngine engine = data_.lock();
  if (peers_.is_elastic() && !(peers_.elastic() && peers_.elastic()->member())) return {};
  // This must be the engine's view, because that discards what a failed peer has sent under a lost commit.
  const View& view = engine->view();
  // The caller may rely on the next round, and on the shares that its step has announced.
  agenda_->advance(view, {.step = step_ + kAnnouncedSteps + 1, .round = engine->next_round() + 1});
  for (const auto& [peer, bytes] : messenger_.take(Agenda::kTopic))
    GOSSAMER_TRY(agenda_->receive(peer, bytes));
  GOSSAMER_TRY(receive_reports(&view));
  for (auto& [peer, bytes] : agenda_->take_messages())
    messenger_.send(peer, Agenda::kTopic, std::move(bytes));
  return {};
}

// `view` is set if takes_part().
Result<> AgendaDriver::receive_reports(const View* view) {
  for (const auto& [peer, bytes] : messenger_.take(TimingReport::kTopic)) {
    std::optional<TimingReport> report = decode_timings(bytes);
    if (!report) return malformed_topic(peer, TimingReport::kTopic);
    if (report->block && handle_block_) handle_block_(peer, *report->block, *view, *agenda_);
    if (report->speed) speeds_.emplace_back(peer, std::move(*report->speed));
  }
  return {};
}

}  // namespace gossamer
