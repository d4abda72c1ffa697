#include "cli/fabric_check.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <unistd.h>

#include <algorithm>
#include <csignal>
#include <nlohmann/json.hpp>
#include <numeric>
#include <sstream>

#include "base/file.h"
#include "base/interfaces.h"
#include "base/json.h"
#include "base/message.h"
#include "base/version.h"
#include "cli/doctor.h"
#include "cli/doctor.pb.h"
#include "cli/link_tester.h"
#include "cli/trial_round.h"
#include "kernels/buffer.h"
#include "kernels/cuda/cuda.h"
#include "runtime/control/net/addresses.h"
#include "runtime/control/rendezvous/join_query.h"
#include "runtime/group/data_plane/handshake.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/launcher/launch_request.h"
#include "runtime/launcher/stop_signals.h"
#include "runtime/node/nccl.h"
#include "runtime/node/node_group.h"
#include "runtime/session/session.h"
#include "transports/route.h"

namespace gossamer {

NLOHMANN_DEFINE_TYPE_NON_INTRUSIVE(RankReport, host, rail, gpu, route, ports, all_reduce, port_rate)
NLOHMANN_DEFINE_TYPE_NON_INTRUSIVE(LinkReport, from, to, latency, bandwidth, error)
NLOHMANN_DEFINE_TYPE_NON_INTRUSIVE(FabricReport, ranks, links, expected_bandwidth, min_bandwidth,
                                   proven_rounds, problems, notes)

namespace {

using Json = nlohmann::json;
using wire::DoctorCommand;
using wire::DoctorReply;

constexpr std::string_view kDoctorTopic = "doctor";
constexpr double kBurstSeconds = 0.1;

std::string dump_json(const Json& message, int indent = -1) {
  return message.dump(indent, ' ', false, Json::error_handler_t::replace);
}

// Calls into a GPU or network driver have no timeout, so only a signal can end them.
void exit_if_stuck_for(Duration limit) {
  ::signal(SIGALRM, [](int) {
    constexpr std::string_view kText = "gossamer doctor: this rank is stuck in a driver call; check dmesg\n";
    [[maybe_unused]] const auto written = ::write(STDERR_FILENO, kText.data(), kText.size());
    ::_exit(exit_code(Errc::timed_out));
  });
  ::alarm(static_cast<unsigned>(seconds(limit)) + 1);
}

// Returns how long this thread has been runnable without getting a core, or 0 if the kernel does not say.
double cpu_wait_seconds() {
  std::istringstream fields(read_file("/proc/thread-self/schedstat").value_or(""));
  double running_ns = 0;
  double waiting_ns = 0;
  fields >> running_ns >> waiting_ns;
  return waiting_ns * 1e-9;
}

// Returns the plain diagnosis of this host, and what else a bug report needs.
DoctorReply describe_host() {
  const Diagnosis diagnosis = diagnose();
  DoctorReply reply;
  for (const Finding& finding : diagnosis.findings) {
    if (finding.name == "RDMA ports") {
      reply.mutable_ports()->Assign(finding.items.begin(), finding.items.end());
      if (finding.state == Finding::State::found && !finding.remedy.empty()) reply.add_notes(finding.remedy);
    }
    if (finding.only_slows_links)
      reply.add_notes(finding.remedy);
    else if (finding.state == Finding::State::problem)
      reply.add_problems(fmt::format("{}: {}; {}", finding.name, finding.detail, finding.remedy));
  }
  Json host = {{"diagnosis", Json::parse(to_json(diagnosis))},
               {"environment", network_variables(process_environment())}};
  for (const char* file :
       {"/proc/driver/nvidia/version", "/sys/module/nvidia_peermem/version", "/sys/module/mlx5_core/version",
        "/sys/module/efa/version", "/sys/class/dmi/id/product_name", "/etc/os-release"})
    if (const auto text = read_file(file, 1 << 16)) host["files"][file] = *text;
  reply.set_host_report(dump_json(host));
  return reply;
}

// Returns one rank's entry in the file for bug reports.
Json details_as_json(const DoctorReply& details) {
  Json entry = parse_json_object(details.host_report()).value_or(Json::object());
  for (const std::string& problem : details.problems()) entry["problems"].push_back(problem);
  for (const std::string& port : details.ports()) entry["ports"].push_back(port);
  for (const DoctorReply::Adapter& adapter : details.adapters())
    entry["adapters"][adapter.name()] = adapter.rate();
  if (!details.gpu().empty()) entry["gpu"] = details.gpu();
  if (!details.nccl_error().empty()) entry["no_nccl"] = details.nccl_error();
  entry["visible_gpus"] = details.visible_gpus();
  entry["fabric"] = details.fabric();
  entry["route"] = details.route();
  entry["short_of_cpu"] = details.short_of_cpu();
  entry["log"] = details.log();
  return entry;
}

DoctorReply reply_with(const Result<double>& measurement) {
  DoctorReply reply;
  if (measurement)
    reply.set_value(*measurement);
  else
    reply.set_error(measurement.error().message);
  return reply;
}

// Averages a vector over the GPUs of this host, and returns the bus bandwidth as nccl-tests defines it.
Result<double> time_all_reduce(NodePosition position, int device, DeviceStream& stream) {
  constexpr std::size_t kElements = std::size_t{16} << 20;
  constexpr int kAttempts = 4;
  const auto size = static_cast<double>(position.size);
  std::vector<float> values(kElements, static_cast<float>(position.rank));
  GOSSAMER_TRY_ASSIGN(const auto members, NodeMembers::join(std::move(position)));
  GOSSAMER_TRY_ASSIGN(const auto group, make_nccl_group(*members, device));
  Buffer<float> vector(&stream, kElements);
  from_host<float>(&stream, values, vector.span());
  GOSSAMER_TRY(stream.finish());
  const SteadyClock clock;
  Duration shortest = Duration::max();
  for (int attempt = 0; attempt < kAttempts; ++attempt) {
    const Time start = clock.now();
    stream.call([&](void* handle) { return group->average(vector.span(), handle); });
    GOSSAMER_TRY(stream.finish());
    shortest = std::min(shortest, clock.now() - start);
    GOSSAMER_TRY(group->check());
  }
  const OnHost<float> result(&stream, vector.span());
  const bool correct = std::ranges::all_of(
      result.span(), [&](float value) { return std::abs(value - (size - 1) / 2) < 1e-3; });
  GOSSAMER_TRY(members->all_gather(""));  // no process leaves while another one still uses the group
  if (!correct) return fail(Errc::corrupt, "the result is wrong");
  return 2 * (size - 1) / size * sizeof(float) * kElements / seconds(shortest);
}

// Machines from one image may have the same name, and the links within a host are not tested.
void number_equal_host_names(Roster& roster) {
  std::map<std::string, std::map<std::uint64_t, std::size_t>> numbers;  // by name and machine
  for (Roster::Entry& peer : roster.peers.edit()) {
    auto& known = numbers[peer.host];
    const std::size_t number = known.emplace(peer.machine, known.size() + 1).first->second;
    if (number > 1) peer.host += fmt::format("#{}", number);
  }
}

// Whether check_path() has found a closed or blocked port, or a broken MTU.
bool is_path_fault(const Result<>& path) {
  return !path && (path.error().code == Errc::not_found || path.error().code == Errc::unsupported);
}

// Joins the other ranks. If that takes long, one rank of each host looks for the cause.
Result<Roster> join_or_explain(SessionEnv& env, const LaunchInfo& launch, const std::atomic<bool>& stop) {
  constexpr Duration kPatience = std::chrono::seconds(5);
  const bool examines = launch.rank != 0 && launch.local_rank == 0;
  Result<> path = fail(Errc::would_block, "not examined");
  Time next = env.clock->now() + kPatience;
  const auto gives_up = [&] {
    if (examines && !path && env.clock->now() >= next) {
      path = check_path(launch.rendezvous, load_key().value_or(Key()));
      next = env.clock->now() + kPatience;
    }
    return stop || (!path && path.error().code == Errc::unsupported);
  };
  Result<Roster> roster = env.control->join(make_session_handshake(env), gives_up);
  if (roster || stop || !is_path_fault(path)) return roster;
  if (roster.error().code == Errc::interrupted) return Failure(path.error());
  if (roster.error().code == Errc::timed_out) roster.error().message += "; " + path.error().message;
  return roster;
}

// Executes the commands of rank 0.
class FabricAgent {
 public:
  FabricAgent(const SessionOptions& options, SessionEnv env, Roster roster, std::string log_file,
              const std::atomic<bool>& stop)
      : options_(options),
        env_(std::move(env)),
        roster_(std::move(roster)),
        log_file_(std::move(log_file)),
        stop_(stop) {}

