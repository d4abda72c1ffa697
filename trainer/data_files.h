// Readers for IDX, CSV and LIBSVM files, optionally gzipped. Internal to trainer/.
//
// A malformed file yields Errc::corrupt, with a message that includes the path, position, cause and remedy.
#pragma once

#include <string>
#include <vector>

#include "base/result.h"
#include "trainer/data.h"

namespace gossamer {

// Features and unprocessed labels as read from a file.
struct RawDataset {
  Dataset data;
  std::vector<double> labels;  // one per sample; integers unless DataOptions::regression is set
};

// Reads a file, decompressing it if it is gzipped.
Result<std::string> read_whole_file(const std::string& path);

// The readers use `scale` (unless it is 0), `regression` and their format-specific options. They ignore the
// paths in `options`.
Result<RawDataset> read_idx(const std::string& images, const std::string& labels, const DataOptions& options);
Result<RawDataset> read_csv(const std::string& path, const DataOptions& options);
// If options.features is 0, data.features is the largest index of this file.
Result<RawDataset> read_libsvm(const std::string& path, const DataOptions& options);

}  // namespace gossamer
