#include "simulator/script.h"

#include <fmt/format.h>
#include <pthread.h>
#include <sched.h>
#include <semaphore.h>

#include <algorithm>
#include <atomic>
#include <deque>
#include <exception>
#include <optional>
#include <random>
#include <utility>

#include "runtime/config/check_run.h"
#include "runtime/coordination/progress/balancer.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/group/data_plane/config_fields.h"
#include "runtime/worker/averaging/evaluator.h"
#include "simulator/event_loop.h"

namespace gossamer::sim {
namespace {

// The turn of one of several threads that never run at the same time. Unlike std::binary_semaphore, it does
// not spin, which would only take time from the running peer.
class Turn {
 public:
  Turn() { ::sem_init(&semaphore_, 0, 0); }
  ~Turn() { ::sem_destroy(&semaphore_); }
  Turn(const Turn&) = delete;
  Turn& operator=(const Turn&) = delete;

  // Wakes the thread on the caller's core. The kernel would choose an idle core, whose caches are cold.
  void give() {
    const int core = ::sched_getcpu();
    pinned_ = core >= 0 && sleeper_ &&
              ::pthread_getaffinity_np(*sleeper_, sizeof affinity_, &affinity_) == 0 &&
              CPU_ISSET(core, &affinity_);
    if (pinned_) {
      cpu_set_t here;
      CPU_ZERO(&here);
      CPU_SET(core, &here);
      ::pthread_setaffinity_np(*sleeper_, sizeof here, &here);
    }
    ::sem_post(&semaphore_);
  }

  void wait() {
    while (::sem_wait(&semaphore_) != 0) continue;  // interrupted by a signal
  }

  // Lets the thread of `next` run, and returns when this turn is given again.
  void pass_to(Turn& next) {
    sleeper_ = ::pthread_self();
    next.give();
    wait();
    sleeper_.reset();
    // The threads and processes that a script starts inherit its affinity.
    if (pinned_) ::sched_setaffinity(0, sizeof affinity_, &affinity_);
  }

 private:
  sem_t semaphore_;
  std::optional<pthread_t> sleeper_;  // the thread that is in pass_to()
  bool pinned_ = false;
  cpu_set_t affinity_{};  // before it was pinned
};

// A coroutine on a thread of its own.
class ThreadCoroutine final : public Coroutine {
 public:
  // The first resume() calls `start_thread`, whose thread must call run(). During each resume(), `running`
  // holds `index`.
  ThreadCoroutine(std::function<void(ThreadCoroutine&)> start_thread, std::size_t index,
                  std::atomic<std::int64_t>& running)
      : start_thread_(std::move(start_thread)), index_(index), running_(running) {}

  void run(const std::function<void()>& function) {
    inside_.wait();
    function();
    ended_ = true;
    outside_.give();
  }

  void unwind() {
    unwinding_ = true;
    if (started_ && !ended_) resume();
  }

  void resume() override {
    if (!started_) start_thread_(*this);
    started_ = true;
    running_ = static_cast<std::int64_t>(index_);
    outside_.pass_to(inside_);
    running_ = -1;
  }

  void pause() override {
    if (!unwinding_) inside_.pass_to(outside_);
    if (unwinding_) throw Unwind{};
  }

  bool ended() const override { return ended_; }

