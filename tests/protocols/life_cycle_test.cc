// Small simulated jobs with disks, in which every rank crashes, restarts or freezes at every control message
// and state file. A second job then continues from what the first one has left.
#include <fmt/format.h>

#include <cmath>
#include <cstring>
#include <filesystem>

#include "runtime/checkpoint/checkpointer.h"
#include "runtime/checkpoint/rejoin/loop_follower.h"
#include "runtime/checkpoint/training_loops.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/worker/worker.h"
#include "tests/base/temp_dir.h"
#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::life_cycle_test {
namespace {

namespace fs = std::filesystem;

// The steps count from where a job begins.
constexpr std::uint64_t kSteps = 6, kEvaluatedStep = 1, kStoppedStep = 3;
constexpr Duration kStep = milliseconds(400);
constexpr Duration kEvaluation = milliseconds(2500);  // longer than timeouts.join
constexpr Duration kFreeze = milliseconds(1500);      // an elastic run evicts the peer
// Asynchronous peers with fixed membership give up a hold long before a frozen peer is back.
constexpr Duration kLongestHold = milliseconds(4000), kLongFreeze = 2 * kLongestHold;

// Where an endless loop makes the collective call on whose result it breaks.
enum class Vote {
  never,
  before_step,
  after_step,
  after_third_step,  // and after the first
  // After every third step only, so that a peer's state may precede the first call. The peer has no dry run,
  // in which it would make that call alone. The loop has a total, so asynchronous peers begin to share it.
  late,
};
constexpr std::uint64_t kDecidingStep = 8;  // the iteration in which the loop ends

struct Scenario {
  std::string algorithm;
  std::size_t peers = 3;
  bool elastic = false, shares_disk = false, resumes = false, stops = false;
  Vote vote = Vote::never;
  std::uint64_t exact_steps = 1;
  bool slow_link = false;  // the dry run precedes the transfer of the model

  bool asynchronous() const { return algorithm == "ad-psgd"; }
  bool cuts() const { return asynchronous() && !elastic; }
  bool votes_after(std::uint64_t step) const {
    const bool is_third = step % 3 == kDecidingStep % 3;
    if (vote == Vote::after_third_step) return is_third || step == 0;
    if (vote == Vote::late) return is_third;
    return vote == Vote::after_step;
  }
  std::uint64_t first_step() const { return resumes ? kSteps : 0; }
  std::string disk(const std::string& root, PeerId rank) const {
    return fmt::format("{}/{}", root, shares_disk ? 0 : rank);
  }
};

void PrintTo(const Scenario& job, std::ostream* out) {
  std::string name = fmt::format("{}_{}_{}_{}_{}_{}", job.algorithm, job.peers,
                                 job.elastic ? "elastic" : "fixed", job.shares_disk ? "shared" : "local",
                                 job.resumes ? "resumed" : "fresh", job.stops ? "stopped" : "ended");
  if (job.vote != Vote::never)
    name += fmt::format("_vote{}_exact{}", static_cast<int>(job.vote), job.exact_steps);
  if (job.slow_link) name += "_slow";
  std::erase(name, '-');
  *out << name;
}

struct Fault {
  std::string_view kind;  // "crash", "restart" or "freeze"
  PeerId rank = 0;
  std::uint64_t point = 0;
};

// What one process has done.
struct Record {
  PeerId rank = 0;
  std::optional<Error> end;  // Errc::ok after success, and no value after a crash
  StateSource source = StateSource::none;
  std::optional<std::uint64_t> first_step;
  std::uint64_t steps = 0;
  std::uint64_t trained = 0;  // the count after its last step, unless it has rejoined since
  float surplus = 0;          // of the first weight over the number of steps, after resuming
  std::vector<float> weights = std::vector<float>(8);
  std::vector<std::uint64_t> saves;  // the steps of the files that it has written before any failure
  std::optional<std::uint64_t> final_checkpoint;  // of a stop
  std::uint64_t stop_requests = 0;                // it makes one in every step from kStoppedStep on
  std::uint64_t stopping_step = 0;                // the step of its last request
  std::uint64_t rejoins = 0;
  Duration longest_hold{};                                  // at a boundary before the stop
  bool claims_saved = false;                                // as exit code 130 does
  std::map<std::uint64_t, std::vector<std::string>> votes;  // the results of its collectives, by iteration
  bool iterated_alone = false;
  bool followed_members = false;  // out of its loop
};

class Script final : public TrainingState {
 public:
  Script(std::span<float> weights, std::function<void()> on_file)
      : weights_(weights), on_file_(std::move(on_file)) {}

