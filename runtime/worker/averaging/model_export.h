// Writes the local and the final models to the output directory.
//
// Once the models are combined, every peer has the final one, so any of them can save it. The metrics
// aggregator tries first, and then the other members in rank order, until one confirms that the file is on
// its disk. A peer that loses contact before that confirmation writes the file itself. Files are replaced
// atomically and have equal contents, so several writers do no harm.
//
// The members of an invited job share no disk, and each owner wants the result, so all of them then save it.
//
// All processes of a peer make the same calls and get the same result, but only local rank 0 writes. If the
// model is sharded, the others read the same tensors in the same order, so that reading can gather them.
//
// Create one object for each model. Not thread-safe.
#pragma once

#include <string>

#include "base/log.h"
#include "runtime/config/run_config.h"
#include "runtime/group/group.h"
#include "runtime/node/local_group.h"
#include "runtime/storage/safetensors.h"

namespace gossamer {

class ModelExport {
 public:
  // The references must outlive this object. An empty `directory` on local rank 0 disables all writing.
  ModelExport(const RunConfig& config, Group& peers, const LocalGroup& group, std::string directory,
              TensorSource model, Log& log);

  // Saves this peer's own model. A failed write is only logged.
  Result<> save_local();
  // Collective. Succeeds only if the final model is completely on the disk of some peer.
  //
  // `origin`, unless it is empty, identifies the run and its last step, and is recorded next to the file.
  // With `is_rerun`, a file of the same origin is kept: it may have weights that the script loaded after its
  // loop, and which are in no checkpoint.
  Result<> save_final(std::string origin, bool is_rerun);
  // The error that has made the session unusable during save_final(), if any.
  const Result<>& connection() const { return connection_; }

 private:
  Result<> on_leader(const std::function<Result<>()>& work);
  Result<> serve_leader();
  Result<> write(const std::string& file);
  Result<> write_final();
  Result<> keep_or_write_final();
  Result<> find_writer();

  Group& peers_;
  const LocalGroup& group_;
  const std::string directory_;
  TensorSource model_;
  Log& log_;
  Result<> connection_;
  std::string origin_;
  bool is_rerun_ = false;
};

}  // namespace gossamer
