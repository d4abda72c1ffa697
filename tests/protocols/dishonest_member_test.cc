// Simulated jobs in which a member that has the key falsifies one field of one message. The peers may then
// train a useless model, wait or fail with an error, but must not crash, spin or take much more memory.
//
// The linker routes all parsing of messages through this file (see meson.build), so the test also sees those
// that are nested in bytes or travel with the training state. For each lie, it forks the honest job at the
// moment when a peer is about to parse the message.
#include <fmt/format.h>
#include <sys/resource.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cstring>
#include <fstream>
#include <new>

#include "runtime/checkpoint/checkpointer.h"
#include "runtime/checkpoint/job_checker.h"
#include "runtime/checkpoint/rejoin/loop_follower.h"
#include "runtime/checkpoint/training_loops.h"
#include "runtime/coordination/progress/balancer.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/plan/planner.h"
#include "runtime/worker/averaging/evaluator.h"
#include "runtime/worker/worker.h"
#include "tests/base/timeout_scale.h"
#include "tests/protocols/cluster.h"
#include "tests/protocols/mutations.h"

namespace gossamer::protocol_test::dishonest_member_test {
namespace {

using std::chrono::seconds;

constexpr int kPeers = 3;
constexpr std::size_t kWeights = 4096;
constexpr Duration kStep = seconds(1);

enum class Story {
  join,         // the last rank starts late, on a slow link
  comeback,     // rank 0 freezes, is evicted and returns; the settings fix the fragments
  plan_change,  // fixed membership, on a link that becomes faster, with a slow peer
  stop,         // fixed membership; the script excludes a peer, evaluates and gathers, and is then stopped
};

struct Scenario {
  std::string algorithm;
  Story story = Story::join;

  bool is_asynchronous() const { return algorithm == "ad-psgd"; }
  bool balances() const {
    return (story == Story::comeback || story == Story::plan_change) && !is_asynchronous();
  }
  std::uint64_t steps() const { return story == Story::plan_change ? 20 : 12; }
};

void PrintTo(const Scenario& scenario, std::ostream* out) {
  constexpr const char* kStories[] = {"join", "return", "plan_change", "stop"};
  std::string name = fmt::format("{}_{}", scenario.algorithm, kStories[static_cast<int>(scenario.story)]);
  std::erase(name, '-');
  *out << name;
}

sim::SimulationSetup make_setup(const Scenario& scenario) {
  std::string yaml = fmt::format("algorithm: {}\npreset: tuned\n", scenario.algorithm);
  if (scenario.balances()) yaml += "balance: auto\n";
  sim::SimulationSetup setup;
  setup.network.compute = {.base = kStep};
  setup.network.latency = {.base = milliseconds(5)};
  setup.network.parameters = 1e7;
  switch (scenario.story) {
    case Story::join:
      yaml += "membership: {mode: elastic, min_peers: 2, last_call: 100 ms}\n";
      setup.network.nic_bandwidth = 5e6;
      setup.network.changes = {{.at = seconds(7), .bandwidth_factor = 100}};
      setup.faults.late_starts = {{.peer = kPeers - 1, .at = 6 * kStep}};
      break;
    case Story::comeback:
      yaml += "membership: {mode: elastic}\nexact_steps: 2\nsynchronization: {fragments: 4}\n";
      yaml += "timeouts: {heartbeat: 3 s}\n";
      setup.faults.pauses = {{.peer = 0, .at = 4 * kStep, .length = 4 * kStep}};
      break;
    case Story::plan_change:
      setup.network.nic_bandwidth = 3e5;
      setup.network.changes = {{.at = seconds(7), .bandwidth_factor = 1000}};
      setup.network.stragglers = {{.peer = 1, .factor = 2}};
      break;
    case Story::stop: yaml += "exact_steps: 2\n"; break;
  }
  const auto run = parse_run_config(
      yaml, "job", {.peers = kPeers, .environment = Environment(), .external_loop = true, .simulated = true});
  GOSSAMER_CHECK(run, run.error().message.c_str());
  setup.run = *run;
  return setup;
}

class Script final : public TrainingState {
 public:
  Vector model() override { return std::span(weights); }
  Result<StateDict> save(bool) override {
    const std::span<const std::byte> bytes = std::as_bytes(std::span(moments_));
    return StateDict{{{"moments", "F32", {kWeights}, bytes, MemoryKind::host, false, TensorRole::moment}}};
  }
  Result<> load(const StateDict& state, StateSource) override {
    for (const StateTensor& tensor : state.tensors) {
      if (tensor.bytes.size() != kWeights * sizeof(float)) return fail(Errc::corrupt, "wrong size");
      std::memcpy(moments_.data(), tensor.bytes.data(), tensor.bytes.size());
    }
    return {};
  }

