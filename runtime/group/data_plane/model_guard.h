// Lets a training loop test its model for divergence, and declare weights that it has replaced on purpose.
//
// A session tests the model before every send, so that one peer's bad update cannot spread. The test compares
// each tensor with its scale, which is the largest magnitude that the tensor has had (update_guard.h). Use
// this class to run the same test at other times, such as before a checkpoint. No call communicates.
//
// Obtain it from ExchangeSession::model_guard(). Not thread-safe.
#pragma once

#include "base/layout.h"
#include "base/result.h"
#include "base/state_archive.h"
#include "runtime/group/data_plane/position.h"
#include "runtime/group/data_plane/vector.h"

namespace gossamer {

class DataPlane;

class ModelGuard {
 public:
  // The references must outlive this object.
  ModelGuard(const Layout& layout, const SessionPosition& position, DataPlane& data)
      : layout_(layout), position_(position), data_(data) {}

  // Waits for the device. Errors: diverged if the model is non-finite or implausibly large.
  Result<> check(Vector model);
  // Declares that the weights were loaded, so that their size is not mistaken for a bad update.
  // ExchangeSession::start() and AlgorithmState::reset() imply it.
  Result<> accept(Vector model);
  // If a check of other state has failed after a peer's bad gradient, makes its error name that peer.
  Result<> name_cause(Result<> status);

  // Save and restore the scales, for checkpoints. Errors: corrupt.
  void save_scales(const StateWriter& to);
  Result<> load_scales(const StateReader& from);

 private:
  const Layout& layout_;
  const SessionPosition& position_;
  DataPlane& data_;
};

}  // namespace gossamer