  const Roster& roster() const { return roster_; }
  bool stopped() const { return stop_; }

  // On ranks other than 0. Returns the exit code of rank 0, once that has finished.
  Result<int> follow() {
    for (;;) {
      GOSSAMER_TRY_ASSIGN(const std::vector<DoctorCommand> commands, receive_commands());
      // The launcher may be stopping this rank because another one has already exited with the verdict.
      for (const DoctorCommand& command : commands)
        if (command.action() == DoctorCommand::LEAVE) return leave_with(command.exit_code());
      if (stop_) return fail(Errc::interrupted, "asked to stop");
      if (commands.empty())
        return fail(Errc::peer_gone, fmt::format("lost contact with rank 0 on {}", roster_.peers[0].host));
      for (const DoctorCommand& command : commands) send(0, execute(command));
    }
  }

  // On rank 0. Runs one command per rank and returns the replies. That of a lost rank is empty.
  std::vector<DoctorReply> run_step(const std::vector<DoctorCommand>& commands) {
    std::vector<DoctorReply> replies(commands.size());
    if (stop_) return replies;
    std::set<PeerId> pending;
    for (PeerId rank = 1; rank < commands.size(); ++rank) {
      if (lost_.contains(rank)) continue;
      pending.insert(rank);
      send(rank, commands[rank]);
    }
    replies[0] = execute(commands[0]);
    const auto complete = [&] {
      for (const Message& message : env_.control->receive()) {
        if (message.topic != kDoctorTopic || pending.erase(message.from) == 0) continue;
        if (const auto reply = parse_message<DoctorReply>(message.bytes))
          replies[message.from] = *reply;
        else
          lost_.emplace(message.from, "sent a malformed reply");
      }
      for (const Death& death : env_.control->deaths()) {
        lost_.emplace(death.rank, "exited");
        pending.erase(death.rank);
      }
      return pending.empty();
    };
    wait(complete, step_timeout());
    if (stop_) return replies;
    for (const PeerId rank : pending)
      lost_.emplace(rank, fmt::format("did not reply within {:g} s", seconds(step_timeout())));
    return replies;
  }

