// Plans the start of three peers from arbitrary inventories. A plan may rely only on living peers.
#include <cstdlib>

#include "runtime/checkpoint/start_plan.h"

using namespace gossamer;

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  constexpr PeerId kPeers = 3;
  Reader input(std::as_bytes(std::span(data, size)));
  const auto flag = [&] { return input.get<std::uint8_t>() % 2 != 0; };
  const StartRequest request{.mode = static_cast<StartMode>(input.get<std::uint8_t>() % 4),
                             .job = {.peers = kPeers, .elastic = flag()},
                             .exchanges_gradients = flag(),
                             .force_restart = flag()};
  StartAnswers answers;
  for (PeerId rank = 0; rank < kPeers; ++rank) {
    StartAnswer& answer = answers[rank];
    const bool alive = flag();
    const auto inventory = unpack_inventory(input.text());
    if (!inventory) continue;
    if (!unpack_inventory(pack_inventory(*inventory))) std::abort();
    answer = {"host", alive, *inventory};
  }
  if (!answers[1].alive) return 0;

  StartPlan plan;
  while (!(plan = plan_start(request, answers)).unverified.empty())
    for (const auto& [rank, replicas] : plan.unverified)
      for (const auto& [id, replica] : replicas) {
        if (!answers.at(rank).alive) std::abort();
        Inventory& disk = *answers[rank].inventory;
        if (flag())
          disk.unreadable[id] = "";
        else
          disk.intact[id] = {input.get<std::uint8_t>(), input.get<std::uint8_t>()};
      }
  for (const auto& [rank, answer] : answers)
    if (plan.resume && plan.resume->ranks.contains(rank) != answer.alive) std::abort();
  return 0;
}
