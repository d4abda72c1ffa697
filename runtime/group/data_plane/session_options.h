// What an ExchangeSession (session.h) takes from its caller and reports to it: options, callbacks and
// statistics.
#pragma once

#include <cstdint>
#include <functional>
#include <limits>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/clock.h"
#include "base/ids.h"
#include "base/log.h"
#include "base/result.h"
#include "base/serial.h"
#include "gossip/conflict.h"
#include "runtime/config/options.h"
#include "runtime/control/control.h"
#include "runtime/group/data_plane/vector.h"
#include "runtime/group/links.h"

namespace gossamer {

class DeviceAllocator;  // kernels/cuda/cuda.h
class LoopbackHub;
class SpillBuffer;

// The caller's training state, which an elastic run transfers to joining peers.
class ModelState {
 public:
  // What one transfer contains, from the most to the least. The values are sent in messages.
  enum class Part : std::uint8_t {
    everything,
    model,    // for a peer that has the rest already
    outline,  // neither the model nor other large tensors; for a dry run, or to update a Kept state
    nothing,
  };
  // The intact state of a peer that was evicted, with which it can continue.
  struct Kept {
    std::uint64_t step = 0;           // of the job
    std::uint64_t max_staleness = 0;  // in steps; beyond it, the peer needs a member's state
  };