  // The ranks that stopped replying, and how.
  const std::map<PeerId, std::string>& lost() const { return lost_; }

  // On rank 0. Makes all ranks exit with `code`, and returns it.
  int finish(int code) {
    DoctorCommand leave;
    leave.set_action(DoctorCommand::LEAVE);
    leave.set_exit_code(code);
    for (PeerId rank = 1; rank < roster_.peers.size(); ++rank) send(rank, leave);
    return leave_with(code);
  }

 private:
  // Waits for commands from rank 0. Returns none if that is lost, or if this rank is asked to stop.
  Result<std::vector<DoctorCommand>> receive_commands() {
    std::vector<Message> messages;
    bool lost = false;
    const auto has_command = [&] {
      for (const Death& death : env_.control->deaths())
        if (death.rank == 0) lost = true;
      messages = env_.control->receive();
      std::erase_if(messages, [](const Message& message) { return message.topic != kDoctorTopic; });
      return lost || !messages.empty() || !env_.control->membership_status();
    };
    wait(has_command, 2 * step_timeout());
    std::vector<DoctorCommand> commands;
    for (const Message& message : messages) {
      const auto command = parse_message<DoctorCommand>(message.bytes);
      if (!command || !is_valid(*command))
        return fail(Errc::corrupt, "rank 0 sent a malformed command; run the same build on all hosts");
      commands.push_back(*command);
    }
    return commands;
  }

  int leave_with(int code) {
    // One line for each host that does not show the report.
    if (code != 0 && roster_.self != 0 && is_first_on_host())
      fmt::print(stderr, "gossamer: the check has failed; see the report of rank 0 on {}\n",
                 roster_.peers[0].host);
    // Times out if a link is broken, which has been reported.
    (void)env_.control->leave(std::chrono::seconds(3)).has_value();
    return code;
  }

  bool is_first_on_host() const {
    const std::string& host = roster_.peers[roster_.self].host;
    return std::ranges::find(roster_.peers, host, &Roster::Entry::host)->rank == roster_.self;
  }

  Duration step_timeout() const {
    return options_.exchange.timeouts.join + options_.exchange.timeouts.heartbeat;
  }

  void wait(const std::function<bool()>& done, Duration timeout) {
    exit_if_stuck_for(timeout + step_timeout());
    tester_.serve([&] { return done() || stop_; }, env_.clock->now() + timeout, env_.control->wake_fd());
  }

  // A message that cannot be sent shows up as a missing reply.
  void send(PeerId to, const google::protobuf::MessageLite& message) {
    (void)env_.control->send(to, kDoctorTopic, message.SerializeAsString()).has_value();
  }

