// Rejects a configuration at start-up if its memory does not fit, and suggests cheaper ones.
#pragma once

#include <functional>
#include <string>

#include "runtime/config/buffer_plan.h"
#include "runtime/group/data_plane/session_env.h"
#include "runtime/group/data_plane/session_options.h"

namespace gossamer {

class MemoryCheck {
 public:
  // The references must outlive this object.
  MemoryCheck(const SessionOptions& options, const SessionEnv& env, const Topology& topology,
              const Layout& layout, const Roster& roster);

  // The bytes that blocking hops would need beyond those of the options, if the plan may still choose them.
  // The other methods then describe those hops.
  std::size_t further_bytes() const { return further_bytes_; }

  // Logs the estimate on rank 0 and calls `reserve`. Linux overcommits host memory, so the estimate is first
  // compared with the host's limits. Device memory is checked by allocating it.
  // Errors: unsupported if memory is insufficient; any error of `reserve`.
  Result<> allocate(const std::function<Result<>()>& reserve) const;

  // Returns an error that gives `cause`, the estimate, and the settings that need less.
  Result<> out_of_memory(const std::string& cause) const;

 private:
  Result<> check(const MemoryLimit& limit) const;

  const SessionOptions& options_;
  const SessionEnv& env_;
  const Topology& topology_;
  const Layout& layout_;
  const Roster& roster_;
  ExchangeOptions blocking_;  // of `plan_`, if there are further bytes
  std::unique_ptr<Topology> blocking_graph_;
  std::unique_ptr<BufferPlan> plan_;
  std::size_t further_bytes_ = 0;
};

}  // namespace gossamer
