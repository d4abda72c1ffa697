#include "runtime/worker/context.h"

#include <cmath>

#include "base/random.h"
#include "kernels/cuda/cuda.h"
#include "runtime/node/node.h"

namespace gossamer {
namespace {

// Sums the sketches of all slices of a multi-process peer, and returns the totals of the other processes.
Result<NodeCounts> combine_slices(const LocalGroup& group, const SessionStats& stats,
                                  std::vector<double>& sketch) {
  Writer writer;
  writer.array(std::span<const double>(sketch));
  writer.put(stats.bytes_sent);
  writer.put(stats.bytes_received);
  writer.put(stats.correction_norm);
  GOSSAMER_TRY_ASSIGN(const auto slices, group.all_gather(writer.string()));
  NodeCounts others;
  std::vector<double> slice(sketch.size());
  for (std::size_t rank = 0; rank < slices.size(); ++rank) {
    if (rank == group.rank) continue;
    Reader reader(slices[rank]);
    reader.array(std::span(slice));
    for (std::size_t i = 0; i < slice.size(); ++i) sketch[i] += slice[i];
    others.bytes_sent += reader.get<std::uint64_t>();
    others.bytes_received += reader.get<std::uint64_t>();
    others.correction_norm = std::hypot(others.correction_norm, reader.get<double>());
    if (!reader.ok())
      return fail(Errc::invalid_argument,
                  "the processes of this node must make the same calls at the same step");
  }
  return others;
}

}  // namespace

PeerContext::PeerContext(const RunConfig& run, WorkerOptions worker, const Clock& time, Log& messages)
    : config(run),
      options(std::move(worker)),
      clock(time),
      log(messages),
      full_layout(options.full_size > 0 ? Layout::flat(options.full_size) : options.layout) {
  options.local_group.elastic = elastic() && options.local_group.size > 1;
  if (options.local_group.elastic) node_membership.emplace(*this);
}

std::size_t PeerContext::member_count() const {
  if (in_dry_run()) return training_members + 1;
  return node_membership ? node_membership->member_count() : session->group().member_count();
}

Vector PeerContext::slice(Vector full) const { return options.node ? options.node->slice(full) : full; }

Result<> PeerContext::gather(Vector full) const {
  return options.node ? options.node->gather(full) : Result<>();
}

Stream* PeerContext::device_stream() {
  if (device) static_cast<DeviceStream&>(*device).wait_for_stream(model().stream);
  return device.get();
}

void PeerContext::set_step(std::uint64_t step) {
  steps = step;
  state_guard_.calibrate(step);
  state->step_restored(step);
}

Result<> PeerContext::flush(double lr) {
  if (config.synchronization.mode == Synchronization::sync) return {};
  GOSSAMER_TRY(session->algorithm_state().flush(model(), lr));
  return gather_model();
}

// State that is about to be replaced does not matter.
Result<> PeerContext::check_state() {
  if (received_state) return {};
  GOSSAMER_TRY_ASSIGN(const auto magnitudes, state->measure());
  return state_guard_.check(magnitudes, steps);
}

Result<> PeerContext::check_recent_state() {
  if (received_state) return {};
  GOSSAMER_TRY_ASSIGN(const auto magnitudes, state->measure_recent());
  return state_guard_.check(magnitudes, steps);
}

Result<> PeerContext::check_weights_and_state() {
  GOSSAMER_TRY(session->model_guard().check(model()));
  return check_state();
}

Result<> PeerContext::accept_state() {
  if (received_state) return {};
  GOSSAMER_TRY_ASSIGN(const auto magnitudes, state->measure());
  state_guard_.accept(magnitudes);
  state_guard_.calibrate(steps);
  return {};
}

Result<> PeerContext::accept_model() {
  GOSSAMER_TRY(session->model_guard().accept(model()));
  return accept_state();
}

Result<> PeerContext::record(double lr) {
  // Sketches are comparable only with equal seeds, and asynchronous peers are compared at different steps.
  std::uint64_t seed =
      mix_seed(config.seeds.exchange, config.synchronization.mode == Synchronization::async ? 0 : steps);
  const bool sliced = options.full_size > 0;
  if (sliced) seed = mix_seed(seed, options.local_group.rank);
  GOSSAMER_TRY(combine_sketch());
  // A replaced record must have its sketch.
  GOSSAMER_TRY(report_sketches(reporter->last_row() >= progress.step() || sketches->full()));
  GOSSAMER_TRY(sketches->push(model(), seed));
  if (!sliced) {
    reporter->record(progress.step(), lr);
    return report_sketches(finished());
  }
  if (device && options.reporter.defer_records && !finished()) {  // the record stays open until the next step
    GOSSAMER_TRY(count_node_traffic());
    reporter->record(progress.step(), lr);
    return {};
  }
  GOSSAMER_TRY_ASSIGN(auto slice, sketches->take(true));
  GOSSAMER_TRY_ASSIGN(const NodeCounts others,
                      combine_slices(options.local_group, reporter->stats(), slice.front()));
  reporter->set_node_counts(others);
  reporter->record(progress.step(), lr);
  reporter->add_sketch(std::move(slice.front()));
  return {};
}

Result<> PeerContext::count_node_traffic() {
  if (options.full_size == 0) return {};
  std::vector<double> no_sketch;
  GOSSAMER_TRY_ASSIGN(const NodeCounts others,
                      combine_slices(options.local_group, reporter->stats(), no_sketch));
  reporter->set_node_counts(others);
  return {};
}

Result<> PeerContext::combine_sketch() {
  if (options.full_size == 0) return {};
  GOSSAMER_TRY_ASSIGN(auto slices, sketches->take(true));
  for (std::vector<double>& slice : slices) {
    GOSSAMER_TRY(combine_slices(options.local_group, {}, slice));
    reporter->add_sketch(std::move(slice));
  }
  return {};
}

Result<> PeerContext::report_sketches(bool wait) {
  if (options.full_size > 0) return {};
  GOSSAMER_TRY_ASSIGN(auto ready, sketches->take(wait));
  for (std::vector<double>& values : ready) reporter->add_sketch(std::move(values));
  return {};
}

}  // namespace gossamer
