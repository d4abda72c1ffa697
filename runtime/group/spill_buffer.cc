#include "runtime/group/spill_buffer.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <filesystem>
#include <new>
#include <string>

#include "base/file.h"
#include "base/memory.h"

namespace gossamer {
namespace {

constexpr std::size_t kUnspilledSizeMax = std::size_t{4} << 20;
// A page fault may also map the other pages of a block of this size.
constexpr std::size_t kFaultBlockSize = std::size_t{2} << 20;

// Empty on failure. Not all file systems support O_TMPFILE.
FileDescriptor open_unnamed_file() {
  std::error_code error;
  std::string path = std::filesystem::temp_directory_path(error) / "gossamer-XXXXXX";
  if (error) return {};
  FileDescriptor file(::mkostemp(path.data(), O_CLOEXEC));
  if (file) ::unlink(path.c_str());
  return file;
}

}  // namespace

SpillBuffer::SpillBuffer(std::size_t size) {
  FileDescriptor file;
  if (size > kUnspilledSizeMax) file = open_unnamed_file();
  // The space is reserved, because writing to a mapping on a full disk would raise SIGBUS.
  if (file && ::fallocate(file.number(), 0, 0, static_cast<off_t>(size)) == 0) {
    *this = SpillBuffer(file, size);
    return;
  }
  const auto memory = std::make_shared<AlignedBuffer<std::byte>>(size);
  bytes_ = {memory->data(), size};
  owner_ = memory;
}

SpillBuffer::SpillBuffer(const FileDescriptor& file, std::size_t size) : mapped_(true) {
  void* const data = ::mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_SHARED, file.number(), 0);
  if (data == MAP_FAILED) throw std::bad_alloc();
  owner_ = std::shared_ptr<void>(data, [size](void* mapping) { ::munmap(mapping, size); });
  bytes_ = {static_cast<std::byte*>(data), size};
  ::madvise(data, size, MADV_DONTFORK);  // a data loader's worker would keep the file alive
}

void SpillBuffer::release(std::span<const std::byte> range) const {
  const auto address = [](const std::byte* data) { return reinterpret_cast<std::uintptr_t>(data); };
  const std::size_t offset = address(range.data()) - address(bytes_.data());
  if (!mapped_ || offset >= bytes_.size()) return;
  std::size_t first_block = offset / kFaultBlockSize;
  if (first_block > 0) --first_block;  // the mapping need not be aligned to the kernel's blocks
  const std::size_t begin = first_block * kFaultBlockSize;
  const std::size_t end = std::min(offset + range.size() + kFaultBlockSize, bytes_.size());
  ::madvise(bytes_.data() + begin, end - begin, MADV_DONTNEED);
}

void SpillWriter::append(std::span<const std::byte> bytes) {
  if (!file_failed_ && memory_.size() + bytes.size() >= kUnspilledSizeMax && write(memory_)) {
    memory_.clear();
    if (write(bytes)) return;
  }
  memory_.insert(memory_.end(), bytes.begin(), bytes.end());
}

// After a failure, the memory also takes over what the file has held.
bool SpillWriter::write(std::span<const std::byte> bytes) {
  if (!file_) file_ = open_unnamed_file();
  if (file_ && write_all(file_.number(), {reinterpret_cast<const char*>(bytes.data()), bytes.size()}, "")) {
    written_ += bytes.size();
    return true;
  }
  file_failed_ = true;
  if (written_ > 0) {
    const SpillBuffer earlier(file_, std::exchange(written_, 0));
    memory_.insert(memory_.begin(), earlier.bytes().begin(), earlier.bytes().end());
  }
  file_.close();
  return false;
}

SpillBuffer SpillWriter::finish() {
  if (file_ && write(memory_)) return SpillBuffer(file_, written_);
  const auto memory = std::make_shared<std::vector<std::byte>>(std::move(memory_));
  SpillBuffer buffer;
  buffer.bytes_ = *memory;
  buffer.owner_ = memory;
  return buffer;
}

}  // namespace gossamer
