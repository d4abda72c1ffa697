#include "runtime/session/call_checker.h"

#include <fmt/format.h>

#include "base/serial.h"

namespace gossamer {
namespace {

constexpr std::string_view kStalledCallTopic = "stalled-call";

}  // namespace

CallChecker::Scope::Scope(CallChecker& checker, std::string name) : checker_(checker) {
  checker.previous_ = checker.latest_.id;
  checker.latest_ = {checker.previous_.next(checker.elastic_ ? checker.position_.collective_step() : 0),
                     checker.position_, std::move(name)};
  checker.active_ = true;
}

void CallChecker::announce(PeerId peer) {
  if (!active_) return;
  Writer writer;
  writer.put(latest_.id.step);
  writer.put(latest_.id.number);
  writer.put(latest_.position.stage);
  writer.put(latest_.position.step);
  writer.text(latest_.name);
  messenger_.send(peer, kStalledCallTopic, writer.string());
}

// Returns an empty string if this peer has made, or can still make, the matching call.
std::string CallChecker::describe_conflict(const Call& other) const {
  const bool compare_steps = lockstep_ && other.position.stage == SessionStage::training;
  if (active_ && other.id == latest_.id &&
      (other.name != latest_.name || (compare_steps && other.position.step != latest_.position.step)))
    return fmt::format("called {} at step {}", latest_.name, latest_.position.step);
  if (other.id <= previous_ || other.id == latest_.id) return {};
  if (position_.stage > other.position.stage) return "has finished";
  if (compare_steps && other.position.step < position_.step)
    return fmt::format("is already at step {}", position_.step);
  return {};
}

Result<> CallChecker::check() {
  for (const auto& [peer, bytes] : messenger_.take(kStalledCallTopic)) {
    Reader reader(bytes);
    Call call{{reader.get<std::uint64_t>(), reader.get<std::uint64_t>()},
              {reader.get<SessionStage>(), reader.get<std::uint64_t>()},
              reader.text()};
    if (reader.ok()) announced_[peer] = std::move(call);
  }
  for (const auto& [peer, call] : announced_)
    if (const std::string conflict = describe_conflict(call); !conflict.empty())
      return fail(Errc::invalid_argument,
                  fmt::format("peer {} called {} at step {}, but this peer {}; all peers must make the same "
                              "collective calls at the same step",
                              peer, call.name, call.position.step, conflict));
  return {};
}

}  // namespace gossamer
