// Simulates a run whose peers are training scripts (runtime/worker/jobs/script.h) instead of the built-in
// trainer.
//
// Interpreters and frameworks keep state per thread, so each process of the run gets a thread. Only one of
// them runs at a time, in the order of the event queue, which makes the simulation deterministic. A script
// takes no virtual time between its calls into the runtime, except for one `compute` delay per step.
//
//   const auto simulation = ScriptSimulation::create(peers, network, faults);
//   simulation->run([](std::shared_ptr<ScriptProcess> process) {
//     ...  // start a thread that calls process->run(script), where `script` sets ScriptOptions::host
//   });
#pragma once

#include <functional>
#include <memory>
#include <optional>

#include "runtime/worker/jobs/script.h"
#include "simulator/network_options.h"

namespace gossamer::sim {

// One incarnation of a peer. It can join one run.
class ScriptProcess : public ScriptHost {
 public:
  virtual PeerId rank() const = 0;
  // Counts the processes in the order in which they start. Restarted peers come after the initial ones.
  virtual std::size_t index() const = 0;
  // Whether an injected fault ended this process, in which case its failure is not an error of the run.
  virtual bool crashed() const = 0;

  // Waits for this process's turn, then calls `script`, which must not throw. If the process crashes or the
  // simulation ends first, its blocked call throws Unwind (fiber.h) at the end of ScriptSimulation::run().
  // The script must then destroy its worker without aborting it.
  virtual void run(const std::function<Result<>()>& script) = 0;
};

class ScriptSimulation {
 public:
  using StartThread = std::function<void(std::shared_ptr<ScriptProcess>)>;

  // The first script that joins provides the rest of the configuration, including the seed.
  static std::shared_ptr<ScriptSimulation> create(std::size_t peers, NetworkOptions network,
                                                  FaultPlan faults);
  virtual ~ScriptSimulation() = default;

  // Blocks until all scripts have returned. Call it once. Returns the first failure of a script, or
  // timed_out after a deadlock.
  virtual Result<> run(const StartThread& start_thread) = 0;

  // The following functions are thread-safe.

  // Ends the simulation when the running script next blocks.
  virtual void cancel() = 0;
  // The index of the process whose turn it is.
  virtual std::optional<std::size_t> running() const = 0;
  // Call whenever the runtime returns to a script. Peers that do so are not deadlocked.
  virtual void count_call() = 0;
  // The number of steps of all peers together, and the virtual time of the last one.
  virtual std::uint64_t steps() const = 0;
  virtual Duration elapsed() const = 0;
};

}  // namespace gossamer::sim
