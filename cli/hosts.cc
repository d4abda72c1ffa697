#include "cli/hosts.h"

#include <fcntl.h>
#include <fmt/format.h>

#include <algorithm>
#include <charconv>
#include <csignal>
#include <filesystem>
#include <iterator>
#include <sstream>
#include <map>

#include "base/file.h"
#include "base/file_descriptor.h"
#include "runtime/launcher/exit_code.h"
#include "cli/run_command.h"
#include "runtime/control/addresses.h"
#include "runtime/control/control.h"
#include "runtime/control/key.h"
#include "runtime/monitor/output_dir.h"

namespace gossamer {
namespace {

// So long a host may take to answer, and ssh to connect.
constexpr Duration kAnswerDeadline = std::chrono::seconds(30);
constexpr const char* kSsh =
    "-T -o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=5 -o ServerAliveCountMax=3";

// Variables of a login or a machine.  All others are the same on each host.
bool of_this_host(std::string_view name) {
  constexpr std::string_view kNames[] = {"HOME",   "USER", "LOGNAME",  "SHELL", "MAIL",    "PWD",
                                         "OLDPWD", "_",    "HOSTNAME", "SHLVL", "DISPLAY", "XDG_RUNTIME_DIR"};
  return std::ranges::find(kNames, name) != std::end(kNames) || name.starts_with("SSH_") ||
         name.starts_with("XDG_SESSION") || name.starts_with("DBUS_") || name.starts_with("BASH_FUNC_");
}

bool is_this_host(const std::string& name) {
  const auto addresses = control::resolve(name);
  return addresses && std::ranges::all_of(*addresses, control::is_local);
}

std::string in_quotes(std::string_view word) {
  std::string text = "'";
  for (const char letter : word) text += letter == '\'' ? std::string("'\\''") : std::string(1, letter);
  return text + "'";
}

std::string own_path() {
  std::error_code error;
  return std::filesystem::read_symlink("/proc/self/exe", error).string();
}

// What starts `gossamer host` on each host, with that host's order as its standard input.
LaunchOptions connections(const std::vector<Host>& hosts, const std::vector<LaunchRequest>& orders) {
  ::signal(SIGPIPE, SIG_IGN);  // a host may be gone when it is told something
  const Environment environment = process_environment();
  std::string here = in_quotes(own_path()) + " host", there = here;
  // Its libraries may be where only this variable says.
  if (const std::string_view libraries = value_of(environment, "LD_LIBRARY_PATH"); !libraries.empty())
    there = "env LD_LIBRARY_PATH=" + in_quotes(libraries) + " " + there;
  const std::string_view chosen = value_of(environment, "GOSSAMER_SSH");
  const std::string ssh = fmt::format("exec {} {} \"$@\"", chosen.empty() ? "ssh" : chosen, kSsh);

  LaunchOptions options;
  options.executable = "/bin/sh";
  options.name = "sh";
  for (std::size_t i = 0; i < hosts.size(); ++i) {
    const std::string& name = hosts[i].name;
    options.hosts.push_back({name, pack(orders[i])});
    if (is_this_host(name))
      options.arguments.push_back({"-c", "exec " + here});
    else
      options.arguments.push_back({"-c", ssh, "ssh", name, there});
  }
  for (const auto& [name, value] : environment) options.environment.push_back(name + "=" + value);
  return options;
}

// Merges entries with the same non-empty `id(index)` into the first of them. Each machine must have a single
// launcher, or its peers would get duplicate local ranks and share GPUs.
void merge_hosts(std::vector<Host>& hosts, const std::function<std::string(std::size_t)>& id) {
  std::vector<Host> merged;
  std::map<std::string, std::size_t> positions;
  for (std::size_t i = 0; i < hosts.size(); ++i) {
    const auto [entry, is_new] = positions.emplace(id(i), merged.size());
    if (is_new || entry->first.empty())
      merged.push_back(hosts[i]);
    else
      merged[entry->second].peers += hosts[i].peers;
  }
  hosts = std::move(merged);
}

void merge_repeated_names(std::vector<Host>& hosts) {
  merge_hosts(hosts, [&](std::size_t i) { return hosts[i].name; });
}

// Why a host has not answered.
Error why_silent(const std::string& host, const ChildEnd& end) {
  const std::string line = end.last_line.substr(0, end.last_line.find('\r'));  // ssh writes for a terminal
  if (end.killed || end.signal != 0)
    return {Errc::timed_out,
            fmt::format("{} has not answered within {:g} s", host, seconds(kAnswerDeadline))};
  if (line.find(": exec: ") != line.npos)  // says the shell here
    return {Errc::unsupported,
            fmt::format(
                "cannot start ssh here ({}); install openssh-client, or name another program in GOSSAMER_SSH",
                line)};
  if (end.code == 126 || end.code == 127)
    return {Errc::unsupported,
            fmt::format(
                "{} cannot start gossamer ({}); install the same version there as {}, or share its folder",
                host, line, own_path())};
  // An older version does not know the command, and ends with the way to its help.
  if (end.code == exit_code(Errc::version) || line.find("--help") != line.npos)
    return {Errc::version, fmt::format("{}: {}; install the same version on all hosts", host, line)};
  if (end.code == 255)
    return {
        Errc::unsupported,
        fmt::format("cannot reach {} ({}); `ssh {} true` has to work without a question", host, line, host)};
  return {end.code == exit_code(Errc::not_found) ? Errc::not_found : Errc::unsupported,
          fmt::format("{}: {}", host, line)};
}

}  // namespace

Result<std::vector<Host>> parse_hosts(const std::string& text, std::optional<std::size_t>* peers) {
  std::error_code error;
  std::string all = text;
  if (std::filesystem::is_regular_file(text, error)) {
    GOSSAMER_TRY_ASSIGN(all, read_file(text, std::size_t{1} << 24));
  }
  std::vector<Host> hosts;
  std::istringstream lines(all);
  std::vector<std::string> entries;
  for (std::string line; std::getline(lines, line);)
    std::ranges::move(expand_hosts(std::string_view(line).substr(0, line.find('#'))),
                      std::back_inserter(entries));
  for (const std::string& entry : entries) {
    std::istringstream words(entry);
    std::string name, more, number;
    if (!(words >> name)) continue;
    const std::size_t colon = name.rfind(':');
    // An address of IP version 6 has more colons, or a bracket before the last one.
    if (colon != name.npos && (name.find(':') == colon || name[colon - 1] == ']')) {
      number = name.substr(colon + 1);
      name.erase(colon);
    }
    if (name.starts_with('[') && name.ends_with(']')) name = name.substr(1, name.size() - 2);
    bool wrong = false;
    while (words >> more) {
      if (more.starts_with("slots="))
        number = more.substr(6);
      else  // other words of Open MPI's hostfiles
        wrong = wrong || more.find('=') == more.npos;
    }
    Host host{name, 0};
    const char* const end = number.data() + number.size();
    wrong = wrong || (!number.empty() && (std::from_chars(number.data(), end, host.peers).ptr != end ||
                                          host.peers == 0 || host.peers > 100'000));
    if (wrong || name.empty() || name.starts_with('-') || name.find_first_of("[]") != name.npos)
      return fail(
          Errc::invalid_argument,
          fmt::format("--hosts: `{}` is no host; write for instance n1:4 for four peers on n1", entry));
    hosts.push_back(std::move(host));
  }
  if (hosts.empty())
    return fail(Errc::invalid_argument, fmt::format("--hosts: there is no host in `{}`", text));
  std::size_t sum = 0;
  for (const Host& host : hosts) {
    if ((host.peers == 0) != (hosts.front().peers == 0))
      return fail(Errc::invalid_argument,
                  fmt::format("--hosts: give a number of peers to all hosts, or to none; {} has {}",
                              host.name, host.peers == 0 ? "none" : "one"));
    sum += host.peers;
  }
  if (sum > 0 && peers->value_or(sum) != sum)
    return fail(Errc::invalid_argument,
                fmt::format("--hosts has {} peers and --peers {}; leave one out", sum, **peers));
  if (sum > 0) {
    *peers = sum;
    merge_repeated_names(hosts);
  }
  return hosts;
}

Result<std::vector<Host>> hosts_of_run(const std::string& out, std::optional<std::size_t>* peers) {
  const std::string file = fmt::format("{}/{}", out, kHostsFile);
  std::error_code error;
  if (!std::filesystem::exists(file, error)) return std::vector<Host>();
  std::optional<std::size_t> before;
  GOSSAMER_TRY_ASSIGN(auto hosts, parse_hosts(file, &before));
  if (!*peers) *peers = before;
  if (*peers != before)  // --peers: they share the new number
    for (Host& host : hosts) host.peers = 0;
  return hosts;
}

Result<> remember_hosts(const std::string& out, const std::vector<Host>& hosts) {
  const std::string file = fmt::format("{}/{}", out, kHostsFile);
  std::error_code error;
  if (hosts.empty()) std::filesystem::remove(file, error);  // of an earlier run
  if (hosts.empty()) return {};
  std::string text;
  for (const Host& host : hosts)
    text += fmt::format("{}:{}\n", host.name.find(':') == host.name.npos ? host.name : "[" + host.name + "]",
                        host.peers);
  return write_file_atomically(file, std::string_view(text));
}

void share_peers(std::vector<Host>& hosts, std::size_t peers) {
  if (hosts.front().peers > 0) return;
  const std::size_t each = peers / hosts.size(), more = peers % hosts.size();
  for (std::size_t i = 0; i < hosts.size(); ++i) hosts[i].peers = each + (i < more ? 1 : 0);
  std::erase_if(hosts, [](const Host& host) { return host.peers == 0; });
  merge_repeated_names(hosts);
}

std::string to_text(const std::vector<Host>& hosts) {
  std::string text;
  std::size_t first = 0;
  for (const Host& host : hosts) {
    const std::size_t last = first + host.peers - 1;
    text += fmt::format("{}{} ({})", text.empty() ? " on " : ", ", host.name,
                        first == last ? std::to_string(first) : fmt::format("{} to {}", first, last));
    first = last + 1;
  }
  return text;
}

std::vector<Result<std::string>> ask_hosts(const std::vector<Host>& hosts, LaunchRequest order) {
  std::error_code error;
  order.directory = std::filesystem::current_path(error);
  std::vector<LaunchRequest> orders;
  for (const Host& host : hosts) {
    order.self = orders.size();
    order.by_ssh = !is_this_host(host.name);
    order.host = host.name;
    orders.push_back(order);
  }
  LaunchOptions options = connections(hosts, orders);
  const FileDescriptor nowhere(::open("/dev/null", O_WRONLY | O_CLOEXEC));
  options.error_descriptor = nowhere.number();
  options.first = 1;  // child 0 would have this process's standard output
  options.independent = true;
  options.deadline = kAnswerDeadline;
  options.stop_deadline = std::chrono::seconds(1);
  const auto report = launch(options, SteadyClock());
  std::vector<Result<std::string>> answers;
  for (std::size_t i = 0; i < hosts.size(); ++i) {
    if (!report)
      answers.push_back(Failure(report.error()));
    else if (report->exit_code == exit_code(Errc::interrupted))
      answers.push_back(fail(Errc::interrupted, report->message));
    else if (report->ends[i].well())
      answers.push_back(report->ends[i].last_line);
    else
      answers.push_back(Failure(why_silent(hosts[i].name, report->ends[i])));
  }
  return answers;
}

std::string RendezvousPoint::address() const { return control::format_host_port(host, port); }

Result<RendezvousPoint> meet_on(std::vector<Host>& hosts, const std::string& network) {
  if (hosts.empty()) {
    RendezvousPoint point{"127.0.0.1"};
    for (std::uint16_t* number : {&point.port, &point.master_port}) {
      GOSSAMER_TRY_ASSIGN(ReservedPort port, reserve_port());
      *number = port.number;
      point.reservations.push_back(std::move(port));
    }
    return point;
  }
  const auto answers = ask_hosts(hosts, {.what = LaunchRequest::What::look, .network = network});
  std::string problems;
  Errc code = Errc::ok;
  for (const auto& answer : answers) {
    if (answer) continue;
    if (answer.error().code == Errc::interrupted) return Failure(answer.error());
    problems += (problems.empty() ? "" : "\n          ") + answer.error().message;
    if (code == Errc::ok) code = answer.error().code;
  }
  if (!problems.empty()) return fail(code, problems);
  std::vector<ProbeReply> probes;
  for (std::size_t i = 0; i < hosts.size(); ++i) {
    auto probed = parse_probe_reply(*answers[i]);
    if (!probed) return fail(probed.error().code, fmt::format("{}: {}", hosts[i].name, probed.error().message));
    probes.push_back(*std::move(probed));
  }
  merge_hosts(hosts, [&](std::size_t i) { return probes[i].machine_id; });
  std::string host = hosts.size() == 1 ? "127.0.0.1" : probes.front().address;
  if (host.empty()) {
    // Other hosts reach this machine by its name on the command line, unless that is a loopback address.
    host = hosts.front().name;
    if (!loopback_host(control::format_host_port(host, 1)).empty()) {
      GOSSAMER_TRY_ASSIGN(host, advertised_address(""));
    }
  }
  return RendezvousPoint{host, probes.front().rendezvous_port, probes.front().master_port};
}

Result<LaunchReport> launch_on(const std::vector<Host>& hosts, LaunchOptions options,
                               const Environment& environment, std::string run_config) {
  const SteadyClock clock;
  if (hosts.empty()) {
    std::optional<FileInMemory> file;
    if (!run_config.empty()) {
      GOSSAMER_TRY_ASSIGN(file, give_run_config(run_config, &options.arguments));
    }
    // User programs get torchrun's thread count instead of a share of the cores.
    const auto cores = options.torchrun.enabled() ? std::nullopt : std::optional(usable_cores());
    const auto all = child_environment(environment, cores, options.arguments.size());
    options.environment.insert(options.environment.begin(), all.begin(), all.end());
    return launch(options, clock);
  }
  auto key = load_or_create_key();
  if (!key && hosts.size() > 1) return Failure(key.error());
  std::error_code error;
  LaunchRequest order{.what = LaunchRequest::What::launch,
              .directory = std::filesystem::current_path(error),
              .key = key ? key->secret : "",
              .run_config = std::move(run_config),
              .executable = options.executable,
              .name = options.name,
              .variables = options.environment,
              .foreign = options.foreign,
              .elastic = options.elastic,
              .restarts = options.restarts,
              .restart_after_s = seconds(options.restart_after),
              .stop_deadline_s = seconds(options.stop_deadline),
              .torchrun = options.torchrun};
  order.torchrun.num_nodes = hosts.size();
  for (const auto& [name, value] : environment)
    if (!of_this_host(name)) order.environment.emplace(name, value);
  std::vector<LaunchRequest> orders;
  for (const Host& host : hosts) {
    const auto begin = options.arguments.begin() + static_cast<std::ptrdiff_t>(order.first);
    order.arguments.assign(begin, begin + static_cast<std::ptrdiff_t>(host.peers));
    if (hosts.size() > 1) order.host = host.name;
    order.torchrun.node_rank = orders.size();
    orders.push_back(order);
    order.first += host.peers;
  }
  LaunchOptions all = connections(hosts, orders);
  all.foreign = options.foreign;
  all.elastic = options.elastic;
  all.stop_deadline = options.stop_deadline + std::chrono::seconds(5);  // the launchers there need theirs
  return launch(all, clock);
}

}  // namespace gossamer
