#include "runtime/session/exchange/algorithm_state.h"

#include <fmt/format.h>

#include <algorithm>

#include "kernels/convert.h"
#include "kernels/vector.h"
#include "runtime/config/composition.h"
#include "runtime/group/data_plane/config_fields.h"
#include "runtime/group/data_plane/stream_guard.h"
#include "runtime/group/group.h"
#include "runtime/group/state_transfer.h"
#include "runtime/group/topology_updater.h"
#include "runtime/session/exchange/bucket_exchange.h"
#include "runtime/session/exchange/exact_steps.h"
#include "runtime/session/exchange/exchange.pb.h"
#include "runtime/session/exchange/momentum_checkpoint.h"
#include "runtime/session/exchange/script_messages.h"
#include "runtime/session/exchange/stored_settings.h"
#include "runtime/session/exchange/vector_exchange.h"

namespace gossamer {

AlgorithmState::AlgorithmState(const ExchangeOptions& options, const Layout& layout, Parts parts,
                               Group& group, PeerTracker& peers, CallChecker& calls, WaitLoop& wait,
                               Collectives& collectives)
    : options_(options),
      layout_(layout),
      position_(parts.position),
      data_(parts.data),
      exact_(parts.exact),
      exchange_(parts.exchange),
      layerwise_(parts.layerwise),
      topology_(parts.topology),
      group_(group),
      peers_(peers),
      calls_(calls),
      wait_(wait),
      collectives_(collectives) {}

Result<> AlgorithmState::check_call(std::string_view call, Vector model) const {
  GOSSAMER_TRY(position_.require(SessionStage::training, call));
  GOSSAMER_TRY(layerwise_.require_none_pending());
  return data_.check_vector(model, layout_.size());
}

Result<> AlgorithmState::flush(Vector model, double lr) {
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(check_call("flush()", model));
  if (position_.stage == SessionStage::dry_run) return {};
  const StreamGuard stream(data_, model);
  data_.set_model(model.view());
  if (!is_free_running(options_)) {
    if (layerwise_.in_step()) return {};  // its round cannot complete before the remaining buckets are sent
    return wait_.for_rounds();
  }
  const CallChecker::Scope call(calls_, "flush()");
  const Result<> status = complete_exchanges(lr);
  if (group_.is_isolated(status)) return {};
  return status;
}

Result<> AlgorithmState::save(Vector model, double lr, const StateWriter& to) {
  const auto turn = peers_.exclude_background();
  if (peers_.is_elastic()) return save_momentum(options_, layout_, data_, to);
  GOSSAMER_TRY(check_call("save()", model));
  const StreamGuard stream(data_, model);
  const CallChecker::Scope call(calls_, "save()");
  data_.set_model(model.view());
  GOSSAMER_TRY(complete_exchanges(lr));
  GOSSAMER_TRY(exchange_.prepare_save());
  GOSSAMER_TRY(collectives_.barrier());
  GOSSAMER_TRY(write(to));
  GOSSAMER_TRY(collectives_.barrier());  // no peer may start a round while another is still saving
  GOSSAMER_TRY(wait_.for_confirmation(calls_.graphs()));
  GOSSAMER_TRY(wait_.for_confirmation(calls_.exclusions()));
  saved_step_ = position_.step;
  return {};
}

Result<std::size_t> AlgorithmState::saved_bytes(PeerId rank) const {
  const auto turn = peers_.exclude_background();
  if (peers_.is_elastic()) return 0;
  return data_.mixers().buffers().saved_bytes(rank);
}

Result<bool> AlgorithmState::settle(Vector model, double lr, Time deadline) {
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(check_call("settle()", model));
  const StreamGuard stream(data_, model);
  data_.set_model(model.view());
  return exchange_.settle(lr, deadline);
}

Result<> AlgorithmState::save_settled(Vector model, const StateWriter& to) {
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(check_call("save_settled()", model));
  const StreamGuard stream(data_, model);
  data_.set_model(model.view());
  exchange_.apply(data_.model());
  return write(to);
}

Result<> AlgorithmState::load(const StateReader& from) {
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(position_.require(SessionStage::training, "load()"));
  if (position_.mixers_used || group_.joining())
    return fail(Errc::invalid_argument, "the algorithm state can be loaded only once, before the first step");
  const CallChecker::Scope call(calls_, "load()");
  if (peers_.is_elastic()) return load_momentum(options_, layout_, data_, collectives_, from);
  return read(from);
}

Result<> AlgorithmState::reset(Vector model, std::optional<std::uint64_t> step) {
  const auto turn = peers_.exclude_background();
  GOSSAMER_TRY(check_call("reset_algorithm()", model));
  if (position_.mixers_used || group_.joining())
    GOSSAMER_TRY(group_.require_fixed("replacing the weights during training", Errc::unsupported));
  if (layerwise_.in_step())
    return fail(Errc::invalid_argument,
                "the weights cannot be replaced during a layerwise exchange; finish the step first");
  const StreamGuard stream(data_, model);
  const CallChecker::Scope call(calls_, "reset_algorithm()");
  data_.set_model(model.view());
  GOSSAMER_TRY(data_.accept_model(model.view(), step.value_or(position_.step) > 0));
  GOSSAMER_TRY(exchange_.prepare_save());
  if (position_.mixers_used) stability().forget_model();
  GOSSAMER_TRY(restart_mixers(/*rebuild=*/position_.mixers_used));
  position_.step = step.value_or(position_.step);
  if (!peers_.elastic()) return {};
  peers_.elastic()->set_base_step(position_.step);
  continue_momentum_warmup(options_, data_, position_.step);
  return {};
}

Result<> AlgorithmState::offer(Vector model) {
  const auto turn = peers_.exclude_background();
  if (exact_.in_exact_start() || !data_.needs_snapshot()) return {};
  GOSSAMER_TRY(check_call("offer()", model));
  const StreamGuard stream(data_, model);
  data_.set_model(model.view());
  position_.mixers_used = true;
  return exchange_.offer_model();
}

void AlgorithmState::save_stability(const StateWriter& to) const { stability().save_history(to); }

Result<> AlgorithmState::load_stability(const StateReader& from, bool same_algorithm) {
  return stability().load_history(from, same_algorithm);
}

Stability& AlgorithmState::stability() const { return exchange_.stability(); }

Result<> AlgorithmState::broadcast_initial_model(PeerId root) {
  // A pretrained model with a new head differs in only a few tensors.
  std::vector<Transfers::Buffers> tensors;
  for (const Tensor& tensor : layout_.tensors())
    tensors.push_back(buffers_of(data_.model().subspan(tensor.offset, tensor.count), data_.stream().kind()));
  GOSSAMER_TRY(collectives_.broadcast_parts(tensors, root));
  const auto guard = data_.lock();
  data_.start_mixers();
  return {};
}

Result<> AlgorithmState::keep_initial_model() {
  if (needs_common_start(options_)) {
    GOSSAMER_TRY_ASSIGN(const bool equal,
                        collectives_.all_equal(buffers_of(data_.model(), data_.stream().kind())));
    if (!equal)
      return fail(
          Errc::invalid_argument,
          fmt::format("init_sync=False has left the peers with different weights, but {} needs a common "
                      "start with these settings; remove the argument, or use an algorithm such as "
                      "d-psgd, without exact steps or an outer optimizer",
                      options_.algorithm));
  }
  const auto guard = data_.lock();
  data_.start_mixers();
  return {};
}

Result<> AlgorithmState::complete_exchanges(double lr) {
  if (!is_free_running(options_) || data_.exchanges_gradients()) return {};
  if (data_.traits().asynchronous) {
    // A peer that has not stepped yet must reply to those that have. If none has, load() remains possible.
    GOSSAMER_TRY_ASSIGN(const bool any_has_stepped, collectives_.any(exchange_.outstanding()));
    if (any_has_stepped) {
      position_.mixers_used = true;
      GOSSAMER_TRY(exchange_.offer_model());
    }
  }
  GOSSAMER_TRY(exchange_.drain(lr));
  GOSSAMER_TRY(exchange_.prepare_save());
  GOSSAMER_TRY(collectives_.barrier());
  exchange_.apply(data_.model());  // neighbours could start exchanges until they reached the barrier
  return collectives_.barrier();
}

std::vector<ConfigField> AlgorithmState::fingerprint() const {
  std::vector<ConfigField> fields = algorithm_fields(options_, layout_);
  fields.push_back({"number of peers", std::to_string(data_.topology().peer_count())});
  fields.push_back({"rank", std::to_string(group_.rank())});
  if (find_algorithm(options_.algorithm)->graph_state_vectors)
    for (const auto& [first, second] : data_.separated())
      fields.push_back({fmt::format("the link between peers {} and {}", first, second), "blocked"});
  return fields;
}

// Fails unless this peer can continue the saved state.
Result<stored::SessionState> AlgorithmState::read_session(const StateReader& from) const {
  if (is_elastic_state(from))
    return fail(
        Errc::invalid_argument,
        "the state was saved by an elastic run; use membership.mode: elastic, or load only the model");
  GOSSAMER_TRY_ASSIGN(const auto state, from.message<stored::SessionState>("session"));
  if (const auto changed = find_changed_setting(load_settings(state.settings()), by_name(fingerprint())))
    return fail(Errc::invalid_argument,
                fmt::format("the algorithm state was saved with a different configuration ({} was '{}' and "
                            "is now '{}'); restore that setting, or load only the model",
                            changed->name, changed->saved, changed->current));
  if (state.local_steps() == 0) return from.invalid("session");
  const std::vector<PeerId> excluded(state.excluded().begin(), state.excluded().end());
  const bool are_ranks = excluded.empty() || excluded.back() < group_.size();
  if (!std::ranges::is_sorted(excluded) || !are_ranks || excluded.size() >= group_.size())
    return from.invalid("session");
  return state;
}

// REQUIRES: no round is open on any peer.
Result<> AlgorithmState::write(const StateWriter& to) {
  stored::SessionState state;
  save_settings(fingerprint(), *state.mutable_settings());
  const LockedEngine engine = data_.lock();
  state.set_round(engine->next_round());
  state.set_step(position_.step);
  const SynchronizationOptions schedule = position_.schedule(options_.synchronization);
  state.set_local_steps(schedule.local_steps);
  state.set_local_sgd_start_step(schedule.local_sgd_start_step);
  state.set_topology(topology_.saved());
  state.set_optimizers_agree(exact_.optimizers_agree());
  state.mutable_excluded()->Add(data_.excluded().begin(), data_.excluded().end());
  to.message("session", state);
  for (std::size_t i = 0; i < data_.mixers().buckets().size(); ++i)
    data_.mixers().mixer(i).save(to.scope("mixers").scope("bucket", i));
  exchange_.save(*engine, to);
  if (engine->messages()) ScriptMessages::save(*engine->messages(), to);
  return data_.stream().finish();
}

// Fails on all peers unless each has a valid state, and the states belong together.
Result<> AlgorithmState::agree_on_round(const Result<stored::SessionState>& state) {
  wire::SavedRound own;
  if (state) own.set_round(state->round());
  const auto gathered = collectives_.all_gather_messages(own);
  GOSSAMER_TRY(state);  // comes first, because the others may already have left because of it
  GOSSAMER_TRY(gathered);
  const std::vector<wire::SavedRound>& saved = *gathered;
  for (PeerId peer = 0; peer < saved.size(); ++peer) {
    if (!saved[peer].has_round())
      return fail(Errc::invalid_argument,
                  fmt::format("peer {} rejected its saved algorithm state; see its error", peer));
    if (saved[peer].round() != saved[0].round() && !data_.traits().asynchronous)
      return fail(Errc::invalid_argument,
                  fmt::format("peer 0 has algorithm state from exchange {}, but peer {} "
                              "from exchange {}; load states that were saved together",
                              saved[0].round(), peer, saved[peer].round()));
  }
  return {};
}

Result<> AlgorithmState::read(const StateReader& from) {
  const Result<stored::SessionState> state = read_session(from);
  // Agree before changing anything, so that either all peers load their state or none does.
  GOSSAMER_TRY(agree_on_round(state));
  GOSSAMER_TRY(topology_.restore(state->topology()));
  const bool rebuild = !state->topology().empty() && topology_.restarts_mixers();
  {
    const LockedEngine engine = data_.lock();
    if (rebuild) GOSSAMER_TRY(rebuild_mixers(*engine));
    position_.mixers_used = true;
    for (std::size_t i = 0; i < data_.mixers().buckets().size(); ++i)
      GOSSAMER_TRY(data_.mixers().mixer(i).load(from.scope("mixers").scope("bucket", i)));
    GOSSAMER_TRY(exchange_.load(*engine, from));
    if (engine->messages()) GOSSAMER_TRY(ScriptMessages::load(*engine->messages(), group_.size(), from));
    GOSSAMER_TRY(data_.set_excluded({state->excluded().begin(), state->excluded().end()}));
    engine->resume(state->round());
  }
  GOSSAMER_TRY(collectives_.barrier());
  position_.step = state->step();
  if (state->optimizers_agree()) exact_.set_optimizers_agree();
  position_.own_local_steps = {state->local_steps(), state->local_sgd_start_step()};
  return {};
}

Result<> AlgorithmState::restart_on_new_graph() {
  GOSSAMER_TRY(exchange_.prepare_save());
  exchange_.apply(data_.model());
  GOSSAMER_TRY(
      data_.check_update(data_.model(), 0, /*wait=*/true));  // while the engine knows the correction's size
  return restart_mixers(/*rebuild=*/true);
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
  const std::size_t bytes_per_average = buffer_budget(options_, layout_.size() * sizeof(float)) / 4;
  const std::size_t chunk_bytes =
      std::ranges::max(data_.mixers().chunks(), {}, &EngineBucket::count).count * sizeof(float);
  const std::size_t chunks_that_fit = std::clamp<std::size_t>(bytes_per_average / chunk_bytes, 1, 8);
  const std::size_t chunks_per_average = has_large_chunks ? 1 : chunks_that_fit;
  GOSSAMER_TRY_ASSIGN(const MemoryEstimate memory, data_.mixers().buffers().estimate());
  if (memory.state + memory.host_state == 0) return {};
  TransferTracker::Scope transfer(data_.transfer_tracker(), "averaging the model",
                                  data_.model().size() * sizeof(float));
  for (std::span<const EngineBucket> rest = data_.mixers().chunks(); !rest.empty();) {
    const auto chunks = rest.first(std::min(chunks_per_average, rest.size()));
    rest = rest.subspan(chunks.size());
    const std::size_t begin = chunks.front().offset;
    const std::size_t count = chunks.back().offset + chunks.back().count - begin;
    transfer.begin_part(count * sizeof(float));
    auto guard = data_.lock();
    std::span<float> mean;
    if (has_large_chunks)
      for (const std::span<float> snapshot : data_.idle_memory())
        if (snapshot.size() >= count) mean = snapshot.first(count);
    Buffer<float> extra(&data_.stream(), count - mean.size());
    if (mean.empty()) mean = extra.span();
    read_view(data_.stream(), data_.model().subspan(begin, count), mean);
    guard.unlock();
    const Result<> averaged = collectives_.average_weights(mean, mean);
    guard.lock();
    GOSSAMER_TRY(averaged);
    for (const EngineBucket& chunk : chunks)
      chunk.mixer->start(mean.subspan(chunk.offset - begin, chunk.count));
    GOSSAMER_TRY(data_.stream().finish());
  }
  return {};
}

}  // namespace gossamer
