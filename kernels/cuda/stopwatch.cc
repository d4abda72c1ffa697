#include "kernels/cuda/stopwatch.h"

namespace gossamer {

CudaStopwatch::~CudaStopwatch() {
  const cuda::ContextScope scope(context_);
  for (const cuda::EventHandle event : marks_) (void)context_.api().cuEventDestroy_v2(event);
  for (const cuda::EventHandle event : spare_events_) (void)context_.api().cuEventDestroy_v2(event);
}

void CudaStopwatch::check(cuda::Status status) {
  if (status_) status_ = context_.check(status, "timing a step", Errc::internal);
}

void CudaStopwatch::mark(cuda::StreamHandle stream) {
  const cuda::ContextScope scope(context_);
  if (status_ && spare_events_.empty()) {
    cuda::EventHandle event = nullptr;
    check(context_.api().cuEventCreate(&event, 0));
    if (status_) spare_events_.push_back(event);
  }
  if (!status_) return;
  marks_.push_back(spare_events_.back());
  spare_events_.pop_back();
  check(context_.api().cuEventRecord(marks_.back(), stream));
}

std::optional<double> CudaStopwatch::take_lap() {
  if (!status_ || marks_.size() < 2) return std::nullopt;
  const cuda::ContextScope scope(context_);
  float milliseconds = 0;
  const cuda::Status status = context_.api().cuEventElapsedTime(&milliseconds, marks_[0], marks_[1]);
  if (status == cuda::kNotReady) return std::nullopt;
  check(status);
  if (!status_) return std::nullopt;
  spare_events_.push_back(marks_.front());
  marks_.pop_front();
  return 1e-3 * static_cast<double>(milliseconds);
}

void CudaStopwatch::synchronize(cuda::StreamHandle stream) {
  const cuda::ContextScope scope(context_);
  check(context_.synchronize(stream));
}

}  // namespace gossamer
