// Asks the file system that holds a checkpoint directory how much it can take. The directory need not exist,
// and is not created.
#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>

namespace gossamer {

// Returns `directory` if it exists, and otherwise the closest one above it that does.
std::filesystem::path closest_existing(const std::string& directory);

// Returns the bytes that this process may still write there, unless the file system does not report its size.
// Most file systems include the quota of a project or directory in that, but not the quota of a user.
std::optional<std::uint64_t> free_bytes(const std::string& directory);

// Returns the size of all files in the step directories of `directory`.
std::uint64_t checkpoint_bytes(const std::string& directory);

// Reserves `bytes` for a moment, and returns true if a quota prevents that. Returns false if the file system
// cannot reserve space.
bool exceeds_quota(const std::string& directory, std::uint64_t bytes);

// Tells which processes of a job see the same files, which neither paths nor device numbers do across hosts.
// The first process leaves a random number in the directory, and the others read it. No process may destroy
// its mark until all have made theirs.
class DiskMark {
 public:
  // If `directory` is empty or cannot be marked, no other process has the same id().
  DiskMark(const std::string& directory, const std::string& job_id);
  ~DiskMark();
  DiskMark(const DiskMark&) = delete;
  DiskMark& operator=(const DiskMark&) = delete;

  std::uint64_t id() const { return id_; }

 private:
  std::filesystem::path link_;
  std::uint64_t id_ = 0;
};

}  // namespace gossamer
