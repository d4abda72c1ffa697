// Whole-file reads and atomic writes. A crash, a full disk or a concurrent writer never leaves a partial
// file.
//
// Error messages include the operation, the path, the cause and the remedy.
#pragma once

#include <cstddef>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <string_view>

#include "base/result.h"

namespace gossamer {

// Returns the contents of a file. Without `max_bytes`, a regular file may have any size, whereas pipes and
// devices are limited to 4 GiB because they may never reach end of file.
//
// Errors: not_found; io; invalid_argument if `path` is a directory or the contents exceed the limit.
Result<std::string> read_file(const std::string& path, std::optional<std::size_t> max_bytes = std::nullopt);

// Atomically replaces a file: readers see either the old or the new contents, even after a power failure. The
// data is written to a temporary file in the same directory, synced to disk and renamed. The temporary file
// is removed on failure.
//
// Errors: io; not_found if the directory is missing; invalid_argument if `path` is not a regular file.
Result<> write_file_atomically(const std::string& path, std::string_view bytes);
Result<> write_file_atomically(const std::string& path, std::span<const std::byte> bytes);
// Writes what `write` sends to the descriptor, for contents that are not in memory at once.
Result<> write_file_atomically(const std::string& path, const std::function<Result<>(int descriptor)>& write);

// Writes all bytes to an open descriptor, retrying after short writes. `path` is used in error messages.
Result<> write_all(int descriptor, std::string_view bytes, const std::string& path);

// Converts the errno value `error` to an Error. `operation` is the message prefix, such as "cannot write".
Failure system_failure(std::string_view operation, const std::string& path, int error);

}  // namespace gossamer
