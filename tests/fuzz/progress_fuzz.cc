// Parses the messages of runtime/coordination/worker.proto, and those with which peers commit their
// checkpoints.
//
// Input: pairs of a position and a byte, which overwrite valid step counts and a valid commit report. The
// whole input is also used as a message. Whatever a peer accepts, it must be able to pass on.
#include <algorithm>
#include <cstdlib>

#include "base/message.h"
#include "runtime/checkpoint/committer.h"
#include "runtime/coordination/messages.h"
#include "runtime/coordination/progress/step_counts.h"

using namespace gossamer;

namespace {

using Report = CheckpointCommitter::Report;

std::string overwrite(std::string message, std::string_view input) {
  for (; input.size() >= 2; input.remove_prefix(2))
    message[static_cast<std::uint8_t>(input[0]) * message.size() / 256] = input[1];
  return message;
}

constexpr int kLength = 3;  // the number of ranks, of processes per node, and of buckets per sketch

wire::WorkerMessage copy_through_counts(const wire::StepCountTable* table) {
  const SteadyClock clock;
  StepCounts counts(clock);
  counts.reset({3, 4, 5});
  if (table) counts.load(*table);
  wire::WorkerMessage message;
  counts.save(*message.mutable_step_counts());
  return message;
}

void check_table(const wire::StepCountTable& table) {
  const wire::StepCountTable copy = copy_through_counts(&table).step_counts();
  const bool is_equal = copy.reached() == table.reached() &&
                        std::ranges::equal(copy.steps(), table.steps()) &&
                        std::ranges::equal(copy.ages(), table.ages()) &&
                        std::ranges::equal(copy.step_times(), table.step_times());
  if (!is_equal) std::abort();
}

// Receivers index these lists without further checks.
bool has_complete_lists(const wire::WorkerMessage& message) {
  if (message.has_node_addresses()) return message.node_addresses().addresses_size() == kLength;
  if (message.has_boundary_report()) return message.boundary_report().ranks_size() == kLength;
  if (message.has_slice_metrics()) return message.slice_metrics().sketch_size() == kLength;
  if (message.has_route() && message.route().kind() != wire::NodeRoute::FORMS_AGAIN)
    return message.route().addresses_size() == kLength;
  return true;
}

void fuzz_worker_message(std::string_view bytes) {
  const auto unchecked = parse_message<wire::WorkerMessage>(bytes);
  if (!unchecked) return;
  const worker_messages::Kind kind = unchecked->body_case();
  const auto message = worker_messages::parse(bytes, kind, kLength);
  if (!message) return;
  if (!has_complete_lists(*message)) std::abort();
  if (!worker_messages::parse(message->SerializeAsString(), kind, kLength)) std::abort();
  if (message->has_step_counts()) check_table(message->step_counts());
  if (message->state_header().has_counts()) check_table(message->state_header().counts());
}

void fuzz_commit(std::string_view input) {
  Report own;
  own.manifest = {.run = "a", .replaces = {"b"}, .step = 7, .files = {{0, 0, "peer-0.safetensors"}}};
  for (const std::string& message : {overwrite(own.pack(), input), std::string(input)}) {
    const auto received = Report::unpack(message);
    if (!received) continue;
    own.merge(*received);
    const auto outcome = Report::unpack(own.pack());
    if (!outcome || outcome->manifest.files != own.manifest.files) std::abort();
  }
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const std::string_view input(reinterpret_cast<const char*>(data), size);
  fuzz_worker_message(input);
  fuzz_worker_message(overwrite(copy_through_counts(nullptr).SerializeAsString(), input));
  fuzz_commit(input);
  return 0;
}