 private:
  std::function<void(ThreadCoroutine&)> start_thread_;
  std::size_t index_;
  std::atomic<std::int64_t>& running_;
  Turn inside_;
  Turn outside_;
  bool started_ = false;
  bool ended_ = false;
  bool unwinding_ = false;
};

// The settings that the rendezvous of a real run compares.
std::vector<ConfigField> fields_to_compare(const RunConfig& config, const WorkerOptions& options) {
  std::vector<ConfigField> fields = exchange_settings(config);
  fields.insert(fields.end(), options.session.config_fields.begin(), options.session.config_fields.end());
  fields.push_back({"number of parameters", std::to_string(options.layout.size())});
  return fields;
}

class ScriptedSimulation final : public ScriptSimulation,
                                 private Simulation,
                                 public std::enable_shared_from_this<ScriptedSimulation> {
 public:
  ScriptedSimulation(std::size_t peers, const SimulationSetup& setup) : Simulation(setup), size_(peers) {
    run_id_ = std::random_device()();  // scripts keep their checkpoints, and may repeat a seed
    can_relaunch_ = true;
  }

  Result<> run(const StartThread& start_thread) override {
    GOSSAMER_TRY(check_peer_count(size_));
    start_thread_ = &start_thread;
    std::exception_ptr exception;
    try {
      for (PeerId id = 0; id < size_; ++id) {
        peers_.push_back(std::make_unique<Peer>(id, 1));
        GOSSAMER_TRY(begin(*peers_.back()));
      }
      busy_ = size_;
      while (!queue_.empty() && continues() && !cancelled_) queue_.step();
      if (!cancelled_) fail_unless_completed();
    } catch (...) {  // a thread could not be started
      exception = std::current_exception();
    }
    unwinding_ = true;
    if (network_) network_->close();
    for (ThreadCoroutine* thread : threads_) thread->unwind();
    if (exception) std::rethrow_exception(exception);
    return error_ ? Failure(*error_) : Result<>();
  }

  void cancel() override { cancelled_ = true; }
  std::optional<std::size_t> running() const override {
    const std::int64_t index = running_;
    return index < 0 ? std::nullopt : std::optional(static_cast<std::size_t>(index));
  }
  void count_call() override { ++script_calls_; }
  std::uint64_t steps() const override { return steps_; }
  Duration elapsed() const override { return elapsed_; }

 private:
  class Process;

  // A process during an evaluation.
  struct Interruption {
    Peer* peer = nullptr;
    Time since;
    bool over = false;              // it has ended the evaluation, and waits for the others
    std::optional<Duration> delay;  // set once all have: how much later each of them continues
  };

  // Delays all peers of a joint evaluation equally, so that each keeps its lead or lag.
  void end_interruptions() {
    std::erase_if(interruptions_, [this](const Interruption* each) {
      return each->peer->state == Peer::State::ended || !bus_->alive(each->peer->id);
    });
    if (interruptions_.empty() || !std::ranges::all_of(interruptions_, &Interruption::over)) return;
    const Duration delay = queue_.now() - std::ranges::min(interruptions_, {}, &Interruption::since)->since;
    for (Interruption* each : std::exchange(interruptions_, {})) {
      each->delay = delay;
      wake(each->peer->id);
    }
  }

  Result<> begin(Peer& peer) override;

  void report_relaunch(Log& log) {
    if (std::exchange(reported_relaunches_, bus_->relaunches()) == bus_->relaunches()) return;
    log.warn("no member was left, so the job starts again at {:.6g} s of virtual time",
             seconds(queue_.now() - EventQueue::kStart));
  }

  // Builds the network for the first peer that joins, and checks that the others agree with it.
  Result<> admit(const Peer& peer, const RunConfig& config, const WorkerOptions& options) {
    const std::vector<ConfigField> fields = fields_to_compare(config, options);
    if (!fields_.empty()) return compare(peer, fields);
    run_ = config;
    setup_.seed = config.seeds.network;
    GOSSAMER_TRY(build_network());
    GOSSAMER_TRY(emulate(options.layout));
    fields_ = fields;
    schedule_faults();
    run_watchdog();
    return {};
  }

  Result<> compare(const Peer& peer, const std::vector<ConfigField>& fields) const {
    const auto [own, first] = std::ranges::mismatch(
        fields, fields_, [](const auto& a, const auto& b) { return a.name == b.name && a.value == b.value; });
    if (own == fields.end() && first == fields_.end()) return {};
    const auto describe = [](auto field, const std::vector<ConfigField>& all) {
      return field == all.end() ? "nothing" : fmt::format("{} = {}", field->name, field->value);
    };
    return fail(
        Errc::invalid_argument,
        fmt::format("peer {} has {} where peer 0 has {}; use the same settings and model on all peers",
                    peer.id, describe(own, fields), describe(first, fields_)));
  }

  const std::size_t size_;
  const StartThread* start_thread_ = nullptr;
  std::vector<ThreadCoroutine*> threads_;     // by index; owned by the peers
  std::vector<ConfigField> fields_;           // of the first peer that joined
  std::deque<Interruption> by_process_;       // by index
  std::vector<Interruption*> interruptions_;  // those in progress
  std::uint64_t reported_relaunches_ = 0;
  bool unwinding_ = false;
  std::atomic<bool> cancelled_ = false;
  std::atomic<std::int64_t> running_ = -1;
  std::atomic<std::uint64_t> steps_ = 0;
  std::atomic<Duration> elapsed_{};
};

class ScriptedSimulation::Process final : public ScriptProcess, private EvaluationObserver {
 public:
  Process(std::shared_ptr<ScriptedSimulation> simulation, Peer& peer, ThreadCoroutine& thread,
          std::size_t index)
      : simulation_(std::move(simulation)), peer_(peer), thread_(thread), index_(index) {}