  Vector model() override { return weights_; }
  Result<StateDict> save(bool with_parameters) override {
    if (!with_parameters) return StateDict();
    on_file_();
    return StateDict{{{"weights", "F32", {weights_.size()}, std::as_bytes(weights_), MemoryKind::host, true}},
                     {}};
  }
  Result<> load(const StateDict& state, StateSource) override {
    for (const StateTensor& tensor : state.tensors)
      std::memcpy(weights_.data(), tensor.bytes.data(), tensor.bytes.size());
    return {};
  }

 private:
  std::span<float> weights_;
  std::function<void()> on_file_;
};

sim::SimulationSetup make_setup(const Scenario& scenario) {
  const std::string yaml = fmt::format(
      "{{algorithm: {}, exact_steps: {}, checkpoint: {{every: 3 steps}}, membership: {{mode: {}}},"
      " timeouts: {{join: 2 s, stall: 1 s, heartbeat: {}}}}}",
      scenario.algorithm, scenario.exact_steps, scenario.elastic ? "elastic" : "fixed",
      scenario.elastic ? "3 s, rejoin: 5 s" : "1 min");
  const auto run = parse_run_config(yaml, "job", {.peers = scenario.peers, .external_loop = true});
  GOSSAMER_CHECK(run, run.error().message.c_str());
  sim::SimulationSetup setup;
  setup.run = *run;
  setup.run.network.slow_link = scenario.slow_link;
  setup.run.timeouts.heartbeat_interval = milliseconds(1);
  if (scenario.elastic) setup.run.timeouts.heartbeat = milliseconds(1000);
  setup.network.control = sim::Delay{.kind = sim::Delay::Kind::uniform, .spread = milliseconds(20)};
  return setup;
}

class Job final : private sim::Simulation {
 public:
  // Runs until all processes have ended.
  Job(const sim::SimulationSetup& setup, const Scenario& scenario, std::string root,
      std::optional<Fault> fault = {})
      : Simulation(setup), scenario_(scenario), root_(std::move(root)), fault_(fault) {
    EXPECT_TRUE(build_network());
    for (PeerId rank = 0; rank < scenario.peers; ++rank)
      EXPECT_TRUE(begin(*peers_.emplace_back(std::make_unique<sim::Peer>(rank, 1))));
    busy_ = peers_.size();
    std::vector<bool> had_mail(peers_.size());
    while (!queue_.empty() && busy_ > 0 && queue_.now() - sim::EventQueue::kStart < std::chrono::minutes(2)) {
      queue_.step();
      for (const auto& peer : peers_) {
        if (has_control_events(*peer) && !had_mail[peer->id]) pass_point();
        had_mail[peer->id] = has_control_events(*peer);
      }
    }
    EXPECT_EQ(busy_, 0u) << "the job hangs";
    network_->close();
    for (const auto* const list : {&peers_, &past_})
      for (const auto& peer : *list) peer->fiber.reset();
    workers_.clear();
  }

  bool any_says(std::string_view text) const {
    return std::ranges::any_of(records, [&](const Record& each) {
      return each.end && each.end->message.find(text) != std::string::npos;
    });
  }
  // A peer that rank 0 has left without the model fails too, which may cost the others their quorum.
  bool lost_initial_model() const { return any_says("broadcasting the initial model"); }