  bool is_valid(const DoctorCommand& command) const {
    if (command.action() == DoctorCommand::ALL_REDUCE)
      return options_.device && command.group_rank() < command.group_size();
    const std::size_t ranks = roster_.peers.size();
    return DoctorCommand::Action_IsValid(command.action()) && command.to() < ranks && command.from() < ranks;
  }

  DoctorReply execute(const DoctorCommand& command) {
    // Longer than rank 0 waits, so that it reports this rank before a launcher stops the job.
    exit_if_stuck_for(2 * step_timeout());
    switch (command.action()) {
      case DoctorCommand::DESCRIBE: return describe_rank();
      case DoctorCommand::LATENCY:
      case DoctorCommand::GOSSIP:
      case DoctorCommand::BANDWIDTH: return reply_with(test_link(command));
      case DoctorCommand::EXPLAIN: return explain_link(command.to());
      case DoctorCommand::ALL_REDUCE: return reply_with(test_all_reduce(command));
      case DoctorCommand::SUMMARIZE: return summarize();
      default: return {};
    }
  }

  DoctorReply describe_rank() {
    DoctorReply reply;
    if (is_first_on_host()) reply = describe_host();
    if (const auto reached = check_connectivity(env_, roster_, options_.log); !reached)
      reply.add_problems(reached.error().message);
    if (!options_.device) return reply;
    if (const auto gpu = cuda::PrimaryContext::open(*options_.device)) reply.set_gpu(gpu->pci_bus_id());
    if (const Result<> round = run_local_trial_round(*env_.stream); !round) {
      reply.set_has_broken_gpu(true);
      reply.add_problems(fmt::format("GPU {} cannot run the kernels: {}; {}", reply.gpu(),
                                     round.error().message, kBrokenGpuRemedy));
    }
    reply.set_visible_gpus(cuda_devices().value_or(std::vector<CudaDevice>()).size());
    if (const auto library = nccl::load(); !library) reply.set_nccl_error(library.error().message);
    return reply;
  }

  Result<double> test_link(const DoctorCommand& command) {
    std::optional<PeerId> to;
    std::optional<PeerId> from;
    if (command.has_to()) to = command.to();
    if (command.has_from()) from = command.from();
    GOSSAMER_TRY(tester_.connect(to, from));
    if (!to) return 0;
    if (command.action() == DoctorCommand::LATENCY) return tester_.latency(*to);
    if (command.action() == DoctorCommand::GOSSIP) return tester_.gossip(*to).transform([] { return 1.0; });
    const Time start = env_.clock->now();
    const double waited = cpu_wait_seconds();
    const Result<double> bandwidth =
        tester_.bandwidth(*to, command.latency(), command.burst_length(), command.estimate());
    cpu_wait_s_ += cpu_wait_seconds() - waited;
    sending_s_ += seconds(env_.clock->now() - start);
    return bandwidth;
  }

  Result<double> test_all_reduce(const DoctorCommand& command) {
    // The prefix keeps rank 0 from naming the socket of another program on this host.
    const NodePosition position{.name = "gossamer doctor " + command.group_name(),
                                .rank = command.group_rank(),
                                .size = command.group_size(),
                                .timeout = options_.exchange.timeouts.heartbeat};
    return catch_out_of_memory([&] {
      return time_all_reduce(position, *options_.device, static_cast<DeviceStream&>(*env_.stream));
    });
  }

  DoctorReply explain_link(PeerId to) const {
    const Roster::Entry& peer = roster_.peers.at(to);
    const Result<> path =
        check_path(control::format_host_port(peer.address, peer.control_port), load_key().value_or(Key()));
    DoctorReply reply;
    if (is_path_fault(path)) reply.set_error(path.error().message);
    return reply;
  }

  // Says why this rank makes less use of its RDMA devices than the settings imply, or returns "".
  std::string find_rdma_problem() const {
    const TransportOptions& transport = options_.exchange.transport;
    const auto is_remote = [&](const Roster::Entry& peer) {
      return peer.host != roster_.peers[roster_.self].host;
    };
    const bool expects_rdma = !rdma_devices().empty() && transport.backend != "tcp" &&
                              std::ranges::any_of(roster_.peers, is_remote);
    if (!expects_rdma) return "";
    if (const std::string cause = env_.fabric->tcp_fallback_cause(); !cause.empty())
      return "uses TCP although it has RDMA devices: " + cause;
    if (!options_.device || transport.gpu_memory != "auto") return "";
    std::string problem;
    for (const FabricRoute& route : env_.fabric->routes())
      if (!route.direct)
        problem = fmt::format("no GPUDirect RDMA: {}; to accept that, set transport.gpu_memory to staged",
                              route.staging_cause);
    return problem;
  }

