#include "runtime/control/key.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <openssl/hmac.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include <cerrno>
#include <cstdlib>
#include <filesystem>

#include "base/check.h"
#include "base/file.h"
#include "base/file_descriptor.h"
#include "base/text_file.h"

namespace gossamer {
namespace {

constexpr std::size_t kKeyBytes = 32;

std::string get_env(const char* name) {
  const char* const value = std::getenv(name);
  return value == nullptr ? "" : value;
}

std::string default_key_path() {
  // The XDG specification requires ignoring a relative path.
  if (const std::string settings = get_env("XDG_CONFIG_HOME"); settings.starts_with('/'))
    return settings + "/gossamer/key";
  const std::string home = get_env("HOME");
  return home.empty() ? home : home + "/.config/gossamer/key";
}

Result<Key> read_key(const std::string& file) {
  const FileDescriptor fd(::open(file.c_str(), O_RDONLY | O_CLOEXEC));
  struct stat info {};
  if (!fd || ::fstat(fd.number(), &info) != 0) return system_failure("cannot read key file", file, errno);
  // A container secret may be readable by this user's group. It then belongs to root, or is on a read-only
  // mount if this user is root too, as with fsGroup in Kubernetes.
  struct statvfs mount {};
  const bool read_only = ::fstatvfs(fd.number(), &mount) == 0 && (mount.f_flag & ST_RDONLY) != 0;
  mode_t others = S_IRWXO;
  if (info.st_uid == ::geteuid() && !read_only) others |= S_IRWXG;
  if ((info.st_mode & others) != 0)
    return fail(Errc::invalid_argument, "other users have access to key file " + file + ": run `chmod 600 " +
                                            file +
                                            "`, or delete it to generate a new key if it may have leaked");
  GOSSAMER_TRY_ASSIGN(std::string text, read_text_file(file, 4096));
  text.erase(text.find_last_not_of(" \t\r\n") + 1);
  if (!is_key(text))
    return fail(Errc::invalid_argument,
                file + " is not a valid key file (expected " + std::to_string(2 * kKeyBytes) +
                    " hexadecimal digits): create one with `openssl rand -hex 32 > " + file + "`");
  return Key{std::move(text), file};
}

// Writes a new key to a temporary file and links it to `file`. If processes race, the first link wins.
Result<> create_key(const std::string& file) {
  const std::filesystem::path directory = std::filesystem::path(file).parent_path();
  std::error_code failed;
  std::filesystem::create_directories(directory.parent_path(), failed);
  if (::mkdir(directory.c_str(), 0700) != 0 && errno != EEXIST)
    return system_failure("cannot create directory", directory, errno);

  GOSSAMER_TRY_ASSIGN(const std::string text, random_key());

  std::string temporary = file + ".XXXXXX";
  FileDescriptor fd(::mkostemp(temporary.data(), O_CLOEXEC));  // mode 0600
  if (!fd) return system_failure("cannot create key file", file, errno);
  Result<> created = write_all(fd.number(), text + "\n", file);
  if (created && (::fsync(fd.number()) != 0 || fd.close() != 0 ||
                  (::link(temporary.c_str(), file.c_str()) != 0 && errno != EEXIST)))
    created = system_failure("cannot create key file", file, errno);
  ::unlink(temporary.c_str());
  return created;
}

Failure no_key_location(const std::string& reason) {
  return fail(Errc::unsupported, "the run has no key: " + reason +
                                     "; create a key file with `(umask 077 && openssl rand -hex 32 > FILE)` "
                                     "and set GOSSAMER_KEY_FILE to its path");
}

}  // namespace

Result<std::string> random_key() {
  unsigned char bytes[kKeyBytes];
  if (::getentropy(bytes, sizeof bytes) != 0) return system_failure("cannot generate", "a key", errno);
  return fmt::format("{:02x}", fmt::join(bytes, ""));
}

bool is_key(std::string_view text) {
  return text.size() == 2 * kKeyBytes && text.find_first_not_of("0123456789abcdefABCDEF") == text.npos;
}

std::array<unsigned char, 32> hmac(std::string_view secret, std::string_view message) {
  std::array<unsigned char, 32> digest{};
  const unsigned char* const computed =
      ::HMAC(::EVP_sha256(), secret.data(), static_cast<int>(secret.size()),
             reinterpret_cast<const unsigned char*>(message.data()), message.size(), digest.data(), nullptr);
  GOSSAMER_CHECK(computed != nullptr, "OpenSSL must support SHA-256");
  return digest;
}

Result<Key> load_key() {
  const std::string configured = get_env("GOSSAMER_KEY_FILE");
  const std::string file = configured.empty() ? default_key_path() : configured;
  if (file.empty()) return no_key_location("HOME is not set");
  auto key = read_key(file);
  if (!key && key.error().code == Errc::not_found)
    return fail(Errc::not_found,
                "no key file at " + file + ": copy it from the host of rank 0, or set GOSSAMER_KEY_FILE");
  if (key || !configured.empty() || key.error().code == Errc::invalid_argument) return key;
  return no_key_location(key.error().message);
}

Result<Key> load_or_create_key() {
  auto key = load_key();
  if (key || key.error().code != Errc::not_found || !get_env("GOSSAMER_KEY_FILE").empty()) return key;
  if (const auto created = create_key(default_key_path()); !created)
    return no_key_location(created.error().message);
  return load_key();
}

Result<Key> user_or_temporary_key() {
  auto key = load_or_create_key();
  if (key || key.error().code != Errc::unsupported) return key;
  GOSSAMER_TRY_ASSIGN(std::string secret, random_key());
  return Key{.secret = std::move(secret), .file = {}};
}

}  // namespace gossamer
