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
  std::vector<double> labels;         // one per sample; integers unless DataOptions::regression is set
  std::vector<std::string> headings;  // CSV: of the features and the label, if the file has a header
  bool is_zero_based = false;         // LIBSVM: the index of the first feature is 0
};

// Reads a file, decompressing it if it is gzipped. Fails if the contents exceed the available memory.
Result<std::string> read_whole_file(const std::string& path);

// The readers use `scale` (unless it is 0), `regression` and their format-specific options. They ignore the
// paths in `options`.
Result<RawDataset> read_idx(const std::string& images, const std::string& labels, const DataOptions& options);
Result<RawDataset> read_csv(const std::string& path, const DataOptions& options);
// Indices start at 1, unless the file has the index 0. If options.features is 0, data.features follows from
// the largest index of this file.
Result<RawDataset> read_libsvm(const std::string& path, const DataOptions& options);
// Makes the indices of a LIBSVM file start at 0, as scikit-learn writes them, unless they already do.
Result<> count_from_zero(RawDataset& raw, const DataOptions& options);

}  // namespace gossamer
