#include "runtime/checkpoint/node_state.h"

#include <algorithm>
#include <span>
#include <vector>

namespace gossamer {
namespace {

// Of the states that collect() has put together.
Result<std::vector<std::byte>> part_of(const std::vector<std::byte>& all, std::size_t index) {
  Reader reader(all);
  std::span<const std::byte> part;
  for (std::size_t i = 0; i <= index; ++i) part = reader.bytes(reader.get<std::uint64_t>());
  if (!reader.ok()) return fail(Errc::corrupt, "a checkpoint lacks the state of a process");
  return std::vector(part.begin(), part.end());
}

}  // namespace

void NodeState::saves() {
  if (members_) members_->keep(NodeMembers::saves, 1);
}

void NodeState::pause_after(std::uint64_t step, bool ends) {
  members_->keep(NodeMembers::ends_after, ends ? 1 : 0);
  members_->keep(NodeMembers::pause_after, static_cast<double>(step));
}

std::optional<bool> NodeState::pauses_after(std::uint64_t step) const {
  if (members_->kept(0, NodeMembers::pause_after) != static_cast<double>(step)) return std::nullopt;
  return members_->kept(0, NodeMembers::ends_after) != 0;
}

bool NodeState::stops(bool asked, const Clock& clock, Duration timeout) {
  if (!members_) return asked;
  if (leads()) {
    for (std::size_t other = 1; other < processes(); ++other)
      asked = asked || members_->kept(other, NodeMembers::asked_to_stop) != 0;
    return asked;
  }
  if (!asked || members_->kept(0, NodeMembers::saves) == 0) return asked;
  members_->keep(NodeMembers::asked_to_stop, 1);
  if (!asked_) asked_ = clock.now();
  return clock.now() - *asked_ > timeout;
}

Result<> NodeState::collect(Writer* state) const {
  if (!members_) return {};
  GOSSAMER_TRY_ASSIGN(const auto states, members_->show_all(state->view()));
  if (!leads()) return {};
  *state = Writer(state->take());
  for (const SharedMemory& each : states) state->array(std::span<const std::byte>(each.bytes()));
  return {};
}

Result<> NodeState::share(ResumePoint* resume_point) const {
  SavedPeer& saved = resume_point->saved;
  if (members_) {
    Writer writer;
    if (leads()) {
      writer.put(resume_point->from);
      writer.put(resume_point->step);
      writer.put(resume_point->epoch);
      writer.put<std::uint8_t>(resume_point->same_peers);
      writer.put(resume_point->processes);
      writer.array(std::span<const float>(saved.model.span()));
      writer.array(std::span<const std::byte>(saved.training));
      writer.array(std::span<const std::byte>(saved.exchange));
    }
    GOSSAMER_TRY_ASSIGN(const auto shown, members_->show_all(writer.view()));
    if (!leads()) {
      Reader reader(std::span<const std::byte>(shown.front().bytes()));
      const auto bytes = [&] { return reader.bytes(reader.get<std::uint64_t>()); };
      resume_point->from = reader.get<ResumePoint::From>();
      resume_point->step = reader.get<std::uint64_t>();
      resume_point->epoch = reader.get<double>();
      resume_point->same_peers = reader.get<std::uint8_t>() != 0;
      resume_point->processes = reader.get<std::uint32_t>();
      const std::size_t floats = reader.get<std::uint64_t>();
      saved.model = AlignedBuffer<float>(floats);
      const auto model = reader.bytes(floats * sizeof(float));
      std::copy(model.begin(), model.end(), std::as_writable_bytes(saved.model.span()).begin());
      for (auto* const state : {&saved.training, &saved.exchange}) {
        const auto from = bytes();
        state->assign(from.begin(), from.end());
      }
      if (!reader.ok()) return fail(Errc::version, "the processes of a node have different versions");
    }
  }
  if (resume_point->processes == 1) return {};
  const std::size_t index = (members_ ? members_->rank() : 0) % resume_point->processes;
  for (auto* const state : {&saved.training, &saved.exchange})
    if (!state->empty()) {
      GOSSAMER_TRY_ASSIGN(*state, part_of(*state, index));
    }
  return {};
}

}  // namespace gossamer