  std::deque<Record> records;
  std::uint64_t points = 0, points_until_resumed = 0, points_until_evaluated = 0;
  std::map<PeerId, std::uint64_t> points_until_own_evaluation;

 private:
  void pass_point() {
    if (++points != (fault_ ? fault_->point : 0)) return;
    queue_.at(queue_.now(), [this] {
      if (fault_->kind == "freeze")
        return pause(fault_->rank, {.length = scenario_.cuts() ? kLongFreeze : kFreeze});
      crash(fault_->rank, milliseconds(10),
            fault_->kind == "restart" ? std::optional(kStep / 4) : std::nullopt);
    });
  }

  Result<> begin(sim::Peer& peer) override {
    build_host(peer);
    Record& record = records.emplace_back(Record{.rank = peer.id});
    Script& script = scripts_.emplace_back(record.weights, [this, &peer, &record, index = workers_.size()] {
      record.saves.push_back(workers_[index]->steps());
      pass_point();
      sleep(peer, milliseconds(1));
    });
    WorkerOptions options{.session = {.rank = peer.id},
                          .layout = Layout::flat(record.weights.size()),
                          .synchronous_checkpoints = true};
    options.starts_with_dry_run = scenario_.vote != Vote::never && scenario_.vote != Vote::late;
    options.join = [this, &peer](SessionOptions session, Layout layout) {
      return join(peer, std::move(session), std::move(layout));
    };
    GOSSAMER_TRY_ASSIGN(auto created, Worker::create(run_, std::move(options), *peer.clock, log_));
    Worker& worker = *workers_.emplace_back(std::move(created));
    peer.fiber = std::make_unique<sim::Fiber>([this, &peer, &worker, &script, &record] {
      Result<> status = worker.join();
      if (status) status = worker.start(script);
      if (status) status = train(peer, worker, record);
      if (status) status = worker.leave();
      const auto saves = record.saves;
      if (!status) worker.abort(status.error());
      record.saves = saves;
      record.rejoins = worker.rejoins();
      record.claims_saved = worker.checkpoints().saved_for_exit();
      record.end = status ? Error{Errc::ok, ""} : status.error();
      peer.trains = true;
      ended(peer, status);
    });
    schedule(peer, queue_.now());
    return {};
  }

  Result<> train(sim::Peer& peer, Worker& worker, Record& record) {
    if (scenario_.vote != Vote::never) return train_until_vote(peer, worker, record);
    Checkpointer& checkpoints = worker.checkpoints();
    GOSSAMER_TRY(worker.session().group().barrier());  // as in the setup of a script
    GOSSAMER_TRY_ASSIGN(record.source, checkpoints.continue_in(scenario_.disk(root_, peer.id)));
    points_until_resumed = points;
    record.surplus = record.weights[0] - static_cast<float>(worker.steps());
    const std::uint64_t first = scenario_.first_step(), total = first + kSteps;
    for (std::optional<std::uint64_t> rejoins;;) {
      const Time arrived = queue_.now();
      GOSSAMER_TRY_ASSIGN(const bool proceeds, worker.between_steps());
      const std::uint64_t step = record.steps = worker.steps();
      record.first_step = record.first_step.value_or(step);
      record.trained = rejoins == worker.rejoins() ? step : 0;
      if (!proceeds && !scenario_.elastic)
        record.final_checkpoint = checkpoints.wait().value_or(CheckpointStatus()).step;
      if (!proceeds) return {};
      if (!is_stopping_) record.longest_hold = std::max(record.longest_hold, queue_.now() - arrived);
      GOSSAMER_TRY_ASSIGN(const bool iterates, worker.loops().continues(step, total, "steps"));
      if (!iterates) break;
      GOSSAMER_TRY_ASSIGN(const bool members_continue, worker.follower().confirm_iteration());
      if (!members_continue) break;
      worker.begin_step();
      if (scenario_.stops && step >= first + kStoppedStep) {
        worker.request_stop();
        ++record.stop_requests;
        record.stopping_step = step;
        is_stopping_ = true;
      }
      // Peers that never wait would otherwise need a step for each round trip of an admission.
      const Duration step_time = kStep + peer.id * kStep / 16;
      compute(peer, queue_.now() + step_time);
      for (std::size_t i = 0; i < record.weights.size(); ++i)
        record.weights[i] += 1 + static_cast<float>(i * peer.id) / 8;
      rejoins = worker.rejoins();
      GOSSAMER_TRY(worker.step(0.1, 1));
      if (step != first + kEvaluatedStep) continue;
      points_until_evaluated = points;
      points_until_own_evaluation[peer.id] = points;
      compute(peer, queue_.now() + kEvaluation);
    }
    GOSSAMER_TRY(worker.loops().end(total, total, "steps"));
    return worker.finish({.lr = 0.1}).transform([](const FinalModel&) {});
  }