  DoctorReply summarize() const {
    const Fabric& fabric = *env_.fabric;
    const std::string description = fabric.description();
    DoctorReply reply;
    reply.set_fabric(description);
    reply.set_log(read_file(log_file_).value_or(""));
    reply.set_short_of_cpu(cpu_wait_s_ > 0.1 * sending_s_);
    if (const std::string problem = find_rdma_problem(); !problem.empty()) reply.add_problems(problem);
    for (const auto& [sender, error] : tester_.mixing_errors())
      reply.add_problems(fmt::format(
          "rank {} cannot mix the model of rank {}: {}; {}", roster_.self, sender, error.message,
          options_.device ? "check its GPU, or try transport.gpu_memory: staged" : "check its memory"));
    std::vector<std::string> routes;
    std::set<std::string> adapters;
    for (const FabricRoute& route : fabric.routes()) {
      routes.push_back(describe(route));
      adapters.insert(route.adapters.begin(), route.adapters.end());
    }
    for (const std::string& name : adapters) {
      DoctorReply::Adapter& adapter = *reply.add_adapters();
      adapter.set_name(name);
      adapter.set_rate(adapter_rate(name));
    }
    if (routes.empty()) routes.push_back(description.substr(0, description.find("; ")));
    reply.set_route(fmt::format("{}", fmt::join(routes, "; ")));
    return reply;
  }

  const SessionOptions& options_;
  const SessionEnv env_;
  const Roster roster_;
  const std::string log_file_;
  const std::atomic<bool>& stop_;
  LinkTester tester_{env_, roster_, options_.exchange};
  std::map<PeerId, std::string> lost_;
  double sending_s_ = 0;   // the duration of all bandwidth tests
  double cpu_wait_s_ = 0;  // the part of it in which this thread waited for a core
};

// Runs on rank 0 and decides what the agents do.
class FabricCheck {
 public:
  FabricCheck(FabricAgent& agent, double min_bandwidth) : agent_(agent) {
    report_.min_bandwidth = min_bandwidth;
    for (const Roster::Entry& peer : agent.roster().peers) report_.ranks.push_back({.host = peer.host});
    assign_rails(report_.ranks);
  }

  FabricResult run(const std::vector<std::pair<PeerId, PeerId>>& required) {
    details_.resize(report_.ranks.size());
    ask_all(DoctorCommand::DESCRIBE);
    note_blocked_ports();
    add_notes_of_hosts();
    report_.links = plan_links(report_.ranks, required);
    test_links();
    explain_broken_links();
    test_all_reduces();
    ask_all(DoctorCommand::SUMMARIZE);
    copy_details_to_report();
    share_port_rates();
    report_incomplete_check();
    note_busy_hosts();
    add_problems(report_);
    return to_result(report_, details_);
  }

  static FabricResult to_result(const FabricReport& report, const std::vector<DoctorReply>& details) {
    Json all = report;
    all["version"] = gossamer_version();
    for (const DoctorReply& rank : details) all["details"].push_back(details_as_json(rank));
    return {report, dump_json(all)};
  }

 private:
  std::vector<DoctorCommand> to_all(DoctorCommand::Action action) const {
    DoctorCommand command;
    command.set_action(action);
    return std::vector<DoctorCommand>(report_.ranks.size(), command);
  }

  // The ranks of a host often find the same problem.
  void add_problem(const std::string& problem) {
    if (known_problems_.insert(problem).second) report_.problems.push_back(problem);
  }

  // The link tests pass for such a host, because it opens the connections itself.
  void note_blocked_ports() {
    std::set<std::string> hosts;
    for (const Roster::Entry& peer : agent_.roster().peers)
      if (peer.outbound_only && hosts.insert(peer.host).second)
        report_.notes.push_back(
            fmt::format("port {} of {} ({}) is blocked, so that host reaches only those with an open port",
                        peer.control_port, peer.address, peer.host));
  }

  void add_notes_of_hosts() {
    std::map<std::string, std::vector<std::string>> notes;  // the hosts to which each one applies
    for (PeerId rank = 0; rank < details_.size(); ++rank)
      for (const std::string& note : details_[rank].notes()) notes[note].push_back(report_.ranks[rank].host);
    for (const auto& [note, hosts] : notes)
      report_.notes.push_back(fmt::format("{}: {}", fmt::join(hosts, ", "), note));
  }