  std::vector<float> weights = std::vector<float>(kWeights, 1);

 private:
  std::vector<float> moments_ = std::vector<float>(kWeights);
};

class Job final : private sim::Simulation {
 public:
  explicit Job(const Scenario& scenario) : Simulation(make_setup(scenario)), scenario_(scenario) {}
  ~Job() override {
    if (network_) network_->close();
    for (const auto& peer : peers_) peer->fiber.reset();  // before the workers that they use
  }

  // Runs until all peers have ended, or `may_continue` is false.
  void run_while(const std::function<bool()>& may_continue) {
    const Result<> built = build_network().and_then([this] { return emulate(Layout::flat(kWeights)); });
    GOSSAMER_CHECK(built, built.error().message.c_str());
    for (PeerId rank = 0; rank < kPeers; ++rank)
      EXPECT_TRUE(begin(*peers_.emplace_back(std::make_unique<sim::Peer>(rank, 1))));
    busy_ = peers_.size();
    schedule_faults();
    while (!queue_.empty() && busy_ > 0 && may_continue()) queue_.step();
  }

  Time now() const { return queue_.now(); }
  // Whether all peers have succeeded, and the event that the scenario is named after has happened.
  bool has_told_story() const { return busy_ == 0 && errors.empty() && had_event_; }

  std::vector<Error> errors;

 private:
  Result<> begin(sim::Peer& peer) override {
    build_host(peer);
    WorkerOptions options{.session = {.rank = peer.id},
                          .layout = Layout::flat(kWeights),
                          .synchronous_checkpoints = true,
                          .starts_with_dry_run = true};
    options.join = [this, &peer](SessionOptions session, Layout layout) {
      return join(peer, std::move(session), std::move(layout));
    };
    GOSSAMER_TRY_ASSIGN(auto created, Worker::create(run_, std::move(options), *peer.clock, log_));
    Worker& worker = *workers_.emplace_back(std::move(created));
    Script& script = scripts_.emplace_back();
    peer.fiber = std::make_unique<sim::Fiber>([this, &peer, &worker, &script] {
      const Result<> status = train(peer, worker, script);
      if (!status) {
        errors.push_back(status.error());
        worker.abort(status.error());
      }
      peer.trains = true;
      ended(peer, status);
    });
    schedule(peer, queue_.now());
    return {};
  }

  Result<> train(sim::Peer& peer, Worker& worker, Script& script) {
    constexpr double kLearningRate = 0.001;
    if (scenario_.balances()) GOSSAMER_TRY(worker.set_nominal_micro_batches(4));
    GOSSAMER_TRY(worker.job().declare({{"model", "small"}}));
    worker.job().set_loop_data({.shared_samples = 1000, .micro_batch_size = 2});
    GOSSAMER_TRY(worker.join());
    GOSSAMER_TRY(worker.start(script));
    worker.progress().set_total(scenario_.steps());
    for (;;) {
      GOSSAMER_TRY(worker.between_steps());
      GOSSAMER_TRY_ASSIGN(const bool iterates,
                          worker.loops().continues(worker.progress().step(), scenario_.steps(), "steps"));
      if (!iterates) break;
      GOSSAMER_TRY_ASSIGN(const bool members_continue, worker.follower().confirm_iteration());
      if (!members_continue) break;
      worker.begin_step();
      compute(peer, queue_.now() + draw_step(peer, worker.progress().balancer().workload()));
      std::vector<float> gradient(kWeights, static_cast<float>(peer.id));
      GOSSAMER_TRY(worker.session().gradient(std::span(gradient), kLearningRate));
      for (std::size_t i = 0; i < kWeights; ++i) script.weights[i] -= float{kLearningRate} * gradient[i];
      GOSSAMER_TRY(worker.step(kLearningRate, /*loss=*/1));
      if (shows_event(worker.session())) had_event_ = true;
      if (scenario_.story != Story::stop) continue;
      GOSSAMER_TRY_ASSIGN(const bool stops, after_step_of_framework(peer, worker));
      if (stops) return save_and_leave(worker);
    }
    GOSSAMER_TRY(worker.finish({.lr = kLearningRate}));
    return worker.leave();
  }

  // Returns whether the peers have agreed to stop.
  static Result<bool> after_step_of_framework(const sim::Peer& peer, Worker& worker) {
    constexpr std::uint64_t kEvaluatedStep = 3, kStoppedStep = 5;
    constexpr std::size_t kTooLargeForControlPlane = 20'000;
    if (worker.steps() == kEvaluatedStep) {
      GOSSAMER_TRY(worker.session().exclude({kPeers - 1}));
      GOSSAMER_TRY(worker.evaluator().begin(Attendance::optional));
      GOSSAMER_TRY(worker.session().group().all_gather(std::string(kTooLargeForControlPlane, 'x')));
      GOSSAMER_TRY(worker.evaluator().end(/*wait=*/true));
    }
    if (worker.steps() == kStoppedStep && peer.id == 1) worker.request_stop();
    worker.checkpoints().let_framework_save();
    return worker.checkpoints().agree_to_stop();
  }

