// Serializes simulator options to YAML for parse_network() and parse_faults().
#pragma once

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <string>

#include "base/yaml.h"
#include "simulator/network_options.h"

namespace gossamer::sim {

inline std::string restart_text(const std::optional<Duration>& after) {
  return after ? fmt::format(", restart_after: {}", yaml_duration(*after)) : "";
}

inline std::string delay_text(const Delay& delay) {
  switch (delay.kind) {
    case Delay::Kind::constant: return yaml_duration(delay.base);
    case Delay::Kind::uniform:
      return fmt::format("{{uniform: [{}, {}]}}", yaml_duration(delay.base), yaml_duration(delay.spread));
    case Delay::Kind::exponential:
      return fmt::format("{{exponential: {}, least: {}}}", yaml_duration(delay.spread),
                         yaml_duration(delay.base));
    case Delay::Kind::lognormal:
      return fmt::format("{{lognormal: {}, sigma: {}}}", yaml_duration(delay.base), yaml_number(delay.sigma));
  }
  return "";
}

inline std::string bandwidth_text(double bytes) {
  return fmt::format("{} B", static_cast<std::uint64_t>(bytes));
}

inline std::string to_yaml(const NetworkOptions& network) {
  std::string text = fmt::format("latency: {}\n", delay_text(network.latency));
  if (network.bandwidth > 0) text += fmt::format("bandwidth: {}\n", bandwidth_text(network.bandwidth));
  if (network.nic_bandwidth > 0)
    text += fmt::format("nic_bandwidth: {}\n", bandwidth_text(network.nic_bandwidth));
  text += fmt::format(
      "in_order: {}\nputs_in_flight: {}\nresend_after: {}\ncompute: {}\nclocks: {{offset: {}, drift: {}}}\n",
      network.in_order, network.puts_in_flight_max, yaml_duration(network.resend_after),
      delay_text(network.compute), yaml_duration(network.clock_offset), yaml_number(network.clock_drift));
  if (network.parameters > 0)
    text += fmt::format("emulated_model: {{parameters: {}}}\n", yaml_number(network.parameters));
  if (network.control) text += fmt::format("control: {}\n", delay_text(*network.control));
  if (!network.stragglers.empty()) text += "stragglers:\n";
  for (const StragglerOptions& one : network.stragglers)
    text += fmt::format("  - {{peer: {}, factor: {}}}\n", one.peer, yaml_number(one.factor));
  if (!network.racks.empty()) text += "racks:\n";
  for (const RackOptions& rack : network.racks) {
    text += fmt::format("  - {{peers: [{}]", fmt::join(rack.peers, ", "));
    if (rack.uplink > 0) text += fmt::format(", uplink: {}", bandwidth_text(rack.uplink));
    if (rack.latency) text += fmt::format(", latency: {}", delay_text(*rack.latency));
    text += "}\n";
  }
  if (!network.links.empty()) text += fmt::format("routed: {}\nlinks:\n", network.routed);
  for (const LinkOptions& link : network.links) {
    text += fmt::format("  - {{from: {}, to: {}, both_ways: {}", link.from, link.to, link.both_ways);
    if (link.latency) text += fmt::format(", latency: {}", delay_text(*link.latency));
    if (link.bandwidth) text += fmt::format(", bandwidth: {}", bandwidth_text(*link.bandwidth));
    if (link.loss) text += fmt::format(", loss: {}", yaml_number(*link.loss));
    text += "}\n";
  }
  return text;
}

inline std::string to_yaml(const FaultPlan& faults) {
  std::string text = fmt::format(
      "loss: {}\nduplicate: {}\nreorder: {}\n{}refuse: {}\nbroken_puts: {}\nrepair: {}\n",
      yaml_number(faults.loss), yaml_number(faults.duplicate), yaml_number(faults.reorder),
      faults.reorder > 0 ? fmt::format("reorder_delay: {}\n", yaml_duration(faults.reorder_delay)) : "",
      yaml_number(faults.reject), yaml_number(faults.broken_puts), faults.repair);
  text += fmt::format("reset: {}\n", yaml_number(faults.reset));
  if (!faults.partitions.empty()) text += "partitions:\n";
  for (const PartitionFault& cut : faults.partitions)
    text += fmt::format("  - {{from: {}, until: {}, peers: [{}], one_way: {}, control: {}, isolated: {}}}\n",
                        yaml_duration(cut.from), yaml_duration(cut.until), fmt::join(cut.peers, ", "),
                        cut.one_way, cut.control, cut.isolated);
  if (!faults.broken_links.empty()) text += "broken_links:\n";
  for (const LinkFault& link : faults.broken_links)
    text += fmt::format("  - {{peers: [{}, {}], from: {}, until: {}, one_way: {}}}\n", link.a, link.b,
                        yaml_duration(link.from), yaml_duration(link.until), link.one_way);
  if (!faults.late_starts.empty()) text += "late_starts:\n";
  for (const LateStart& start : faults.late_starts)
    text += fmt::format("  - {{peer: {}, at: {}}}\n", start.peer, yaml_duration(start.at));
  if (!faults.pauses.empty()) text += "pauses:\n";
  for (const PauseOptions& pause : faults.pauses)
    text += fmt::format("  - {{{}{}: {}, length: {}{}}}\n",
                        pause.peer ? fmt::format("peer: {}, ", *pause.peer) : "",
                        pause.every > Duration{} ? "every" : "at",
                        yaml_duration(pause.every > Duration{} ? pause.every : pause.at),
                        yaml_duration(pause.length), restart_text(pause.restart_after));
  if (!faults.crashes.empty()) text += "crashes:\n";
  for (const CrashOptions& crash : faults.crashes)
    text +=
        fmt::format("  - {{peer: {}, at: {}, noticed_after: {}{}}}\n", crash.peer, yaml_duration(crash.at),
                    crash.noticed_after ? yaml_duration(*crash.noticed_after) : "never",
                    restart_text(crash.restart_after));
  return text;
}

}  // namespace gossamer::sim
