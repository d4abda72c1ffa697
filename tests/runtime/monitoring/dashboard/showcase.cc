// Serves the dashboard with synthetic data, for previewing changes to the page:
//
//   build/release/tests/monitoring/showcase PORT FAMILY PEERS [training|stalled|ended|failed]
//
// Then open the URL that it logs in a browser. Stop it with Ctrl-C.
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <string>
#include <thread>

#include "base/log.h"
#include "base/random.h"
#include "runtime/monitoring/dashboard/watch.h"
#include "topologies/topology_spec.h"

using namespace gossamer;

namespace {

constexpr std::uint64_t kSteps = 2000;
constexpr double kStep = 0.4;  // seconds

double noise(std::uint64_t a, std::uint64_t b) {
  return static_cast<double>(mix_seed(a, b) % 1000) / 1000 - 0.5;
}

double loss_at(double step) { return 0.08 + 2.2 * std::exp(-step / 220); }

StatusReport status_report_of(const Topology& topology, PeerId peer, double seconds, bool stalled) {
  const double step = seconds / kStep;
  const auto whole = static_cast<std::uint64_t>(step);
  const PeerId slow = static_cast<PeerId>(topology.peer_count() / 3);
  StatusReport status_report{.step = whole,
                             .round = whole,
                             .seconds = seconds,
                             .loss = loss_at(step) * (1 + 0.2 * noise(peer, whole))};
  status_report.wait_s = seconds * (peer == slow ? 0.02 : 0.12 + 0.1 * noise(peer, 7));
  status_report.steps = kSteps;
  status_report.step_s = kStep;
  status_report.left_s = kStep * kSteps - seconds;
  status_report.waiting_share = status_report.wait_s / seconds;
  for (Round round = whole < topology.period() ? 0 : whole - topology.period(); round <= whole; ++round) {
    const Neighbourhood edges = topology.at(round, peer);
    for (const Edge& edge : edges.out)
      status_report.sent_to[edge.peer] = whole * 30'000 * (topology.period() > 1 ? 1 : 2);
    for (const Edge& edge : edges.in) status_report.staleness[edge.peer] = whole - round;
    status_report.bytes_sent = 60'000 * whole * edges.out.size();
  }
  status_report.bytes_received = status_report.bytes_sent;
  if (!stalled || peer == slow) return status_report;
  status_report.waiting_s = 8;
  const Neighbourhood edges = topology.at(whole, peer);
  const auto distance = [&](const Edge& edge) {
    const std::size_t n = topology.peer_count(), offset = (edge.peer + n - slow) % n;
    return edge.peer == n * 5 / 8 ? n : std::min(offset, n - offset);  // skip the dead peer
  };
  if (!edges.in.empty()) status_report.waiting_for = {std::ranges::min(edges.in, {}, distance).peer};
  if (!status_report.waiting_for.empty() && status_report.waiting_for.front() == slow)
    status_report.staleness[slow] = 9;
  return status_report;
}

}  // namespace

int main(int argc, char** argv) {
  if (argc < 4) return fmt::print(stderr, "showcase PORT FAMILY PEERS [training|stalled|ended|failed]\n"), 2;
  const std::string scene = argc > 4 ? argv[4] : "training";
  const TopologySpec spec = family_spec(argv[2], static_cast<std::size_t>(std::atoi(argv[3])));
  const auto topology = make_topology(spec);
  if (!topology) return fmt::print(stderr, "{}\n", topology.error().message), 2;
  RunInfo info{.name = "digits-choco",
               .algorithm = "choco-sgd",
               .codec = "qsgd, 4 bits",
               .transport = "ucx",
               .topology = topology->get(),
               .parameters = 17226,
               .steps = kSteps,
               .epochs = 30,
               .out = "",
               .stall = std::chrono::seconds(5)};
  for (std::size_t peer = 0; peer < spec.peers; ++peer) {
    info.hosts.push_back(fmt::format("n{}", peer * 4 / spec.peers + 1));
    info.present.push_back(true);
  }
  Log log("showcase");
  const auto observers = dashboard_observers(argv[1], log)(info);
  if (observers.empty()) return 1;
  RunObserver& page = *observers.front();
  const std::uint64_t until = scene == "ended" ? kSteps : 1130;
  for (std::uint64_t step = 20; step <= until; step += 20) {
    const auto at = static_cast<double>(step);
    const double loss = loss_at(at) * (1 + 0.06 * noise(step, 1));
    page.interval({.step = step,
                   .loss = loss,
                   .min_loss = loss * 0.85,
                   .max_loss = loss * 1.2,
                   .accuracy = step % 100 == 0 ? 0.98 - 0.9 * std::exp(-at / 260) : kUnknown,
                   .consensus_distance =
                       0.9 * std::exp(-at / 500) * (1 + 0.15 * noise(step, 2)) * std::min(1.0, at / 60),
                   .bytes_per_peer = at * 60'000,
                   .elapsed_s = at * kStep});
    if (step % 100 == 0)
      page.records({{.step = step,
                     .seconds = at * kStep,
                     .bytes_sent = step * 60'000,
                     .scalars = {{"averaged_test_loss", 1.1 * loss_at(at)}}}});
  }
  const auto status_reports = [&](double seconds, bool stalled) {
    const PeerId slow = static_cast<PeerId>(spec.peers / 3), dead = static_cast<PeerId>(spec.peers * 5 / 8);
    for (PeerId peer = 0; peer < spec.peers; ++peer)
      if (!(stalled && peer == slow) && !(scene == "stalled" && peer == dead && spec.peers > 4))
        page.status_report(peer, status_report_of(**topology, peer, seconds, stalled));
  };
  const double now = static_cast<double>(until) * kStep;
  for (double back = 30; back >= 0; back -= 1) status_reports(now - back, false);
  page.incident({Incident::Kind::checkpoint, 0, "", 1000, 1000 * kStep});
  if (scene == "stalled") {
    const PeerId slow = static_cast<PeerId>(spec.peers / 3), dead = static_cast<PeerId>(spec.peers * 5 / 8);
    page.incident(
        {Incident::Kind::failure, 1, "lost peer 1 on n1 (pid 4711): connection reset", 400, 400 * kStep});
    page.incident({Incident::Kind::join, 1, "peer 1 rejoined", 500, 500 * kStep});
    if (spec.peers > 4) {
      page.event({Event::Kind::died, dead, ""});
      page.incident({Incident::Kind::failure, dead,
                     fmt::format("lost peer {} on {} (pid 4712): heartbeat timeout", dead, info.hosts[dead]),
                     900, 900 * kStep});
    }
    page.incident(
        {Incident::Kind::stall, 0,
         fmt::format("step 1130: peers 1 and 3 are waiting for peer {} ({})", slow, info.hosts[slow]), until,
         now});
  }
  if (scene == "ended") {
    page.ended({.mean_model_loss = 0.0967,
                .mean_model_accuracy = 0.9721,
                .consensus_distance = 2.2e-4,
                .wall_s = now});
  }
  if (scene == "failed") page.failed("lost peer 3 on n1 (pid 4711): connection reset");
  for (double elapsed = 0;; elapsed += 1) {
    if (scene != "ended" && scene != "failed")
      status_reports(scene == "stalled" ? now : now + elapsed, scene == "stalled");
    std::this_thread::sleep_for(std::chrono::seconds(1));
  }
}
