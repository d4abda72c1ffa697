#include "runtime/coordination/messages.h"

#include <gtest/gtest.h>

#include "runtime/node/local_group.h"

namespace gossamer::messages_test {
namespace {

using Message = wire::WorkerMessage;

bool is_accepted(const Message& message, std::size_t length = 0) {
  return worker_messages::parse(message.SerializeAsString(), message.body_case(), length).has_value();
}

wire::StepCountTable table_with(int steps, int ages, int step_times) {
  wire::StepCountTable table;
  table.mutable_steps()->Resize(steps, 7);
  table.mutable_ages()->Resize(ages, 1);
  table.mutable_step_times()->Resize(step_times, 1);
  return table;
}

// One message of each kind that has a list.
std::vector<Message> messages_with_lists(int length) {
  std::vector<Message> messages(6);
  *messages[0].mutable_step_counts() = table_with(length, length, length);
  *messages[1].mutable_state_header()->mutable_counts() = table_with(length, length, length);
  messages[2].mutable_slice_metrics()->mutable_sketch()->Resize(length, 0.5);
  messages[3].mutable_boundary_report()->mutable_ranks()->Resize(length, wire::NodeBoundaryReport::MEMBER);
  const std::vector<std::string> addresses(length, "host:1");
  messages[4].mutable_node_addresses()->mutable_addresses()->Add(addresses.begin(), addresses.end());
  messages[5].mutable_route()->mutable_addresses()->Add(addresses.begin(), addresses.end());
  return messages;
}

TEST(WorkerMessages, ListsMustHaveTheExpectedLength) {
  for (int length = 0; length <= 3; ++length)
    for (const Message& message : messages_with_lists(length))
      EXPECT_EQ(is_accepted(message, 2), length == 2)
          << "kind " << message.body_case() << ", length " << length;
  for (const auto& table : {table_with(1, 2, 2), table_with(2, 1, 2), table_with(2, 2, 1)}) {
    Message message;
    *message.mutable_step_counts() = table;
    EXPECT_FALSE(is_accepted(message, 2));
  }
}

TEST(WorkerMessages, RejectsOtherKindsAndTruncatedMessages) {
  const std::vector<Message> messages = messages_with_lists(2);
  for (const Message& message : messages) {
    const std::string bytes = message.SerializeAsString();
    for (const Message& other : messages)
      EXPECT_EQ(worker_messages::parse(bytes, other.body_case(), 2).has_value(), &other == &message);
    for (std::size_t size = 0; size < bytes.size(); ++size)
      EXPECT_FALSE(worker_messages::parse(bytes.substr(0, size), message.body_case(), 2).has_value());
  }
}

TEST(WorkerMessages, LimitsTheSizeOfAJob) {
  wire::JobDescription largest;
  const std::string longest(worker_messages::kMaxJobFactBytes, 'x');
  for (std::size_t i = 0; i < worker_messages::kMaxJobFacts; ++i) largest.add_facts()->set_value(longest);
  std::vector<wire::JobDescription> jobs(5, largest);
  jobs[1].add_facts();
  jobs[2].add_data()->set_name(longest + "x");
  jobs[3].add_data()->set_value(longest + "x");
  jobs[4].set_unit(longest + "x");
  for (std::size_t i = 0; i < jobs.size(); ++i) {
    Message announcement;
    Message state;
    *announcement.mutable_job() = *state.mutable_state_header()->mutable_job() = jobs[i];
    EXPECT_EQ(is_accepted(announcement), i == 0) << i;
    EXPECT_EQ(is_accepted(state), i == 0) << i;
  }
}

TEST(WorkerMessages, RejectsValuesOutOfRange) {
  std::vector<Message> messages(7);
  messages[0].mutable_route()->set_kind(static_cast<wire::NodeRoute::Kind>(3));
  messages[0].mutable_route()->add_addresses("host:1");
  messages[1].mutable_boundary_report()->mutable_ranks()->Add(4);
  messages[2].mutable_export_progress()->set_state(static_cast<wire::ModelExportProgress::State>(3));
  messages[3].mutable_export_request()->set_error_code(1000);
  messages[4].mutable_state_header()->set_training_members(2);
  messages[5].mutable_state_header()->add_directories("/without/a/rank");
  messages[6].mutable_state_header()->add_directories("/of/rank/1");
  messages[6].mutable_state_header()->add_directory_ranks(1);
  for (const Message& message : messages) EXPECT_FALSE(is_accepted(message, 1)) << message.body_case();
}

TEST(WorkerMessages, ZeroDoesNotLookLikeAnAbsentPeer) {
  Message message;
  message.set_own_steps(0);
  EXPECT_FALSE(message.SerializeAsString().empty());
  EXPECT_TRUE(is_accepted(message));
}

TEST(WorkerMessages, ProcessesOfANodeMustBeInTheSameCall) {
  Message of_leader;
  of_leader.set_job_step(7);
  LocalGroup node{.rank = 1, .size = 2};
  node.collective = [&](const std::string& own) { return std::vector{of_leader.SerializeAsString(), own}; };
  Message own;
  own.set_job_step(3);
  EXPECT_EQ(worker_messages::from_leader(node, own).value().job_step(), 7u);
  EXPECT_EQ(worker_messages::gather_in_node(node, own).value().at(1).job_step(), 3u);

  of_leader.set_member_count(7);
  EXPECT_FALSE(worker_messages::from_leader(node, own).has_value());
  EXPECT_FALSE(worker_messages::gather_in_node(node, own).has_value());
}

}  // namespace
}  // namespace gossamer::messages_test
