// Creates the Worker of a user's training script from its arguments and the launcher's environment. The
// Python package and the C++ library both start this way:
//
//   auto script = *configure_script(options);  // reads and validates the settings
//   join_script(*script, options, layout);     // creates the output directory, and meets the other peers
//   script->worker->start(state);
//
// In between, the caller can use `script->config` to decide on the layout of its model. A ScriptWorker is not
// thread-safe.
#pragma once

#include "runtime/config/launch_info.h"
#include "runtime/node/node.h"
#include "runtime/storage/job_description.h"
#include "runtime/worker/worker.h"

namespace gossamer {

// A peer that consists of several processes, each of which exchanges a slice of the model. In an elastic run,
// ScriptOptions::launch or the environment places it instead of `node_rank`, `num_nodes` and `rendezvous`.
struct ScriptNode {
  LocalGroup group;
  std::size_t node_rank = 0;
  std::size_t num_nodes = 1;
  std::string rendezvous;      // host:port shared by the processes that have this local rank
  std::size_t parameters = 0;  // size of the full vector
};

// Stands in for the launcher, the clock and the network of a script. simulator/script.h implements it.
class ScriptHost {
 public:
  virtual ~ScriptHost() = default;

  virtual LaunchInfo launch() const = 0;
  // Adapts `options` to this host, and returns the worker's clock, which lives as long as the host.
  virtual Result<const Clock*> connect(const RunConfig& config, WorkerOptions& options) = 0;
  // Called once the worker exists.
  virtual void attach(const Worker& worker) = 0;
  // Called before the worker is destroyed.
  virtual void disconnect() = 0;

  // Call these before ExchangeSession::gradient(), UpdateRule::begin_update() and Worker::step(). They block
  // for the time that the computation takes on this host.
  virtual void before_gradient(const ExchangeSession& session, std::optional<std::size_t> bucket) = 0;
  virtual void before_update() = 0;
  virtual void before_step() = 0;
  // The same for ExactSteps::begin_gradient() and add_gradient(). `missing` is the share of the gradient
  // that does not exist yet.
  virtual void before_part(double missing) = 0;
  // Call before the script looks for messages or reads the clock, which it may do in a loop.
  virtual void before_poll() = 0;
};

// List it before all other fields, because their values depend on it and only the first mismatch is reported.
ConfigField node_size_field(std::size_t processes);

struct ScriptOptions {
  ScriptApi api = ScriptApi::cpp;  // determines which settings are supported
  std::string name = "run";        // names the run if there is no config file
  // Arguments are config keys with JSON values, and override the file. GOSSAMER_RUN replaces both.
  std::string config_file = {};
  std::vector<std::pair<std::string, std::string>> arguments = {};
  // Further names and values that must be equal on all peers.
  std::vector<std::pair<std::string, std::string>> consistency = {};
  Fingerprints fingerprints = {};
  JobFacts job = {};  // see JobChecker::declare()
  // Empty string: a new directory in out/. No value: no output. GOSSAMER_OUT overrides it.
  std::optional<std::string> output_dir = {};
  bool force = false;       // overwrite results in the output directory
  bool continues = false;   // a framework resumes the run, so the metrics there are an earlier attempt
  bool init_sync = true;    // see SessionOptions
  LaunchFlags launch = {};  // overrides the launcher's environment
  // At most one of these: a node whose collectives the script runs, or the number of consecutive ranks that
  // form ScriptWorker::node.
  std::optional<ScriptNode> node = {};
  std::size_t node_size = 1;
  std::size_t header_size = 0;                      // see ReporterSetup
  std::shared_ptr<ScriptHost> host = {};            // default: this machine
  std::optional<int> device = {};                   // CUDA device of all vectors
  std::shared_ptr<DeviceAllocator> allocator = {};  // as in SessionOptions
  std::function<bool()> interrupted = {};         // polled often; true fails the call with Errc::interrupted
  std::function<std::string()> stack_trace = {};  // see WatchdogOptions
  TopologyFunction topology_function = {};        // see SessionOptions
  // Default: log to standard error.
  std::function<std::unique_ptr<Log>(const std::string& name, LogLevel level)> make_log = {};
};

// A Worker and the objects that it refers to.
struct ScriptWorker {
  ~ScriptWorker() {
    if (host && worker) host->disconnect();
  }

  std::shared_ptr<ScriptHost> host;
  SteadyClock clock;
  RunConfig config;
  LaunchInfo launch;
  std::unique_ptr<Log> log;
  std::unique_ptr<Node> node;  // see ScriptOptions::node_size
  std::unique_ptr<Worker> worker;
};

// Reads the settings that are known before the launcher is consulted; see runtime/config/run_config.h.
Result<RunConfig> load_launch_settings(const ScriptOptions& options);

// Loads the whole config for a run of `peers` peers.
Result<RunConfig> load_script_config(const ScriptOptions& options, std::size_t peers);

// Resolves the config and the launcher's settings without contacting other peers.
Result<std::unique_ptr<ScriptWorker>> configure_script(const ScriptOptions& options);

// Creates `script.worker` and blocks until all peers have joined. `layout` describes
// TrainingState::model(). Call Worker::start() next.
Result<> join_script(ScriptWorker& script, const ScriptOptions& options, Layout layout);

}  // namespace gossamer
