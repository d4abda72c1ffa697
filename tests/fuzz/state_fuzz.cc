// Fuzzes the state archives of checkpoints, and the update rule's state within them.
//
// Input: pairs of a position and a byte, which overwrite a valid archive. The whole input is also used as an
// archive. Whatever loads must load again after it has been saved.
#include <cstdint>
#include <cstdlib>
#include <string>
#include <string_view>

#include "gossip/update/divergence_monitor.h"
#include "gossip/update/stabilizer.h"
#include "gossip/update/update_statistics.h"

using namespace gossamer;

namespace {

struct FuzzedState {
  UpdateStatistics statistics{UpdateStatistics::SampleArrival::next_step};
  DivergenceMonitor monitor;
  Stabilizer stabilizer;

  std::string save() const {
    Writer bytes;
    const StateWriter archive(bytes);
    statistics.save(archive);
    monitor.save(archive);
    stabilizer.save(archive);
    return bytes.string();
  }

  Result<> load(std::string_view bytes) {
    GOSSAMER_TRY_ASSIGN(const StateReader archive, StateReader::open(bytes));
    GOSSAMER_TRY(statistics.load(archive, /*own=*/true));
    GOSSAMER_TRY(monitor.load(archive));
    return stabilizer.load(archive);
  }

  void step() {
    statistics.add_update({.tensors = {{.size = 4, .sample_size = 4}},
                           .samples = HostValues::of({1, -2, 3, 0}),
                           .normalization = {.second_moment = 0.9, .epsilon = 1e-8, .adam = true}});
    statistics.add_statistic({.name = "norm", .values = HostValues::of({14, 1, -2})});
    statistics.end_updates();
    statistics.end_step();
  }
};

void check_archive(std::string_view bytes) {
  FuzzedState state;
  if (const Result<> loaded = state.load(bytes); !loaded) {
    if (loaded.error().message.empty()) std::abort();
    return;
  }
  if (!FuzzedState().load(state.save())) std::abort();
  state.step();
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  check_archive({reinterpret_cast<const char*>(data), size});

  FuzzedState valid;
  valid.step();
  valid.step();
  std::string archive = valid.save();
  Reader input(std::as_bytes(std::span(data, size)));
  while (input.left() >= 3) {
    const auto position = input.get<std::uint16_t>();
    archive[position % archive.size()] = input.get<char>();
  }
  check_archive(archive);
  return 0;
}
