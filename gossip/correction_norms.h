// Tracks how far mixing moves one bucket of the model, for the metrics and for the check for bad updates.
//
// Reading a number from a GPU makes the host wait. Kernels therefore add the squared 2-norm of each chunk's
// correction to an accumulator in the stream's memory, and the host usually reads all of them once per round:
//
//   kernel(..., norms.accumulator(chunk));
//   norms.mark_accumulated(chunk);            // or set(), if the host already has the value
//   norms.read();                             // when the round closes
//   norms.corrections_applied();              // when the trainer applies the corrections
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <vector>

#include "base/result.h"
#include "kernels/buffer.h"

namespace gossamer {

class CorrectionNorms {
 public:
  // `stream` must outlive this object.
  CorrectionNorms(Stream& stream, std::size_t chunks)
      : stream_(stream), accumulators_(&stream, chunks), chunks_(chunks) {}

  // Changes the number of chunks, and forgets their norms.
  void resize(std::size_t chunks);

  // Points into the stream's memory.
  double* accumulator(std::size_t chunk) { return &accumulators_.span()[chunk]; }
  // Declares that the accumulator will hold the squared norm of a complete correction at the next read().
  void mark_accumulated(std::size_t chunk) { chunks_[chunk].unread = 1; }
  // Likewise if rounds overlap or are asynchronous. The accumulator may then receive several corrections, and
  // the trainer may apply them before a round closes.
  void add_overlapping(std::size_t chunk);
  // Records a correction whose squared norm the host knows.
  void set(std::size_t chunk, double squared_norm);
  // Waits for the stream, and collects and clears the accumulators of all chunks. Fails with the stream's
  // error.
  Result<> read();

  // Raises largest() for the corrections that were recorded since the last call.
  void corrections_applied();
  // Whether largest() lacks corrections that have been applied, until the next read().
  bool has_applied_unread() const { return applied_unread_; }
  // Raises largest() for what the blocking hops of an open round have added to the model. Does nothing on a
  // device, where that would mean waiting.
  void blocking_hops_applied();

  // The sum over all chunks of the squared norm of their last correction.
  double squared_norm() const;
  // An upper bound on how far a single element has ever been moved at once.
  double largest() const { return largest_; }

 private:
  struct Chunk {
    double squared_norm = 0;    // of the last correction, or the mean over those of the last read()
    double unapplied_norm = 0;  // bounds the norm of the corrections that have not been applied
    unsigned unread = 0;        // the number of corrections in the accumulator
  };

  Stream& stream_;
  Buffer<double> accumulators_;  // by chunk
  std::vector<Chunk> chunks_;
  double largest_ = 0;
  bool overlapping_unread_ = false;  // add_overlapping() has left a value on a device since the last read()
  bool applied_unread_ = false;      // corrections_applied() has been called after that
};

}  // namespace gossamer
