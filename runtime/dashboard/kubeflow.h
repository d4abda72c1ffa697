// Tells Kubeflow Trainer how far a run is, where that has started the recorder: it sets
// KUBEFLOW_TRAINER_SERVER_URL, and _CA_CERT and _TOKEN with the paths of two files.  `kubectl get trainjob`
// then shows progress, time left and loss.
#pragma once

#include <memory>

#include "base/log.h"
#include "base/environment.h"
#include "runtime/monitor/run_observer.h"

namespace gossamer {

// Empty if the variables are not set.  A server that is slow or refuses costs a warning, and never time of
// the run.
std::unique_ptr<RunObserver> kubeflow_progress(const RunInfo& facts, const Environment& environment,
                                               Log& log);

}  // namespace gossamer
