// Stops all peers of a job, even of an elastic one, in which a signal stops only the peer that receives it.
//
// `gossamer stop` creates a file in the output directory. The peer that finds it removes it, which confirms
// the request, and tells all others. Each then proceeds as after Worker::request_stop(). Whoever can write to
// that directory can thus stop the job, without its address or key.
//
// The members with spare ranks of an elastic job confirm the stop. A restart does not wait for them, so the
// others must know that they have not trained on.
#pragma once

#include <atomic>
#include <set>
#include <string>

#include "runtime/coordination/life_cycle.h"
#include "runtime/coordination/worker_env.h"
#include "runtime/group/group.h"

namespace gossamer {

class JobStop final : public Protocol {
 public:
  // `life` must outlive this object.
  JobStop(WorkerEnv env, LifeCycle& life) : env_(env), life_(life) {}

  // Call for each new session, before the other methods. `group` must outlive their calls.
  void session_opened(Group& group) { group_ = &group; }
  // Begins to look for requests in `directory`, which may be empty. Call it before the session starts. In a
  // node, only the leader looks.
  void watch(const std::string& directory);
  // Requests this process's stop if the job is to stop. It never fails.
  Result<> answer() override;
  // Call after each step. A job with fixed membership begins to stop only after its first, because a
  // framework has had no step boundary until then, and so has not shown that it can save.
  void step_ended();
  // If the job is stopping, waits for timeouts.stall at most until all spare ranks have confirmed it.
  void wait_for_confirmations();
  // The ranks that are known to stop with the job.
  std::set<PeerId> confirmed() const;

 private:
  bool takes_request();
  void request_own_stop();
  bool is_spare(PeerId peer) const { return peer >= env_.config.topology.regular_peers(); }

  const WorkerEnv env_;
  LifeCycle& life_;
  Group* group_ = nullptr;
  std::atomic<bool> is_stopping_ = false;
  std::atomic<bool> has_ended_step_ = false;
  // Guarded by Group::exclude_background().
  std::string file_;
  Time next_look_;
  std::set<PeerId> confirmed_;  // the peers that have sent or repeated the request
};

// Asks the job that writes to `directory` to stop, and waits until one of its peers has taken the request.
// Errors: not_found if none does; io.
Result<> request_job_stop(const std::string& directory, const Clock& clock);

}  // namespace gossamer
