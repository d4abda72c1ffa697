#include "runtime/session/exchange/algorithm_state.h"

#include <fmt/format.h>

#include <algorithm>
#include <map>

#include "kernels/convert.h"
#include "kernels/vector.h"
#include "runtime/session/data_plane/config_fields.h"
#include "runtime/session/exchange/momentum_checkpoint.h"
#include "runtime/session/group/state_transfer.h"

namespace gossamer {
namespace {

constexpr std::string_view kStateFormat = "gossamer algorithm state 5";

Failure truncated_state() { return fail(Errc::corrupt, "the saved algorithm state is truncated or corrupt"); }

}  // namespace

Result<> AlgorithmState::broadcast_initial_model(PeerId root) {
  GOSSAMER_TRY(collectives_.broadcast(buffers_of(data_.model(), data_.stream().kind()), root));
  const auto guard = data_.lock();
  data_.start_mixers();
  return {};
}

Result<> AlgorithmState::flush(double lr) {
  if (!is_free_running(options_) || data_.exchanges_gradients()) return {};
  if (data_.traits().asynchronous) {
    // A peer that has not stepped yet must reply to those that have. If none has, load() remains possible.
    GOSSAMER_TRY_ASSIGN(const auto flags,
                        collectives_.all_gather(exchange_.outstanding() ? "outstanding" : ""));
    if (!std::ranges::all_of(flags, &std::string::empty)) {
      mark_modified();
      GOSSAMER_TRY(exchange_.offer_model());
    }
  }
  GOSSAMER_TRY(exchange_.drain(lr));
  GOSSAMER_TRY(exchange_.prepare_save());
  GOSSAMER_TRY(collectives_.barrier());
  exchange_.apply(data_.model());  // neighbours could start exchanges until they reached the barrier
  return collectives_.barrier();
}

std::vector<ConfigField> AlgorithmState::fingerprint(PeerId rank) const {
  std::vector<ConfigField> fields = algorithm_fields(options_, layout_);
  fields.push_back({"number of peers", std::to_string(data_.topology().peer_count())});
  fields.push_back({"rank", std::to_string(rank)});
  if (find_algorithm(options_.algorithm)->graph_state_vectors)
    for (const auto& [first, second] : data_.separated())
      fields.push_back({fmt::format("the link between peers {} and {}", first, second), "blocked"});
  return fields;
}

Result<> AlgorithmState::check_fingerprint(PeerId rank, Reader& from) const {
  const std::string format = from.text();
  if (format == kMomentumFormat)
    return fail(
        Errc::invalid_argument,
        "the state was saved by an elastic run; use membership.mode: elastic, or load only the model");
  if (format != kStateFormat && from.ok())
    return fail(Errc::invalid_argument,
                "the algorithm state was saved by an incompatible Gossamer version; load only the model");
  std::map<std::string, std::pair<std::string, std::string>> fields;  // saved and current value
  for (auto count = from.get<std::uint64_t>(); count > 0 && from.ok(); --count) {
    const std::string name = from.text();
    fields[name].first = from.text();
  }
  if (!from.ok()) return truncated_state();
  for (const ConfigField& field : fingerprint(rank)) fields[field.name].second = field.value;
  for (const auto& [name, values] : fields)
    if (values.first != values.second)
      return fail(Errc::invalid_argument,
                  fmt::format("the algorithm state was saved with a different configuration ({} was '{}' and "
                              "is now '{}'); restore that setting, or load only the model",
                              name, values.first, values.second));
  return {};
}

Result<> AlgorithmState::write(PeerId rank, const Schedule& schedule, Writer& to) {
  const std::vector<ConfigField> fields = fingerprint(rank);
  to.text(kStateFormat);
  to.put<std::uint64_t>(fields.size());
  for (const ConfigField& field : fields) {
    to.text(field.name);
    to.text(field.value);
  }
  const LockedEngine engine = data_.lock();
  to.put<std::uint64_t>(engine->next_round());
  to.put(schedule.step);
  to.put(schedule.local_steps);
  to.put(schedule.local_sgd_start_step);
  to.text(schedule.topology);
  to.put<std::uint8_t>(schedule.optimizers_agree);
  for (std::size_t i = 0; i < data_.mixers().buckets().size(); ++i) data_.mixers().mixer(i).save(to);
  exchange_.save(*engine, to);
  return data_.stream().finish();
}

Result<AlgorithmState::Schedule> AlgorithmState::load(PeerId rank, Reader& from,
                                                      const RestoreGraph& restore_graph) {
  Result<> valid = check_fingerprint(rank, from);
  const auto round = from.get<std::uint64_t>();
  const Schedule schedule{from.get<std::uint64_t>(), from.get<std::uint32_t>(), from.get<std::uint64_t>(),
                          from.text(), from.get<std::uint8_t>() != 0};
  if (valid && (!from.ok() || schedule.local_steps == 0)) valid = truncated_state();

  // Agree before changing anything, so that either all peers load their state or none does.
  GOSSAMER_TRY_ASSIGN(const auto rounds, collectives_.all_gather(valid ? std::to_string(round) : ""));
  GOSSAMER_TRY(valid);
  for (PeerId peer = 0; peer < rounds.size(); ++peer) {
    if (rounds[peer].empty())
      return fail(Errc::invalid_argument,
                  fmt::format("peer {} rejected its saved algorithm state; see its error", peer));
    if (rounds[peer] != rounds[0] && !data_.traits().asynchronous)
      return fail(Errc::invalid_argument, fmt::format("peer 0 has algorithm state from round {}, but peer {} "
                                                      "from round {}; load states that were saved together",
                                                      rounds[0], peer, rounds[peer]));
  }
  GOSSAMER_TRY_ASSIGN(const bool rebuild, restore_graph(schedule.topology));
  {
    const LockedEngine engine = data_.lock();
    if (rebuild) GOSSAMER_TRY(rebuild_mixers(*engine));
    initial_ = false;
    for (std::size_t i = 0; i < data_.mixers().buckets().size(); ++i)
      if (!data_.mixers().mixer(i).load(from)) return truncated_state();
    exchange_.load(*engine, from);
    if (!from.ok()) return truncated_state();
    engine->resume(round);
  }
  GOSSAMER_TRY(collectives_.barrier());
  return schedule;
}

Result<> AlgorithmState::reset_algorithm() {
  GOSSAMER_TRY(exchange_.prepare_save());
  return restart_mixers(!initial_);
}

Result<> AlgorithmState::restart_on_new_graph() {
  GOSSAMER_TRY(exchange_.prepare_save());
  exchange_.apply(data_.model());
  GOSSAMER_TRY(data_.check_update(data_.model(), 0, true));  // while the engine knows the correction's size
  return restart_mixers(true);
}

Result<> AlgorithmState::rebuild_mixers(Engine& engine) {
  exchange_.discard_pending();
  GOSSAMER_TRY(data_.mixers().reset());
  engine.set_buckets(data_.mixers().groups(), engine.next_round(), engine.stats());
  return {};
}

// REQUIRES: no round is open.
Result<> AlgorithmState::restart_mixers(bool rebuild) {
  // Replicas and outer optimizers must restart from the same model on all peers. Use the mean if they differ.
  GOSSAMER_TRY_ASSIGN(const bool equal,
                      collectives_.all_equal(buffers_of(data_.model(), data_.stream().kind())));
  {
    const LockedEngine engine = data_.lock();
    if (rebuild) {
      GOSSAMER_TRY(rebuild_mixers(*engine));
    } else {  // an elastic run may have loaded its momentum
      for (const auto& [offset, optimizer] : data_.mixers().outer_optimizers())
        clear(data_.stream(), optimizer->momentum());
    }
    if (equal) data_.start_mixers();
    GOSSAMER_TRY(data_.stream().finish());
  }
  if (!equal) GOSSAMER_TRY(start_from_mean());
  return collectives_.barrier();
}

// Initializes the mixers with the mean of all models. Averages a few chunks at a time to bound the memory.
Result<> AlgorithmState::start_from_mean() {
  const bool has_large_chunks = data_.mixers().buffers().has_large_chunks();
  const std::size_t chunks_per_average = has_large_chunks ? 1 : 8;
  GOSSAMER_TRY_ASSIGN(const MemoryEstimate memory, data_.mixers().buffers().estimate());
  if (memory.state + memory.host_state == 0) return {};
  for (std::span<const EngineBucket> rest = data_.mixers().chunks(); !rest.empty();) {
    const auto chunks = rest.first(std::min(chunks_per_average, rest.size()));
    rest = rest.subspan(chunks.size());
    const std::size_t begin = chunks.front().offset,
                      count = chunks.back().offset + chunks.back().count - begin;
    auto guard = data_.lock();
    std::span<float> mean;
    if (has_large_chunks)
      for (const std::span<float> snapshot : guard->idle_memory())
        if (snapshot.size() >= count) mean = snapshot.first(count);
    Buffer<float> extra(&data_.stream(), count - mean.size());
    if (mean.empty()) mean = extra.span();
    read_view(data_.stream(), data_.model().subspan(begin, count), mean);
    guard.unlock();
    const Result<> averaged = collectives_.average(mean, mean);
    guard.lock();
    GOSSAMER_TRY(averaged);
    for (const EngineBucket& chunk : chunks)
      chunk.mixer->start(mean.subspan(chunk.offset - begin, chunk.count));
    GOSSAMER_TRY(data_.stream().finish());
  }
  return {};
}

}  // namespace gossamer
