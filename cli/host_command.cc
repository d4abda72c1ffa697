// `gossamer host`: what a launcher on another host asks of this one.
#include <fmt/format.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <csignal>
#include <filesystem>

#include "base/file.h"
#include "base/file_descriptor.h"
#include "base/reserved_port.h"
#include "cli/doctor.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/launcher/launch.h"
#include "runtime/launcher/launch_request.h"
#include "cli/run_command.h"
#include "runtime/control/addresses.h"
#include "runtime/control/control.h"
#include "runtime/monitor/output_dir.h"
#include "base/interfaces.h"
#include "cli/hosts.h"
#include "runtime/launcher/processes.h"

namespace gossamer {
namespace {

// The address of this host to which the other end of an ssh has connected; else empty.
std::string address_of_ssh(const Environment& environment) {
  const std::string_view connection = value_of(environment, "SSH_CONNECTION");  // client port server port
  const std::size_t end = connection.rfind(' '), begin = connection.rfind(' ', end - 1);
  return end == connection.npos || begin == connection.npos
             ? ""
             : std::string(connection.substr(begin + 1, end - begin - 1));
}

// Where the peers could meet on this host.  Without a host, it is the name by which the others know this one.
Result<ProbeReply> look(const LaunchRequest& order) {
  GOSSAMER_TRY_ASSIGN(const ReservedPort port, reserve_port());
  GOSSAMER_TRY_ASSIGN(const ReservedPort master_port, reserve_port());
  std::string address;
  if (!order.network.empty()) {
    const std::string host = host_of(order.network);
    GOSSAMER_TRY_ASSIGN(address, advertised_address(host.empty() ? order.network : host));
  } else if (order.by_ssh) {
    address = address_of_ssh(process_environment());
  }
  // A GOSSAMER_SSH wrapper that is not ssh may give each name its own resources on the same machine.
  const bool wrapped = order.by_ssh && !process_environment().contains("SSH_CONNECTION");
  return ProbeReply{address, port.number, master_port.number, wrapped ? "" : machine_id()};
}

Result<int> launch_here(const LaunchRequest& order) {
  Environment environment = process_environment();
  for (const auto& [name, value] : order.environment) environment[name] = value;
  std::optional<FileInMemory> key;
  if (!order.key.empty()) {
    GOSSAMER_TRY_ASSIGN(key, FileInMemory::make(order.key));
    environment["GOSSAMER_KEY_FILE"] = key->path();
  }
  LaunchOptions options;
  options.executable = order.executable;
  options.name = order.name;
  options.arguments = order.arguments;
  options.environment = order.variables;
  options.torchrun = order.torchrun;
  options.first = order.first;
  options.host = order.host;
  options.foreign = order.foreign;
  options.elastic = order.elastic;
  options.restarts = order.restarts;
  options.restart_after = from_seconds(order.restart_after_s);
  options.stop_deadline = from_seconds(order.stop_deadline_s);
  options.owner = STDIN_FILENO;
  GOSSAMER_TRY_ASSIGN(const LaunchReport report, launch_on({}, options, environment, order.run_config));
  if (!report.message.empty()) fmt::print(stderr, "{}{}\n", kReportMark, report.message);
  const int signal = report.failed ? report.ends[*report.failed].signal : 0;
  return signal != 0 && report.exit_code != exit_code(Errc::interrupted) ? kSignalCode + signal
                                                                         : report.exit_code;
}

Result<int> do_order() {
  GOSSAMER_TRY_ASSIGN(const LaunchRequest order, read_launch_request(STDIN_FILENO));
  ::signal(SIGPIPE, SIG_IGN);  // if the connection is lost, peers still save and end well
  if (::chdir(order.directory.c_str()) != 0)
    return fail(Errc::not_found,
                fmt::format("there is no folder {} here; start from one that all hosts have", order.directory));
  if (order.what == LaunchRequest::What::launch) return launch_here(order);
  std::string answer;
  if (order.what == LaunchRequest::What::reach) {
    GOSSAMER_TRY_ASSIGN(answer, reach_hosts(order));
  } else {
    GOSSAMER_TRY_ASSIGN(const ProbeReply probed, look(order));
    answer = order.what == LaunchRequest::What::examine ? examine_host(order, probed.address, probed.rendezvous_port)
                                                : format_probe_reply(probed);
  }
  fmt::print("{}\n", answer);
  return 0;
}

}  // namespace

int host_command() {
  const auto code = do_order();
  if (code) return *code;
  fmt::print(stderr, "{}\n", code.error().message);
  return exit_code(code.error().code);
}

}  // namespace gossamer
