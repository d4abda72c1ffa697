// `gossamer doctor --hosts`.
#include <fmt/format.h>

#include <ctime>
#include <nlohmann/json.hpp>

#include "cli/command_line.h"
#include "cli/doctor.h"
#include "runtime/launcher/exit_code.h"
#include "cli/hosts.h"
#include "runtime/config/run_config.h"
#include "runtime/control/addresses.h"
#include "runtime/control/control.h"
#include "runtime/control/key.h"
#include "runtime/control/preflight.h"
#include "runtime/report/table.h"
#include "base/interfaces.h"

namespace gossamer {
namespace {

using Json = nlohmann::json;

std::string interface_of(const std::string& address) {
  for (const NetworkAddress& each : network_addresses())
    if (each.text == address) return fmt::format("{} ({})", address, each.interface);
  return address;
}

// What the host itself finds wrong.
std::vector<std::string> problems_of(const LaunchRequest& order) {
  std::vector<std::string> problems;
  const Diagnosis diagnosis = diagnose();
  const auto rdma = std::ranges::find(diagnosis.findings, "RDMA devices", &Finding::name);
  for (const Finding& finding : diagnosis.findings)
    if (finding.state == Finding::State::problem ||
        (finding.name == "memlock" && finding.state != Finding::State::found && !rdma->items.empty()))
      problems.push_back(fmt::format("{}: {}; {}", finding.name, finding.detail, finding.remedy));
  if (const auto good = check_interface(order.data_network); !good) problems.push_back(good.error().message);
  return problems;
}

// What concerns only other launchers than `gossamer run --hosts`, which passes the key on.
std::string note_of(const LaunchRequest& order) {
  if (order.key.empty()) return "";
  ::setenv("GOSSAMER_KEY_FILE", order.key_file.c_str(), 1);  // and no other
  const auto key = load_key();
  if (key && key->secret == order.key) return "";
  return fmt::format("{}; `gossamer run --hosts` passes the key on, other ways to start need a copy of {}",
                     key ? order.key_file + " is another key than here" : key.error().message,
                     order.key_file);
}

}  // namespace

std::string examine_host(const LaunchRequest& order, std::string control, std::uint16_t port) {
  if (control.empty()) control = source_address_for(order.host);  // where a run on these hosts would meet
  if (control.empty() || !loopback_host(control + ":1").empty())
    control = advertised_address("").value_or("127.0.0.1");
  const Finding rdma = find_rdma();
  std::string data = host_of(order.data_network);
  // As Session::join() chooses.  The library chooses among RDMA devices, so the control plane's network
  // stands for them.
  if (order.data_network.empty()) data = rdma.items.empty() ? fastest_interface(control) : control;
  for (const NetworkAddress& each : network_addresses())
    if (each.interface == data && !each.link_local) data = each.text;
  std::vector<std::string> addresses = {control};
  if (!data.empty() && data != control) addresses.push_back(data);
  const Json answer = {
      {"control", interface_of(control)},
      {"data", data.empty() ? order.data_network : interface_of(data)},
      {"devices", rdma.items.empty() ? "none" : fmt::format("{}", fmt::join(rdma.items, " "))},
      {"addresses", addresses},
      {"port", port},
      {"time", static_cast<double>(std::time(nullptr))},
      {"problems", problems_of(order)},
      {"note", note_of(order)}};
  return answer.dump(-1, ' ', false, Json::error_handler_t::replace);
}

Result<std::string> reach_hosts(const LaunchRequest& order) {
  const std::vector<Destination>& own = order.addresses[order.self];
  GOSSAMER_TRY_ASSIGN(const ProbeListener probe_listener, ProbeListener::open("", own.front().port));
  std::vector<Destination> others;
  for (std::size_t i = 0; i < order.addresses.size(); ++i)
    if (i != order.self) others.insert(others.end(), order.addresses[i].begin(), order.addresses[i].end());
  const std::vector<std::string> problems = unreachable(others, "");
  probe_listener.wait_for((order.addresses.size() - 1) * own.size(), kReachTimeout);
  return Json(problems).dump(-1, ' ', false, Json::error_handler_t::replace);
}

int examine_hosts(const std::string& text, const std::vector<std::pair<std::string, std::string>>& settings) {
  std::optional<std::size_t> peers;
  auto hosts = parse_hosts(text, &peers);
  if (!hosts) return reject("gossamer doctor", hosts.error());
  share_peers(*hosts, hosts->size());  // merges repeated names
  Overrides overrides{.sets = {{"trainer.task", "quadratic"}}};  // needs no data
  overrides.sets.insert(overrides.sets.end(), settings.begin(), settings.end());
  const auto run = parse_run_config("", "", overrides);
  if (!run) return reject("gossamer doctor", run.error());
  const auto key = load_or_create_key();

  std::vector<std::string> problems, notes;
  if (!key) problems.push_back(key.error().message);
  LaunchRequest order{.what = LaunchRequest::What::examine,
              .network = run->control_interface,
              .data_network = run->transport.interface};
  if (key) order.key = key->secret, order.key_file = key->file;
  const double before = static_cast<double>(std::time(nullptr));
  const auto answers = ask_hosts(*hosts, order);
  if (const auto& first = answers.front(); !first && first.error().code == Errc::interrupted)
    return reject("gossamer doctor", first.error());
  const double after = static_cast<double>(std::time(nullptr));

  std::vector<std::vector<std::string>> rows;
  std::vector<Host> there;
  order.what = LaunchRequest::What::reach;
  for (std::size_t i = 0; i < hosts->size(); ++i) {
    const std::string& name = (*hosts)[i].name;
    const Json answer = answers[i] ? Json::parse(*answers[i], nullptr, false) : Json();
    if (!answer.is_object()) {
      problems.push_back(answers[i] ? fmt::format("{} has answered: {}", name, *answers[i])
                                    : answers[i].error().message);
      continue;
    }
    rows.push_back({name, answer["control"], answer["data"], answer["devices"]});
    there.push_back((*hosts)[i]);
    std::vector<Destination>& destinations = order.addresses.emplace_back();
    for (const std::string address : answer["addresses"])
      destinations.push_back({name, address, answer["port"]});
    for (const std::string problem : answer["problems"]) problems.push_back(name + ": " + problem);
    if (const std::string note = answer["note"]; !note.empty()) notes.push_back(name + ": " + note);
    const double time = answer["time"], skew = time < before ? time - before : std::max(0.0, time - after);
    if (std::string problem = check_clock_skew(name, from_seconds(skew)); !problem.empty())
      problems.push_back(std::move(problem));
  }
  if (there.size() > 1) {
    const auto reached = ask_hosts(there, order);
    for (std::size_t i = 0; i < there.size(); ++i) {
      const Json answer = reached[i] ? Json::parse(*reached[i], nullptr, false) : Json();
      if (!answer.is_array()) problems.push_back(reached[i] ? *reached[i] : reached[i].error().message);
      for (const auto& problem : answer) problems.push_back(there[i].name + " " + problem.get<std::string>());
    }
  }
  if (!rows.empty()) fmt::print("{}\n", text_table({"host", "control", "data", "RDMA devices"}, rows));
  for (const auto& lines : {problems, notes})
    for (const std::string& line : lines) fmt::print("{}\n", line);
  if (problems.empty())
    fmt::print("Ready: a run on {} can start.\n", there.size() == 1 ? "this host" : "these hosts");
  return problems.empty() ? 0 : exit_code(Errc::unsupported);
}

}  // namespace gossamer
