#include "simulator/simulation.h"

#include <fmt/format.h>
#include <xxhash.h>
#include <algorithm>
#include <cmath>

#include "base/check.h"
#include "base/input_limits.h"
#include "gossip/algorithms.h"
#include "gossip/collectives/transfers.h"
#include "gossip/fusion.h"
#include "runtime/config/buffer_plan.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/group/data_plane/driver.h"
#include "runtime/group/data_plane/session_env.h"
#include "runtime/plan/plan.h"
#include "runtime/session/partial_start.h"
#include "simulator/event_loop.h"
#include "simulator/outcome.h"
#include "simulator/preparation.h"
#include "topologies/topology_spec.h"
#include "transports/device_memory.h"

namespace gossamer::sim {
namespace {

// Maximum sleep. Events wake a peer, so this delays only time-driven work such as status reports, without
// which a waiting peer would look stalled. Elastic runs use the production interval, because joining peers
// retry at each wake-up.
constexpr Duration kWaitMax = std::chrono::seconds(2);
constexpr Duration kWaitMaxElastic = std::chrono::milliseconds(100);

// A Driver that yields to the event queue instead of blocking.
class SimDriver final : public Driver {
 public:
  SimDriver(Simulation& simulation, Peer& peer, Duration wait_max)
      : simulation_(simulation), peer_(peer), wait_max_(wait_max) {}
  ~SimDriver() override { peer_.engine = nullptr; }

  std::unique_lock<std::mutex> lock() override { return std::unique_lock(mutex_); }

  Result<> progress(std::unique_lock<std::mutex>&) override { return simulation_.step(peer_); }

  Result<> wait(std::unique_lock<std::mutex>& guard, std::optional<Time> deadline) override {
    const Progress progress(*peer_.engine);
    GOSSAMER_TRY(simulation_.step(peer_));
    if (progress) return {};
    peer_.has_timeout = deadline.has_value();
    const Result<> status = pause(guard, deadline);
    peer_.has_timeout = false;
    return status;
  }

  Result<> pause(std::unique_lock<std::mutex>& guard, std::optional<Time> deadline) override {
    GOSSAMER_TRY(simulation_.step(peer_));
    // Events that arrived while the peer was computing have not woken it. The caller cannot always take them,
    // so it sleeps if it comes back at once.
    const Time now = simulation_.queue().now();
    const bool is_retry = std::exchange(skipped_sleep_at_, std::nullopt) == now;
    if (!is_retry && simulation_.has_control_events(peer_)) {
      skipped_sleep_at_ = now;
      return {};
    }
    const Time next = peer_.engine->next_deadline();
    const Time due = peer_.clock->when(std::min(next, deadline.value_or(next)));
    guard.unlock();
    simulation_.wait(peer_, std::min(due, now + wait_max_));
    guard.lock();
    return simulation_.step(peer_);
  }

  void sleep(Duration length) override { simulation_.sleep(peer_, length); }

 private:
  Simulation& simulation_;
  Peer& peer_;
  Duration wait_max_;
  std::optional<Time> skipped_sleep_at_;
  std::mutex mutex_;
};

class SimThrottle final : public StepThrottle {
 public:
  SimThrottle(Simulation& simulation, Peer& peer) : simulation_(simulation), peer_(peer) {}

  void begin(double workload) override {
    begun_ = simulation_.queue().now();
    length_ = simulation_.draw_step(peer_, workload);
  }
  void reach(double share) override {
    const Time until =
        begun_ + Duration(static_cast<std::int64_t>(share * static_cast<double>(length_.count())));
    if (simulation_.queue().now() >= until) return;
    simulation_.compute(peer_, until);
    pause(simulation_.queue().now() - until);  // the time for which the peer was frozen
  }

  void pause(Duration length) override { begun_ = begun_ + length; }
  void model_ready() override { simulation_.sample(peer_); }
  void end() override { simulation_.trained(peer_); }
  void writing_model(bool is_final) override { simulation_.write_model(peer_, is_final); }

