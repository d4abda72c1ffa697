// Bytes that are too many to keep in memory next to the training state.
//
// Above 4 MiB they live in a file in TMPDIR, which has no name and so disappears with the process. Only the
// pages that were accessed and not yet released are resident. If the file cannot be written, the bytes are
// kept in memory. Like any allocation, these classes throw std::bad_alloc if that fails too.
#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <vector>

#include "base/file_descriptor.h"
#include "base/serial.h"

namespace gossamer {

// Copies share their bytes.
class SpillBuffer {
 public:
  SpillBuffer() = default;
  // The contents are unspecified.
  explicit SpillBuffer(std::size_t size);

  // Aligned to at least 8 bytes.
  std::span<std::byte> bytes() const { return bytes_; }
  // Removes a range from the resident set. Its contents stay valid. Ignores ranges outside of bytes().
  void release(std::span<const std::byte> range) const;

 private:
  friend class SpillWriter;

  SpillBuffer(const FileDescriptor& file, std::size_t size);

  std::shared_ptr<void> owner_;
  std::span<std::byte> bytes_;
  bool mapped_ = false;
};

// Fills a SpillBuffer whose size is not known in advance.
class SpillWriter final : public ByteSink {
 public:
  void append(std::span<const std::byte> bytes) override;
  // Call once.
  SpillBuffer finish();

 private:
  bool write(std::span<const std::byte> bytes);

  std::vector<std::byte> memory_;  // follows the contents of the file
  FileDescriptor file_;
  std::size_t written_ = 0;  // bytes in the file
  bool file_failed_ = false;
};

}  // namespace gossamer
