// Parses the messages with which peers report their steps and commit their checkpoints.
//
// Input: pairs of a position and a byte, which overwrite a valid message of each kind. The whole input is
// also used as a message. Whatever a peer accepts, it must be able to pass on.
#include <cstdlib>

#include "runtime/checkpoint/committer.h"
#include "runtime/worker/step_counts.h"

using namespace gossamer;

namespace {

using Report = CheckpointCommitter::Report;

std::string overwrite(std::string message, std::string_view input) {
  for (; input.size() >= 2; input.remove_prefix(2))
    message[static_cast<std::uint8_t>(input[0]) * message.size() / 256] = input[1];
  return message;
}

std::string pack_counts(const StepCounts& counts) {
  Writer message;
  counts.save(message);
  return message.string();
}

void fuzz_counts(std::string_view input) {
  const SteadyClock clock;
  StepCounts counts(clock);
  counts.reset({3, 4, 5});
  for (const std::string& message : {overwrite(pack_counts(counts), input), std::string(input)}) {
    Reader reader(message);
    counts.load(reader);
    if (reader.ok() && !message.starts_with(pack_counts(counts))) std::abort();
  }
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
  fuzz_counts(input);
  fuzz_commit(input);
  return 0;
}