  // Returns whether to leave the loop. A new process that is alone in the call gets the wrong result. After a
  // step, it also lacks the history for the right one, like a script that counts evaluations without
  // progress.
  Result<bool> vote(Worker& worker, Record& record, std::uint64_t step, bool is_new) {
    worker.follower().note_collective(/*ends_epoch=*/false);
    Group& group = worker.session().group();
    GOSSAMER_TRY_ASSIGN(const auto ballots, group.all_gather(std::to_string(step)));
    record.votes[step] = ballots;
    const bool is_alone = std::ranges::count(ballots, std::to_string(step)) == 1;
    if (is_new && is_alone) return true;
    if (is_new && scenario_.vote != Vote::before_step) return false;
    return step == kDecidingStep;
  }

  Result<> train_until_vote(sim::Peer& peer, Worker& worker, Record& record) {
    const bool is_new = worker.session().group().joining();
    if (scenario_.vote == Vote::late) worker.progress().set_total(10 * kDecidingStep);
    for (bool leaves = false; !leaves;) {
      GOSSAMER_TRY(worker.between_steps());
      GOSSAMER_TRY_ASSIGN(const bool members_continue, worker.follower().confirm_iteration());
      record.followed_members = !members_continue;
      if (!members_continue) break;
      worker.begin_step();
      const std::uint64_t step = record.steps = worker.progress().step();
      const bool in_dry_run = worker.session().admission().in_dry_run();
      if (in_dry_run) record.iterated_alone = true;
      if (in_dry_run && scenario_.slow_link) {
        EXPECT_EQ(record.weights[0], 0) << "has downloaded the model already";
        record.weights[0] = NAN;  // must reach nobody
      }
      if (scenario_.vote == Vote::before_step) {
        GOSSAMER_TRY_ASSIGN(leaves, vote(worker, record, step, is_new));
        if (leaves) break;
      }
      compute(peer, queue_.now() + kStep + peer.id * kStep / 16);
      for (float& weight : record.weights) weight += 1 + static_cast<float>(peer.id) / 8;
      GOSSAMER_TRY(worker.step(0.1, 1));
      if (scenario_.votes_after(step)) {
        GOSSAMER_TRY_ASSIGN(leaves, vote(worker, record, step, is_new));
      }
    }
    if (scenario_.vote == Vote::after_step) GOSSAMER_TRY(worker.session().group().barrier());
    return worker.finish({.lr = 0.1}).transform([](const FinalModel&) {});
  }

  const Scenario scenario_;
  const std::string root_;
  const std::optional<Fault> fault_;
  bool is_stopping_ = false;
  std::deque<Script> scripts_;
  std::vector<std::unique_ptr<Worker>> workers_;
};

class LifeCycle : public testing::TestWithParam<Scenario> {
 protected:
  // An elastic job with local disks begins with its newest checkpoint on only the last of them.
  void SetUp() override {
    fs::create_directories(initial_);
    unstopped_.stops = false;
    if (scenario_.resumes) {
      Scenario earlier = unstopped_;
      earlier.resumes = false;
      const Job job(setup_, earlier, initial_);
      const bool loses_files = scenario_.elastic && !scenario_.shares_disk;
      for (PeerId rank = 0; loses_files && rank + 1 < scenario_.peers; ++rank)
        fs::remove_all(checkpoint_path(scenario_.disk(initial_, rank), kSteps));
    }
    reset_disks();
    initial_files_ = list_files();
    const Job reference(setup_, unstopped_, root_);
    reference_ = reference.records[0].weights;
    for (const Record& record : reference.records) initial_surplus_ += record.surplus;
  }

