#include "runtime/checkpoint/storage_check.h"

#include <fmt/format.h>

#include <filesystem>
#include <random>

#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/storage/disk.h"
#include "runtime/storage/state_file.h"

namespace gossamer {
namespace {

// Mounted buckets fail at different points: some cannot seek in a new file, rename it, or map it.
Result<> save_trial_checkpoint(const std::string& root) {
  StateFileWriter writer(root, /*step=*/0, /*peer=*/0, /*local_rank=*/0);
  GOSSAMER_TRY(writer.write(StateDict(), {}, nullptr));
  GOSSAMER_TRY_ASSIGN(const CheckpointFile file, writer.finish());
  GOSSAMER_TRY(write_manifest(root, {.peers = 1, .files = {file}}));
  GOSSAMER_TRY(StateFile::open(root, /*step=*/0, file));
  return {};
}

Result<> try_storage(const std::string& directory) {
  std::error_code ignored;
  std::filesystem::path place = closest_existing(directory);
  std::random_device random;
  place /= fmt::format(".gossamer-trial-{:08x}{:08x}", random(), random());
  // One level down, so that the remains of a killed process do not look like the checkpoints of a run.
  const Result<> saved = save_trial_checkpoint(place / "trial");
  std::filesystem::remove_all(place, ignored);
  return saved;
}

}  // namespace

Result<> check_storage(const std::string& directory) {
  GOSSAMER_TRY(reject_url(directory));
  const Result<> saved = try_storage(directory);
  if (saved) return {};
  return fail(Errc::io,
              fmt::format("cannot save checkpoints in {} ({}); use a writable local disk or network "
                          "file system, and copy the results to a bucket afterwards",
                          directory, saved.error().message));
}

}  // namespace gossamer
