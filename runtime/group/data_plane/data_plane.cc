#include "runtime/group/data_plane/data_plane.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <numeric>

#include "base/random.h"
#include "kernels/convert.h"
#include "kernels/device/stream.h"
#include "runtime/config/composition.h"
#include "runtime/config/defaults.h"
#include "runtime/group/data_plane/handshake.h"
#include "topologies/broken_links.h"
#include "topologies/family.h"
#include "topologies/topology_spec.h"
#include "transports/factory/transports.h"

namespace gossamer {
namespace {

// Whether rounds are limited by memory bandwidth: uncompressed models are mixed directly from the send
// buffers of other processes on this host. Simulated peers have no address.
bool is_memory_bound(const ExchangeOptions& exchange, const Roster& roster) {
  const Roster::Entry& self = roster.peers[roster.self];
  const auto is_local = [&](const Roster::Entry& peer) {
    return peer.host == self.host && peer.address == self.address;
  };
  return find_algorithm(exchange.algorithm)->memory_bound && exchange.compression.codec == CodecId::none &&
         exchange.synchronization.average_every == 0 && exchange.transport.zero_copy &&
         !self.address.empty() && std::ranges::all_of(roster.peers, is_local);
}

// Views, set_topology() and send_receive() add senders to static rounds, whose mailboxes must not accumulate.
void limit_mailboxes(const ExchangeOptions& exchange, const BufferPlan& plan, const Layout& layout,
                     PeerId self, BufferLimits& limits) {
  constexpr std::size_t kMailboxesPerSender = 4;  // as for a time-varying graph
  if (!plan.has_static_rounds()) return;
  const std::size_t senders = std::max<std::size_t>(plan.mailboxes(limits, self), 1);
  const std::size_t model_bytes = layout.size() * sizeof(float);
  const std::size_t pool = window_scale(exchange, model_bytes) * buffer_budget(exchange, model_bytes);
  limits.mailboxes = std::max(kMailboxesPerSender * senders, pool / (limits.window * limits.payload_size));
}

// The channels stay when the plan chooses other hops, so they must also suit those.
Result<> widen_for_blocking_hops(const ExchangeOptions& exchange, const Layout& layout, PeerId self,
                                 BufferLimits& limits) {
  const ExchangeOptions blocking = with_chosen_hops(exchange, /*blocks=*/true);
  GOSSAMER_TRY_ASSIGN(const auto graph, make_topology(blocking.topology));
  const BufferPlan plan(blocking, *graph, layout);
  GOSSAMER_TRY_ASSIGN(BufferLimits needed, plan.expected_limits());
  limit_mailboxes(blocking, plan, layout, self, needed);
  GOSSAMER_TRY_ASSIGN(const std::size_t payload_size, plan.largest_payload());
  limits.payload_size = std::max(limits.payload_size, payload_size);
  limits.mailboxes = std::max(limits.mailboxes, needed.mailboxes);
  return {};
}

}  // namespace

// If every round is an exact average, none uses the graph.
bool follows_schedule(const ExchangeOptions& exchange) {
  const Algorithm& algorithm = *find_algorithm(exchange.algorithm);
  return algorithm.uses_graph && !algorithm.asynchronous && exchange.synchronization.average_every != 1;
}

bool is_free_running(const ExchangeOptions& options) {
  const Algorithm* const algorithm = find_algorithm(options.algorithm);
  return options.synchronization.mode == Synchronization::stale || (algorithm && algorithm->asynchronous);
}

bool applies_late(const ExchangeOptions& options) {
  return options.overlap == Overlap::delayed || options.mixing.order == MixingOrder::combine_then_adapt;
}

DataPlane::DataPlane(const SessionOptions& options, const SessionEnv& env) : options_(options), env_(env) {
  transfer_tracker_ = std::make_unique<TransferTracker>([this] {
    if (options_.observer) options_.observer->working();
  });
}

Result<> DataPlane::configure() {
  GOSSAMER_TRY_ASSIGN(auto graph, make_topology(options_.exchange.topology));
  topology_ = std::make_unique<DynamicTopology>(std::move(graph));
  GOSSAMER_TRY_ASSIGN(compressor_, compose_codec(options_.exchange, stream().kind() != MemoryKind::host));
  return {};
}

// For fixed membership. An elastic run lists such links as broken in its views.
Result<> DataPlane::avoid_separated_peers(const Roster& roster) {
  const auto used = std::ranges::find_if(separated_, [this](const auto& pair) {
    return std::ranges::count(potential_neighbours(*topology_, pair.first), pair.second) > 0;
  });
  if (used == separated_.end() || !find_algorithm(options_.exchange.algorithm)->uses_graph) return {};
  const TopologySpec& spec = options_.exchange.topology;
  const bool has_chosen_edges = std::ranges::any_of(spec.schedule, [](const GraphSpec& graph) {
    return graph.family.empty() || graph.family == kFunctionFamily;
  });
  GOSSAMER_TRY_ASSIGN(const std::shared_ptr<const Topology> base, make_topology(spec));
  std::unique_ptr<Topology> graph;
  if (!has_chosen_edges) graph = remove_links(*base, std::vector<bool>(spec.peers), separated_);
  if (!graph) return separated_peers(roster.peers[used->first], roster.peers[used->second]);
  topology_->reset({graph.release(), [base](const Topology* refers_to_base) { delete refers_to_base; }});
  if (options_.log && roster.self == 0)
    options_.log->warn(
        "the graph omits the links between peers that accept no connections, such as {} and {}, so models "
        "mix more slowly; a VPN would restore them",
        used->first, used->second);
  return {};
}

Result<> DataPlane::open(const Layout& layout, const Roster& roster) {
  const ExchangeOptions& exchange = options_.exchange;
  const std::size_t peers = roster.peers.size();
  const bool elastic = exchange.membership.mode == MembershipMode::elastic;
  // Blocking hops need the thread too, because they must be sent in order; see EngineSetup::orders_hops.
  const bool background = is_free_running(exchange) || exchange.overlap != Overlap::none ||
                          is_custom(exchange) ||
                          (waits_for_tuned_hops(exchange) && traffic(exchange, *topology_).hops > 1);

  self_ = roster.peers[roster.self];
  separated_ = separated_pairs(roster);
  if (!elastic) GOSSAMER_TRY(avoid_separated_peers(roster));
  mixers_ = std::make_unique<BucketMixers>(exchange, env_, roster.self, *topology_, *compressor_, layout);
  GOSSAMER_TRY(mixers_->reset());
  std::size_t payload_size = std::max(Engine::kPayloadSizeMin, mixers_->payload_size_max());
  payload_size = std::max(payload_size, mixers_->buffers().largest_fragment_payload(layout, *compressor_));
  if (mixers_->auto_tuned()) {
    const Layout probe = Layout::flat(std::min(layout.size(), kProbeSizeMax));
    GOSSAMER_TRY_ASSIGN(const auto mixer, mixers_->make_mixer(probe, 0));
    payload_size = std::max(payload_size, mixer->payload_capacity());
  }
  BufferLimits limits = mixers_->buffers().limits(payload_size, env_.min_window_bytes);
  // With no latency to hide, a deeper pipeline only evicts chunks from the CPU cache before they are mixed.
  if (!background && stream().kind() == MemoryKind::host && is_memory_bound(exchange, roster) &&
      limits.active_chunks <= limits.window)
    limits.active_chunks = 2;
  // A plan may later cut the model into more chunks than a window holds.
  const bool may_block = exchange.open.overlap || exchange.open.hops;
  if (exchange.open.fragments || may_block || waits_for_tuned_hops(exchange))
    limits.active_chunks = std::min<std::size_t>(limits.active_chunks, limits.window);
  limit_mailboxes(exchange, mixers_->buffers(), layout, roster.self, limits);
  if (may_block) GOSSAMER_TRY(widen_for_blocking_hops(exchange, layout, roster.self, limits));
  limits_ = limits;
  create_channels(layout, roster, limits);
  update_guard_ = std::make_unique<UpdateGuard>(layout, stream(), exchange.max_weight_growth);
  GOSSAMER_TRY(reserve_channels());
  engine_setup_.self = roster.self;
  engine_setup_.peers = peers;
  engine_setup_.vector_size = layout.size();
  engine_setup_.max_open_rounds = max_open_rounds(exchange);
  engine_setup_.max_skips = exchange.synchronization.max_skips;
  engine_setup_.backup_workers = exchange.synchronization.backup_workers;
  engine_setup_.max_lag = max_lag(exchange);
  engine_setup_.max_active_chunks = limits.active_chunks;
  engine_setup_.fragment_momentum = supports_fragment_momentum(exchange);
  engine_setup_.prioritize_first_buckets = exchange.priority_scheduling;
  engine_setup_.orders_hops = background;
  engine_setup_.follows_schedule = follows_schedule(exchange);
  engine_setup_.round_timeout = std::chrono::hours(100'000);  // only a peer failure ends a wait
  engine_setup_.elastic = elastic;
  engine_setup_.has_messages = is_custom(exchange);
  engine_setup_.before_step = [this] { return complete_update_check(); };
  engine_ = std::make_unique<Engine>(planned_engine_setup(), *env_.clock, *topology_, mixers_->groups(),
                                     *transport_, stream());

  GOSSAMER_TRY(add_initial_peers(roster));

  // The background thread may wait for an idle GPU stream only if the training thread does not keep
  // publishing while rounds are open. That holds for delayed rounds, and for free-running models, which are
  // published only once the GPU has caught up; see VectorExchange::use_idle_time().
  bool awaits_stream = exchange.overlap == Overlap::delayed;
  if (is_free_running(exchange))
    awaits_stream = !exchanges_gradients() && exchange.overlap != Overlap::layerwise;
  // Created last, because its thread starts immediately.
  driver_ =
      env_.make_driver({.engine = *engine_,
                        .fabric = *env_.fabric,
                        .clock = *env_.clock,
                        .wake_fd = env_.control->wake_fd(),
                        .background = background,
                        .await_stream = awaits_stream ? dynamic_cast<DeviceStream*>(&stream()) : nullptr});
  if (exchanges_gradients() && roster.peers.size() > 1) update_guard_->share_gradients();
  return {};
}

EngineSetup DataPlane::planned_engine_setup() const {
  EngineSetup setup = engine_setup_;
  setup.trainer_waits = mixers_->buffers().in_place();
  setup.blocking_hops = options_.exchange.mixing.blocking_hops;
  setup.lends_snapshots = mixers_->buffers().has_large_chunks();
  setup.fragments = fragment_schedule(options_.exchange);
  return setup;
}

// With RDMA, a pool that starts empty would register memory in any step in which a send completes late.
Result<> DataPlane::reserve_channels() {
  const TransportBackend* const backend = find_transport_backend(env_.fabric->name());
  const bool registers_buffers = backend != nullptr && backend->uses_rdma && topology_->peer_count() > 1;
  const BufferPlan& plan = mixers_->buffers();
  if (!registers_buffers && !plan.preallocates(stream().kind())) return {};
  const auto reserved = transport_->reserve(plan.mailboxes(limits_, self_.rank), limits_.send_buffers);
  if (!reserved && stream().kind() != MemoryKind::host) throw DeviceOutOfMemory(reserved.error().message);
  return reserved;
}

void DataPlane::create_channels(const Layout& layout, const Roster& roster, const BufferLimits& limits) {
  const ExchangeOptions& exchange = options_.exchange;
  const bool elastic = exchange.membership.mode == MembershipMode::elastic;
  ChannelsSetup setup{.self = roster.self,
                      .peers = roster.peers.size(),
                      .incarnation = roster.peers[roster.self].incarnation,
                      .run = mix_seed(exchange.seeds.exchange, layout.size()),
                      .payload_size_max = limits.payload_size,
                      .window = limits.window,
                      .mailboxes_max = limits.mailboxes,
                      .resend_after = env_.resend_after,
                      // Long enough for the control plane to report a dead or partitioned peer first.
                      .reconnect_timeout = exchange.timeouts.heartbeat,
                      .keeps_reconnecting = elastic,
                      .checksum = exchange.transport.checksum,
                      .memory = stream().kind(),
                      .shares_rounds = exchange.synchronization.mode != Synchronization::async,
                      .mailbox_size_max = mailbox_size_max(exchange)};
  if (!elastic) {
    setup.reconnect_timeout += std::chrono::seconds(30);  // giving up ends the run
    setup.register_peer = [this, peers = roster.peers](PeerId rank) {
      return add_peer(peers[rank], peers[rank].incarnation);
    };
  }
  if (!exchange.transport.zero_copy) setup.zero_copy_min_bytes = kZeroCopyDisabled;
  transport_ = std::make_unique<Channels>(setup, *env_.fabric, *env_.clock);
}

// An elastic run registers all members, and a joining peer does so when a view admits it. Fixed members are
// registered on first use, but the run fails at once if it needs a pair that cannot connect.
Result<> DataPlane::add_initial_peers(const Roster& roster) {
  const ExchangeOptions& exchange = options_.exchange;
  const bool elastic = exchange.membership.mode == MembershipMode::elastic;
  // A script's messages and the collectives of Overlap::backward route around missing links.
  const bool avoids_missing_links = is_custom(exchange) || exchange.overlap == Overlap::backward;
  if (!elastic && (separated_.empty() || avoids_missing_links)) return {};
  std::vector<PeerId> needed(roster.started ? 0 : roster.peers.size());
  std::iota(needed.begin(), needed.end(), PeerId{0});
  if (!elastic && traits().uses_graph) needed = potential_neighbours(*topology_, roster.self);
  for (const PeerId peer : needed)
    if (peer != roster.self && roster.peers[peer].alive)
      GOSSAMER_TRY(add_peer(roster.peers[peer], roster.peers[peer].incarnation));
  return {};
}

Result<> DataPlane::add_peer(const Roster::Entry& peer, Incarnation incarnation) {
  if (options_.exchange.membership.mode == MembershipMode::fixed && are_separated(self_, peer))
    return separated_peers(self_, peer);
  GOSSAMER_TRY_ASSIGN(std::string address, fabric_address_of(peer, *env_.fabric));
  return transport_->set_peer(peer.rank, std::move(address), incarnation);
}

Result<> DataPlane::check_memory_kind(Vector vector) const {
  if (vector.kind == stream().kind()) return {};
  if (vector.kind == MemoryKind::host)
    return fail(Errc::unsupported,
                "this session expects vectors in GPU memory (SessionOptions::device), but got host memory");
  return fail(Errc::unsupported,
              "this session expects vectors in host memory; set SessionOptions::device to use a GPU");
}

Result<> DataPlane::check_vector(Vector vector, std::size_t size) const {
  GOSSAMER_TRY(check_memory_kind(vector));
  if (!vector.segments.empty() && !supports_segments(options_.exchange))
    return fail(
        Errc::unsupported,
        fmt::format(
            "{} keeps state about the vector with these settings; pass one fp32 array instead of segments",
            options_.exchange.algorithm));
  const bool is_null = !vector.data && vector.segments.empty();
  const std::size_t given = is_null ? 0 : vector.view().size();
  if (given != size)
    return fail(Errc::invalid_argument, fmt::format("expected a vector of {} elements, got {}", size, given));
  return {};
}

// The channels and the limit on chunks in flight stay as they are. They do not affect the results.
Result<> DataPlane::rebuild_mixers(bool has_other_hops) {
  GOSSAMER_TRY(stream().finish());  // kernels may still use the old mixers' memory
  GOSSAMER_TRY(has_other_hops ? mixers_->plan_again() : mixers_->split_again());
  engine_->replace_mixers(planned_engine_setup(), mixers_->groups());
  return has_other_hops ? reserve_channels() : Result<>();
}

void DataPlane::hold_memory(std::size_t bytes) {
  held_memory_ = {};
  if (bytes > 0 && stream().kind() != MemoryKind::host) held_memory_ = Buffer<std::byte>(&stream(), bytes);
}

std::vector<std::span<float>> DataPlane::idle_memory() const {
  std::vector<std::span<float>> blocks = engine_->idle_memory();
  if (!update_copy_.empty()) blocks.push_back(update_copy_);
  return blocks;
}

void DataPlane::start_mixers() {
  if (model_.is_flat()) return engine_->start(model_.flat());
  if (!find_algorithm(options_.exchange.algorithm)->reads_segments) return;  // then it has no state
  for (const EngineBucket& chunk : mixers_->chunks()) {
    if (mixers_->buffers().has_large_chunks()) {  // an fp32 copy would take too much memory
      chunk.mixer->start_from_segments(model_.subspan(chunk.offset, chunk.count));
      continue;
    }
    Scratch values(mixers_->scratch(), &stream(), chunk.count);
    read_view(stream(), model_.subspan(chunk.offset, chunk.count), values.span());
    chunk.mixer->start(values.span());
  }
}

Result<> DataPlane::check_update(VectorView range, std::size_t offset, bool wait) {
  const auto guard = lock();
  if (update_guard_->full()) GOSSAMER_TRY(complete_all_checks());
  update_guard_->measure(range, offset);
  if (wait || stream().kind() == MemoryKind::host) return complete_update_check();
  return {};
}

Result<> DataPlane::check_before_round() {
  if (!lock()->can_predict()) return check_update(model_, 0, /*wait=*/false);
  const auto guard = lock();
  if (update_guard_->full()) GOSSAMER_TRY(complete_all_checks());
  update_guard_->measure_with(
      [this](const Layout& layout, std::uint32_t* max_bits) { engine_->predict(model_, layout, max_bits); });
  if (stream().kind() == MemoryKind::host) return complete_update_check();
  return {};
}

std::vector<float> DataPlane::checked_magnitudes() {
  const auto guard = lock();
  const std::span<const float> magnitudes = update_guard_->magnitudes();
  return {magnitudes.begin(), magnitudes.end()};
}

Result<> DataPlane::check_local_step(const Vector& model) {
  const auto guard = lock();
  if (update_guard_->full()) GOSSAMER_TRY(complete_all_checks());
  update_guard_->measure_on(model.stream, model.view());
  return {};
}

Result<> DataPlane::check_model() {
  if (update_guard_->full()) GOSSAMER_TRY(complete_all_checks());
  update_guard_->measure(model_);
  return complete_update_check();
}

Result<> DataPlane::complete_all_checks() {
  update_guard_->collect_diverted();
  return complete_update_check();
}

Result<> DataPlane::complete_update_check() {
  if (exchanges_gradients()) return update_guard_->check(0);  // no round moves the weights
  GOSSAMER_TRY(engine_->measure_applied_corrections());
  return update_guard_->check(std::max(largest_correction_, engine_->largest_correction()));
}

Result<> DataPlane::accept_model(VectorView model, bool trained) {
  const auto guard = lock();
  GOSSAMER_TRY(complete_all_checks());  // or an earlier bad update would be accepted, too
  return update_guard_->accept(model, trained);
}

Result<> DataPlane::set_excluded(std::vector<PeerId> ranks) {
  GOSSAMER_TRY(complete_all_checks());
  excluded_ = std::move(ranks);
  update_guard_->set_enforced(!is_excluded());
  return {};
}

void DataPlane::reset_traffic() {
  const auto guard = lock();
  transport_->reset_traffic();
}

// Requires the lock.
Duration DataPlane::idle_time() const {
  const std::optional<Time> moved = transport_->last_moved();
  return moved ? env_.clock->now() - *moved : Duration::max();
}

std::vector<TransferStatus> DataPlane::long_transfers() const {
  const LockedEngine engine = lock();
  const bool is_moving = idle_time() < std::chrono::seconds(1);
  return transfer_tracker_->sample(engine->transfer_progress(), is_moving, env_.clock->now());
}

SessionStats DataPlane::stats() const {
  const auto guard = lock();
  const EngineStats engine = engine_->stats();
  const Traffic traffic = transport_->traffic();
  const Round next = engine_->next_round();
  SessionStats stats{.rounds = engine.rounds,
                     .next_round = next,
                     .view_start = engine_->view().first_round,
                     .view_step = engine_->view().first_step,
                     .cut_short = engine.cut_short,
                     .skipped = engine.skipped,
                     .dropped = engine.dropped,
                     .bytes_sent = traffic.bytes_sent,
                     .bytes_received = traffic.bytes_received,
                     .correction_norm = exchanges_gradients() ? std::nan("") : engine.correction_norm,
                     .sent_to = transport_->sent_to(),
                     .waiting_for = engine_->waiting_for()};
  stats.idle = idle_time();
  stats.all_bytes_sent = transport_->traffic_before_reset().bytes_sent + traffic.bytes_sent;
  stats.all_bytes_received = transport_->traffic_before_reset().bytes_received + traffic.bytes_received;
  for (const auto& [peer, round] : engine.last_from)
    stats.staleness[peer] = next - 1 - std::min(round, next - 1);
  return stats;
}

}  // namespace gossamer
