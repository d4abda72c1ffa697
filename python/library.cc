#include "python/library.h"

#include <fmt/format.h>
#include <unistd.h>

#include <cmath>
#include <cstdint>
#include <cstdlib>
#include <map>
#include <memory>
#include <nlohmann/json.hpp>
#include <string>
#include <utility>

#include "base/file.h"
#include "base/reserved_port.h"
#include "gossip/algorithms.h"
#include "kernels/buffer.h"
#include "kernels/cuda/cuda.h"
#include "runtime/config/check_run.h"
#include "runtime/config/aliases.h"
#include "runtime/config/launch_info.h"
#include "runtime/config/run_config.h"
#include "base/version.h"
#include "runtime/checkpoint/pause_coordinator.h"
#include "runtime/monitor/reporter.h"
#include "runtime/monitor/output_dir.h"
#include "runtime/session/config_fields.h"
#include "runtime/session/session.h"
#include "runtime/dashboard/watch.h"

// Of the interpreter that has loaded this library, if one has (its stable ABI).
extern "C" {
struct _ts;
__attribute__((weak)) _ts* PyEval_SaveThread();
__attribute__((weak)) void PyEval_RestoreThread(_ts* state);
__attribute__((weak)) int PyErr_CheckSignals();
}

// std::random_device calls it.  glibc has it from 2.36, with which the wheel would not install on
// Ubuntu 22.04.
extern "C" std::uint32_t arc4random() noexcept {
  std::uint32_t bits = 0;
  if (::getentropy(&bits, sizeof bits) != 0) std::abort();
  return bits;
}

namespace gossamer {
namespace {

using nlohmann::json;

thread_local std::string last_error;

// Gives the interpreter's lock to its other threads for as long as it lives.
class Unlocked {
 public:
  Unlocked() : state_(PyEval_SaveThread ? PyEval_SaveThread() : nullptr) { innermost_ = this; }
  ~Unlocked() {
    innermost_ = nullptr;
    if (state_) PyEval_RestoreThread(state_);
  }
  Unlocked(const Unlocked&) = delete;
  Unlocked& operator=(const Unlocked&) = delete;

  // Runs the program's signal handlers.  Returns whether one has raised an exception, which Python finds when
  // the call has ended.
  static bool interrupted() {
    if (innermost_ == nullptr || innermost_->state_ == nullptr) return false;
    PyEval_RestoreThread(innermost_->state_);
    const bool raised = PyErr_CheckSignals() != 0;
    innermost_->state_ = PyEval_SaveThread();
    return raised;
  }

 private:
  _ts* state_;
  static thread_local Unlocked* innermost_;
};
thread_local Unlocked* Unlocked::innermost_ = nullptr;

int code_of(const Result<>& done) {
  if (done) return 0;
  last_error = done.error().message;
  return static_cast<int>(done.error().code);
}

// A call that may wait, or find too little memory.
template <class Call>
int code_of_call(const Call& call) {
  const Unlocked unlocked;
  return code_of(catch_out_of_memory(call));
}

json known(double value) { return std::isfinite(value) ? json(value) : json(); }

}  // namespace
}  // namespace gossamer

struct GossamerPeer final : private gossamer::ModelState {
 public:
  using Request = nlohmann::json;

  static gossamer::Result<std::unique_ptr<GossamerPeer>> join(const Request& request);

  gossamer::Result<> start(float* model);
  gossamer::Result<> exchange(float* model, double rate, double loss);
  gossamer::Result<> finish(float* model, double rate);
  void record(std::span<const float> model, double rate, const gossamer::NodeCounts& others);
  gossamer::Result<> save_exchange(float* model, double rate, gossamer::Writer& to);
  gossamer::Result<> load_exchange(gossamer::Reader& from);
  gossamer::Result<std::uint8_t> pause(std::uint8_t why);

  gossamer::Vector vector(const float* data, std::size_t size) const {
    const auto kind = options.device ? gossamer::MemoryKind::cuda : gossamer::MemoryKind::host;
    return {const_cast<float*>(data), size, kind, stream};
  }
  gossamer::Vector vector(const float* data) const { return vector(data, layout.size()); }
  std::string facts() const;
  std::string stats() const;
  bool row_due() const { return reporter->due(steps_); }