 private:
  Simulation& simulation_;
  Peer& peer_;
  Time begun_;
  Duration length_{};
};

std::vector<PeerModel> models_of(const std::vector<const Peer*>& peers) {
  std::vector<PeerModel> models;
  for (const Peer* peer : peers) models.push_back(peer->view());
  return models;
}

// Whether the probes of a run could find a link that is slow for a model of `elements`. The peers of a rack
// may all probe its uplink at once.
bool has_low_bandwidth(const NetworkOptions& network, double elements) {
  std::vector<double> limits = {network.bandwidth, network.nic_bandwidth};
  for (const auto& [peer, bandwidth] : network.nics) limits.push_back(bandwidth);
  for (const LinkOptions& link : network.links) limits.push_back(link.bandwidth.value_or(0));
  for (const auto* switches : {&network.racks, &network.pods})
    for (const RackOptions& rack : *switches)
      limits.push_back(rack.uplink / static_cast<double>(rack.peers.size()));
  double lowest_factor = 1;
  for (const SpeedChange& change : network.changes)
    lowest_factor = std::min(lowest_factor, change.bandwidth_factor);
  const double all_reduce_bytes = 2 * sizeof(float) * elements;
  return std::ranges::any_of(limits, [&](double limit) {
    return limit > 0 && exact_step_may_be_expensive(all_reduce_bytes / (lowest_factor * limit));
  });
}

}  // namespace

std::size_t min_window_bytes(const ExchangeOptions& run, const Topology& topology, const Layout& model,
                             double enlarged) {
  if (run.compression.codec == CodecId::none && !traffic(run, topology).equivalent_codec) return 0;
  const double real = static_cast<double>(SessionEnv{}.min_window_bytes) / enlarged;
  return std::min(static_cast<std::size_t>(real), 2 * sizeof(float) * model.size());
}

// Completes in-flight puts before their memory is freed, then unwinds unfinished peers.
Simulation::~Simulation() {
  if (network_) network_->close();
  for (auto* peers : {&peers_, &past_})
    for (auto& peer : *peers) peer->fiber.reset();
}

Result<> Simulation::build_network() {
  GOSSAMER_TRY_ASSIGN(topology_, make_topology(run_.topology));
  const std::size_t n = topology_->peer_count();
  constexpr double kBytesPerPairMin = 32;  // each peer has a few lists of all members
  if (run_.check_memory)
    GOSSAMER_TRY(check_memory_need(kBytesPerPairMin * std::pow(n, 2), fmt::format("simulating {} peers", n),
                                   "use fewer peers"));
  GOSSAMER_TRY(validate(setup_.network, setup_.faults, n));
  allow_record_files(n);
  const auto restarts = [](const auto& one) { return one.restart_after.has_value(); };
  if (run_.membership.mode == MembershipMode::fixed &&
      (std::any_of(setup_.faults.crashes.begin(), setup_.faults.crashes.end(), restarts) ||
       std::any_of(setup_.faults.pauses.begin(), setup_.faults.pauses.end(), restarts)))
    return reject_run(run_, {.reason = "faults: restart_after requires elastic membership",
                             .remedies = {set_key("membership.mode", "elastic")},
                             .advice = "remove restart_after"});
  const auto wake_up = [this](PeerId id) { wake(id); };
  network_ = std::make_unique<Network>(queue_, setup_.network, setup_.faults, n, setup_.seed, wake_up);
  network_->set_link_timeout(run_.timeouts.heartbeat);
  if (!setup_.keeps_probes && has_predictable_probes(setup_)) predictor_.emplace(setup_.network, n);
  const MeasuredNetwork measured = measure_network(run_, setup_.network, n);
  round_trip_ = measured.round_trip;
  run_.network.bandwidth_delay = measured.bandwidth_delay;
  bus_ = std::make_unique<SimControlBus>(queue_, setup_.network.control.value_or(setup_.network.latency), n,
                                         setup_.seed, wake_up, round_trip_, measured.bandwidth,
                                         setup_.faults.closed_ports);
  return {};
}

Result<> Simulation::compose() {
  GOSSAMER_TRY(check_run(run_));
  GOSSAMER_TRY(build_network());
  const std::size_t n = topology_->peer_count();
  TaskFactory::Inputs inputs{.data = setup_.data, .peers_in_process = n};
  if (const SharedGpu* const gpu = setup_.gpu()) {
    GOSSAMER_TRY_ASSIGN(auto memory, make_cuda_memory({.device = gpu->index}));
    network_->use_device(std::move(memory), *gpu->stream);
  } else if (setup_.torch && run_.check_memory) {
    // The model, its gradient and the outcome's copy. What the exchange adds depends on the algorithm.
    constexpr double kBytesPerParameterMin = 3 * sizeof(float);
    const std::size_t parameters = setup_.torch->layout.size();
    GOSSAMER_TRY(check_memory_need(kBytesPerParameterMin * static_cast<double>(n * parameters),
                                   fmt::format("simulating {} models on the engine", n),
                                   "use a smaller model or fewer peers"));
  }
  if (setup_.torch) {
    const auto caller = [this](const std::function<Result<>()>& work) { return call_on_main_stack(work); };
    inputs.torch = std::make_shared<TorchPeers>(*setup_.torch, caller);
  }
  GOSSAMER_TRY_ASSIGN(tasks_, TaskFactory::create(run_, n, std::move(inputs)));
  GOSSAMER_TRY_ASSIGN(std::unique_ptr<Task> spare_task, tasks_->make(0));
  evaluator_.emplace(std::move(spare_task), setup_.torch);
  for (PeerId id = 0; id < n; ++id) {
    peers_.push_back(std::make_unique<Peer>(id, 1));
    GOSSAMER_TRY(begin(*peers_.back()));
  }
  busy_ = n;
  return {};
}

// Gives the peer its speed and its clock.
void Simulation::build_host(Peer& peer) {
  const std::uint64_t seed = peer.incarnation == 1 ? setup_.seed : mix_seed(setup_.seed, peer.incarnation);
  peer.step_times.emplace(setup_.network, run_.trainer, peer.id, seed);
  Random clock(setup_.seed, Purpose::link, peer.id, 0xC1);
  const double offset = seconds(setup_.network.clock_offset) * clock.uniform();
  const double drift = setup_.network.clock_drift * (2 * clock.uniform() - 1);
  peer.clock = std::make_shared<PeerClock>(queue_, from_seconds(offset), drift,
                                           [this, &peer](Duration length) { sleep(peer, length); });
}

Result<> Simulation::place_on_gpu(TrainingSetup& setup, SessionOptions& options) const {
  const SharedGpu* const gpu = setup_.gpu();
  if (gpu == nullptr) return {};
  setup.device = gpu->index;
  GOSSAMER_TRY_ASSIGN(setup.stream, gpu->make_stream());
  options.allocator = gpu->options.allocator;
  options.shared_stream = gpu->options.shared;
  return {};
}

Result<> Simulation::begin(Peer& peer) {
  build_host(peer);
  const TrainerOptions& training = run_.trainer;
  const Split& data = tasks_->data();
  TrainingSetup setup{.samples = data.train ? data.train->samples : 0,
                      .checkpoints = !setup_.disks.empty(),
                      .resume = !setup_.disks.empty(),
                      .synchronous_checkpoints = true,
                      .out = setup_.disks.empty() ? setup_.out : setup_.disks.at(peer.id),
                      .throttle = std::make_unique<SimThrottle>(*this, peer),
                      .defers_gradients = setup_.torch != nullptr};
  if (!setup_.out.empty()) setup.consensus_observer = consensus_observer();  // only records need it
  SessionOptions session{.rank = peer.id};
  GOSSAMER_TRY(place_on_gpu(setup, session));
  GOSSAMER_TRY_ASSIGN(setup.task, tasks_->make(peer.id));
  if (peers_.size() == 1) GOSSAMER_TRY(emulate(setup.task->layout()));
  if (peers_.size() == 1 && past_.empty())
    GOSSAMER_TRY(
        observer_.composed({run_, *topology_, queue_, *network_, progress_bound()}, setup.task->layout()));
  if (setup_.curve_points > 0 && training.time == Duration::zero())
    sample_every_ = std::max<std::uint64_t>(
        1, run_length(training, topology_->peer_count(), setup.samples, setup.task->steps_per_epoch()).steps /
               setup_.curve_points);
  setup.wrap_optimizer = [this, &peer](std::unique_ptr<Optimizer> optimizer) {
    return observer_.wrap_optimizer(peer, std::move(optimizer));
  };
  peer.training = std::make_unique<TrainingPeer>(run_, std::move(setup), *peer.clock, log_);
  peer.fiber = std::make_unique<Fiber>([this, &peer, session] {
    bool is_on_network = peer.incarnation > 1;
    const auto join_run = [&](SessionOptions options, Layout layout) {
      is_on_network = true;
      return join(peer, std::move(options), std::move(layout));
    };
    const auto result = unless_out_of_memory([&] { return peer.training->run(session, join_run); });
    // A peer that fails while it allocates its model has no link to cut, and no results.
    if (result || is_on_network) {
      ended(peer, result);
    } else if (status_) {
      status_ = result;
    }
  });
  schedule(peer, queue_.now());
  return {};
}

std::unique_ptr<SimControl> Simulation::make_control(Peer& peer, const std::optional<FormerRun>& former_run) {
  ControlOptions control{.rank = peer.id,
                         .peers = topology_->peer_count(),
                         .run_hash = run_id_,
                         .elastic = run_.membership.mode == MembershipMode::elastic,
                         .former_run = former_run,
                         .initial_peers = topology_->peer_count(),
                         .min_peers = run_.membership.min_peers,
                         .last_call = run_.membership.last_call,
                         .join_timeout = former_run ? run_.timeouts.rejoin : run_.timeouts.join,
                         .heartbeat_interval = run_.timeouts.heartbeat_interval};
  allow_start_without_peers(run_.membership, control);
  SimControl::Host host{.can_relaunch = can_relaunch_};
  host.wait = [this, &peer](Duration at_most) { wait(peer, queue_.now() + at_most); };
  host.awaits_evicted_peer = [this] { return awaits_evicted_peer(); };
  host.on_abort = [this, &peer] {
    if (run_.membership.mode == MembershipMode::elastic) disconnect(peer);
  };
  return std::make_unique<SimControl>(*bus_, std::move(control), std::move(host));
}

// Called when a peer installs a view, which is a new set of members.
void Simulation::on_view(Peer& peer, const View& view) {
  if (bus_->alive(peer.id)) peer.outcome.evicted = false;
  if (view.number == 0) return;
  if (peer.finished && others_finished(peer)) late_change_ = true;
  observer_.view_installed(peer, view);
  // Peers on the other side of a partition may still run, but must not install a view of their own.
  for (PeerId other = 0; other < peers_.size(); ++other)
    if (!view.has(other) && (bus_->separated(peer.id, other) || !bus_->alive(other))) observer_.died(other);
  if (peer.incarnation > 1 && !peer.trains) {
    peer.trains = true;
    observer_.model_replaced(peer);
  }
}

// Joins the run with a production session, whose clock, network and threads are simulated.
Result<std::unique_ptr<ExchangeSession>> Simulation::join(Peer& peer, SessionOptions options, Layout layout) {
  options.exchange.emulated_model = run_.emulated_model;
  SessionEnv env{.clock = peer.clock,
                 .fabric = network_->make_fabric(peer.id),
                 .resend_after = setup_.network.resend_after,
                 .min_window_bytes = min_window_bytes(run_, *topology_, layout, enlarged_),
                 .size_multiplier = enlarged_,
                 .verify_replicas = setup_.verify_replicas,
                 .may_have_slow_links =
                     has_low_bandwidth(setup_.network, enlarged_ * static_cast<double>(layout.size())),
                 .simulates_hosts = setup_.network.describes_hosts()};
  if (const SharedGpu* const gpu = setup_.gpu()) {
    GOSSAMER_TRY_ASSIGN(env.stream, gpu->make_stream());
  }
  if (predictor_) env.correct_probe = std::bind_front(&PlanPredictor::correct, &*predictor_);
  peer.fabric = env.fabric.get();
  for (const LateStart& late : setup_.faults.late_starts)
    if (const Time start = EventQueue::kStart + late.at; late.peer == peer.id && queue_.now() < start)
      sleep(peer, start - queue_.now());
  env.control = make_control(peer, options.former_run);
  env.replace_background_thread = [&peer](BackgroundTurn turn) { peer.background_turn = std::move(turn); };
  env.make_driver = [this, &peer](const DriverSetup& setup) {
    peer.engine = &setup.engine;
    setup.engine.transfers().set_size_multiplier(enlarged_);
    observer_.engine_created(peer);
    peer.beside = setup.background;
    const bool elastic = run_.membership.mode == MembershipMode::elastic;
    return std::make_unique<SimDriver>(*this, peer, elastic ? kWaitMaxElastic : kWaitMax);
  };
  env.wrap_mixer = [this, &peer](std::unique_ptr<Mixer> mixer, const Bucket& of, std::size_t chunk) {
    if (setup_.wrap) mixer = setup_.wrap(peer.id, std::move(mixer));
    return observer_.wrap_mixer(peer, std::move(mixer), of, chunk);
  };
  env.on_view = [this, &peer](const View& view) { on_view(peer, view); };
  const bool rejoins = options.former_run.has_value();
  auto session = ExchangeSession::join(std::move(options), std::move(layout), std::move(env));
  if (!session) {
    peer.fabric = nullptr;  // destroyed with the session
    return session;
  }
  peer.incarnation = bus_->incarnation(peer.id);
  peer.outcome.incarnations = peer.incarnation;
  if (rejoins || (*session)->group().joining()) observer_.rejoined(peer);
  return session;
}

// Lets `trained` stand for the network's emulated model, if there is one.
Result<> Simulation::emulate(const Layout& trained) {
  const double parameters = setup_.network.parameters;
  if (parameters == 0) return {};
  enlarged_ = parameters / static_cast<double>(trained.size());
  run_.emulated_model = std::make_shared<const Layout>(emulated_layout(trained, parameters));
  GOSSAMER_TRY(check_emulation(run_, *topology_, trained, setup_.network));
  GOSSAMER_TRY_ASSIGN(const auto payloads, EmulatedPayloads::create(run_, *topology_, trained, parameters));
  network_->emulate(payloads);
  return {};
}

Duration Simulation::progress_bound() const {
  return setup_.progress_bound > Duration{} ? setup_.progress_bound : Duration(std::chrono::minutes(2));
}

// Whether the peer is included in the metrics.
bool Simulation::is_present(const Peer& peer) const {
  const bool gone = peer.outcome.crashed || peer.outcome.error || peer.outcome.evicted;
  return peer.training->session() &&
         (run_.membership.mode == MembershipMode::fixed || (!gone && peer.trains));
}

// Like is_present(), but also for a script. A process that joins counts from its first step.
bool Simulation::is_member(PeerId id) const {
  const Peer& peer = *peers_[id];
  if (peer.outcome.crashed || peer.outcome.error || peer.outcome.evicted) return false;
  return bus_->alive(id) && (peer.trains || peer.incarnation == 1);
}

// Returns null for a synchronous run, whose records have the models of one step.
ConsensusObserver* Simulation::consensus_observer() {
  return run_.synchronization.mode == Synchronization::async ? &consensus_observer_ : nullptr;
}

std::vector<const Peer*> Simulation::present() const {
  std::vector<const Peer*> peers;
  for (const auto& peer : peers_)
    if (is_present(*peer)) peers.push_back(peer.get());
  return peers;
}

void Simulation::sample(Peer& sampling) {
  const std::uint64_t steps = sampling.training->steps();
  if (steps == 0) {
    sampling.start_bytes = sampling.fabric->traffic().bytes_sent;
    sampling.start_bytes_received = sampling.fabric->traffic().bytes_received;
  }
  if (steps == sampling.begun + 1) {
    sampling.recent_loss.add(sampling.training->last_loss());
    ++steps_taken_;
  }
  sampling.trains = true;
  sampling.begun = steps;
  // During the exact start, a peer that has joined copies another's model after each step.
  const bool is_exact = steps <= run_.synchronization.exact_steps || is_elastic_all_reduce(run_);
  if (sampling.incarnation > 1 && is_exact) observer_.model_replaced(sampling);
  if (setup_.curve_points == 0) return;
  if (run_.synchronization.mode == Synchronization::async || sample_every_ == 0)
    return sample_asynchronous_peers();
  keep_step_end(sampling);
  while (combine_step_ends()) continue;
}

// Local models drift apart between exchanges, so a point that is due waits for the next one.
void Simulation::keep_step_end(Peer& peer) {
  const SynchronizationOptions& schedule = run_.synchronization;
  const std::uint64_t index = peer.begun / sample_every_;
  const bool is_settled = !setup_.evaluate_curve || peer.finished || run_.trainer.adapt_every > 0 ||
                          peer.begun <= schedule.exact_steps || schedule.exchanges_after(peer.begun);
  if (index < std::max(peer.next_point, samples_) || !is_settled) return;
  peer.next_point = index + 1;
  const PeerSummary totals = peer.training->summary();
  const PeerModel now = peer.view();
  StepEnd& end = peer.step_ends[index];
  end = {.step = peer.begun,
         .seconds = totals.wall_s,
         .bytes_sent = peer.outcome.bytes_sent + totals.bytes_sent,
         .bytes_received = peer.outcome.bytes_received + totals.bytes_received,
         .loss = now.loss,
         .loss_weight = now.loss_weight};
  if (setup_.evaluate_curve) end.model = evaluator_->keep(now.weights);
  peer.recent_loss.end_interval();
}

// Adds the next point to the curve and returns true, unless a peer has yet to reach it.
bool Simulation::combine_step_ends() {
  const auto is_awaited = [this](const Peer& peer) { return is_present(peer) && peer.step_ends.empty(); };
  if (is_awaited(*peers_[slowest_])) return false;  // this spares most steps a look at all peers
  const std::vector<const Peer*> peers = present();
  if (peers.empty()) return false;
  std::uint64_t index = std::numeric_limits<std::uint64_t>::max();
  for (const Peer* peer : peers) {
    slowest_ = peer->id;
    if (is_awaited(*peer)) return false;
    index = std::min(index, peer->step_ends.begin()->first);
  }

  CurvePoint point{.step = std::numeric_limits<std::uint64_t>::max()};
  std::vector<PeerModel> models;
  for (const Peer* peer : peers) {
    const auto found = peer->step_ends.find(index);
    if (found == peer->step_ends.end()) continue;  // it has joined later
    const StepEnd& end = found->second;
    point.step = std::min(point.step, end.step);
    point.seconds = std::max(point.seconds, end.seconds);
    point.bytes_per_peer += static_cast<double>(end.bytes_sent);
    point.bytes_received_per_peer += static_cast<double>(end.bytes_received);
    models.push_back({end.model.span(), &peer->training->task(), end.loss, end.loss_weight});
  }
  point.bytes_per_peer /= static_cast<double>(models.size());
  point.bytes_received_per_peer /= static_cast<double>(models.size());
  if (setup_.evaluate_curve) evaluator_->evaluate_point(models, point);
  curve_.push_back(point);
  samples_ = index + 1;
  for (const auto& peer : peers_)
    peer->step_ends.erase(peer->step_ends.begin(), peer->step_ends.upper_bound(index));
  return true;
}

// A point is due at the start, and then whenever the job's step passes a multiple of sample_every_, or at
// fixed intervals in a run with a time limit.
void Simulation::sample_asynchronous_peers() {
  const std::vector<const Peer*> peers = present();
  if (peers.empty() || !std::ranges::all_of(peers, &Peer::trains)) return;
  if (!started_) started_ = queue_.now();
  const Duration elapsed = queue_.now() - *started_;
  CurvePoint point{.step = steps_taken_ / peers_.size(), .seconds = seconds(elapsed)};
  const Duration interval = run_.trainer.time / static_cast<std::int64_t>(setup_.curve_points);
  const std::uint64_t index =
      sample_every_ > 0 ? point.step / sample_every_ : static_cast<std::uint64_t>(elapsed / interval);
  if (index < samples_) return;
  samples_ = index + 1;

  for (const Peer* peer : peers) {
    const std::uint64_t sent = peer->outcome.bytes_sent + peer->fabric->traffic().bytes_sent;
    point.bytes_per_peer += static_cast<double>(sent - std::min(sent, peer->start_bytes));
    const std::uint64_t received = peer->outcome.bytes_received + peer->fabric->traffic().bytes_received;
    point.bytes_received_per_peer +=
        static_cast<double>(received - std::min(received, peer->start_bytes_received));
  }
  point.bytes_per_peer /= static_cast<double>(peers.size());
  point.bytes_received_per_peer /= static_cast<double>(peers.size());
  if (setup_.evaluate_curve) evaluator_->evaluate_point(models_of(peers), point);
  curve_.push_back(point);
  for (const auto& peer : peers_) peer->recent_loss.end_interval();
}

// Adds one peer's results to `outcome`. `is_at_rest` says whether the observer may inspect its final state.
void Simulation::collect_peer(Peer& peer, bool is_at_rest, SimulationOutcome& outcome) {
  PeerOutcome& result = peer.outcome;
  result.control_connections = bus_->connections(peer.id);
  if (const ExchangeSession* session = peer.training->session()) {
    if (is_at_rest && !result.crashed && !result.error) observer_.at_rest(peer);
    const PeerSummary summary = peer.training->summary();
    copy_totals(summary, result);
    if (peer.fabric) {  // otherwise disconnect() has counted the traffic
      result.bytes_sent += summary.bytes_sent;
      result.bytes_received += summary.bytes_received;
    }
    result.cut_short = session->stats().cut_short;
    result.dropped = session->stats().dropped;
    outcome.seconds = std::max(outcome.seconds, result.finished_s);
    outcome.view = std::max(outcome.view, session->group().view());
  }
  const std::optional<Evaluation>& known = peer.training->final_evaluation();
  const Evaluation evaluation = known ? *known : evaluator_->evaluate_local(peer.view(), 0);
  result.loss = evaluation.loss;
  result.accuracy = evaluation.accuracy;
  result.scalars = evaluation.scalars;
  result.peak_memory = network_->peak_memory(peer.id);
  outcome.peers.push_back(result);
  if (setup_.gpu() != nullptr) return;
  const std::span<const float> model = peer.training->local_model();
  outcome.models_hash = mix_seed(outcome.models_hash, XXH3_64bits(model.data(), model.size_bytes()));
  outcome.models.emplace_back(model.begin(), model.end());
}

Result<SimulationOutcome> Simulation::collect_results() {
  GOSSAMER_TRY(status_);
  GOSSAMER_TRY(network_->device_status());
  SimulationOutcome outcome;
  outcome.events = queue_.executed();
  outcome.trace_hash = queue_.trace().hash();
  outcome.network = network_->counts();
  outcome.error = error_;
  outcome.curve = std::move(curve_);
  if (run_.synchronization.mode == Synchronization::async)
    outcome.job_steps = static_cast<double>(steps_taken_) / static_cast<double>(peers_.size());
  const bool elastic = run_.membership.mode == MembershipMode::elastic;
  const bool is_at_rest = !error_ && (elastic || setup_.faults.crashes.empty());
  Round rounds = 0;
  for (auto& peer : peers_) {
    collect_peer(*peer, is_at_rest, outcome);
    rounds = std::max(rounds, peer->outcome.rounds);
  }
  GOSSAMER_CHECK(network_->sources_modified() == 0, "a transport modified a buffer during a put");
  if (is_at_rest && !late_change_) observer_.settled();
  outcome.seconds_per_round = rounds ? outcome.seconds / static_cast<double>(rounds) : 0;
  const std::vector<const Peer*> peers = present();
  CombinedModel result;
  if (!peers.empty()) {
    for (const Peer* peer : peers)
      outcome.train_loss += peer->recent_loss.mean() / static_cast<double>(peers.size());
    std::optional<PeerModel> server;
    if (const auto hub = peers.front()->training->session()->group().server()) server = peers_[*hub]->view();
    result = evaluator_->combine(models_of(peers), server);
    GOSSAMER_TRY(status_);
    outcome.loss = result.evaluation.loss;
    outcome.accuracy = result.evaluation.accuracy;
    outcome.scalars = result.evaluation.scalars;
    outcome.consensus_distance = result.consensus_distance;
  }
  outcome.summary = summarize(outcome, result);
  return outcome;
}

RunSummary Simulation::summarize(const SimulationOutcome& outcome, const CombinedModel& result) {
  const std::vector<const Peer*> peers = present();
  std::vector<PeerSummary> summaries;
  for (const Peer* peer : peers) {
    PeerSummary& one = summaries.emplace_back(peer->training->summary());
    one.loss = peer->outcome.loss;
    one.accuracy = peer->outcome.accuracy;
    one.distance = evaluator_->distance(result, peer->model());
  }
  const double parameters = enlarged_ * static_cast<double>(evaluator_->task().layout().size());
  RunSummary summary = summarize_run(run_, *topology_, static_cast<std::size_t>(std::llround(parameters)),
                                     outcome, std::move(summaries));
  if (peers.empty()) return summary;
  summary.hub = peers.front()->training->session()->group().server();
  summary.speedup_estimate = peers.front()->training->speedup_estimate();
  return summary;
}

Result<SimulationOutcome> simulate(const SimulationSetup& setup) {
  return unless_out_of_memory([&]() -> Result<SimulationOutcome> {
    Simulation simulation(setup);
    GOSSAMER_TRY(simulation.compose());
    simulation.simulate();
    return simulation.collect_results();
  });
}

}  // namespace gossamer::sim
