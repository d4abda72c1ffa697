// Decides which output directory a peer uses. Rank 0 chooses it, and tells the other peers.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>

#include "base/clock.h"
#include "runtime/config/run_config.h"
#include "runtime/monitoring/collector/reporter_setup.h"
#include "runtime/session/session.h"

namespace gossamer {

class OutputLocation {
 public:
  // The result goes to `setup.out`. The references must outlive this object.
  OutputLocation(const RunConfig& run, ReporterSetup& setup, const Clock& clock)
      : run_(run), setup_(setup), clock_(clock) {}

  // Rank 0 calls `choose`, which must create the directory and return its path, and sends the path to the
  // other peers. They block until it arrives, unless they already have a directory, and create the directory
  // on their own hosts (but see ReporterSetup::own_out). Call it before Reporter::begin(), on all initial
  // peers or on none.
  //
  // A peer that joins a run in progress may call it in either case. It fails with Errc::timed_out if it has
  // no path after RunConfig::timeouts.join. Errors of `choose`, the session and the file system are returned
  // on the peer where they occur.
  Result<> share(ExchangeSession& session, const std::function<Result<std::string>()>& choose);

  // Notes any summary.json that an earlier job has left. Only the first call has an effect.
  void remember_summary();

  // Returns true if summary.json has been written since remember_summary(). This tells a peer that is trying
  // to rejoin that the others have finished without it, provided that it shares the directory with the peer
  // that writes the results.
  bool run_finished() const;

 private:
  Result<> receive_directory(ExchangeSession& session);

  const RunConfig& run_;
  ReporterSetup& setup_;
  const Clock& clock_;
  // The modification time of summary.json at remember_summary(), or 0 if it did not exist.
  std::optional<std::int64_t> initial_summary_time_;
};

}  // namespace gossamer