  gossamer::RunConfig run;
  gossamer::Layout layout;  // of what this process exchanges
  gossamer::Layout whole;   // of the peer's model; differs if the peer is a node
  bool in_node = false;
  gossamer::SteadyClock clock;
  std::unique_ptr<gossamer::Log> log;
  std::unique_ptr<gossamer::Topology> topology;
  std::unique_ptr<gossamer::Reporter> reporter;
  gossamer::SessionOptions options;
  std::unique_ptr<gossamer::Session> session;
  std::unique_ptr<gossamer::PauseCoordinator> common_step;
  std::string text;  // that a caller reads
  std::map<std::string, gossamer::DirectoryLock> locked;
  bool has_results = false;
  bool alone = false;      // no launcher has started it
  void* stream = nullptr;  // of the caller, on a device

 private:
  void record(double rate);
  gossamer::Result<> take_step(double rate, double loss);
  gossamer::Result<> join_again(const gossamer::Error& why);

  // ModelState
  gossamer::Vector model() override { return vector(model_); }
  std::uint64_t step() const override { return steps_; }
  void set_step(std::uint64_t step) override { steps_ = step; }

  float* model_ = nullptr;
  std::uint64_t steps_ = 0;
  double rate_ = gossamer::kUnknown;                // of the last step
  std::uint64_t pauses_asked_ = 0;                  // calls of pause()
  gossamer::Time returned_;                         // from the last call of a step
  std::unique_ptr<gossamer::DeviceStream> reader_;  // of models on a device, for the records
};

using namespace gossamer;

Result<std::unique_ptr<GossamerPeer>> GossamerPeer::join(const Request& request) {
  auto peer = std::make_unique<GossamerPeer>();
  for (const json& tensor : request.at("tensors"))
    peer->layout.add(tensor.at(0), tensor.at(1).get<std::vector<std::size_t>>());

  const Environment environment = process_environment();
  const std::string chosen(value_of(environment, "GOSSAMER_RUN")), script = request.value("script", "run");
  const std::string file = chosen.empty() ? request.value("file", "") : chosen;
  Overrides overrides{.external_loop = true};
  if (chosen.empty())
    for (const auto& [key, value] : request.at("arguments").items()) {
      overrides.arguments.emplace_back(key, value.dump());
    }
  const auto read = [&] {
    return file.empty() ? parse_run_config("", script, overrides) : load_run_config(file, overrides);
  };
  // How many peers there are, the launcher knows; a topology file may say where they meet.
  GOSSAMER_TRY_ASSIGN(peer->run, read());
  GOSSAMER_TRY_ASSIGN(LaunchFlags otherwise, launch_flags_from_topology(peer->run.topology, ""));
  otherwise.peers.reset();
  otherwise.alone = true;
  LaunchFlags told;
  const json node = request.value("node", json::object());
  peer->in_node = !node.empty();
  peer->whole = peer->in_node ? Layout::flat(node.at("parameters")) : peer->layout;
  if (peer->in_node) {
    const std::size_t processes = node.at("processes"), nodes = node.at("nodes");
    const auto launched = detect_launch_info({}, environment, otherwise);
    if (launched && launched->source != "alone" && launched->peers != processes * nodes)
      return fail(Errc::invalid_argument,
                  fmt::format("torch.distributed has {} processes, and {} has started {}; call "
                              "init_process_group() for all, and make the group of a node by new_group()",
                              processes * nodes, launched->source, launched->peers));
    told = {.rank = node.at("rank"), .peers = nodes, .rendezvous = node.at("rendezvous")};
  }
  const bool leads = !peer->in_node || node.at("process") == 0;
  GOSSAMER_TRY_ASSIGN(LaunchInfo place, detect_launch_info(told, environment, otherwise));
  if (place.peers != peer->run.topology.peers) {
    overrides.peers = place.peers;
    GOSSAMER_TRY_ASSIGN(peer->run, read());
  }
  peer->alone = place.source == "alone";
  if (place.peers == 1 && place.rendezvous.empty()) {  // no other machine needs to reach it
    GOSSAMER_TRY_ASSIGN(const ReservedPort port, reserve_port());
    place.rendezvous = fmt::format("127.0.0.1:{}", port.number);
  }
  const RunConfig& run = peer->run;
  GOSSAMER_TRY(check_run(run));
  if (run.priority_scheduling)
    return fail(
        Errc::unsupported,
        "priority_scheduling: a Python program updates all layers at once, so its next step cannot begin "
        "with the first ones; leave it out");
  if (peer->in_node) GOSSAMER_TRY(check_slices(run));
  GOSSAMER_TRY(
      find_rendezvous(place, environment, run.control_interface, run.timeouts.join, Unlocked::interrupted));
  GOSSAMER_TRY(check_dashboard_setting(run.report.watch));
  GOSSAMER_TRY_ASSIGN(const LogLevel level, log_level(environment));
  const std::string name = peer->in_node
                               ? fmt::format("node {}.{}", place.rank, node.at("process").get<int>())
                               : fmt::format("peer {}", place.rank);
  peer->log = std::make_unique<Log>(name, level);
  GOSSAMER_TRY_ASSIGN(peer->topology, make_topology(run.topology));
  std::string out(value_of(environment, "GOSSAMER_OUT"));
  static int joins = 0;  // of this program, each with results of its own
  if (++joins > 1 && !out.empty()) out += fmt::format("-{}", joins);
  peer->has_results = leads && (!out.empty() || !request.at("out").is_null());
  peer->common_step = std::make_unique<PauseCoordinator>(find_algorithm(run.algorithm)->asynchronous);
  peer->reporter = std::make_unique<Reporter>(
      run, *peer->topology, peer->whole,
      ReporterSetup{.models = request.value("models", true),
                    .rows_wait = true,
                    .interrupted = Unlocked::interrupted,
                    .meanwhile = [common = peer->common_step.get()] { return common->hear(); },
                    .observe = leads ? dashboard_observers(run.report.watch, *peer->log) : MakeObservers()},
      peer->clock, *peer->log);
  std::vector<ConfigField> config_fields;
  constexpr std::size_t kShapesTold = 200;  // of very large models, only that they differ
  for (const json& tensor : request.at("tensors"))
    if (!peer->in_node && config_fields.size() < kShapesTold)
      config_fields.push_back({fmt::format("shape of {}", tensor.at(0).get<std::string>()), tensor.at(1).dump()});
  const json named = request.value("agreement", json::object());
  for (const auto& [name, text] : named.items())
    config_fields.push_back(fingerprint(name, text.get<std::string>()));
  peer->options = session_options_for(place);
  peer->options.exchange = run;
  peer->options.config_fields = std::move(config_fields);
  peer->options.observer = peer->reporter.get();
  peer->options.log = peer->log.get();
  if (request.contains("device") && !request.at("device").is_null()) {
    peer->options.device = request.at("device").get<int>();
    GOSSAMER_TRY_ASSIGN(peer->reader_, make_cuda_stream(*peer->options.device));
  }
  GOSSAMER_TRY_ASSIGN(peer->session, Session::join(peer->options, peer->layout));
  if (!peer->has_results) return peer;
  const auto shared = peer->reporter->share_directory(*peer->session, [&]() -> Result<std::string> {
    std::string directory = out.empty() ? request.at("out").get<std::string>() : out;
    if (directory.empty()) {
      GOSSAMER_TRY_ASSIGN(directory, make_new_directory(run.name, place.job));
    }
    GOSSAMER_TRY_ASSIGN(const DirectoryLock lock, DirectoryLock::take(directory));
    const bool force = request.value("force", false) || !value_of(environment, "GOSSAMER_FORCE").empty();
    GOSSAMER_TRY(prepare_directory(lock, run, false, force));
    return directory;
  });
  if (shared) return peer;
  peer->session->abort(shared.error());
  return Failure(shared.error());
}