  void reset_disks() const {
    fs::remove_all(root_);
    fs::copy(initial_, root_, fs::copy_options::recursive);
  }

  std::map<std::string, std::uintmax_t> list_files() const {
    std::map<std::string, std::uintmax_t> sizes;
    for (const fs::directory_entry& entry : fs::recursive_directory_iterator(root_))
      if (entry.is_regular_file() && entry.path().filename() != ".lock")
        sizes[entry.path()] =
            entry.path().filename().string().starts_with("manifest") ? 0 : entry.file_size();
    return sizes;
  }

  // The step of the newest committed file of `rank`.
  std::uint64_t saved_step(PeerId rank) const {
    std::uint64_t step = 0;
    for (const Manifest& manifest : list_checkpoints(scenario_.disk(root_, rank)).manifests)
      if (manifest.find(rank, 0)) step = std::max(step, manifest.step);
    return step;
  }

  // The steps that `rank` had taken in that file. An asynchronous cut is named after the fastest peer.
  std::uint64_t saved_own_step(PeerId rank) const {
    const std::string disk = scenario_.disk(root_, rank);
    for (const Manifest& manifest : list_checkpoints(disk).manifests)
      if (const CheckpointFile* const entry = manifest.find(rank, 0)) {
        const StateFile file = StateFile::open(disk, manifest.step, *entry).value();
        return SavedPosition::load(StateReader::open(file.algorithm()).value()).value().own_step;
      }
    return 0;
  }

  // The documented ways in which a fault ends other processes than its victim.
  bool may_fail(const Job& job, const Fault& fault, const Record& record) const {
    if (!scenario_.elastic) return fault.kind != "freeze" && record.end->code == Errc::peer_gone;
    if (fault.rank == 0 && (scenario_.peers == 2 || job.lost_initial_model())) return true;
    if (scenario_.resumes && !scenario_.shares_disk &&
        job.any_says(fmt::format("peer {} failed before the search", fault.rank)))
      return list_files() == initial_files_;  // a start that is refused has written nothing
    // A single member does not show that the ranks have their own directories; see MemberDirectories.
    if (scenario_.peers == 2 && !scenario_.shares_disk && record.end->code == Errc::version)
      return record.rank == fault.rank && fault.point <= first_step_begins_;
    // The members may have left before the victim is back.
    if (record.rank == fault.rank && fault.point > last_steps_begin_) return true;
    // A freeze prolongs the victim's evaluation, and it rejoins only after that.
    if (record.rank == fault.rank && fault.kind == "freeze" &&
        fault.point > evaluation_begins_.at(fault.rank))
      return true;
    // The last peer of a stopping job may lose its quorum, but must save.
    return scenario_.stops && record.steps >= scenario_.first_step() + kStoppedStep &&
           saved_step(record.rank) >= record.steps;
  }

  // The peers of a fixed run act on the same decisions, as far as they get.
  void check_agreement(const Record& one, const Record& other) const {
    if (scenario_.elastic) return;
    const auto [own, theirs] = std::ranges::mismatch(one.saves, other.saves);
    EXPECT_TRUE(scenario_.asynchronous() || own == one.saves.end() || theirs == other.saves.end())
        << "saved at different steps";
    EXPECT_TRUE(!one.final_checkpoint || !other.final_checkpoint ||
                one.final_checkpoint == other.final_checkpoint)
        << "stopped with different checkpoints";
  }

