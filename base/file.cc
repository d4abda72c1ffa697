#include "base/file.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <limits>
#include <random>
#include <system_error>

#include "base/file_descriptor.h"

namespace gossamer {
namespace {

std::string_view remedy(int error) {
  switch (error) {
    case ENOSPC: return "the disk is full; free some space or write elsewhere";
    case EDQUOT: return "disk quota exceeded; free some space or write elsewhere";
    case EACCES:
    case EPERM: return "permission denied; check the owner and mode of the file and its parent directories";
    case EROFS: return "the file system is read-only; write elsewhere";
    case ENOENT: return "no such file or directory; check the path";
    case ENOTDIR: return "a path component is not a directory; check the path";
    case EISDIR: return "is a directory; specify a file";
    case EMFILE:
    case ENFILE: return "too many open files; raise the limit (ulimit -n)";
    case EIO: return "input/output error; check the disk";
    case EFBIG: return "the file is too large for this file system or for ulimit -f";
    default: return {};
  }
}

std::string directory_of(const std::string& path) {
  const std::size_t slash = path.rfind('/');
  if (slash == std::string::npos) return ".";
  return slash == 0 ? "/" : path.substr(0, slash);
}

// Returns a name that no other writer uses. Processes on other hosts or in containers may have the same PID.
std::string temporary_name(const std::string& path) {
  std::random_device random;
  const std::size_t slash = path.rfind('/');
  const std::string directory = slash == std::string::npos ? "" : path.substr(0, slash + 1);
  const std::string name = slash == std::string::npos ? path : path.substr(slash + 1);
  return fmt::format("{}.{}.{:08x}{:08x}.tmp", directory, name, random(), random());
}

Result<> write_and_flush(const std::string& temporary, const std::function<Result<>(int)>& write,
                         const std::string& path) {
  FileDescriptor file(::open(temporary.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0666));
  if (file.number() < 0) return system_failure("cannot write", path, errno);
  // Replacing a private file must not make it readable by others.
  if (struct stat replaced{}; ::stat(path.c_str(), &replaced) == 0)
    ::fchmod(file.number(), replaced.st_mode & 0777);
  GOSSAMER_TRY(write(file.number()));
  if (::fsync(file.number()) != 0) return system_failure("cannot write", path, errno);
  if (const int error = file.close(); error != 0) return system_failure("cannot write", path, error);
  return {};
}

}  // namespace

Failure system_failure(std::string_view operation, const std::string& path, int error) {
  const std::string_view hint = remedy(error);
  const Errc code = error == ENOENT || error == ENOTDIR ? Errc::not_found
                    : error == EISDIR                   ? Errc::invalid_argument
                                                        : Errc::io;
  return fail(code, fmt::format("{} {}: {}", operation, path,
                                hint.empty() ? std::generic_category().message(error) : std::string(hint)));
}

Result<> write_all(int descriptor, std::string_view bytes, const std::string& path) {
  while (!bytes.empty()) {
    const ssize_t written = ::write(descriptor, bytes.data(), bytes.size());
    if (written < 0) {
      if (errno == EINTR) continue;
      return system_failure("cannot write", path, errno);
    }
    bytes.remove_prefix(static_cast<std::size_t>(written));
  }
  return {};
}

Result<std::string> read_file(const std::string& path, std::optional<std::size_t> max_bytes) {
  constexpr std::size_t kBlockBytes = std::size_t{1} << 16;
  constexpr std::size_t kMaxStreamBytes = std::size_t{1} << 32;

  const FileDescriptor file(::open(path.c_str(), O_RDONLY | O_CLOEXEC));
  struct stat status {};
  if (!file || ::fstat(file.number(), &status) != 0) return system_failure("cannot read", path, errno);
  if (S_ISDIR(status.st_mode)) return system_failure("cannot read", path, EISDIR);
  const std::size_t limit =
      max_bytes.value_or(S_ISREG(status.st_mode) ? std::numeric_limits<std::size_t>::max() : kMaxStreamBytes);

  try {
    std::string bytes;
    // The extra block is for the final read, which would otherwise reallocate and copy the whole contents.
    bytes.reserve(std::min(static_cast<std::size_t>(status.st_size), limit) + kBlockBytes);
    // st_size is only a hint: it is wrong for pipes, for /proc and /sys, and for files that are still
    // growing.
    while (bytes.size() <= limit) {
      const std::size_t offset = bytes.size();
      bytes.resize(offset + kBlockBytes);
      const ssize_t count = ::read(file.number(), bytes.data() + offset, kBlockBytes);
      if (count < 0 && errno != EINTR) return system_failure("cannot read", path, errno);
      bytes.resize(offset + (count > 0 ? static_cast<std::size_t>(count) : 0));
      if (count == 0) return bytes;
    }
  } catch (const std::bad_alloc&) {
    return system_failure("cannot read", path, ENOMEM);
  }
  return fail(Errc::invalid_argument,
              fmt::format("cannot read {}: the file is larger than the limit of {} bytes", path, limit));
}

Result<> write_file_atomically(const std::string& path, const std::function<Result<>(int)>& write) {
  struct stat status {};
  if (::stat(path.c_str(), &status) == 0 && !S_ISREG(status.st_mode)) {
    return fail(Errc::invalid_argument,
                fmt::format("cannot write {}: is a {}; specify a regular file", path,
                            S_ISDIR(status.st_mode) ? "directory" : "device or pipe"));
  }
  const std::string temporary = temporary_name(path);
  if (auto written = write_and_flush(temporary, write, path); !written) {
    ::unlink(temporary.c_str());
    return written;
  }
  if (::rename(temporary.c_str(), path.c_str()) != 0) {
    const int error = errno;
    ::unlink(temporary.c_str());
    return system_failure("cannot write", path, error);
  }
  // Sync the directory to make the rename durable. EINVAL means that the file system does not support this.
  FileDescriptor directory(::open(directory_of(path).c_str(), O_RDONLY | O_DIRECTORY | O_CLOEXEC));
  if (directory.number() >= 0 && ::fsync(directory.number()) != 0 && errno != EINVAL)
    return system_failure("cannot sync the parent directory of", path, errno);
  return {};
}

Result<> write_file_atomically(const std::string& path, std::string_view bytes) {
  return write_file_atomically(path, [&](int descriptor) { return write_all(descriptor, bytes, path); });
}

Result<> write_file_atomically(const std::string& path, std::span<const std::byte> bytes) {
  return write_file_atomically(path,
                               std::string_view(reinterpret_cast<const char*>(bytes.data()), bytes.size()));
}

}  // namespace gossamer