Result<> GossamerPeer::start(float* model) {
  model_ = model;
  GOSSAMER_TRY(reporter->begin(*session));
  GOSSAMER_TRY(session->start(*this));
  reporter->started(steps_);
  if (run.membership.mode == MembershipMode::fixed) common_step->begin(*session, 0);
  returned_ = clock.now();
  return {};
}

Result<> GossamerPeer::exchange(float* model, double rate, double loss) {
  model_ = model;
  auto done = take_step(rate, loss);
  if (!done && done.error().code == Errc::evicted) done = join_again(done.error());
  returned_ = clock.now();
  return done;
}

Result<> GossamerPeer::take_step(double rate, double loss) {
  const Duration computed = clock.now() - returned_;
  GOSSAMER_TRY(session->exchange(model(), rate));
  ++steps_;
  rate_ = rate;
  reporter->took(loss, computed);
  if (!in_node && reporter->due(steps_)) record(rate);
  GOSSAMER_TRY(session->poll());
  return reporter->waiting();
}

void GossamerPeer::record(double rate) {
  if (reader_) reader_->wait_for_stream(stream);
  reporter->record(steps_, rate, OnHost<float>(reader_.get(), model().span()).span());
}

// The model becomes that of a neighbour, and the step that of the run.
Result<> GossamerPeer::join_again(const Error& why) {
  log->warn("{}; joins the run again", why.message);
  session.reset();
  GOSSAMER_TRY_ASSIGN(session, Session::join(options, layout));
  return start(model_);
}