  Result<> save_and_leave(Worker& worker) {
    Writer state;
    GOSSAMER_TRY(worker.checkpoints().save_algorithm_state(state));
    had_event_ = true;
    return worker.leave();
  }

  bool shows_event(ExchangeSession& session) const {
    if (scenario_.story == Story::plan_change) return !session.planner().plan().changes.empty();
    return session.admission().admitted_at().has_value() && session.stats().rounds > 0;
  }

  const Scenario scenario_;
  std::deque<Script> scripts_;
  std::vector<std::unique_ptr<Worker>> workers_;
  bool had_event_ = false;
};

// Makes this process die if it spins, or allocates far more than a job of this size needs.
void limit_resources() {
  const itimerval cpu_time{.it_value = {.tv_sec = 10 * kTimeoutScale}};
  ::setitimer(ITIMER_PROF, &cpu_time, nullptr);
  std::size_t pages = 0;
  std::ifstream("/proc/self/statm") >> pages;
  const rlim_t bytes = pages * static_cast<std::size_t>(::getpagesize()) + (std::size_t{256} << 20);
  const rlimit memory{bytes, bytes};
  ::setrlimit(RLIMIT_AS, &memory);
  std::set_new_handler(std::abort);
}

// Runs an honest job, and a copy of it for each selected lie.
class Liar {
 public:
  using Select = std::function<bool(const std::string& lie)>;

  // Lies are named like "StateOffer: transfer.step = 0". A peer refuses one with the error `refusal`.
  Liar(const Scenario& scenario, Select select, Errc refusal = Errc::corrupt)
      : job_(scenario), select_(std::move(select)) {
    active = this;
    job_.run_while([this] { return !lied_at_ || job_.now() - *lied_at_ < kObservedTime; });
    active = nullptr;
    if (lied_at_) ::_exit(std::ranges::count(job_.errors, refusal, &Error::code) > 0 ? kRefused : 0);
    for (const Error& error : job_.errors) ADD_FAILURE() << "the honest job fails: " << error.message;
    EXPECT_TRUE(job_.has_told_story());
  }

  // Returns the bytes that the receiver of a message gets.
  std::string deliver(const std::string& type, std::string bytes) {
    if (lied_at_) return bytes;
    static Schemas schemas(GOSSAMER_PROTOC, GOSSAMER_SOURCE_ROOT);
    const auto message = schemas.parse(type, bytes);
    if (!message || !is_new_kind(*message)) return bytes;
    for (const Mutation& mutation : Mutations::of(*message, kPeers)) {
      const std::string lie = fmt::format("{}: {}", type.substr(type.rfind('.') + 1), mutation.name);
      if (!select_(lie)) continue;
      const pid_t child = ::fork();
      GOSSAMER_CHECK(child >= 0, "cannot fork");
      if (child == 0) {
        limit_resources();
        lied_at_ = job_.now();
        return mutation.bytes;
      }
      judge(child, lie, *message);
    }
    return bytes;
  }

  static inline Liar* active = nullptr;
  std::size_t refusals = 0;  // the lies that a peer has refused

 private:
  static constexpr int kRefused = 100;
  // A member can always keep the others waiting, so a copy need not end.
  static constexpr Duration kObservedTime = 30 * kStep;

  // Names the parts that a message has, other than plain numbers.
  static std::string outline_of(const DynamicMessage& message) {
    std::vector<const FieldDescriptor*> fields;
    message.GetReflection()->ListFields(message, &fields);
    std::string outline(message.GetTypeName());
    for (const FieldDescriptor* const field : fields) {
      if (field->message_type() && !field->is_repeated())
        outline += " (" + outline_of(message.GetReflection()->GetMessage(message, field)) + ")";
      else if (field->is_repeated() || field->has_presence() || field->type() == FieldDescriptor::TYPE_BOOL)
        outline += " " + std::string(field->name());
    }
    return outline;
  }

  // Most messages recur with other numbers. Each kind is falsified once in each stage of the story.
  bool is_new_kind(const DynamicMessage& message) {
    const std::string type(message.GetTypeName());
    if (type.ends_with("StateRequest")) has_applicant_ = true;
    // Metrics have many outlines, and decide nothing.
    const bool is_metric = message.GetDescriptor()->file()->name().starts_with("runtime/monitoring");
    return kinds_.emplace(is_metric ? type : outline_of(message), has_applicant_).second;
  }

