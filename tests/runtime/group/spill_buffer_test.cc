#include "runtime/group/spill_buffer.h"

#include <gtest/gtest.h>

#include <algorithm>

#include "tests/base/temp_dir.h"

namespace gossamer::spill_buffer_test {
namespace {

constexpr std::size_t kMiB = std::size_t{1} << 20;

std::string pattern(std::size_t size) {
  std::string bytes;
  while (bytes.size() < size) bytes += std::to_string(bytes.size()) + std::string(1000, ' ');
  return bytes.substr(0, size);
}

// The disk is full from the start, in the middle, in the last write, or never.
TEST(SpillBuffer, KeepsItsBytesWheneverTheDiskFills) {
  for (const std::size_t size : {std::size_t{0}, kMiB, 13 * kMiB + 1})
    for (const std::size_t room : {std::size_t{0}, 6 * kMiB, 13 * kMiB, 20 * kMiB}) {
      const std::string expected = pattern(size);
      const auto bytes = std::as_bytes(std::span(expected));
      SpillBuffer written, allocated;
      {
        const test::FileSizeLimit limit(room);
        SpillWriter writer;
        for (std::size_t at = 0; at < size; at += kMiB)
          writer.append(bytes.subspan(at, std::min(kMiB, size - at)));
        written = writer.finish();
        allocated = SpillBuffer(size);
      }
      std::ranges::copy(bytes, allocated.bytes().begin());
      for (const SpillBuffer& buffer : {written, allocated}) {
        buffer.release(buffer.bytes());
        buffer.release(bytes);
        EXPECT_TRUE(string_of(buffer.bytes()) == expected) << size << " bytes with room for " << room;
      }
    }
}

}  // namespace
}  // namespace gossamer::spill_buffer_test