Result<std::uint8_t> GossamerPeer::pause(std::uint8_t why) {
  if (run.membership.mode == MembershipMode::elastic)
    return fail(Errc::unsupported,
                "an elastic run keeps its state in its members, and saves none; use membership.mode: fixed");
  common_step->ask(why);
  GOSSAMER_TRY_ASSIGN(const auto pause, common_step->reached(++pauses_asked_));
  return pause ? pause->why : std::uint8_t{0};
}

Result<> GossamerPeer::finish(float* model, double rate) {
  common_step->end();
  GOSSAMER_TRY(reporter->finish(vector(model), rate));
  model_ = model;
  if (!in_node) record(rate_);  // a schedule may have gone on since
  return {};
}

void GossamerPeer::record(std::span<const float> model, double rate, const NodeCounts& others) {
  reporter->count(others);
  reporter->record(steps_, rate, model);
}

Result<> GossamerPeer::save_exchange(float* model, double rate, Writer& to) {
  model_ = model;
  to.put(steps_);
  GOSSAMER_TRY(session->save(vector(model), rate, to));
  returned_ = clock.now();
  return {};
}

Result<> GossamerPeer::load_exchange(Reader& from) {
  const auto steps = from.get<std::uint64_t>();
  GOSSAMER_TRY(session->load(from));
  steps_ = steps;
  return {};
}

std::string GossamerPeer::facts() const {
  const Algorithm& algorithm = *find_algorithm(run.algorithm);
  json parts = json::array();
  if (run.overlap == Overlap::layerwise)
    for (const Bucket& part : session->buckets()) parts.push_back({part.offset, part.layout.size()});
  return json{{"rank", session->rank()},
              {"peers", session->peers()},
              {"algorithm", run.algorithm},
              {"exchanges_gradients", session->exchanges_gradients()},
              {"works_on_gradients", session->needs_gradients()},
              {"own_momentum", algorithm.own_momentum},
              {"asynchronous", algorithm.asynchronous},
              {"alone", alone},
              {"elastic", run.membership.mode == MembershipMode::elastic},
              {"newcomer", session->joining()},
              {"hub", session->server() ? json(*session->server()) : json()},
              {"step", steps_},
              {"parts", parts},
              {"out", reporter->directory()},
              {"settings", to_yaml(run)}}
      .dump();
}

std::string GossamerPeer::stats() const {
  const SessionStats now = session->stats();
  json staleness = json::object();
  for (const auto& [peer, rounds] : now.staleness) staleness[std::to_string(peer)] = rounds;
  const auto aggregator = session->aggregator();
  return json{{"step", steps_},
              {"exchanged", session->exchanged()},  // after that step
              {"rounds", now.rounds},
              {"bytes_sent", now.bytes_sent},
              {"bytes_received", now.bytes_received},
              {"waited_s", seconds(now.waited)},
              {"correction_norm", known(now.rounds ? now.correction_norm : kUnknown)},
              {"consensus_distance", known(reporter->consensus_distance())},
              {"staleness", staleness},
              {"recorder", aggregator ? json(*aggregator) : json()}}
      .dump();
}

const char* gossamer_version(void) {
  static const std::string version(gossamer::gossamer_version());
  return version.c_str();
}

const char* gossamer_error(void) { return last_error.c_str(); }

const char* gossamer_place(void) {
  const Unlocked unlocked;
  static std::string text;
  static LaunchInfo place;  // keeps the port
  const Environment environment = process_environment();
  const auto find = [&]() -> Result<> {
    GOSSAMER_TRY_ASSIGN(place, detect_launch_info({}, environment, {.alone = true}));
    const std::string network(value_of(environment, "GOSSAMER_CONTROL_INTERFACE"));
    return find_rendezvous(place, environment, network, TimeoutOptions().join, Unlocked::interrupted);
  };
  if (code_of(find()) != 0) return nullptr;
  text = json{{"rank", place.rank}, {"peers", place.peers}, {"rendezvous", place.rendezvous}}.dump();
  return text.c_str();
}

GossamerPeer* gossamer_join(const char* request) {
  const Unlocked unlocked;
  Result<std::unique_ptr<GossamerPeer>> peer = fail(Errc::internal, "");
  try {
    peer = GossamerPeer::join(json::parse(request));
  } catch (const json::exception& problem) {
    peer = fail(Errc::invalid_argument, problem.what());
  }
  if (peer) return peer->release();
  last_error = fmt::format("{} {}", static_cast<int>(peer.error().code), peer.error().message);
  return nullptr;
}

int gossamer_has_device(int device) {
  const auto stream = make_cuda_stream(device);
  return code_of(stream ? Result<>() : Failure(stream.error()));
}

int gossamer_stream(GossamerPeer* peer, void* stream) {
  peer->stream = stream;
  return 0;
}