  // Each rank examines one of its broken links, which bounds the time.
  void explain_broken_links() {
    std::vector<DoctorCommand> commands = to_all(DoctorCommand::NOTHING);
    for (const LinkReport& link : report_.links) {
      if (link.error.empty()) continue;
      commands[link.from].set_action(DoctorCommand::EXPLAIN);
      commands[link.from].set_to(link.to);
    }
    const std::vector<DoctorReply> replies = agent_.run_step(commands);
    for (PeerId rank = 0; rank < replies.size(); ++rank)
      if (const std::string cause = replies[rank].error(); !cause.empty())
        report_.notes.push_back(fmt::format("from {}, {}", report_.ranks[rank].host, cause));
  }

  void ask_all(DoctorCommand::Action action) {
    const std::vector<DoctorReply> replies = agent_.run_step(to_all(action));
    for (PeerId rank = 0; rank < replies.size(); ++rank) {
      details_[rank].MergeFrom(replies[rank]);
      for (const std::string& problem : replies[rank].problems())
        add_problem(report_.ranks[rank].host + ": " + problem);
    }
  }

  void copy_details_to_report() {
    for (PeerId i = 0; i < details_.size(); ++i) {
      RankReport& rank = report_.ranks[i];
      const DoctorReply& details = details_[i];
      rank.gpu = details.gpu();
      rank.route = details.route().empty() ? "-" : details.route();
      rank.ports.assign(details.ports().begin(), details.ports().end());
    }
  }

  void report_incomplete_check() {
    for (const auto& [rank, how] : agent_.lost())
      add_problem(fmt::format("broken node: rank {} on {} {}; see its output and dmesg", rank,
                              report_.ranks[rank].host, how));
    if (agent_.stopped()) add_problem("the check was stopped by a signal before it had finished");
    if (report_.ranks.size() == 1)
      add_problem(
          "no link was tested, because there is only one rank; start several with srun, mpirun or --hosts, "
          "or omit --fabric to check only this host");
  }

  void note_busy_hosts() {
    std::set<std::string> busy;
    for (PeerId i = 0; i < report_.ranks.size(); ++i)
      if (details_[i].short_of_cpu()) busy.insert(report_.ranks[i].host);
    if (!busy.empty())
      report_.notes.push_back(
          fmt::format("{}: the ranks had to wait for a CPU core, which makes links appear slow; repeat the "
                      "check on idle hosts, with a core per rank",
                      fmt::join(busy, ", ")));
  }

  // Divides the rate of each adapter among the ranks that use it.
  void share_port_rates() {
    std::map<std::pair<std::string, std::string>, double> users;  // by host and adapter
    for (PeerId i = 0; i < details_.size(); ++i)
      for (const DoctorReply::Adapter& adapter : details_[i].adapters())
        ++users[{report_.ranks[i].host, adapter.name()}];
    for (PeerId i = 0; i < details_.size(); ++i)
      for (const DoctorReply::Adapter& adapter : details_[i].adapters())
        report_.ranks[i].port_rate += adapter.rate() / users[{report_.ranks[i].host, adapter.name()}];
  }

  // Returns the results by link, which are 0 if the test failed. `length` is that of a burst, in seconds.
  std::map<std::size_t, double> measure(DoctorCommand::Action action,
                                        std::vector<std::vector<std::size_t>> steps, double length = 0) {
    std::map<std::size_t, double> results;
    for (std::vector<std::size_t>& step : steps) {
      // A transfer needs both directions, so a second timeout would add nothing.
      std::erase_if(step, [&](std::size_t index) {
        LinkReport& link = report_.links[index];
        if (const auto known = broken_.find(std::minmax(link.from, link.to)); known != broken_.end())
          link.error = known->second;
        return !link.error.empty() || is_lost(link);
      });
      std::vector<DoctorCommand> commands = to_all(action);
      for (const std::size_t index : step) {
        const LinkReport& link = report_.links[index];
        DoctorCommand& sender = commands[link.from];
        sender.set_to(link.to);
        sender.set_latency(link.latency);
        sender.set_burst_length(length);
        sender.set_estimate(link.bandwidth);
        commands[link.to].set_from(link.from);
      }
      const std::vector<DoctorReply> replies = agent_.run_step(commands);
      for (const std::size_t index : step) {
        LinkReport& link = report_.links[index];
        results[index] = replies[link.from].value();
        link.error = replies[link.from].error();
        if (!link.error.empty()) broken_.emplace(std::minmax(link.from, link.to), link.error);
      }
    }
    return results;
  }