  void check_boundaries(const Job& job, const Record& record, const Fault& fault) const {
    // Asynchronous peers take a step if another one is missing, because it may wait for them in a collective.
    EXPECT_TRUE(record.stop_requests <= 1 || (scenario_.cuts() && fault.kind == "freeze"))
        << "began a step after its stop request";
    const bool exits_as_stopped =
        record.end && (record.end->code == Errc::interrupted || record.end->code == Errc::ok);
    EXPECT_TRUE(!exits_as_stopped || !record.claims_saved || saved_step(record.rank) >= record.trained)
        << "claims a checkpoint";
    if (record.rank == fault.rank) return;
    EXPECT_TRUE(!scenario_.cuts() || record.longest_hold < kLongestHold)
        << "held for " << seconds(record.longest_hold) << " s";
    const bool keeps_quorum = scenario_.peers > 2 && !job.lost_initial_model() && !scenario_.stops &&
                              record.end && record.end->code == Errc::ok;
    EXPECT_TRUE(!keeps_quorum || record.rejoins == 0)
        << "the healthy rank " << record.rank << " was given up";
  }

  void check_outcome(const Job& job, const Fault& fault) const {
    for (const Record& record : job.records) {
      // While a peer is frozen, an asynchronous one may finish, after which the others save alone.
      if (!scenario_.cuts() || fault.kind != "freeze")
        for (const Record& other : job.records) check_agreement(record, other);
      check_boundaries(job, record, fault);
      EXPECT_GE(record.first_step.value_or(UINT64_MAX), scenario_.first_step()) << "resumed from older state";
      if (!record.end) continue;
      if (record.end->code != Errc::ok && record.end->code != Errc::interrupted) {
        EXPECT_TRUE(may_fail(job, fault, record))
            << "rank " << record.rank << " fails: " << record.end->message;
        continue;
      }
      EXPECT_GE(saved_step(record.rank), record.trained) << "left without a checkpoint";
      if (record.end->code == Errc::interrupted) continue;  // it could not complete its step
      if (scenario_.asynchronous() || (scenario_.elastic && record.rank == fault.rank)) continue;
      std::uint64_t last_step = scenario_.first_step() + (scenario_.stops ? kStoppedStep + 1 : kSteps);
      // A peer that has lost its quorum may return after kStoppedStep, and only then asks to stop.
      if (record.rejoins > 0 && record.stop_requests > 0) last_step = record.stopping_step + 1;
      EXPECT_EQ(record.steps, last_step) << "wrong last step";
    }
  }

  void check_next_job() {
    std::vector<std::uint64_t> saved;
    for (PeerId rank = 0; rank < scenario_.peers; ++rank) saved.push_back(saved_step(rank));
    std::vector<std::uint64_t> own_steps;
    for (PeerId rank = 0; rank < scenario_.peers; ++rank) own_steps.push_back(saved_own_step(rank));
    const Job next(setup_, unstopped_, root_);
    float surplus = 0;
    for (const Record& record : next.records) {
      ASSERT_TRUE(record.end);
      ASSERT_EQ(record.end->message, "") << "the next job fails";
      if (record.source == StateSource::exact) surplus += record.surplus;
      // Asynchronous peers continue at their own steps, or else at that of the slowest.
      EXPECT_GE(record.first_step,
                record.source == StateSource::exact ? own_steps[record.rank] : std::ranges::min(own_steps));
      resumed_exactly_ |= record.source == StateSource::exact;
      if (scenario_.asynchronous()) continue;
      EXPECT_EQ(record.first_step, std::ranges::max(saved)) << "missed the newest checkpoint";
      EXPECT_TRUE(record.source != StateSource::exact || record.weights == reference_) << "not bitwise";
    }
    if (!scenario_.asynchronous() || next.records[0].source != StateSource::exact) return;
    EXPECT_NEAR(surplus, initial_surplus_, 1e-4) << "the cut has moved the mean";
  }

