// The owner of the runtime's Worker on the Python side, and the way to bind a part of it.
//
// Python sees one class for each concern: Worker for the life cycle, and Group, Checkpointer and others for
// the rest. A script may keep any of them for as long as it likes, whereas rejoining replaces the session and
// close() destroys everything. A part therefore holds only a reference to the PythonWorker, and looks up its
// C++ object in each call.
//
// Call all methods with the GIL held.
#pragma once

#include <pthread.h>

#include <chrono>
#include <thread>

#include "python/binding.h"
#include "python/python_state.h"
#include "runtime/checkpoint/job_checker.h"
#include "runtime/worker/jobs/script.h"

namespace gossamer {

// The arguments for joining. Python chooses the layout after configure() has resolved the config.
struct Options : ScriptOptions {
  Layout layout;
  std::unique_ptr<ScriptWorker> script;

  const RunConfig& configure() {
    if (!host) interrupted = signal_raised;  // a simulation handles signals on its caller's thread
    if (!script) script = call_runtime([this] { return configure_script(*this); });
    return script->config;
  }
};

// The number of forks that have led to this process since the first call. A step asks a hundred times, and
// getpid() would be a system call.
inline unsigned fork_depth() {
  static unsigned depth = 0;
  [[maybe_unused]] static const int registered = ::pthread_atfork(nullptr, nullptr, [] { ++depth; });
  return depth;
}

// Owns a Worker and rejects calls that would corrupt it: concurrent ones, and any after close() or fork().
class PythonWorker {
 public:
  PythonWorker(Options& options, nb::object local_all_gather)
      : local_all_gather_(std::move(local_all_gather)) {
    options.configure();
    script_ = std::move(options.script);
    if (options.node)
      options.node->group.collective =
          [this](const std::string& message) -> Result<std::vector<std::string>> {
        std::vector<std::string> messages;
        GOSSAMER_TRY(call_python([&] {
          for (const nb::handle item : local_all_gather_(to_bytes(message)))
            messages.push_back(to_string(nb::cast<nb::bytes>(item)));
        }));
        return messages;
      };
    if (options.interrupted) options.interrupted = [this] { return signal_raised() || monitor_raised(); };
    state_.set_device(options.device.has_value());
    call_runtime([&] { return join_script(*script_, options, std::move(options.layout)); });
  }
  PythonWorker(const PythonWorker&) = delete;
  PythonWorker& operator=(const PythonWorker&) = delete;

  ~PythonWorker() {
    // A forked child shares the parent's sockets and lacks its threads, so it must not shut them down.
    if (fork_depth() != fork_depth_) static_cast<void>(script_.release());
  }

  // These accessors raise an error unless the worker may be used now.
  ScriptWorker& script() const {
    if (fork_depth() != fork_depth_)
      raise_error(
          {Errc::invalid_argument, "a forked process cannot use its parent's peer; join after forking"});
    if (!script_) raise_error({Errc::internal, closed_reason_});
    if (busy_)
      raise_error(
          {Errc::invalid_argument, "another call is in progress; use a peer from one thread at a time"});
    return *script_;
  }
  Worker& worker() const {
    if (!script().worker->joined()) raise_error({Errc::internal, "this peer has left the run"});
    return *script_->worker;
  }
  ExchangeSession& session() const { return worker().session(); }
  const RunConfig& config() const { return script().config; }
  // Advances the virtual clock of a simulation. Null in a real run.
  auto* simulated_host() const { return script().host.get(); }

  // Signal handlers call this while another call is in progress.
  void request_stop() const {
    if (script_) script_->worker->request_stop();
  }
  // A node's collectives call this while another call is in progress.
  Duration extend_hang_timeout(Duration extension) const {
    Worker& target = busy_ ? *script_->worker : worker();
    return target.extend_hang_timeout(extension);
  }
  // Makes the other members of an elastic run continue without this peer, which then counts as evicted. Any
  // thread may call it, and so may a node's collective. Does nothing while another thread is in a call,
  // because that one may use the session, or hold its lock while it waits for the GIL.
  void withdraw(const std::string& reason) const {
    const bool is_free = caller_ == std::thread::id() || caller_ == std::this_thread::get_id();
    if (!is_free || !script_ || !script_->worker->joined()) return;
    Group& group = script_->worker->session().group();
    if (group.member_count() > 1) group.isolate(reason);
  }
  // A framework saves its checkpoints also in a signal handler, and after close().
  JobDescription describe_job() const { return script_ ? script_->worker->job().describe() : closed_job_; }
  PythonState& state() { return state_; }
  // Makes calls that block run `monitor` twice per second, except in simulations. It may receive messages.
  void set_monitor(nb::object monitor) { monitor_ = std::move(monitor); }

  // Calls function(Worker&), which may block.
  template <class Function>
  auto call(const Function& function) {
    worker();
    return call_unchecked(function);
  }

  // Like call(), but the worker may have no session, because rejoining failed or was interrupted.
  template <class Function>
  auto call_unchecked(const Function& function) {
    Worker& target = *script().worker;
    busy_ = true;
    const auto clear = [this, outer = std::exchange(caller_, std::this_thread::get_id())](bool* flag) {
      *flag = false;
      caller_ = outer;
    };
    const std::unique_ptr<bool, decltype(clear)> guard(&busy_, clear);
    return call_runtime([&] { return script_->log->peer_names().apply(function(target)); });
  }

  // Runs Python code that may make calls of its own, from inside a call that allows it.
  template <class Function>
  Result<> call_back(const Function& function) {
    return call_python([&] {
      busy_ = false;
      const auto set = [](bool* flag) { *flag = true; };
      const std::unique_ptr<bool, decltype(set)> guard(&busy_, set);
      function();
    });
  }

  // Destroys the worker. Later calls raise an error with `reason`.
  void close(std::string reason) {
    script();
    closed_reason_ = std::move(reason);
    closed_job_ = describe_job();
    auto closing = std::move(script_);
    {
      const nb::gil_scoped_release release;
      closing.reset();
    }
    // Python's garbage collector cannot see these references, which form cycles.
    state_ = {};
    local_all_gather_.reset();
    monitor_.reset();
  }

 private:
  bool monitor_raised() {
    const auto now = std::chrono::steady_clock::now();
    if (now < next_monitor_call_) return false;
    next_monitor_call_ = now + std::chrono::milliseconds(500);
    return monitor_.is_valid() && busy_ && !call_back([&] { monitor_(); });
  }

  const unsigned fork_depth_ = fork_depth();
  bool busy_ = false;       // protected by the GIL
  std::thread::id caller_;  // likewise; the thread that is in a call, also during call_back()
  std::string closed_reason_;
  JobDescription closed_job_;
  nb::object local_all_gather_;
  nb::object monitor_;
  std::chrono::steady_clock::time_point next_monitor_call_;
  PythonState state_;
  std::unique_ptr<ScriptWorker> script_;
};

// Binds a struct whose only field is `PythonWorker& owner`. Python creates it from the worker, as in
// Group(worker), and it keeps that object alive.
template <class Part>
nb::class_<Part> bind_worker_part(nb::module_& module, const char* name, const char* doc) {
  nb::class_<Part> type(module, name, doc);
  type.def(
      "__init__", [](Part* self, PythonWorker& owner) { new (self) Part{owner}; }, "worker"_a,
      nb::keep_alive<1, 2>());
  return type;
}

}  // namespace gossamer