const char* gossamer_facts(GossamerPeer* peer) {
  peer->text = peer->facts();
  return peer->text.c_str();
}

const char* gossamer_stats(GossamerPeer* peer) {
  peer->text = peer->stats();
  return peer->text.c_str();
}

int gossamer_start(GossamerPeer* peer, float* model) {
  return code_of_call([&] { return peer->start(model); });
}

int gossamer_gradient(GossamerPeer* peer, float* gradient, double rate) {
  return code_of_call([&] { return peer->session->gradient(peer->vector(gradient), rate); });
}

int gossamer_gradient_part(GossamerPeer* peer, size_t part, float* gradient, double rate) {
  const auto parts = peer->session->buckets();
  const std::size_t size = part < parts.size() ? parts[part].layout.size() : 0;
  return code_of_call([&] { return peer->session->gradient(part, peer->vector(gradient, size), rate); });
}

int gossamer_exchange(GossamerPeer* peer, float* model, double rate, double loss) {
  return code_of_call([&] { return peer->exchange(model, rate, loss); });
}

int gossamer_row_due(GossamerPeer* peer) { return peer->row_due() ? 1 : 0; }

int gossamer_record(GossamerPeer* peer, const float* model, size_t size, double rate, double bytes_sent,
                    double bytes_received, double correction_norm) {
  const Unlocked unlocked;
  peer->record(
      {model, size}, rate,
      {static_cast<std::uint64_t>(bytes_sent), static_cast<std::uint64_t>(bytes_received), correction_norm});
  return 0;
}

size_t gossamer_members(GossamerPeer* peer) {
  size_t members = 0;
  for (PeerId other = 0; other < peer->session->peers(); ++other) members += peer->session->member(other);
  return members;
}

int gossamer_save(GossamerPeer* peer, float* model, double rate, const char** state, size_t* size) {
  const Unlocked unlocked;
  Writer writer;
  const int code = code_of(peer->save_exchange(model, rate, writer));
  peer->text = writer.string();
  *state = peer->text.data();
  *size = peer->text.size();
  return code;
}

int gossamer_pause(GossamerPeer* peer, int why, int* all) {
  const Unlocked unlocked;
  const auto pause = peer->pause(static_cast<std::uint8_t>(why));
  *all = pause ? *pause : 0;
  return code_of(pause ? Result<>() : Failure(pause.error()));
}

int gossamer_lock(GossamerPeer* peer, const char* directory) {
  const Unlocked unlocked;
  if (peer->locked.contains(directory)) return 0;
  auto lock = DirectoryLock::take(directory);
  if (lock) peer->locked.emplace(directory, std::move(*lock));
  return code_of(lock ? Result<>() : Failure(lock.error()));
}

int gossamer_load(GossamerPeer* peer, const char* state, size_t size) {
  const Unlocked unlocked;
  Reader reader(std::string_view(state, size));
  return code_of(peer->load_exchange(reader));
}

void gossamer_log(GossamerPeer* peer, double loss, double test_loss, double accuracy) {
  peer->reporter->log(loss, {test_loss, accuracy});
}

int gossamer_average(GossamerPeer* peer, float* own, float* mean, size_t size) {
  return code_of_call(
      [&] { return peer->session->average(peer->vector(own, size), peer->vector(mean, size)); });
}

int gossamer_set_local_steps(GossamerPeer* peer, size_t steps) {
  const Unlocked unlocked;
  return code_of(
      peer->session->set_local_steps(static_cast<std::uint32_t>(std::min<size_t>(steps, 1'000'000'000))));
}

int gossamer_finish(GossamerPeer* peer, float* model, double rate) {
  return code_of_call([&] { return peer->finish(model, rate); });
}

int gossamer_conclude(GossamerPeer* peer, const float* model, const float* mean, double own_loss,
                      double own_accuracy, double mean_loss, double mean_accuracy) {
  const Unlocked unlocked;
  const std::size_t size = peer->whole.size();
  return code_of(peer->reporter->conclude({model, size}, {mean, size}, {own_loss, own_accuracy}, [&] {
    return Evaluation{mean_loss, mean_accuracy};
  }));
}

int gossamer_leave(GossamerPeer* peer) {
  return code_of_call([&] { return peer->session->leave(); });
}

void gossamer_give_up(GossamerPeer* peer, const char* why, int code) {
  const Unlocked unlocked;
  const Error error{static_cast<Errc>(code), why};
  peer->reporter->failed(error);
  peer->session->abort(error);
}

void gossamer_close(GossamerPeer* peer) {
  const Unlocked unlocked;
  delete peer;
}