  virtual ~ModelState() = default;
  virtual Vector model() = 0;
  virtual std::uint64_t step() const = 0;
  virtual void set_step(std::uint64_t step) = 0;  // the number of completed steps
  // All state other than the model vector, such as the optimizer's.
  virtual Result<> save(Writer&) { return {}; }
  virtual Result<> load(Reader&) { return {}; }  // the input is 8-byte aligned
  // Override this instead of load() to keep the buffer that holds the input, or to release its pages.
  virtual Result<> adopt(Reader& from, const SpillBuffer&) { return load(from); }
  // Asked on a joining peer after loading. If true, start() returns before the peer is admitted, so that it
  // can do slow first-time work, such as compiling kernels, while nobody waits for it. During this dry run,
  // its collectives cover only itself. It must call start() again before exchange() or finish().
  virtual bool wants_dry_run() const { return false; }
  // Asked on a joining peer by each start(). Only that second one may want the `model` or `nothing`.
  virtual Part wanted_part() const { return Part::everything; }
  // Asked together with wanted_part(), unless a transfer may have overwritten the model.
  virtual std::optional<Kept> kept() const { return std::nullopt; }
  // Asked on a member between steps. Returns `wanted`, `everything`, `outline` if the peer can continue with
  // what it has kept, or `nothing` to let it wait.
  virtual Part offered_part(Part /*wanted*/, const std::optional<Kept>&) const { return Part::everything; }
  // Override this instead of save() to offer other parts. The joining peer loads all in the same way.
  virtual Result<> save_part(Part, Writer& to) { return save(to); }
};

// A membership change, a stall or a fault.
struct Event {
  enum class Kind : std::uint8_t {
    died,        // a peer failed
    left,        // a peer left before its last step
    returned,    // a peer restarted and may become a member
    entered,     // a restarted peer became a member
    aborted,     // a peer aborted; `text` has the reason
    aggregator,  // the metrics aggregator changed
    joined,      // this peer joined a run in progress
    stalled,     // this peer has been blocked for timeouts.stall
    // Only the peer that detects one of the following receives the event.
    hung,         // a training thread stopped making progress
    quorum_lost,  // too few members are reachable to continue
    reconnected,  // a link was re-established, or stays broken
    bad_update,   // a non-finite or implausibly large update was rejected
  };
  Kind kind;
  PeerId peer = 0;
  std::string text;          // human-readable description
  std::string host = {};     // for `returned`: the peer's host, which may have changed
  bool is_expected = false;  // for `left` and `aborted`: this peer is stopping too
};

// Callbacks run on the thread that is inside an ExchangeSession call.
class SessionObserver {
 public:
  virtual ~SessionObserver() = default;
  virtual void event(const Event&) {}
  // Called at least every 100 ms while a call blocks. May call only const methods, Group::send() and
  // Group::receive().
  virtual Result<> waiting() { return {}; }
  // Polled as often as waiting(). Returning true fails the call with Errc::interrupted.
  virtual bool interrupted() { return false; }
  // Called often during long work that does not wait for peers, such as writing a file. It has the same
  // restrictions as waiting().
  virtual void working() {}
};

// Optional callbacks for hang detection (timeouts.hang). They run on a background thread.
struct WatchdogOptions {
  std::function<std::string()> stack_trace = {};  // default: the native stack of the thread that joined
  std::function<Duration()> extension = {};       // added to the timeout; a new value restarts it
};

// Returns the topology whose edges at `round` are used in that round. It need not be connected.
using TopologyFunction = std::function<Result<TopologySpec>(Round round, std::size_t peers)>;

// Where a view begins.
struct ViewStart {
  Round round = 0;
  std::uint64_t step = 0;
};

// A node is a group of processes that act as one peer. Each process exchanges one slice of the model, in its
// own session. These options make the sessions of a node enter an elastic run together; see
// runtime/coordination/node_membership.h. Such a session sends its state only in
// Admission::send_state().
struct SliceOptions {
  // Whether this is the session of the node's leader, whose views decide when other nodes enter. Those views
  // start one step late, which gives the node's other sessions time to follow.
  bool leads = false;
  // On a joining peer: the only peer to ask for the state. Without it, start() fails with Errc::evicted.
  std::function<PeerId()> donor = {};
  // Called by start() with the step of the received state. Returns the earliest start to apply for.
  std::function<Result<ViewStart>(std::uint64_t step)> agree_on_start = {};
  // The rendezvous uses these instead of `former_run` and the configured number of peers, unless it `leads`.
  std::optional<FormerRun> contacts = {};
  std::size_t initial_peers = 0;
};

struct SessionOptions {
  ExchangeOptions exchange;                // must be equal on all peers
  std::vector<ConfigField> config_fields;  // further values that must be equal on all peers
  Fingerprints fingerprints;               // values that should be
  std::string name;                        // of the job; a process with another name is not admitted
  std::optional<PeerId> rank;              // default: 0
  // host:port of any peer. Rank 0 listens there if the address is its own.
  std::string rendezvous;
  bool first_on_host = false;                   // as in ControlOptions
  std::string launch;                           // as in ControlOptions
  std::vector<std::string> fallback_addresses;  // as in ControlOptions
  // To rejoin after Errc::evicted: former_run() of the previous session. join() then waits for up to
  // timeouts.rejoin. If joining() is false afterwards, no member was left, and this peer forms the run again:
  // start() waits for a quorum of the former members, and fails with Errc::evicted if they do not return.
  std::optional<FormerRun> former_run;
  WatchdogOptions watchdog;
  // Used if exchange.topology has the family "function". Called once per round and hop, in order, from inside
  // an ExchangeSession call. If the peers' results differ, a later call fails, at the latest save() or
  // finish().
  TopologyFunction topology_function;
  // Whether start() copies rank 0's model to all peers. If not, it fails with invalid_argument if the models
  // differ although the run needs_common_start(). Must be equal on all peers.
  bool init_sync = true;
  // The CUDA device that holds all vectors. Default: host memory.
  std::optional<int> device;
  // Provides device memory for the algorithm state and snapshots. Default: the CUDA driver.
  std::shared_ptr<DeviceAllocator> allocator;
  std::optional<void*> shared_stream;   // only in a simulation; see CudaStreamOptions::shared
  std::shared_ptr<LoopbackHub> hub;     // connects in-process peers with the loopback backend
  SessionObserver* observer = nullptr;  // outlives the session
  Log* log = nullptr;                   // optional; outlives the session
  // Optional. Called on the caller's thread whenever it begins or ends a wait. It must not use the session.
  std::function<void()> on_wait_toggled = {};
  // Optional. Whether this peer is about to leave on request. It is called like SessionObserver::waiting().
  std::function<bool()> is_stopping = {};
  std::size_t local_world_size = 1;  // processes per peer that have a session; for the memory check
  bool leads_node = true;            // false in all but the first of these processes
  std::optional<SliceOptions> slice = {};
  std::size_t model_size = 0;  // elements of the whole model, if the session exchanges only a slice of it
  // Planner::encoded() of the previous session. A peer that forms the run again continues with that plan.
  std::string former_plan = {};
  // Only the owner of the whole config knows which changes it allows, so the default recommends none.
  Recommend recommend = [](const std::string& advice, const std::vector<Remedy>&) { return advice; };
};

struct LaunchInfo;

// Returns options with the rank and rendezvous that detect_launch_info() found.
SessionOptions session_options_for(const LaunchInfo& launch);

struct SessionStats {
  Round rounds = 0;             // rounds completed since this peer (re)joined
  Round next_round = 0;         // counted from the start of the run
  Round view_start = 0;         // first round of the latest view
  std::uint64_t view_step = 0;  // steps that were complete when the latest view was decided
  Round cut_short = 0;          // rounds that lost a required peer
  Round skipped = 0;            // asynchronous exchanges skipped because the previous one was still open
  // Payloads that arrived after their round had completed (backup workers).
  std::uint64_t dropped = 0;
  std::uint64_t bytes_sent = 0;
  std::uint64_t bytes_received = 0;
  double correction_norm = 0;                 // 2-norm of the last mixing correction; NaN for gradients
  std::map<PeerId, std::uint64_t> staleness;  // rounds since the last payload of each neighbour
  std::map<PeerId, std::uint64_t> sent_to;    // payload bytes by neighbour, excluding headers
  Duration waited{};                          // total time blocked
  Duration waiting{};                         // duration of the current wait; included in `waited`
  std::vector<PeerId> waiting_for;            // neighbours whose payloads are outstanding
  // The time since payload bytes last left or arrived, even if their payload is incomplete. A wait during
  // which this stays short is a slow transfer, and not a stall.
  Duration idle = Duration::max();
  // Unlike `bytes_sent` and `bytes_received`, these include the start of the session and control messages.
  std::uint64_t all_bytes_sent = 0;
  std::uint64_t all_bytes_received = 0;
};

// Application messages of this topic count as traffic in SessionStats.
inline constexpr std::string_view kTrainingTopic = "training";
// Tells joining peers that the sender does not train until one of them is a member.
inline constexpr std::string_view kPausedTopic = "paused";

}  // namespace gossamer