  void judge(pid_t child, const std::string& lie, const DynamicMessage& honest) {
    int status = 0;
    ASSERT_EQ(::waitpid(child, &status, 0), child);
    if (WIFEXITED(status) && WEXITSTATUS(status) == kRefused) {
      ++refusals;
    } else if (status != 0) {
      ADD_FAILURE() << lie << "\n"
                    << (WIFSIGNALED(status) ? ::strsignal(WTERMSIG(status)) : "a sanitizer has ended the job")
                    << "; the honest message was: " << honest.ShortDebugString().substr(0, 500);
    }
  }

  Job job_;
  const Select select_;
  std::set<std::pair<std::string, bool>> kinds_;
  bool has_applicant_ = false;
  std::optional<Time> lied_at_;  // set only in a copy
};

class DishonestMember : public testing::TestWithParam<Scenario> {};

TEST_P(DishonestMember, CannotCrashAnother) {
  std::size_t lies = 0;
  const Liar counter(GetParam(), [&](const std::string&) {
    ++lies;
    return false;
  });
  ASSERT_FALSE(HasFailure());
  const std::size_t stride = (lies + count_cases() - 1) / count_cases();
  std::size_t index = 0;
  const Liar liar(GetParam(), [&](const std::string&) { return index++ % stride == 0; });
  RecordProperty("lies", std::to_string((lies + stride - 1) / stride));
}

// The sample above could miss these. They also show that the lies reach the peers.
TEST(KnownLies, AreRefused) {
  const std::pair<Scenario, std::string> cases[] = {
      {{"ad-psgd", Story::comeback}, "PlanMessage: max_fragments = 1"},
      {{"d-psgd", Story::comeback}, "PlanMessage: order is an order of 3"},
      {{"auto", Story::comeback}, "PlanMessage: order is an order of 4"},
      {{"auto", Story::join}, "MembershipMessage: install.view.first_round = 1"},
      {{"auto", Story::plan_change}, "ExactStepSummary: flags.admits = true"},
      {{"auto", Story::plan_change}, "ExactStepSummary: flags.lacks_copy is missing"},
      {{"auto", Story::plan_change}, "AgendaVote: promise.round = 1"},
      {{"auto", Story::plan_change}, "AgendaEntries: entries[0].shares.step = 1"},
      {{"auto", Story::plan_change}, "TimingReport: block.waiting is shorter"},
      {{"auto", Story::plan_change}, "TimingReport: speed.seconds[0] = -1"},
      {{"auto", Story::plan_change}, "GatheredValues: entries is missing"},
  };
  for (const auto& [scenario, known] : cases) {
    std::size_t told = 0;
    const Liar liar(scenario, [&, &known = known](const std::string& lie) {
      if (lie == known) ++told;
      return lie == known;
    });
    EXPECT_GT(told, 0u) << known;
    EXPECT_EQ(liar.refusals, told) << known;
  }
}

// Honest peers with different scripts get the same error.
TEST(KnownLies, CannotRaiseTheLimitOfTheShares) {
  const auto select = [](const std::string& lie) {
    return lie == "AgendaEntries: entries[0].shares.nominal = 16";
  };
  EXPECT_GT(Liar({"auto", Story::plan_change}, select, Errc::invalid_argument).refusals, 0u);
}

std::vector<Scenario> all_scenarios() {
  std::vector<Scenario> all;
  for (const char* const algorithm : {"auto", "d-psgd", "ad-psgd", "choco-sgd"})
    for (const Story story : {Story::join, Story::comeback, Story::plan_change, Story::stop})
      all.push_back({algorithm, story});
  return all;
}

INSTANTIATE_TEST_SUITE_P(All, DishonestMember, testing::ValuesIn(all_scenarios()),
                         testing::PrintToStringParamName());

}  // namespace
}  // namespace gossamer::protocol_test::dishonest_member_test

// The mangled names are those of MessageLite::ParseFromArray(), with the prefixes of the linker's --wrap.
bool parse_honestly(google::protobuf::MessageLite* message, const void* data,
                    int size) asm("__real__ZN6google8protobuf11MessageLite14ParseFromArrayEPKvi");
bool parse_from_liar(google::protobuf::MessageLite* message, const void* data,
                     int size) asm("__wrap__ZN6google8protobuf11MessageLite14ParseFromArrayEPKvi");

bool parse_from_liar(google::protobuf::MessageLite* message, const void* data, int size) {
  using gossamer::protocol_test::dishonest_member_test::Liar;
  if (!Liar::active) return parse_honestly(message, data, size);
  const std::string_view honest(static_cast<const char*>(data), static_cast<std::size_t>(size));
  const std::string bytes = Liar::active->deliver(std::string(message->GetTypeName()), std::string(honest));
  return parse_honestly(message, bytes.data(), static_cast<int>(bytes.size()));
}