  PeerId rank() const override { return peer_.id; }
  std::size_t index() const override { return index_; }
  bool crashed() const override { return peer_.outcome.crashed; }

  void run(const std::function<Result<>()>& script) override {
    thread_.run([&] {
      const Result<> result = script();
      if (simulation_->unwinding_) return;
      if (!connected_) {  // the others would wait for it until timeouts.join
        const Error unjoined{
            Errc::invalid_argument,
            fmt::format("peer {} returned without joining; every peer must join the run", peer_.id)};
        if (!simulation_->error_) simulation_->error_ = result ? unjoined : result.error();
        return simulation_->cancel();
      }
      const bool too_late = !result && result.error().code == Errc::finished && !peer_.trains;
      if (result) peer_.trains = true;
      simulation_->ended(peer_, too_late ? Result<>() : result);
    });
  }

  LaunchInfo launch() const override {
    return {
        .rank = peer_.id, .peers = simulation_->size_, .rendezvous = "simulated:1", .source = "simulator"};
  }

  Result<const Clock*> connect(const RunConfig& config, WorkerOptions& options) override {
    if (connected_)
      return fail(Errc::invalid_argument,
                  "a simulated peer can join only one run; start a simulation for each run");
    GOSSAMER_TRY(simulation_->admit(peer_, config, options));
    simulation_->build_host(peer_);
    options.synchronous_checkpoints = true;
    options.evaluation_observer = this;
    options.consensus_observer = simulation_->consensus_observer();
    options.join = [this](SessionOptions session, Layout layout) {
      connected_ = true;
      Log* const log = session.log;
      auto joined = simulation_->join(peer_, std::move(session), std::move(layout));
      session_ = joined ? joined->get() : nullptr;
      if (joined) simulation_->report_relaunch(*log);
      return joined;
    };
    return peer_.clock.get();
  }

  void attach(const Worker& worker) override { worker_ = &worker; }

  // Puts in flight refer to the worker's memory.
  void disconnect() override {
    if (simulation_->unwinding_)
      simulation_->network_->close();
    else if (peer_.fabric)
      simulation_->network_->crash(peer_.id, std::nullopt);
    peer_.fabric = nullptr;
  }

  // The forward pass takes a third of the step. The backward pass reaches the first parameter last.
  void before_part(double missing) override { compute(1 - 2. / 3 * missing); }

  void before_gradient(const ExchangeSession& session, std::optional<std::size_t> bucket) override {
    if (session.exchanges_gradients() && !bucket) compute_and_wait_for_rounds();
    const std::span<const Bucket> buckets = session.layerwise().buckets();
    if (!bucket || *bucket >= buckets.size()) return compute(1);
    const auto size = static_cast<double>(buckets.back().offset + buckets.back().layout.size());
    compute(1 - 2. / 3 * static_cast<double>(buckets[*bucket].offset) / size);
  }

