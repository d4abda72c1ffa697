// The checkpoints in a run's folder.  Each is a set of files, one for each peer, from the same moment:
//
//   checkpoints/500/peer-3.safetensors   after 500 steps: the model of peer 3, and the rest of its state
//   checkpoints/500/manifest.json        written last: step, size and checksum of each file
//   checkpoints/507/manifest-3.json      instead, if peer 3 of an elastic run has saved only for itself
//
// A set without a manifest was not finished, and counts for nothing.  If hosts have disks of their own, the
// manifest is on that of peer 0, and the files are where their peers are.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/ids.h"
#include "base/layout.h"
#include "base/log.h"
#include "base/memory.h"
#include "base/result.h"

namespace gossamer {

// Of a whole file.
struct FileSum {
  std::uint64_t size = 0;
  std::uint64_t hash = 0;  // XXH3-64
  friend bool operator==(const FileSum&, const FileSum&) = default;
};

struct CheckpointSet {
  std::uint64_t step = 0;  // its name; asynchronous peers saved at steps of their own
  double epoch = 0;
  std::string algorithm;
  std::uint32_t peers = 0;          // of the run
  std::uint32_t processes = 1;      // of each peer
  std::string settings, data;       // fingerprints, see resume.h; empty: not known
  std::map<PeerId, FileSum> files;  // of those that saved
  // Of a single peer that has saved for itself, because its elastic run has lost too many: the step of the
  // last common set, or of the run's start if that was later.
  std::optional<std::uint64_t> alone_since;

  bool whole() const { return files.size() == peers; }
};

// The sets of a run's folder that have a manifest, the newest first.  A damaged manifest is a warning.
std::vector<CheckpointSet> find_checkpoints(const std::string& out, Log& log);
// The first of them, with those that other peers have saved for themselves at the same end of an elastic run.
std::span<const CheckpointSet> of_same_end(std::span<const CheckpointSet> newest_first);
// Makes the set valid.  All its files must have been written.
Result<> write_manifest(const std::string& out, const CheckpointSet& set);
// Removes all sets but these, finished or not.
void keep_checkpoints(const std::string& out, std::span<const std::uint64_t> steps);

// What one peer saves.  Its own memory, so that training goes on while it is written.
struct SavedPeer {
  AlignedBuffer<float> model;
  std::vector<std::byte> training;  // optimizer, position in the data, counters
  std::vector<std::byte> exchange;  // as Session::save() writes it; empty in elastic runs
};

// A reader sees no part of the file before it is whole and on the disk.
Result<FileSum> write_checkpoint(const std::string& out, std::uint64_t step, PeerId peer,
                                 const Layout& layout, const SavedPeer& saved);

// Errors: corrupt, if the file is not the one of the manifest; invalid_argument, if it has another model.
Result<SavedPeer> read_checkpoint(const std::string& out, std::uint64_t step, PeerId peer, const FileSum& sum,
                                  const Layout& layout);

}  // namespace gossamer
