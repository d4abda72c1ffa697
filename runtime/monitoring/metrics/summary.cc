#include "runtime/monitoring/metrics/summary.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "base/file.h"
#include "base/json.h"

namespace gossamer {
namespace {

constexpr std::uint64_t kVersion = 1;
constexpr std::uint64_t kSummaryMax = std::uint64_t{1} << 30;

// A host name that is not UTF-8 is written with replacement characters.
std::string text_of(const nlohmann::ordered_json& json) {
  return json.dump(2, ' ', false, nlohmann::ordered_json::error_handler_t::replace) + "\n";
}

std::string seconds_key(std::size_t use) { return fmt::format("{}_s", kTimeUseNames[use]); }

// Calls `use(key, member)` for each member of a machine's account that the file contains.
template <class Machine, class Use>
void each_machine_member(Machine& machine, Use&& use) {
  use("peer", machine.peer);
  for (std::size_t i = 0; i < machine.seconds.size(); ++i) use(seconds_key(i).c_str(), machine.seconds[i]);
  use("bytes_sent", machine.bytes_sent);
  use("bytes_received", machine.bytes_received);
  use("micro_batches", machine.micro_batches);
  use("discarded_micro_batches", machine.discarded_micro_batches);
}

nlohmann::ordered_json job_json(const JobSummary& job) {
  nlohmann::ordered_json object = {{"wall_s", job.wall_s},
                                   {"utilization", job.utilization},
                                   {"speed_vs_fastest", job.speed_vs_fastest},
                                   {"fastest_peer", job.fastest_peer}};
  if (!job.advice.empty()) object["advice"] = job.advice;
  for (const Account& machine : job.machines) {
    nlohmann::ordered_json& item = object["machines"].emplace_back();
    each_machine_member(machine, [&](const char* key, const auto& value) { item[key] = value; });
  }
  return object;
}

Result<JobSummary> parse_job(const nlohmann::json& object) {
  JobSummary job;
  ObjectReader reader(object);
  reader("wall_s", job.wall_s);
  reader("utilization", job.utilization);
  reader("speed_vs_fastest", job.speed_vs_fastest);
  reader("fastest_peer", job.fastest_peer);
  reader("advice", job.advice);
  if (const auto* machines = reader.array("machines")) {
    for (const auto& item : *machines) {
      if (!item.is_object()) return fail(Errc::corrupt, "'machines' must contain objects");
      ObjectReader members(item);
      each_machine_member(job.machines.emplace_back(), members);
      GOSSAMER_TRY(members.done());
    }
  }
  GOSSAMER_TRY(reader.done());
  return job;
}

// What a peer has contributed to the model: its steps, or its micro-batches if steps differ in weight.
double contribution_of(const PeerSummary& peer, const RunSummary& summary) {
  if (!summary.balanced) return static_cast<double>(peer.steps);
  const auto machine = std::ranges::find(summary.job.machines, peer.peer, &Account::peer);
  if (machine == summary.job.machines.end()) return 0;
  return static_cast<double>(machine->micro_batches - machine->discarded_micro_batches);
}

// The JSON library writes numbers that are not finite as null, which would lose an infinite result.
nlohmann::ordered_json summary_json(const RunSummary& summary) {
  nlohmann::ordered_json object = {
      {"version", kVersion},
      {"algorithm", summary.algorithm},
      {"topology", summary.topology},
      {"codec", summary.codec},
      {"transport", summary.transport},
      {"seed", summary.seed},
      {"parameters", summary.parameters},
      {"mean_model",
       {{"loss", real_to_json(summary.mean_model_loss)}, {"accuracy", summary.mean_model_accuracy}}},
      {"consensus_distance", summary.consensus_distance},
      {"bytes_sent_per_peer", summary.bytes_sent_per_peer},
      {"all_reduce_bytes_per_peer", summary.all_reduce_bytes_per_peer},
      {"wall_s", summary.wall_s},
      {"samples_per_s", summary.samples_per_s},
      {"peers", nlohmann::ordered_json::array()}};
  if (!summary.ended) object["ended"] = false;
  if (!summary.speedup_estimate.empty()) object["verdict"] = summary.speedup_estimate;
  if (!summary.plan.empty()) object["plan"] = summary.plan;
  if (summary.first_step > 0) object["first_step"] = summary.first_step;
  if (!summary.job.machines.empty()) object["job"] = job_json(summary.job);
  if (summary.hub) object["mean_model"]["hub"] = *summary.hub;
  if (summary.balanced) object["balanced"] = true;
  double contributions = 0;
  for (const PeerSummary& peer : summary.peers) contributions += contribution_of(peer, summary);
  for (const PeerSummary& peer : summary.peers) {
    nlohmann::ordered_json& item = object["peers"].emplace_back();
    PeerSummary::each_member(peer, [&](const char* key, const auto& value) { item[key] = value; });
    item["loss"] = real_to_json(peer.loss);
    item["step_share"] = contribution_of(peer, summary) / contributions;
    for (const auto& [name, value] : peer.scalars) item["scalars"][name] = real_to_json(value);
    if (!peer.phases.empty()) item["phases"] = peer.phases;
    if (!peer.name.empty()) item["name"] = peer.name;
    if (peer.excluded) item["excluded"] = true;
  }
  return object;
}

}  // namespace

void compute_totals(RunSummary& summary, std::size_t batch_size, std::uint64_t first_step,
                    double run_seconds) {
  const double n = static_cast<double>(summary.peers.size());
  const auto counted = static_cast<double>(std::ranges::count(summary.peers, false, &PeerSummary::excluded));
  double spread = 0;
  std::uint64_t all_steps = 0;
  summary.first_step = first_step;
  summary.bytes_sent_per_peer = 0;
  summary.wall_s = run_seconds;
  for (const PeerSummary& peer : summary.peers) {
    const std::uint64_t steps = peer.steps - std::min(first_step, peer.steps);
    summary.bytes_sent_per_peer += static_cast<double>(peer.bytes_sent) / n;
    if (!peer.excluded) spread += peer.distance * peer.distance / counted;
    all_steps += steps;
    summary.wall_s = std::max(summary.wall_s, peer.wall_s);
  }
  summary.consensus_distance = std::sqrt(spread);
  const double mean_steps = static_cast<double>(all_steps) / n;  // an all-reduce would share them evenly
  summary.all_reduce_bytes_per_peer =
      2 * (n - 1) / n * 4 * static_cast<double>(summary.parameters) * mean_steps;
  summary.samples_per_s = kUnknown;
  if (summary.wall_s > 0 && batch_size > 0)
    summary.samples_per_s = static_cast<double>(all_steps * batch_size) / summary.wall_s;
}

std::string to_json(const RunSummary& summary) { return text_of(summary_json(summary)); }

std::string to_json(std::span<const std::pair<std::string, RunSummary>> runs) {
  nlohmann::ordered_json list = nlohmann::ordered_json::array();
  for (const auto& [name, summary] : runs)
    list.push_back({{"name", name}, {"summary", summary_json(summary)}});
  return text_of(list);
}

Result<RunSummary> parse_summary(std::string_view json) {
  GOSSAMER_TRY_ASSIGN(const nlohmann::json object, parse_json_object(json));
  RunSummary summary;
  std::uint64_t version = 0;
  ObjectReader reader(object);
  reader("version", version);
  if (version != kVersion)
    return fail(
        Errc::version,
        fmt::format(
            "unsupported format version {} (expected {}); use the Gossamer release that wrote the file",
            version, kVersion));
  reader("ended", summary.ended);
  reader("verdict", summary.speedup_estimate);
  reader("plan", summary.plan);
  reader("first_step", summary.first_step);
  reader("balanced", summary.balanced);
  reader("algorithm", summary.algorithm);
  reader("topology", summary.topology);
  reader("codec", summary.codec);
  reader("transport", summary.transport);
  reader("seed", summary.seed);
  reader("parameters", summary.parameters);
  if (const auto* model = reader.object("mean_model")) {
    ObjectReader inner(*model);
    inner("loss", summary.mean_model_loss);
    inner("accuracy", summary.mean_model_accuracy);
    if (model->contains("hub")) inner("hub", summary.hub.emplace());
    if (const auto done = inner.done(); !done) return fail("mean_model", done.error());
  }
  reader("consensus_distance", summary.consensus_distance);
  reader("bytes_sent_per_peer", summary.bytes_sent_per_peer);
  reader("all_reduce_bytes_per_peer", summary.all_reduce_bytes_per_peer);
  reader("wall_s", summary.wall_s);
  reader("samples_per_s", summary.samples_per_s);
  if (const auto* job = reader.object("job")) {
    GOSSAMER_TRY_ASSIGN(summary.job, parse_job(*job));
  }
  if (const auto* peers = reader.array("peers")) {
    for (const auto& item : *peers) {
      if (!item.is_object()) return fail(Errc::corrupt, "'peers' must contain objects");
      ObjectReader members(item);
      PeerSummary::each_member(summary.peers.emplace_back(), members);
      members("scalars", summary.peers.back().scalars);
      members("phases", summary.peers.back().phases);
      members("name", summary.peers.back().name);
      members("excluded", summary.peers.back().excluded);
      GOSSAMER_TRY(members.done());
    }
  }
  GOSSAMER_TRY(reader.done());
  return summary;
}

Result<> write_summary(const std::string& path, const RunSummary& summary) {
  return write_file_atomically(path, to_json(summary));
}

Result<RunSummary> read_summary(const std::string& path) {
  GOSSAMER_TRY_ASSIGN(const std::string text, read_file(path, kSummaryMax));
  auto summary = parse_summary(text);
  if (!summary) return fail(path, summary.error());
  return summary;
}

}  // namespace gossamer
