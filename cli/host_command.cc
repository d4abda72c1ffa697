// `gossamer host`: executes a LaunchRequest from the launcher on another host.
#include <fmt/format.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <csignal>
#include <filesystem>

#include "base/file.h"
#include "base/file_descriptor.h"
#include "base/interfaces.h"
#include "base/reserved_port.h"
#include "cli/hosts.h"
#include "cli/run_command.h"
#include "runtime/control/control.h"
#include "runtime/control/net/addresses.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/launcher/launch.h"
#include "runtime/launcher/launch_request.h"
#include "runtime/launcher/processes.h"
#include "runtime/monitoring/collector/output_dir.h"

namespace gossamer {
namespace {

// Returns the local address of the ssh connection, or "" outside an ssh session.
std::string ssh_server_address(const Environment& environment) {
  const std::string_view connection = value_of(environment, "SSH_CONNECTION");  // client port server port
  const std::size_t end = connection.rfind(' ');
  if (end == connection.npos) return "";
  const std::size_t begin = connection.rfind(' ', end - 1);
  if (begin == connection.npos) return "";
  return std::string(connection.substr(begin + 1, end - begin - 1));
}

// Finds an address and free ports for a rendezvous on this host.
Result<ProbeReply> probe(const LaunchRequest& request) {
  GOSSAMER_TRY_ASSIGN(const ReservedPort port, reserve_port());
  GOSSAMER_TRY_ASSIGN(const ReservedPort master_port, reserve_port());
  std::string address;
  if (!request.network.empty()) {
    const std::string host = host_of(request.network);
    GOSSAMER_TRY_ASSIGN(address, advertised_address(host.empty() ? request.network : host));
  } else if (request.by_ssh) {
    address = ssh_server_address(process_environment());
  }
  // Omit the machine ID under a non-ssh GOSSAMER_SSH wrapper, which may run separate hosts on one machine.
  const bool wrapped = request.by_ssh && !process_environment().contains("SSH_CONNECTION");
  ProbeReply reply{address, port.number, master_port.number, wrapped ? "" : machine_id()};
  for (const std::string& file : request.files) reply.file_hashes.push_back(hash_of_script(file));
  return reply;
}

LaunchOptions launch_options_of(const LaunchRequest& request) {
  LaunchOptions options;
  options.executable = request.executable;
  options.name = request.name;
  options.arguments = request.arguments;
  options.environment = request.variables;
  options.own_variables = request.own_variables;
  options.torchrun = request.torchrun;
  options.ranks = request.ranks;
  options.peer_names = request.peer_names;
  options.host = request.host;
  options.user_program = request.user_program;
  options.elastic = request.policy.elastic;
  options.restarts = request.policy.restarts;
  options.restart_after = request.policy.restart_after;
  options.stop_timeout = request.policy.stop_timeout;
  options.parent_fd = STDIN_FILENO;
  return options;
}

// The launcher on the other host sees only this process's exit code. If a signal has ended a peer, the code
// therefore names that signal, as that of a shell does, unless it would be mistaken for kSavedExitCode.
int exit_code_of_host(const LaunchReport& report) {
  if (!report.failed || report.exit_code != exit_code(Errc::peer_gone)) return report.exit_code;
  const int signal = report.statuses[*report.failed].signal;
  if (signal == 0 || kSignalCode + signal == kSavedExitCode) return report.exit_code;
  return kSignalCode + signal;
}

Result<int> launch_local_peers(const LaunchRequest& request) {
  Environment environment = process_environment();
  for (const auto& [name, value] : request.environment) environment[name] = value;
  std::optional<FileInMemory> key;
  if (!request.key.empty()) {
    GOSSAMER_TRY_ASSIGN(key, FileInMemory::make(request.key));
    environment["GOSSAMER_KEY_FILE"] = key->path();
  }
  GOSSAMER_TRY_ASSIGN(const LaunchReport report,
                      launch_on({}, launch_options_of(request), environment, request.run_config));
  if (!report.message.empty()) fmt::print(stderr, "{}{}\n", kReportMark, report.message);
  return exit_code_of_host(report);
}

Result<int> handle_request() {
  GOSSAMER_TRY_ASSIGN(const LaunchRequest request, read_launch_request(STDIN_FILENO));
  ::signal(SIGPIPE, SIG_IGN);  // peers must still checkpoint and exit if the connection drops
  if (::chdir(request.directory.c_str()) != 0)
    return fail(Errc::not_found,
                fmt::format("directory {} does not exist; launch from a directory that exists on all hosts",
                            request.directory));
  if (request.kind == LaunchRequest::Kind::launch) return launch_local_peers(request);
  if (request.kind == LaunchRequest::Kind::count_gpus) {
    for (const auto& [name, value] : request.environment) ::setenv(name.c_str(), value.c_str(), 1);
    fmt::print("{}\n", cuda_devices().value_or(std::vector<CudaDevice>()).size());
    return 0;
  }
  GOSSAMER_TRY_ASSIGN(const ProbeReply probed, probe(request));
  fmt::print("{}\n", format_probe_reply(probed));
  return 0;
}

}  // namespace

int host_command() {
  const auto code = handle_request();
  if (code) return *code;
  fmt::print(stderr, "{}\n", code.error().message);
  return exit_code(code.error().code);
}

}  // namespace gossamer
