#include "runtime/launcher/peer_environment.h"

#include <fmt/format.h>
#include <unistd.h>

namespace gossamer {
namespace {

// Gloo and NCCL accept any connection, and PyTorch unpickles the objects that they deliver.
constexpr const char* kInterfaceVariables[] = {"GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"};

void keep_process_groups_on_loopback(Environment& environment) {
  for (const std::string name : kInterfaceVariables) {
    if (environment.contains(name)) environment[kReplacedVariablePrefix + name] = environment.at(name);
    environment[name] = "lo";
  }
}

}  // namespace

Environment peer_environment(const LaunchOptions& options, std::size_t local_rank, std::uint32_t restarts) {
  Environment environment;
  for (const std::string& variable : options.environment) {
    const std::size_t equals = variable.find('=');
    environment[variable.substr(0, equals)] = variable.substr(equals + 1);
  }
  if (!options.hosts.empty()) return environment;  // the child is an ssh connection
  if (!options.own_variables.empty())
    for (const auto& [name, value] : options.own_variables[local_rank]) environment[name] = value;

  const auto set = [&](const char* name, const auto& value) { environment[name] = fmt::to_string(value); };
  const std::size_t rank = options.rank_of(local_rank);
  const std::size_t local_world_size = options.arguments.size();
  set("GOSSAMER_RANK", rank);
  // The user has forced one start. A later one might train next to members that are merely unreachable.
  if (restarts > 0) set("GOSSAMER_MEMBERSHIP_FORCE_RESTART", "false");
  const bool has_own_world = options.whole_machine || environment.contains(kNodeSizeVariable);
  if (has_own_world) {
    keep_process_groups_on_loopback(environment);
  } else {
    set("GOSSAMER_LOCAL_RANK", local_rank);
    set("GOSSAMER_LOCAL_WORLD_SIZE", local_world_size);
  }
  // Python block-buffers pipes. A terminal is line-buffered already, and unbuffered writes would let the
  // output of other peers split its lines.
  if (options.user_program && (rank > 0 || ::isatty(STDOUT_FILENO) == 0))
    environment.emplace("PYTHONUNBUFFERED", "1");

  const TorchrunJob& job = options.torchrun;
  if (!job.enabled()) return environment;
  set("RANK", rank);
  set("WORLD_SIZE", job.world_size);
  set("LOCAL_RANK", local_rank);
  set("LOCAL_WORLD_SIZE", local_world_size);
  set("GROUP_RANK", job.node_rank);
  set("GROUP_WORLD_SIZE", job.num_nodes);
  set("ROLE_NAME", "default");
  set("ROLE_RANK", rank);
  set("ROLE_WORLD_SIZE", job.world_size);
  set("MASTER_ADDR", job.master_addr);
  set("MASTER_PORT", job.master_port);
  // Lightning detects an external launcher by this variable, and would otherwise assume a single node.
  set("TORCHELASTIC_RUN_ID", fmt::format("gossamer-{}", job.master_port));
  set("TORCHELASTIC_RESTART_COUNT", restarts);
  set("TORCHELASTIC_MAX_RESTARTS", options.restarts);
  set("TORCHELASTIC_USE_AGENT_STORE", "False");  // rank 0 hosts the TCPStore
  environment.emplace("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1");
  if (job.num_nodes == 1)
    for (const char* name : kInterfaceVariables) environment.emplace(name, "lo");
  if (local_world_size > 1) environment.emplace("OMP_NUM_THREADS", "1");
  return environment;
}

}  // namespace gossamer