  // The next job would otherwise prefer what the peers have saved alone since then.
  void check_last_cut(const Fault& fault) {
    reset_disks();
    const Job job(setup_, scenario_, root_, fault);
    for (const auto& [path, size] : list_files()) {
      const std::string name = fs::path(path).filename();
      if (!name.starts_with("manifest") || name == "manifest.json") continue;
      const fs::path step = fs::path(path).parent_path();
      fs::remove_all(fs::exists(step / "manifest.json") ? fs::path(path) : step);
    }
    if (saved_step(0) > 0) check_next_job();
  }

  const Scenario scenario_ = GetParam();
  Scenario unstopped_ = scenario_;
  const sim::SimulationSetup setup_ = make_setup(scenario_);
  const test::TempDir directory_;
  const std::string initial_ = directory_ / "initial", root_ = directory_ / "job";
  std::map<std::string, std::uintmax_t> initial_files_;
  std::vector<float> reference_;
  float initial_surplus_ = 0;  // not zero if the job resumes from models that were saved alone
  bool resumed_exactly_ = false;
  std::uint64_t first_step_begins_ = 0;                // the last point before the loop
  std::uint64_t last_steps_begin_ = 0;                 // the last point before the evaluation
  std::map<PeerId, std::uint64_t> evaluation_begins_;  // the same for each rank
};

TEST_P(LifeCycle, SurvivesEveryFaultAtEveryPoint) {
  reset_disks();
  const Job undisturbed(setup_, scenario_, root_);
  first_step_begins_ = undisturbed.points_until_resumed;
  last_steps_begin_ = undisturbed.points_until_evaluated;
  evaluation_begins_ = undisturbed.points_until_own_evaluation;
  for (const Record& record : undisturbed.records) ASSERT_EQ(record.end.value().message, "");
  RecordProperty("points", std::to_string(undisturbed.points));
  std::set<std::map<std::string, std::uintmax_t>> seen;  // most faults leave the same files as another
  for (const std::string_view kind : {"crash", "freeze", "restart"}) {
    if (kind == "restart" && !scenario_.elastic) continue;
    for (PeerId rank = 0; rank < scenario_.peers; ++rank)
      for (std::uint64_t point = 1; point <= undisturbed.points; ++point) {
        SCOPED_TRACE(fmt::format("{} of rank {} at point {} of {}", kind, rank, point, undisturbed.points));
        const Fault fault{kind, rank, point};
        reset_disks();
        check_outcome(Job(setup_, scenario_, root_, fault), fault);
        if (!seen.insert(list_files()).second) continue;
        check_next_job();
        if (scenario_.cuts() && !scenario_.stops && !scenario_.resumes) check_last_cut(fault);
      }
  }
  EXPECT_TRUE(scenario_.elastic || scenario_.resumes || resumed_exactly_)
      << "no common checkpoint was checked";
}

std::vector<Scenario> all_scenarios() {
  std::vector<Scenario> all;
  for (const char* const algorithm : {"auto", "ad-psgd", "choco-sgd"})
    for (const std::size_t peers : {2, 4})
      for (int bits = 0; bits < 16; ++bits)
        all.push_back({algorithm, peers, (bits & 8) != 0, (bits & 4) != 0, (bits & 2) != 0, (bits & 1) != 0});
  return all;
}

const Scenario kSmallScenarios[] = {
    {.algorithm = "auto", .shares_disk = true},
    {.algorithm = "auto", .resumes = true, .stops = true},
    {.algorithm = "auto", .elastic = true, .resumes = true},
    {.algorithm = "auto", .elastic = true, .shares_disk = true, .stops = true},
    {.algorithm = "ad-psgd", .peers = 2},
    {.algorithm = "ad-psgd", .peers = 2, .elastic = true, .shares_disk = true, .stops = true},
    {.algorithm = "ad-psgd", .shares_disk = true, .stops = true},
    {.algorithm = "ad-psgd", .elastic = true, .shares_disk = true, .resumes = true}};

INSTANTIATE_TEST_SUITE_P(Small, LifeCycle, testing::ValuesIn(kSmallScenarios),
                         testing::PrintToStringParamName());
INSTANTIATE_TEST_SUITE_P(Large, LifeCycle, testing::ValuesIn(all_scenarios()),
                         testing::PrintToStringParamName());

class EarlyStop : public testing::TestWithParam<Scenario> {
 protected:
  static void check(const Job& job, const Fault& fault) {
    const Record& healthy = job.records[(fault.rank + 1) % GetParam().peers];
    for (std::size_t index = 0; index < job.records.size(); ++index) {
      const Record& record = job.records[index];
      EXPECT_LE(record.steps, kDecidingStep) << "trained on alone";
      if (record.rank != fault.rank) {
        ASSERT_TRUE(record.end);
        EXPECT_EQ(record.end->message, "");
        EXPECT_EQ(record.steps, kDecidingStep);
      }
      const bool is_replacement = index >= GetParam().peers;
      for (const auto& [step, ballots] : record.votes)
        EXPECT_TRUE(!is_replacement || (healthy.votes.contains(step) && healthy.votes.at(step) == ballots))
            << "had another result in step " << step;
      if (!record.end) continue;
      // The members may have left before the victim is back.
      const Errc code = record.end->code;
      EXPECT_TRUE(code == Errc::ok || code == Errc::finished || code == Errc::peer_gone)
          << record.end->message;
      EXPECT_TRUE(code == Errc::ok || !is_replacement || record.votes.empty()) << record.end->message;
      EXPECT_TRUE(code != Errc::ok || record.weights == healthy.weights) << "has another final model";
    }
  }
};

TEST_P(EarlyStop, ReturningPeerStopsWithTheOthers) {
  const Scenario scenario = GetParam();
  const sim::SimulationSetup setup = make_setup(scenario);
  const Job undisturbed(setup, scenario, "");
  bool any_followed = false;
  bool any_iterated_alone = false;
  for (const std::string_view kind : {"freeze", "restart"})
    for (PeerId rank = 0; rank < scenario.peers; ++rank)
      for (std::uint64_t point = 1; point <= undisturbed.points && !HasFailure(); ++point) {
        SCOPED_TRACE(fmt::format("{} of rank {} at point {} of {}", kind, rank, point, undisturbed.points));
        const Fault fault{kind, rank, point};
        const Job job(setup, scenario, "", fault);
        if (job.lost_initial_model()) continue;
        check(job, fault);
        any_followed |= std::ranges::any_of(job.records, &Record::followed_members);
        any_iterated_alone |= std::ranges::any_of(job.records, &Record::iterated_alone);
      }
  EXPECT_TRUE(any_followed);
  EXPECT_EQ(any_iterated_alone, scenario.vote == Vote::after_third_step);
}

std::vector<Scenario> early_stops(std::initializer_list<const char*> algorithms, std::uint64_t exact_steps) {
  std::vector<Scenario> all;
  for (const char* const algorithm : algorithms)
    for (const Vote vote : {Vote::before_step, Vote::after_step, Vote::after_third_step, Vote::late})
      for (const bool slow_link : {false, true})
        all.push_back({.algorithm = algorithm,
                       .elastic = true,
                       .vote = vote,
                       .exact_steps = exact_steps,
                       .slow_link = slow_link});
  return all;
}

std::vector<Scenario> all_early_stops() {
  std::vector<Scenario> all;
  for (const std::uint64_t exact_steps : {0, 5, 100})
    for (const Scenario& scenario : early_stops({"auto", "ad-psgd", "choco-sgd"}, exact_steps))
      all.push_back(scenario);
  return all;
}

INSTANTIATE_TEST_SUITE_P(Small, EarlyStop, testing::ValuesIn(early_stops({"auto", "ad-psgd"}, 1)),
                         testing::PrintToStringParamName());
INSTANTIATE_TEST_SUITE_P(Large, EarlyStop, testing::ValuesIn(all_early_stops()),
                         testing::PrintToStringParamName());

}  // namespace
}  // namespace gossamer::protocol_test::life_cycle_test