  bool is_lost(const LinkReport& link) const {
    return agent_.lost().contains(link.from) || agent_.lost().contains(link.to);
  }

  void test_links() {
    std::vector<LinkReport>& links = report_.links;
    std::vector<std::size_t> all(links.size());
    std::iota(all.begin(), all.end(), std::size_t{0});
    const auto steps = schedule_links(links, all);
    for (const auto& [index, latency] : measure(DoctorCommand::LATENCY, steps))
      links[index].latency = latency;
    for (const auto& [index, rate] : measure(DoctorCommand::BANDWIDTH, steps, kBurstSeconds))
      links[index].bandwidth = rate;
    report_.expected_bandwidth = typical_bandwidth(links);
    for (const double length : {0.25, 0.5, 1.0}) retest_slow_links(length);
    test_gossip_rounds();
    std::erase_if(links, [&](const LinkReport& link) { return is_lost(link); });
  }

  // The links of a GPU whose kernels fail are left out, because they would wrongly be reported as broken.
  void test_gossip_rounds() {
    const std::vector<LinkReport>& links = report_.links;
    std::vector<std::size_t> selected;
    for (std::size_t i = 0; i < links.size(); ++i)
      if (!details_[links[i].from].has_broken_gpu() && !details_[links[i].to].has_broken_gpu())
        selected.push_back(i);
    for (const auto& [index, is_correct] : measure(DoctorCommand::GOSSIP, schedule_links(links, selected)))
      if (is_correct > 0) ++report_.proven_rounds;
  }

  // A link may have been slow only because it shared an adapter, a switch or a core with other tests, or
  // because a rank was descheduled. It is therefore tested alone, with longer bursts, and keeps its best
  // result.
  void retest_slow_links(double length) {
    constexpr double kStepsAtFullLength = 16;  // bounds the time that a slow node with many links takes
    std::vector<LinkReport>& links = report_.links;
    std::vector<std::size_t> slow;
    for (std::size_t i = 0; i < links.size(); ++i)
      if (is_slow(links[i], report_) && !is_lost(links[i])) slow.push_back(i);
    if (slow.empty()) return;
    const auto steps = schedule_alone(report_, slow);
    length *= std::min(1.0, kStepsAtFullLength / static_cast<double>(steps.size()));
    length = std::max(length, kBurstSeconds);
    // If ranks share an adapter, every link is faster alone. A typical link shows by how much.
    double gain = 1;
    if (report_.min_bandwidth == 0) {
      const auto found = std::ranges::find(links, report_.expected_bandwidth, &LinkReport::bandwidth);
      const auto typical = static_cast<std::size_t>(found - links.begin());
      const double rate_alone = measure(DoctorCommand::BANDWIDTH, {{typical}}, length)[typical];
      gain = std::max(gain, rate_alone / report_.expected_bandwidth);
    }
    for (const auto& [index, rate] : measure(DoctorCommand::BANDWIDTH, steps, length))
      links[index].bandwidth = std::max(links[index].bandwidth, rate / gain);
  }

  // Returns why NCCL cannot be tested on these ranks of one host, or an empty string.
  std::string all_reduce_obstacle(const std::vector<PeerId>& ranks) const {
    std::set<std::string> gpus;
    for (const PeerId rank : ranks) {
      const DoctorReply& details = details_[rank];
      if (!details.nccl_error().empty()) return details.nccl_error();
      if (details.gpu().empty() || details.has_broken_gpu() || agent_.lost().contains(rank) ||
          !gpus.insert(details.gpu()).second)
        return "it needs one working rank per GPU";
    }
    return "";
  }

