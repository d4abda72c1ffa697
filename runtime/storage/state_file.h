// The safetensors file that holds the state of one process.
//
// Model tensors keep their names, and other tensors are prefixed with "gossamer.state.". Three U8 tensors
// hold the rest. Archives have the format of base/state_archive.h:
//   gossamer.training  the caller's metadata: JSON from Python, and otherwise an archive
//   gossamer.counters  an archive with the worker's counters (worker_state.proto)
//   gossamer.exchange  an archive with the position, the history and the algorithm state (likewise)
#pragma once

#include <memory>
#include <string>

#include "base/file_descriptor.h"
#include "base/serial.h"
#include "runtime/storage/manifest.h"
#include "runtime/storage/safetensors.h"
#include "runtime/storage/state_dict.h"

namespace gossamer {

// Serializes `state` in this format without counters or algorithm state. `device` downloads device tensors
// and may be null if there are none.
Result<> serialize_state(const StateDict& state, Stream* device, Writer& to);

// Streams state into the page cache, which serves as the snapshot: training can continue before the data is
// on disk, and the process makes no copy. I/O errors are deferred to finish(), so that a peer with a full
// disk still completes its collective calls.
class StateFileWriter final : public ByteSink {
 public:
  // Never overwrites a file, because it may belong to a committed checkpoint of the same step.
  StateFileWriter(const std::string& root, std::uint64_t step, PeerId peer, std::size_t local_rank);

  // Call once. Fails only if `state` is invalid or the device fails. `on_chunk` is optional, and is called
  // with the size of each piece of a tensor before that is written.
  Result<> write(const StateDict& state, std::span<const std::byte> counters, Stream* device,
                 const std::function<void(std::size_t)>& on_chunk = {});
  // After write(), appends to the algorithm state.
  void append(std::span<const std::byte> bytes) override;
  // Flushes the file to disk and computes its checksum. Slow; may run on another thread.
  Result<CheckpointFile> finish();

 private:
  std::string path_;
  CheckpointFile entry_;
  FileDescriptor file_;
  Result<> status_;
  std::vector<TensorHeader> tensors_;
  std::uint64_t algorithm_offset_ = 0;
};

// A parsed state file. Copies share the underlying memory.
class StateFile {
 public:
  // Maps a file and verifies its checksum. Errors: not_found, io, corrupt.
  static Result<StateFile> open(const std::string& root, std::uint64_t step, const CheckpointFile& entry);
  // The same for the directory of a step, which ends with a slash.
  static Result<StateFile> open(const std::string& directory, const CheckpointFile& entry);
  // Parses `bytes` without copying them. The result holds `owner`, if given, to keep that memory alive.
  static Result<StateFile> parse(std::span<const std::byte> bytes, std::shared_ptr<const void> owner = {});

  std::span<const std::byte> bytes() const { return bytes_; }
  const StateDict& state() const { return state_; }  // tensors are sorted by name
  std::span<const std::byte> counters() const { return counters_; }
  std::span<const std::byte> algorithm() const { return algorithm_; }

  // Removes the pages read so far from the resident set. All views stay valid.
  void release_pages() const;

 private:
  std::shared_ptr<const void> owner_;
  bool mapped_ = false;
  std::span<const std::byte> bytes_;
  std::span<const std::byte> counters_;
  std::span<const std::byte> algorithm_;
  StateDict state_;
};

}  // namespace gossamer
