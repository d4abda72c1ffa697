#include "trainer/peer_process.h"

#include <fmt/format.h>

#include <algorithm>
#include <thread>
#include <utility>

#include "runtime/config/placement.h"
#include "runtime/launcher/restart_policy.h"
#include "runtime/monitoring/dashboard/watch.h"
#include "trainer/task_factory.h"
#include "trainer/training.h"

namespace gossamer {
namespace {

// Implements trainer.min_step_time and trainer.straggler by sleeping. As during real computation,
// communication only progresses meanwhile if overlap is enabled. After a stop request the sleeps are cut
// short.
class StragglerThrottle final : public StepThrottle {
 public:
  StragglerThrottle(Duration min_step_time, double factor, const std::atomic<bool>* stop)
      : min_step_time_(min_step_time), factor_(factor), stop_(stop) {}

  void begin(double workload) override {
    workload_ = workload;
    step_start_ = clock_.now();
    slept_ = {};
  }
  void reach(double share) override {
    constexpr Duration kMaxSleep = std::chrono::milliseconds(50);
    const double busy = seconds(clock_.now() - step_start_ - slept_);
    const double unslowed = std::max(share * workload_ * seconds(min_step_time_), busy);
    const Time until = step_start_ + from_seconds(factor_ * unslowed);
    for (Time now = clock_.now(); now < until; now = clock_.now()) {
      const bool stopping = stop_ && *stop_;
      std::this_thread::sleep_for(std::min<Duration>(until - now, kMaxSleep));
      slept_ += clock_.now() - now;
      if (stopping) break;
    }
  }
  void pause(Duration length) override { step_start_ = step_start_ + length; }

 private:
  SteadyClock clock_;
  Duration min_step_time_;
  double factor_;
  const std::atomic<bool>* stop_;
  double workload_ = 1;
  Time step_start_;
  Duration slept_{};
};

// Calls `work` and converts host and GPU allocation failures to errors.
Result<> with_memory_remedy(const std::function<Result<>()>& work) {
  try {
    return work();
  } catch (const DeviceOutOfMemory& full) {
    return fail(Errc::unsupported, fmt::format("{}; use a smaller model or trainer.batch_size", full.what()));
  } catch (const std::bad_alloc&) {
    return fail(Errc::unsupported, "out of host memory; use a smaller model or trainer.batch_size");
  }
}

// Selects this peer's GPU by local rank.
Result<> select_gpu(const LaunchInfo& launch, TrainingSetup* setup, Log& log) {
  GOSSAMER_TRY_ASSIGN(const std::vector<CudaDevice> devices, training_gpus());
  const std::size_t local_rank = launch.local_rank_known ? launch.local_rank : launch.rank;
  const std::size_t device = local_rank % devices.size();
  if (launch.rank == 0)
    log.info("training on GPU {}, {}", device, devices[device].name);
  else
    log.debug("training on GPU {}, {}", device, devices[device].name);
  setup->device = static_cast<int>(device);
  GOSSAMER_TRY_ASSIGN(setup->stream, make_cuda_stream(*setup->device));
  return {};
}

Result<> load_task(const PeerProcess& process, TrainingSetup* setup, Log& log) {
  if (process.run.trainer.device == "cuda") GOSSAMER_TRY(select_gpu(process.launch, setup, log));
  TaskFactory::Inputs inputs;
  if (process.torch) inputs.torch = std::make_shared<TorchPeers>(*process.torch, nullptr);
  GOSSAMER_TRY_ASSIGN(const TaskFactory tasks,
                      TaskFactory::create(process.run, process.launch.peers, inputs));
  if (const Split& data = tasks.data(); data.train) {
    setup->samples = data.train->samples;
    setup->data = hash_of(data);
  }
  DeviceStream* const device = setup->device ? static_cast<DeviceStream*>(setup->stream.get()) : nullptr;
  GOSSAMER_TRY_ASSIGN(setup->task, tasks.make(process.launch.rank, device));
  return {};
}

Result<> train_in_process(const PeerProcess& process, Log& log) {
  const RunConfig& run = process.run;
  const SteadyClock clock;
  TrainingSetup setup{.checkpoints = true,
                      .resume = process.resume,
                      .out = process.out,
                      .prepare_out = process.prepare_out,
                      .choose_out = process.choose_out,
                      .show_progress = process.status_line,
                      .interrupted = [&process] { return process.stop && *process.stop; },
                      .observe = dashboard_observers(run.report.watch, log)};
  SessionOptions options = session_options_for(process.launch);
  const auto loaded = with_memory_remedy([&] { return load_task(process, &setup, log); });
  if (!loaded) {
    options.exchange = run;
    options.log = &log;
    ExchangeSession::decline(options, loaded.error(), setup.interrupted);
    return loaded;
  }
  const auto& straggler = run.trainer.straggler;
  const double factor = straggler.peer == process.launch.rank ? straggler.factor : 1;
  if (run.trainer.min_step_time > Duration::zero() || factor != 1)
    setup.throttle = std::make_unique<StragglerThrottle>(run.trainer.min_step_time, factor, process.stop);
  TrainingPeer peer(run, std::move(setup), clock, log);
  const Result<> status = with_memory_remedy([&] { return peer.run(std::move(options)); });
  if (process.saved && peer.saved_for_exit()) *process.saved = true;
  return status;
}

}  // namespace

Result<std::vector<CudaDevice>> training_gpus() {
  auto devices = cuda_devices();
  if (!devices) devices.error().message += "; or train on the CPU, with trainer.device: cpu";
  return devices;
}

Result<> match_peer_count(PeerProcess& process) {
  if (process.launch.peers < process.run.membership.max_peers) {
    process.run.membership.initial_peers = process.launch.peers;
    process.launch.peers = process.run.topology.peers;
  }
  if (process.run.topology.peers == process.launch.peers) return {};
  return wrong_peer_count(process.run.topology.peers, process.launch.peers, process.launch.source);
}

Result<> run_peer(const PeerProcess& process) {
  PeerNames names = given_names(process.run.topology);
  Log log("peer " + names.label(process.launch.rank), process.log);
  log.set_peer_names(std::move(names));
  const MembershipOptions& membership = process.run.membership;
  report_to_launcher(PeerState::starting,
                     {membership.mode == MembershipMode::elastic, membership.restarts,
                      membership.restart_after, process.run.timeouts.stop, process.run.timeouts.heartbeat});
  return train_in_process(process, log);
}

}  // namespace gossamer
