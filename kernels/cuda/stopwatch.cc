#include "kernels/cuda/stopwatch.h"

namespace gossamer {

CudaStopwatch::~CudaStopwatch() {
  const cuda::ContextScope scope(context_);
  for (const RecordedLap& lap : laps_)
    spare_events_.insert(spare_events_.end(), lap.events.begin(), lap.events.end());
  for (const cuda::EventHandle event : spare_events_)
    if (event != nullptr) (void)context_.api().cuEventDestroy_v2(event);
}

void CudaStopwatch::check(cuda::Status status) {
  if (status_) status_ = context_.check(status, "timing a step", Errc::internal);
}

void CudaStopwatch::record() {
  if (spare_events_.empty()) check(context_.api().cuEventCreate(&spare_events_.emplace_back(), 0));
  const cuda::EventHandle event = laps_.back().events.emplace_back(spare_events_.back());
  spare_events_.pop_back();
  if (status_) check(context_.api().cuEventRecord(event, stream_));
}

void CudaStopwatch::toggle_pause() {
  if (laps_.empty()) return;
  const cuda::ContextScope scope(context_);
  record();
}

void CudaStopwatch::read_completed_laps() {
  const cuda::Api& api = context_.api();
  for (; status_ && laps_.size() > 1; laps_.pop_front()) {
    const std::vector<cuda::EventHandle>& events = laps_.front().events;
    const cuda::Status reached = api.cuEventQuery(events.back());
    if (reached == cuda::kNotReady) return;
    check(reached);
    latest_ = Lap{.label = laps_.front().label};
    for (std::size_t i = 0; i + 1 < events.size(); i += 2) {
      float milliseconds = 0;
      check(api.cuEventElapsedTime(&milliseconds, events[i], events[i + 1]));
      latest_->seconds += milliseconds / 1e3;
    }
    spare_events_.insert(spare_events_.end(), events.begin(), events.end());
  }
}

Result<std::optional<CudaStopwatch::Lap>> CudaStopwatch::lap(cuda::StreamHandle stream, std::uint32_t label) {
  const cuda::ContextScope scope(context_);
  if (!laps_.empty()) {
    laps_.back().label = label;
    record();
  }
  stream_ = stream;
  laps_.emplace_back();
  record();
  read_completed_laps();
  GOSSAMER_TRY(status_);
  return latest_;
}

}  // namespace gossamer