  // Returns the command of each rank, and adds a note about the hosts that cannot be tested completely.
  // `hosts` has the ranks of each host.
  std::vector<DoctorCommand> plan_all_reduces(const std::map<std::string, std::vector<PeerId>>& hosts) {
    std::map<std::string, std::vector<std::string>> notes;  // the hosts to which each one applies
    std::vector<DoctorCommand> commands = to_all(DoctorCommand::NOTHING);
    for (const auto& [host, ranks] : hosts) {
      const std::size_t gpus = details_[ranks[0]].visible_gpus();
      if (gpus > ranks.size()) notes["some GPUs were not tested; start one rank per GPU"].push_back(host);
      if (gpus == 0 || ranks.size() == 1) continue;
      if (const std::string obstacle = all_reduce_obstacle(ranks); !obstacle.empty()) {
        notes["NCCL was not tested: " + obstacle].push_back(host);
        continue;
      }
      const std::string name = fmt::format("{} {}", ranks[0], agent_.roster().peers[ranks[0]].pid);
      for (std::size_t i = 0; i < ranks.size(); ++i) {
        DoctorCommand& command = commands[ranks[i]];
        command.set_action(DoctorCommand::ALL_REDUCE);
        command.set_group_name(name);
        command.set_group_rank(static_cast<std::uint32_t>(i));
        command.set_group_size(static_cast<std::uint32_t>(ranks.size()));
      }
    }
    for (const auto& [note, affected] : notes)
      report_.notes.push_back(fmt::format("{}: {}", fmt::join(affected, ", "), note));
    return commands;
  }

  void test_all_reduces() {
    std::map<std::string, std::vector<PeerId>> hosts;
    for (PeerId rank = 0; rank < report_.ranks.size(); ++rank)
      hosts[report_.ranks[rank].host].push_back(rank);
    const std::vector<DoctorReply> replies = agent_.run_step(plan_all_reduces(hosts));
    for (const auto& [host, ranks] : hosts) {
      report_.ranks[ranks[0]].all_reduce = replies[ranks[0]].value();
      for (const PeerId rank : ranks)
        if (const std::string error = replies[rank].error(); !error.empty())
          add_problem(fmt::format(
              "broken node: the NCCL all-reduce on {} failed: {}; repeat with NCCL_DEBUG=INFO", host, error));
    }
  }

  FabricAgent& agent_;
  FabricReport report_;
  std::vector<DoctorReply> details_;  // by rank
  std::set<std::string> known_problems_;
  std::map<std::pair<PeerId, PeerId>, std::string> broken_;  // errors by lower and higher rank
};

// Without the other ranks, rank 0 can report only on its own host.
FabricResult describe_failure_to_join(const Error& error, const std::string& log_file) {
  DoctorReply host = describe_host();
  host.set_log(read_file(log_file).value_or(""));
  FabricReport report{.problems = {"the ranks cannot join: " + error.message}};
  for (const std::string& problem : host.problems())
    report.problems.push_back(control::machine_name() + ": " + problem);
  return FabricCheck::to_result(report, {host});
}

}  // namespace

Result<int> check_fabric(const LaunchInfo& launch, const ExchangeOptions& exchange,
                         const std::vector<std::pair<PeerId, PeerId>>& required, double min_bandwidth,
                         const std::function<int(FabricResult)>& publish) {
  const StopSignals signals;  // a launcher stops all ranks if one fails, but rank 0 must still report it
  GOSSAMER_TRY_ASSIGN(const LogLevel level, log_level(process_environment()));
  GOSSAMER_TRY_ASSIGN(const FileInMemory log_file, FileInMemory::make(""));
  Log log(fmt::format("peer {}", launch.rank), level);
  log.add_file_sink(log_file.path());
  SessionOptions options = session_options_for(launch);
  options.exchange = exchange;
  options.log = &log;
  options.device = gpu_of(launch.local_rank_known ? launch.local_rank : launch.rank);
  // With heartbeats, both ends of a broken link would declare each other dead. Rank 0 has its own deadlines.
  SessionOptions patient = options;
  patient.exchange.timeouts.heartbeat = std::chrono::hours(24);

  const auto join = [&]() -> Result<std::unique_ptr<FabricAgent>> {
    exit_if_stuck_for(3 * exchange.timeouts.rendezvous() + std::chrono::minutes(1));
    GOSSAMER_TRY_ASSIGN(SessionEnv env, open_session_env(patient, Layout::flat(std::size_t{4} << 20)));
    GOSSAMER_TRY_ASSIGN(Roster roster, join_or_explain(env, launch, signals.stop()));
    GOSSAMER_TRY(select_fabric(env, roster, &log));
    number_equal_host_names(roster);
    return std::make_unique<FabricAgent>(options, std::move(env), std::move(roster), log_file.path(),
                                         signals.stop());
  };
  const auto agent = join();
  if (!agent && launch.rank != 0) return Failure(agent.error());
  if (!agent) return publish(describe_failure_to_join(agent.error(), log_file.path()));
  if (launch.rank != 0) return (*agent)->follow();
  FabricCheck check(**agent, min_bandwidth);
  const int code = publish(check.run(required));
  return (*agent)->finish(code);
}

}  // namespace gossamer
