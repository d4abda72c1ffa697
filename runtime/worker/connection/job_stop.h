// Stops all peers of an elastic job, in which a signal stops only the one that receives it.
//
// `gossamer stop` creates a file in the output directory. The peer that finds it removes it, which confirms
// the request, and tells all others. Whoever can write to that directory can thus stop the job, without its
// address or key.
//
// The members with spare ranks confirm the stop. A restart does not wait for them, so the others must know
// that they have not trained on.
#pragma once

#include <set>
#include <string>

#include "runtime/session/group/group.h"
#include "runtime/worker/connection/life_cycle.h"
#include "runtime/worker/connection/worker_env.h"

namespace gossamer {

class JobStop {
 public:
  // `life` must outlive this object.
  JobStop(WorkerEnv env, LifeCycle& life) : env_(env), life_(life) {}

  // Begins to look for requests in `directory`, which may be empty. Call it before the session starts.
  void watch(const std::string& directory, const Group& group);
  // Requests this process's stop if the job is to stop. Call it often, also as a background handler.
  void poll(Group& group);
  // If the job is stopping, waits for timeouts.stall at most until all spare ranks have confirmed it.
  void wait_for_confirmations(Group& group);
  // The ranks that are known to stop with the job.
  std::set<PeerId> confirmed(const Group& group) const;

 private:
  bool takes_request();
  bool is_spare(PeerId peer) const { return peer >= env_.config.topology.regular_peers(); }

  const WorkerEnv env_;
  LifeCycle& life_;
  // Guarded by Group::exclude_background().
  std::string file_;
  Time next_look_;
  bool is_stopping_ = false;
  std::set<PeerId> confirmed_;
};

// Asks the job that writes to `directory` to stop, and waits until one of its peers has taken the request.
// Errors: not_found if none does; io.
Result<> request_job_stop(const std::string& directory, const Clock& clock);

}  // namespace gossamer
