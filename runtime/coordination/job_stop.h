// Brings the requests to stop to this process's StopState, and passes them on. There are three kinds:
//
//   - A signal, or Worker::request_stop(), has set the flag in the LifeCycle.
//   - `gossamer stop` stops all peers of a job, even of an elastic one, in which a signal stops only the peer
//     that receives it. It creates a file in the output directory. The peer that finds it removes it, which
//     confirms the request, and tells all others. Whoever can write to that directory can thus stop the job,
//     without its address or key.
//   - Another peer of a fixed job has given up waiting, so that all must save alone.
//
// The members with spare ranks of an elastic job confirm the command. A restart does not wait for them, so
// the others must know that they have not trained on.
#pragma once

#include <atomic>
#include <set>
#include <string>
#include <vector>

#include "runtime/coordination/life_cycle.h"
#include "runtime/coordination/stop_state.h"
#include "runtime/coordination/worker_env.h"
#include "runtime/group/group.h"

namespace gossamer {

// Names an existing file, to which each peer appends the reason for its stop. A batch script reads it.
inline constexpr const char* kStopReasonVariable = "GOSSAMER_STOP_REASON_FILE";

class JobStop final : public Protocol {
 public:
  // The references must outlive this object.
  JobStop(WorkerEnv env, LifeCycle& life, StopState& stop) : env_(env), life_(life), stop_(stop) {}

  // Call for each new session, before the other methods. `group` must outlive their calls.
  void session_opened(Group& group) { group_ = &group; }
  // Begins to look for requests in `directory`, which may be empty. Call it before the session starts. In a
  // node, only the leader looks.
  void watch(const std::string& directory);
  // Requests this process's stop if the job is to stop. It never fails.
  Result<> answer() override;
  Result<> poll() override;
  // Brings the StopState up to date with all requests. Call it on the training thread.
  void update();
  // Tells the other peers of a fixed job that this one saves alone, unless one of them has said so.
  void announce_alone();
  // Call after each step. With fixed membership, the command takes effect only after the first, because the
  // program need not have chosen a Saver until then.
  void step_ended();
  // If the job is stopping, waits for timeouts.stall at most until all spare ranks have confirmed it.
  void wait_for_confirmations();
  // The ranks that are known to stop with the job.
  std::set<PeerId> confirmed() const;

 private:
  bool takes_request();
  void request_own_stop();
  void receive_notices();
  void report(StopReason reason);
  bool is_spare(PeerId peer) const { return peer >= env_.config.topology.regular_peers(); }

  const WorkerEnv env_;
  LifeCycle& life_;
  StopState& stop_;
  Group* group_ = nullptr;
  bool is_alone_announced_ = false;  // by this peer or another
  std::atomic<bool> is_stopping_ = false;
  std::atomic<bool> has_ended_step_ = false;
  // Guarded by Group::exclude_background().
  std::string file_;
  Time next_look_;
  StopReason reported_ = StopReason::none;
  std::set<PeerId> confirmed_;  // the peers that have sent or repeated the request
};

// Asks the job that writes to one of `directories` to stop, and waits until one of its peers has taken the
// request. Errors: not_found if none does, which names the first directory; io.
Result<> request_job_stop(const std::vector<std::string>& directories, const Clock& clock);

}  // namespace gossamer
