#include "cli/topology_variables.h"

#include <fmt/format.h>

#include <algorithm>
#include <set>

#include "runtime/config/peer_variables.h"

namespace gossamer {
namespace {

// The message may end up in a log, so it leaves out the value.
Failure forbidden_variable(const PeerSpec& peer, const std::string& name) {
  if (peer.env.at(name) == kUnrecordedValue)
    return fail(Errc::invalid_argument,
                fmt::format("peer {1} needs the variable {0}, whose value was not recorded; add --allow-env "
                            "{0}, and export it or pass the original file with --topology",
                            name, peer.name));
  return fail(Errc::invalid_argument,
              fmt::format("the topology sets {0} for peer {1} to a value that is not known to be harmless, "
                          "and could run code on your machines; remove it, or add --allow-env {0} if you "
                          "trust the file (`gossamer topology check FILE` shows the value)",
                          name, peer.name));
}

}  // namespace

Result<> check_topology_variables(const TopologySpec& topology, const std::vector<std::string>& allowed) {
  const Environment environment = process_environment();
  std::set<std::string> unset;
  for (const PeerSpec& peer : topology.members) {
    for (const auto& [name, value] : peer.env) {
      if (!is_harmless_variable(name, value) && std::ranges::count(allowed, name) == 0)
        return forbidden_variable(peer, name);
      if (value == kUnrecordedValue && !environment.contains(name)) unset.insert(name);
    }
  }
  for (const std::string& name : unset)
    fmt::print(stderr,
               "gossamer: the peers start without {}, whose value was not recorded; to set it, export it or "
               "pass the original file with --topology\n",
               name);
  return {};
}

Environment given_variables(const PeerSpec& peer) {
  Environment variables;
  for (const auto& [name, value] : peer.env)
    if (value != kUnrecordedValue) variables.emplace(name, value);
  return variables;
}

Argument allow_env_argument(std::vector<std::string>* allowed) {
  return {"--allow-env", allowed, "Let the topology set this environment variable; may be repeated", "NAME"};
}

}  // namespace gossamer
