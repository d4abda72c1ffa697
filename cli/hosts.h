// Runs on several hosts without a scheduler: `gossamer run --hosts n1:4,n2:4`.
//
// For each host, one ssh starts `gossamer host` there, which does what an Order says: it describes the host,
// or launches its peers (launch.h) with the folder, the environment and the key of this process.  An Order
// goes through standard input (order.h), so that nothing of it is on a command line.  This host needs no ssh.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "base/reserved_port.h"
#include "base/result.h"
#include "runtime/launcher/launch.h"
#include "runtime/launcher/launch_request.h"
#include "base/environment.h"

namespace gossamer {

struct Host {
  std::string name;       // as ssh knows it, also user@name
  std::size_t peers = 0;  // 0: its share
};

// "n1:4,n2:4", or a file with one host a line: "n1", "n1:4" or "n1 slots=4".  `peers` is the number that the
// command line asks for, if any; it gets that of the hosts, if they have numbers.
Result<std::vector<Host>> parse_hosts(const std::string& text, std::optional<std::size_t>* peers);
// A run that goes on uses the hosts that it had, unless the command names others.  They are in its folder.
Result<std::vector<Host>> hosts_of_run(const std::string& out, std::optional<std::size_t>* peers);
Result<> remember_hosts(const std::string& out, const std::vector<Host>& hosts);
// Gives the peers to hosts that do not say how many they have.  Hosts without a peer are left out.
void share_peers(std::vector<Host>& hosts, std::size_t peers);

// Gives the order to all hosts at the same time.  Each answer is one line, or an error that names the host.
std::vector<Result<std::string>> ask_hosts(const std::vector<Host>& hosts, LaunchRequest order);

// " on n1 (0 to 3), n2 (4 to 7)"; empty without hosts.
std::string to_text(const std::vector<Host>& hosts);

struct RendezvousPoint {
  std::string host;  // of rank 0
  std::uint16_t port = 0;
  std::uint16_t master_port = 0;                // a second free port, for torch.distributed
  std::vector<ReservedPort> reservations = {};  // keep both ports free if the run is local

  std::string address() const;  // host:port
};
// Probes `hosts` (empty: this machine) and chooses the rendezvous on the first one. Entries that turn out to
// be the same machine are merged. The error lists every host that is unreachable or cannot run the job.
Result<RendezvousPoint> meet_on(std::vector<Host>& hosts, const std::string& network);

// launch() on these hosts; without hosts, on this machine.  The peers get `environment`, as
// child_environment() filters it, and `options.environment`.  Peers of the built-in training get `run_config`,
// a text.
Result<LaunchReport> launch_on(const std::vector<Host>& hosts, LaunchOptions options,
                               const Environment& environment, std::string run_config = "");

}  // namespace gossamer
