// Rejects a local model that is non-finite or implausibly large, before it is sent or saved.
//
// The guard keeps one number per tensor, its scale: the largest magnitude that the tensor has had. So that
// tensors initialized with zeros can grow, it is at least the model's scale: the median of the initial
// magnitudes that are not zero, or 1 if there are none. A weight above `max_growth` times the scale is
// rejected. The scale at most doubles per step, so an explosion that takes several steps is rejected too.
//
// On a device, the measurements of several steps are queued and checked later, one by one, so the result is
// the same as on the host.
//
// Call accept() with the initial weights, and then measure() and check() after each update. All methods
// require the engine's lock.
#pragma once

#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include "base/layout.h"
#include "base/result.h"
#include "base/state_archive.h"
#include "base/vector_view.h"
#include "kernels/buffer.h"

namespace gossamer {

// Returns the largest magnitude in each vector, or NaN if it contains one. Waits for the stream.
Result<std::vector<float>> largest_magnitudes(Stream& stream, std::span<const VectorView> vectors);

class UpdateGuard {
 public:
  // The most steps in which updates can set the scales; see accept(). With bf16 and a small learning rate,
  // the largest weights may never change. A GradScaler skips fewer steps than this.
  static constexpr std::uint64_t kCalibrationStepsMax = 32;

  // `layout` and `stream` must outlive the guard. With a `max_growth` of 0, all finite weights are accepted.
  UpdateGuard(const Layout& layout, Stream& stream, double max_growth);
  ~UpdateGuard();

  // Raises the scales to those of weights that were initialized or loaded. A tensor that already contains
  // infinity, such as a mask, may keep it. If the model is not `trained`, its first two updates also set the
  // scales, because the initialization says little about the size of the solution.
  // REQUIRES: no measurement is queued.
  Result<> accept(VectorView model, bool trained);
  // Carry the scales over to a peer that joins. The current weights cannot replace them, because a small
  // tensor may happen to be near zero. raise_scales() ignores those of a model with another number of
  // tensors.
  std::vector<double> scales() const;
  void raise_scales(std::span<const double> scales);
  // The same for a checkpoint.
  void save(const StateWriter& to) const;
  Result<> load(const StateReader& from);

  // Whether check() must make room before the next measurement.
  bool full() const { return measured_ - checked_ == capacity_; }
  // Measures whole tensors, starting at element `offset` of the model. Does not wait for a device.
  void measure(VectorView range, std::size_t offset = 0);
  // Lets another pass over the model measure it, as update_max_magnitudes() would for all tensors.
  void measure_with(const std::function<void(const Layout&, std::uint32_t* max_bits)>& pass);
  // Measures the model on the caller's CUDA stream, so that an exchange in flight does not wait for that
  // stream. check() ignores the result until the next measure() or collect_diverted().
  void measure_on(void* stream, VectorView model);
  void collect_diverted();
  // Waits for the measurements. `mixed` bounds how far a mixing correction has moved any weight, which is not
  // this peer's fault. Errors: diverged, which all later calls repeat.
  Result<> check(double mixed);
  // The largest magnitude in each tensor, as of the latest measurement that check() has seen.
  std::span<const float> magnitudes() const {
    return std::span(magnitudes_).subspan(row_of(checked_ - 1), history_.size());
  }

  // While this is false, check() accepts all weights, and the scales follow the finite ones.
  void set_enforced(bool enforced) { enforced_ = enforced; }

  // Declares that every update applies the gradients of all peers.
  void share_gradients() { shares_gradients_ = true; }
  // Declares that the next update includes an implausible gradient, whose largest element is `magnitude`.
  void note_bad_gradient(std::string_view source, std::uint64_t step, float magnitude);
  // Takes the result of a check, whose error ends with a remedy for this peer, after a semicolon. Corrects
  // that if the fault may be another peer's. check() does this by itself.
  Result<> name_cause(Result<> status) const;

 private:
  struct History {
    double scale = 0;
    float last = 0;             // the largest magnitude at the last check
    std::uint64_t changes = 0;  // of `last`
    std::uint64_t checks = 0;
  };

  std::size_t row_of(std::uint64_t measurement) const { return measurement % capacity_ * history_.size(); }
  void enqueue(VectorView range, std::size_t offset);
  Result<> download();
  Result<> check_step(const float* magnitudes, double mixed);

  const Layout& layout_;
  Stream& stream_;
  const double max_growth_;
  const std::size_t capacity_;      // measurements
  Buffer<std::uint32_t> max_bits_;  // a ring with one row per measurement and one column per tensor
  std::vector<float> magnitudes_;   // the same rows after download()
  std::vector<History> history_;
  // Counts of measurements, with checked_ <= ready_ <= measured_.
  std::uint64_t checked_ = 0;   // check() has judged them
  std::uint64_t ready_ = 0;     // later work on `stream_` sees their results
  std::uint64_t measured_ = 0;  // enqueued on any stream
  bool calibrating_ = true;
  bool enforced_ = true;
  Result<> status_;
  bool shares_gradients_ = false;
  std::string cause_;                // describes the latest bad gradient
  std::uint64_t cause_expires_ = 0;  // the first measurement that it no longer explains
};

}  // namespace gossamer
