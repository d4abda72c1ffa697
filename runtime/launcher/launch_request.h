// The requests that `gossamer run --hosts` sends to the `gossamer host` process that it starts on each host.
// launcher.proto has their encoding, and describes each field.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/environment.h"
#include "base/file_descriptor.h"
#include "base/result.h"
#include "runtime/launcher/launch.h"
#include "runtime/launcher/restart_policy.h"

namespace gossamer {

struct LaunchRequest {
  enum class Kind : std::uint8_t { probe, count_gpus, launch };
  Kind kind = Kind::probe;
  std::string directory;
  Environment environment;
  std::string key;
  bool by_ssh = false;             // the receiver is a remote host
  std::string network;             // Kind::probe: the control network; defaults to the one that ssh uses
  std::vector<std::string> files;  // Kind::probe: paths whose contents to hash

  // Used by Kind::launch; see LaunchOptions.
  std::string run_config;  // YAML for the built-in trainer
  std::string executable;
  std::string name;
  std::vector<std::vector<std::string>> arguments;
  std::vector<std::string> variables;
  std::vector<Environment> own_variables;
  std::vector<std::size_t> ranks;
  PeerNames peer_names;
  std::string host;
  bool user_program = false;
  RestartPolicy policy;
  TorchrunJob torchrun;
};

// A host's reply to a probe request.
struct ProbeReply {
  std::string address;                          // for the rendezvous; empty if the host's name should be used
  std::uint16_t rendezvous_port = 0;            // a free port
  std::uint16_t master_port = 0;                // another one, for torch.distributed
  std::string machine_id;                       // equal for all names of one host; empty if unknown
  std::vector<std::uint64_t> file_hashes = {};  // of LaunchRequest::files; see hash_of_script()
};

// Hashes a regular file that is small enough to be a script or a config. Returns 0 for any other path.
std::uint64_t hash_of_script(const std::string& path);

// A ProbeReply is sent as one line of text. Parsing fails with `corrupt`.
std::string format_probe_reply(const ProbeReply& reply);
Result<ProbeReply> parse_probe_reply(const std::string& line);

// A memfd that other processes of the same user can open by path while this object exists.
class FileInMemory {
 public:
  static Result<FileInMemory> make(std::string_view bytes);
  std::string path() const;

 private:
  explicit FileInMemory(FileDescriptor file) : file_(std::move(file)) {}
  FileDescriptor file_;
};

// Stores the config `text` in memory and inserts its path into each argument list, after `peer`. A file in
// the output directory could be overwritten by a concurrent launch.
Result<FileInMemory> attach_run_config(std::string_view text,
                                       std::vector<std::vector<std::string>>* arguments);

// Serializes a request, prefixed with the Gossamer version. REQUIRES: it has one rank per argument list.
std::string pack(const LaunchRequest& request);
// Reads exactly one request written by pack(). Fails with `version` if the sender has a different version.
Result<LaunchRequest> read_launch_request(int descriptor);

}  // namespace gossamer
