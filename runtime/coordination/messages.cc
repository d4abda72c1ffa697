#include "runtime/coordination/messages.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "base/message.h"
#include "runtime/coordination/progress/step_counts.h"
#include "runtime/group/group.h"
#include "runtime/node/local_group.h"

namespace gossamer::worker_messages {
namespace {

using Message = wire::WorkerMessage;

template <class List>
bool has_length(const List& list, std::size_t length) {
  return static_cast<std::size_t>(list.size()) == length;
}

// These two comparisons also reject NaN.
bool is_age(float age) { return age >= 0; }

bool is_step_time(float time) {
  return (time >= 0 && time <= StepCounts::kMaxStepTime) || time == StepCounts::kStoppedStepTime;
}

bool is_valid(const wire::StepCountTable& table, std::size_t peers) {
  const bool is_complete = has_length(table.steps(), peers) && has_length(table.ages(), peers) &&
                           has_length(table.step_times(), peers);
  return is_complete && std::ranges::all_of(table.ages(), is_age) &&
         std::ranges::all_of(table.step_times(), is_step_time);
}

bool is_valid(const wire::JobDescription& job) {
  const auto is_short = [](const wire::JobFact& fact) {
    return fact.name().size() <= kMaxJobFactBytes && fact.value().size() <= kMaxJobFactBytes;
  };
  const auto is_small = [&](const auto& facts) {
    return static_cast<std::size_t>(facts.size()) <= kMaxJobFacts && std::ranges::all_of(facts, is_short);
  };
  return is_small(job.facts()) && is_small(job.data()) && job.unit().size() <= kMaxJobFactBytes;
}

bool is_valid(const wire::TrainingStateHeader& header, std::size_t peers) {
  if (header.training_members() > peers || !is_valid(header.job())) return false;
  if (header.directory_ranks_size() != header.directories_size()) return false;
  for (const PeerId rank : header.directory_ranks())
    if (rank >= peers) return false;
  return !header.has_counts() || is_valid(header.counts(), peers);
}

bool is_valid(const wire::NodeBoundaryReport& report, std::size_t peers) {
  return has_length(report.ranks(), peers) &&
         std::ranges::all_of(report.ranks(), wire::NodeBoundaryReport::RankStatus_IsValid);
}

bool is_valid(const wire::NodeRoute& route, std::size_t processes) {
  if (!wire::NodeRoute::Kind_IsValid(route.kind())) return false;
  return route.kind() == wire::NodeRoute::FORMS_AGAIN || has_length(route.addresses(), processes);
}

bool is_valid(const Message& message, std::size_t length) {
  switch (message.body_case()) {
    case Message::BODY_NOT_SET: return false;
    case Message::kStepCounts: return is_valid(message.step_counts(), length);
    case Message::kJob: return is_valid(message.job());
    case Message::kStateHeader: return is_valid(message.state_header(), length);
    case Message::kBoundaryReport: return is_valid(message.boundary_report(), length);
    case Message::kRoute: return is_valid(message.route(), length);
    case Message::kNodeAddresses: return has_length(message.node_addresses().addresses(), length);
    case Message::kSliceMetrics: return has_length(message.slice_metrics().sketch(), length);
    case Message::kMissingPart:
      return message.missing_part() <= static_cast<std::uint32_t>(ModelState::Part::nothing);
    case Message::kExportProgress:
      return wire::ModelExportProgress::State_IsValid(message.export_progress().state());
    case Message::kExportRequest:
      return message.export_request().error_code() <= static_cast<std::uint32_t>(Errc::aborted);
    default: return true;  // the other kinds allow every value
  }
}

Result<Message> parse_from_node(std::string_view bytes, Kind kind, std::size_t length) {
  std::optional<Message> message = parse(bytes, kind, length);
  if (!message)
    return fail(Errc::invalid_argument,
                "the processes of this node must make the same calls at the same step");
  return std::move(*message);
}

}  // namespace

std::optional<Message> parse(std::string_view bytes, Kind kind, std::size_t length) {
  std::optional<Message> message = parse_message<Message>(bytes);
  if (!message || message->body_case() != kind || !is_valid(*message, length)) return std::nullopt;
  return message;
}

Result<std::vector<Received>> receive(Group& group, std::string_view topic, Kind kind, std::size_t length) {
  std::vector<Received> received;
  for (const auto& [sender, bytes] : group.receive(topic)) {
    std::optional<Message> message = parse(bytes, kind, length);
    if (!message)
      return fail(Errc::corrupt, fmt::format("peer {} sent a malformed {} message", sender, topic));
    received.push_back({sender, std::move(*message)});
  }
  return received;
}

namespace {

Result<std::vector<Received>> gather_messages(Group& group, const Message& own, bool omits_repeats) {
  GOSSAMER_TRY_ASSIGN(const auto entries, group.all_gather(own.SerializeAsString(), omits_repeats));
  std::vector<Received> received;
  for (PeerId peer = 0; peer < entries.size(); ++peer) {
    if (entries[peer].empty()) continue;
    std::optional<Message> message = parse(entries[peer], own.body_case());
    if (!message)
      return fail(
          Errc::invalid_argument,
          fmt::format("peers {} and {} are in different collective calls; all peers must make the same "
                      "calls in the same order",
                      group.rank(), peer));
    received.push_back({peer, std::move(*message)});
  }
  return received;
}

}  // namespace

Result<std::vector<Received>> gather_from_peers(Group& group, const Message& own) {
  return gather_messages(group, own, /*omits_repeats=*/false);
}

Result<std::vector<Received>> gather_distinct(Group& group, const Message& own) {
  return gather_messages(group, own, /*omits_repeats=*/true);
}

Result<std::vector<Message>> gather_in_node(const LocalGroup& node, const Message& own, std::size_t length) {
  if (node.size == 1) return std::vector<Message>{own};
  GOSSAMER_TRY_ASSIGN(const auto entries, node.all_gather(own.SerializeAsString()));
  std::vector<Message> messages;
  for (const std::string& bytes : entries) {
    GOSSAMER_TRY_ASSIGN(Message message, parse_from_node(bytes, own.body_case(), length));
    messages.push_back(std::move(message));
  }
  return messages;
}

Result<Message> from_leader(const LocalGroup& node, const Message& own, std::size_t length) {
  if (node.size == 1) return own;
  GOSSAMER_TRY_ASSIGN(const std::string bytes, node.from_leader(own.SerializeAsString()));
  return parse_from_node(bytes, own.body_case(), length);
}

}  // namespace gossamer::worker_messages
