// Passes the columns that a rule has recorded to a CohortReport. gossamer/_experiments/rules/report.py is the
// other side.
#include <nanobind/stl/unique_ptr.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "python/binding.h"
#include "python/task_config.h"
#include "runtime/config/placement.h"
#include "simulator/cohort_report.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

using RuleColumns = std::map<std::string, std::vector<double>>;
using RuleSketches = nb::ndarray<const double, nb::ndim<2>, nb::c_contig, nb::device::cpu>;

// The state of all peers after one step. The vectors are ordered by rank.
struct RuleRecord {
  std::uint64_t step = 0;
  Round round = 0;
  double epoch = 0;
  double learning_rate = 0;
  std::vector<sim::PeerCosts> costs;
  std::vector<double> losses;  // the means since the previous record
  std::vector<bool> excluded;
  RuleColumns values;  // for IntervalRecord::logged_value()

  bool covers(std::size_t peers) const {
    const auto is_complete = [peers](const auto& entry) { return entry.second.size() == peers; };
    return costs.size() == peers && losses.size() == peers && excluded.size() == peers &&
           std::ranges::all_of(values, is_complete);
  }

  IntervalRecord row_of(PeerId peer) const {
    IntervalRecord row;
    row.step = step;
    row.round = round;
    row.epoch = epoch;
    row.loss = losses[peer];
    row.learning_rate = learning_rate;
    row.excluded = excluded[peer];
    for (const auto& [name, column] : values)
      if (!std::isnan(column[peer])) row.logged_value(name) = column[peer];
    return row;
  }
};

Evaluation to_evaluation(const std::map<std::string, double>& values) {
  IntervalRecord row;
  for (const auto& [name, value] : values) row.logged_value(name) = value;
  return {.loss = row.test_loss, .accuracy = row.accuracy, .scalars = std::move(row.scalars)};
}

class RuleReport {
 public:
  RuleReport(const TaskConfig& config, const std::string& out, std::size_t parameters,
             const std::string& transport, const std::string& host)
      : run_(config.run), topology_(value_or_raise(make_topology(run_.topology))) {
    log_.set_peer_names(given_names(run_.topology));
    report_.emplace(sim::CohortReport::Setup{run_, *topology_, log_, out, parameters, transport, host});
    value_or_raise(report_->open());
  }

  void add(const RuleRecord& record, const RuleSketches& sketches, const std::vector<double>& samples) {
    sim::CohortReport& report = report_for(record, sketches.shape(0), samples.size());
    std::vector<messages::Record> records;
    for (PeerId peer = 0; peer < samples.size(); ++peer) {
      const std::span sketch(sketches.data() + peer * sketches.shape(1), sketches.shape(1));
      records.push_back({record.row_of(peer), {sketch.begin(), sketch.end()}});
    }
    value_or_raise(report.add(std::move(records), record.costs, samples));
  }

  void finish(const RuleRecord& last, const std::vector<std::uint64_t>& samples,
              const std::vector<double>& distances, std::uint64_t gradients,
              const std::map<std::string, double>& average) {
    sim::CohortReport& report = report_for(last, samples.size(), distances.size());
    std::vector<PeerSummary> summaries;
    for (PeerId peer = 0; peer < samples.size(); ++peer) {
      IntervalRecord row = last.row_of(peer);
      summaries.push_back({.peer = peer,
                           .steps = last.step,
                           .rounds = last.round,
                           .samples = samples[peer],
                           .loss = row.test_loss,
                           .accuracy = row.accuracy,
                           .distance = distances[peer],
                           .scalars = std::move(row.scalars),
                           .excluded = row.excluded});
    }
    const std::uint64_t batches = gradients * run_.trainer.gradient_accumulation_steps;
    value_or_raise(report.finish(std::move(summaries), last.costs,
                                 {.average = to_evaluation(average),
                                  .micro_batches = batches,
                                  .samples_per_step = run_.trainer.batch_size * batches / last.step}));
  }

  void close() { report_.reset(); }

 private:
  // Takes the lengths of the call's two other columns.
  sim::CohortReport& report_for(const RuleRecord& record, std::size_t first, std::size_t second) {
    const std::size_t peers = topology_->peer_count();
    if (!report_ || !record.covers(peers) || first != peers || second != peers)
      throw nb::value_error("this needs an open report, and the values of all peers");
    return *report_;
  }

  const RunConfig run_;
  const std::unique_ptr<Topology> topology_;
  Log log_{"rule", LogLevel::warn};
  std::optional<sim::CohortReport> report_;
};

}  // namespace

void bind_rule_report(nb::module_& module) {
  nb::class_<RuleRecord>(module, "RuleRecord", "The state of all peers after one step, ordered by rank.")
      .def(nb::init<std::uint64_t, Round, double, double, std::vector<sim::PeerCosts>, std::vector<double>,
                    std::vector<bool>, RuleColumns>(),
           "step"_a, "round"_a, "epoch"_a, "learning_rate"_a, "costs"_a, "losses"_a, "excluded"_a,
           "values"_a);
  nb::class_<RuleReport>(module, "RuleReport", "See simulator/cohort_report.h.")
      .def(nb::init<const TaskConfig&, const std::string&, std::size_t, const std::string&,
                    const std::string&>(),
           "config"_a, "out"_a, "parameters"_a, "transport"_a, "host"_a)
      .def_static(
          "model_file", [](std::optional<PeerId> peer) { return peer ? model_file_name(*peer) : kModelFile; },
          "peer"_a.none(), "Returns the name of the file with a peer's model, or with the averaged one.")
      .def("add", &RuleReport::add, "record"_a, "sketches"_a, "samples"_a,
           "``samples`` are those for which each peer has computed gradients since the previous record.")
      .def("finish", &RuleReport::finish, "last"_a, "samples"_a, "distances"_a, "gradients"_a, "average"_a,
           "``last`` must have been added. ``samples`` are those of each peer's shard.")
      .def("close", &RuleReport::close, "Closes the files, and releases the directory.");
}

}  // namespace gossamer
