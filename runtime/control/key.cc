#include "runtime/control/key.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <cstdlib>
#include <filesystem>

#include "base/file.h"
#include "base/file_descriptor.h"

namespace gossamer {
namespace {

constexpr std::size_t kKeyBytes = 32;

std::string variable(const char* name) {
  const char* const value = std::getenv(name);
  return value == nullptr ? "" : value;
}

std::string key_file_at_home() {
  // By its specification, a relative XDG_CONFIG_HOME does not count.
  if (const std::string settings = variable("XDG_CONFIG_HOME"); settings.starts_with('/'))
    return settings + "/gossamer/key";
  const std::string home = variable("HOME");
  return home.empty() ? home : home + "/.config/gossamer/key";
}

Result<Key> read_key(const std::string& file) {
  const FileDescriptor opened(::open(file.c_str(), O_RDONLY | O_CLOEXEC));
  struct stat about {};
  if (!opened || ::fstat(opened.number(), &about) != 0)
    return system_failure("cannot read the key", file, errno);
  // A container's secret may belong to root, and be readable by the group of this user.
  const mode_t others = about.st_uid == ::geteuid() ? S_IRWXG | S_IRWXO : S_IRWXO;
  if ((about.st_mode & others) != 0)
    return fail(Errc::invalid_argument, "other users can open the key " + file + ": run `chmod 600 " + file +
                                            "`, or remove it for a new one if they may have read it");
  GOSSAMER_TRY_ASSIGN(std::string text, read_file(file, 4096));
  text.erase(text.find_last_not_of(" \t\r\n") + 1);
  if (text.size() != 2 * kKeyBytes || text.find_first_not_of("0123456789abcdefABCDEF") != std::string::npos)
    return fail(Errc::invalid_argument, file + " is no key, which has " + std::to_string(2 * kKeyBytes) +
                                            " hexadecimal digits: make one with `openssl rand -hex 32 > " +
                                            file + "`");
  return Key{std::move(text), file};
}

// Writes a new key beside `file` and gives it that name, unless another process was faster.
Result<> make_key(const std::string& file) {
  const std::filesystem::path directory = std::filesystem::path(file).parent_path();
  std::error_code failed;
  std::filesystem::create_directories(directory.parent_path(), failed);
  if (::mkdir(directory.c_str(), 0700) != 0 && errno != EEXIST)
    return system_failure("cannot make", directory, errno);

  unsigned char bytes[kKeyBytes];
  if (::getentropy(bytes, sizeof bytes) != 0) return system_failure("cannot make the key", file, errno);
  std::string text;
  for (const unsigned char byte : bytes)
    for (const int digit : {byte >> 4, byte & 15}) text += "0123456789abcdef"[digit];

  std::string written = file + ".XXXXXX";
  FileDescriptor opened(::mkostemp(written.data(), O_CLOEXEC));  // mode 0600
  if (!opened) return system_failure("cannot make the key", file, errno);
  Result<> made = write_all(opened.number(), text + "\n", file);
  if (made && (::fsync(opened.number()) != 0 || opened.close() != 0 ||
               (::link(written.c_str(), file.c_str()) != 0 && errno != EEXIST)))
    made = system_failure("cannot make the key", file, errno);
  ::unlink(written.c_str());
  return made;
}

Failure no_place(const std::string& why) {
  return fail(Errc::unsupported,
              why + "; GOSSAMER_KEY_FILE can name a key elsewhere, as `openssl rand -hex 32` makes it");
}

}  // namespace

Result<Key> load_key() {
  const std::string named = variable("GOSSAMER_KEY_FILE"), file = named.empty() ? key_file_at_home() : named;
  if (file.empty()) return no_place("HOME is not set");
  auto key = read_key(file);
  if (!key && key.error().code == Errc::not_found)
    return fail(Errc::not_found, "there is no key at " + file +
                                     ": copy it from the host of rank 0, or name another with "
                                     "GOSSAMER_KEY_FILE");
  if (key || !named.empty() || key.error().code == Errc::invalid_argument) return key;
  return no_place(key.error().message);
}

Result<Key> load_or_create_key() {
  auto key = load_key();
  if (key || key.error().code != Errc::not_found || !variable("GOSSAMER_KEY_FILE").empty()) return key;
  if (const auto made = make_key(key_file_at_home()); !made) return no_place(made.error().message);
  return load_key();
}

}  // namespace gossamer
