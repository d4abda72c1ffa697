#include "runtime/session/exchange/script_messages.h"

#include <fmt/format.h>

#include "runtime/group/data_plane/session_state.pb.h"

namespace gossamer {
namespace {

constexpr std::string_view kLastMessageTopic = "sent-last-message";  // it has no contents

}  // namespace

Result<> ScriptMessages::check_call(std::string_view call, std::optional<PeerId> peer) const {
  GOSSAMER_TRY(position_.require(SessionStage::training, call));
  if (!data_.lock()->messages())
    return fail(Errc::invalid_argument,
                fmt::format("{} is for algorithms that the script implements; set algorithm: custom", call));
  if (peer && (*peer >= peers_.size() || *peer == peers_.rank()))
    return fail(Errc::invalid_argument,
                fmt::format("{} needs the rank of another peer, from 0 to {}, but peer {} passed {}", call,
                            peers_.size() - 1, peers_.rank(), *peer));
  return {};
}

Result<> ScriptMessages::send(PeerId to, MessageBytes bytes) {
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(check_call("send()", to));
  GOSSAMER_TRY(peers_.poll());
  LockedEngine engine = data_.lock();
  const Roster::Entry& receiver = peers_.roster().peers[to];
  GOSSAMER_TRY(data_.add_peer(receiver, receiver.incarnation));  // fails if the two cannot connect
  const Result<> queued = engine->messages()->send(to, std::move(bytes));
  GOSSAMER_TRY(wait_.progress(std::move(engine)));
  return queued;
}

Result<std::vector<MessageQueues::Message>> ScriptMessages::receive(std::optional<PeerId> from,
                                                                    std::optional<Duration> timeout) {
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(check_call("receive()", from));
  GOSSAMER_TRY(peers_.poll());
  GOSSAMER_TRY(wait_.progress(data_.lock()));
  std::optional<Time> deadline;
  if (timeout) deadline = clock_.now() + *timeout;
  const auto is_over = [&](Engine& engine) {
    return engine.messages()->has_message(from) || have_finished(from);
  };
  GOSSAMER_TRY(wait_.for_engine(is_over, deadline));
  return data_.lock()->messages()->receive(from);
}

// Whether `sender` has sent its last message. Without one, whether all other peers have.
bool ScriptMessages::have_finished(std::optional<PeerId> sender) {
  for (const auto& [peer, bytes] : messenger_.take(kLastMessageTopic)) finished_.insert(peer);
  if (sender) return finished_.contains(*sender);
  return finished_.size() + 1 >= peers_.size();
}

Result<> ScriptMessages::finish() {
  {
    const LockedEngine engine = data_.lock();
    if (!engine->messages()) return {};
    engine->messages()->close();
  }
  GOSSAMER_TRY(wait_.for_delivery());
  messenger_.send(kAllPeers, kLastMessageTopic, "");
  return {};
}

void ScriptMessages::save(const MessageQueues& queues, const StateWriter& to) {
  stored::QueuedMessages list;
  for (const MessageQueues::Message& message : queues.queued()) {
    to.scope("message", list.senders_size()).text("bytes", message.bytes);
    list.add_senders(message.from);
  }
  to.message("messages", list);
}

bool ScriptMessages::has_saved_messages(const StateReader& from) {
  const auto list = from.message<stored::QueuedMessages>("messages");
  return list && list->senders_size() > 0;
}

Result<> ScriptMessages::load(MessageQueues& queues, std::size_t peers, const StateReader& from) {
  GOSSAMER_TRY_ASSIGN(const auto list, from.message<stored::QueuedMessages>("messages"));
  for (int i = 0; i < list.senders_size(); ++i) {
    if (list.senders(i) >= peers) return from.invalid("messages");
    GOSSAMER_TRY_ASSIGN(const std::string bytes, from.scope("message", i).text("bytes"));
    queues.restore(list.senders(i), MessageBytes(bytes));
  }
  return {};
}

}  // namespace gossamer
