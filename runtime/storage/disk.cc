#include "runtime/storage/disk.h"

#include <fcntl.h>
#include <sys/resource.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include <cerrno>
#include <charconv>
#include <cstdlib>
#include <random>

#include "base/file_descriptor.h"
#include "runtime/storage/manifest.h"

namespace gossamer {

std::filesystem::path closest_existing(const std::string& directory) {
  std::error_code ignored;
  std::filesystem::path place = std::filesystem::absolute(directory, ignored);
  while (place.has_relative_path() && !std::filesystem::exists(place, ignored)) place = place.parent_path();
  return place;
}

std::optional<std::uint64_t> free_bytes(const std::string& directory) {
  struct statvfs disk {};
  if (::statvfs(closest_existing(directory).c_str(), &disk) != 0 || disk.f_blocks == 0) return std::nullopt;
  // The superuser may also fill the reserved blocks.
  return std::uint64_t{::geteuid() == 0 ? disk.f_bfree : disk.f_bavail} * disk.f_frsize;
}

std::uint64_t checkpoint_bytes(const std::string& directory) {
  std::uint64_t total = 0;
  std::error_code error;
  for (const auto& step : std::filesystem::directory_iterator(directory, error)) {
    if (!has_step_name(step.path())) continue;
    for (const auto& file : std::filesystem::directory_iterator(step.path(), error)) {
      const std::uintmax_t size = file.file_size(error);
      if (!error) total += size;
    }
  }
  return total;
}

// Each file system has its own interface for reading quotas, whereas all enforce them in fallocate(). No
// other error counts, because one large file may fail where many small ones do not.
bool exceeds_quota(const std::string& directory, std::uint64_t bytes) {
  rlimit file_size{};
  if (::getrlimit(RLIMIT_FSIZE, &file_size) != 0 || bytes > file_size.rlim_cur)
    return false;  // avoids SIGXFSZ
  std::string path = closest_existing(directory) / ".gossamer-quota-XXXXXX";
  const FileDescriptor file(::mkostemp(path.data(), O_CLOEXEC));
  if (!file) return errno == EDQUOT;
  ::unlink(path.c_str());
  return ::fallocate(file.number(), 0, 0, static_cast<off_t>(bytes)) != 0 && errno == EDQUOT;
}

// A symbolic link appears together with its contents, also on network file systems.
DiskMark::DiskMark(const std::string& directory, const std::string& job_id) {
  std::random_device random;
  id_ = std::uniform_int_distribution<std::uint64_t>()(random);
  if (directory.empty()) return;
  link_ = closest_existing(directory) / (".gossamer-disk-" + job_id);
  std::error_code ignored;
  std::filesystem::create_symlink(std::to_string(id_), link_, ignored);
  const std::string first = std::filesystem::read_symlink(link_, ignored);
  std::from_chars(first.data(), first.data() + first.size(), id_);
}

DiskMark::~DiskMark() {
  if (!link_.empty()) ::unlink(link_.c_str());
}

}  // namespace gossamer