  void before_update() override { compute_and_wait_for_rounds(); }

  // A loop that polls would otherwise keep virtual time from advancing. Occasional calls remain free.
  void before_poll() override {
    constexpr int kPollsPerMillisecond = 100;
    const Time now = simulation_->queue_.now();
    if (std::exchange(polled_at_, now) != now) polls_ = 0;
    if (++polls_ >= kPollsPerMillisecond) simulation_->compute(peer_, now + std::chrono::milliseconds(1));
  }

  void before_step() override {
    if (session_->next_step_exchanges()) {
      compute_and_wait_for_rounds();
    } else {
      compute(1);
    }
    computed_ = 0;
    peer_.trains = true;
    ++simulation_->steps_;
    simulation_->elapsed_ = simulation_->queue_.now() - EventQueue::kStart;
  }

 private:
  void evaluation_began() override {
    Interruption& own = simulation_->by_process_[index_] = {&peer_, simulation_->queue_.now()};
    std::erase(simulation_->interruptions_, &own);  // an evaluation that failed to begin has no end
    simulation_->interruptions_.push_back(&own);
  }

  void rounds_completed() override { rounds_until_ = std::max(rounds_until_, simulation_->queue_.now()); }

  Result<> evaluation_ended(Group& group, bool jointly) override {
    Interruption& own = simulation_->by_process_[index_];
    own.over = true;
    const auto released = [&] {
      simulation_->end_interruptions();
      return own.delay || std::ranges::count(simulation_->interruptions_, &own) == 0;
    };
    const Result<> status = jointly ? group.wait(released) : Result<>();
    std::erase(simulation_->interruptions_, &own);
    simulation_->end_interruptions();
    if (!status || !own.delay) return status;
    rounds_until_ = rounds_until_ + *own.delay;
    simulation_->compute(peer_, std::max(own.since + *own.delay, simulation_->queue_.now()));
    return {};
  }

  // Rounds that overlap with the steps have completed during an evaluation, but their time is not free.
  void compute_and_wait_for_rounds() {
    compute(1);
    if (simulation_->queue_.now() < rounds_until_) simulation_->compute(peer_, rounds_until_);
  }

  // Blocks until `share` of the current step has been computed.
  void compute(double share) {
    if (share <= computed_) return;
    if (computed_ == 0) step_time_ = simulation_->draw_step(peer_, worker_->progress().balancer().workload());
    const double needed = (share - std::exchange(computed_, share)) * static_cast<double>(step_time_.count());
    simulation_->compute(peer_, simulation_->queue_.now() + Duration(static_cast<std::int64_t>(needed)));
  }

  std::shared_ptr<ScriptedSimulation> simulation_;
  Peer& peer_;
  ThreadCoroutine& thread_;
  std::size_t index_;
  bool connected_ = false;
  const Worker* worker_ = nullptr;
  const ExchangeSession* session_ = nullptr;
  Time rounds_until_ = EventQueue::kStart;
  Duration step_time_{};
  double computed_ = 0;  // share of the current step
  Time polled_at_;
  int polls_ = 0;  // at that time
};

Result<> ScriptedSimulation::begin(Peer& peer) {
  const std::size_t index = threads_.size();
  const auto start = [this, &peer, index](ThreadCoroutine& thread) {
    (*start_thread_)(std::make_shared<Process>(shared_from_this(), peer, thread, index));
  };
  auto thread = std::make_unique<ThreadCoroutine>(start, index, running_);
  threads_.push_back(thread.get());
  by_process_.emplace_back();
  peer.fiber = std::move(thread);
  schedule(peer, queue_.now());
  return {};
}

}  // namespace

std::shared_ptr<ScriptSimulation> ScriptSimulation::create(std::size_t peers, NetworkOptions network,
                                                           FaultPlan faults) {
  return std::make_shared<ScriptedSimulation>(
      peers, SimulationSetup{.network = std::move(network), .faults = std::move(faults)});
}

}  // namespace gossamer::sim
