// What `gossamer run --hosts` and `gossamer doctor --hosts` tell `gossamer host`, which they start on each
// host.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/file_descriptor.h"
#include "base/result.h"
#include "base/environment.h"
#include "runtime/control/preflight.h"
#include "runtime/launcher/launch.h"

namespace gossamer {

struct LaunchRequest {
  enum class What : std::uint8_t { look, examine, reach, launch };
  What what = What::look;
  std::string directory;
  Environment environment;
  std::string key;
  std::size_t self = 0;  // which of the hosts this is
  bool by_ssh = false;   // it is another one than that of the command

  // Look, for a run, and examine, for `gossamer doctor`.
  std::string network;                              // of the control plane; empty: the one that ssh uses
  std::string data_network;                         // empty: any
  std::string key_file;                             // that has the key
  std::vector<std::vector<Destination>> addresses;  // reach: in each network, of each host

  // Launch: see LaunchOptions.
  std::string run_config;  // its text, for peers of the built-in training
  std::string executable, name;
  std::vector<std::vector<std::string>> arguments;
  std::vector<std::string> variables;
  std::size_t first = 0;
  std::string host;
  bool foreign = false, elastic = false;
  std::uint32_t restarts = 0;
  double restart_after_s = 1, stop_deadline_s = 30;
  TorchrunJob torchrun;
};

// A host's reply to a probe request.
struct ProbeReply {
  std::string address;  // for the rendezvous; empty if the host's name should be used
  std::uint16_t rendezvous_port = 0, master_port = 0;  // two free ports
  std::string machine_id;  // equal for all names of one host; empty if unknown
};

// A ProbeReply is sent as one line of text. Parsing fails with `corrupt`.
std::string format_probe_reply(const ProbeReply& reply);
Result<ProbeReply> parse_probe_reply(const std::string& line);

// A file that only memory holds, and that other processes of the user can open while this object exists.
class FileInMemory {
 public:
  static Result<FileInMemory> make(std::string_view bytes);
  std::string path() const;

 private:
  explicit FileInMemory(FileDescriptor file) : file_(std::move(file)) {}
  FileDescriptor file_;
};

// The peers with these arguments, which begin with `peer`, get this run file.  No folder holds it, because
// two runs that begin at the same time in the same folder would read each other's.
Result<FileInMemory> give_run_config(std::string_view text, std::vector<std::vector<std::string>>* arguments);

// As bytes, which begin with this program's version.
std::string pack(const LaunchRequest& order);
// Reads no byte more than pack() has written.  Error: version.
Result<LaunchRequest> read_launch_request(int descriptor);

}  // namespace gossamer
