#include "runtime/session/session.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <set>

#include "kernels/buffer.h"
#include "kernels/cuda/nvtx.h"
#include "kernels/vector.h"
#include "runtime/config/composition.h"
#include "runtime/session/algorithm_state.h"
#include "runtime/session/bucket_exchange.h"
#include "runtime/session/bucket_tuner.h"
#include "runtime/session/exact_start.h"
#include "runtime/session/handshake.h"
#include "runtime/session/link_probe.h"
#include "runtime/session/memory_check.h"
#include "runtime/session/momentum_checkpoint.h"
#include "runtime/session/topology_updater.h"
#include "runtime/session/transport_log.h"
#include "runtime/session/watchdog.h"

namespace gossamer {
namespace {

// Orders the session's device work after the caller's earlier work, and before the caller's later work.
class StreamGuard {
 public:
  // A profiler shows the guard's lifetime under the name of the calling method.
  StreamGuard(DataPlane& data, const Vector& vector, const char* call = __builtin_FUNCTION())
      : range_(call), data_(data), stream_(vector.stream) {
    if (data_.stream().kind() == MemoryKind::host) return;
    const auto guard = data_.lock();
    static_cast<DeviceStream&>(data_.stream()).wait_for_stream(stream_);
  }
  ~StreamGuard() {
    if (data_.stream().kind() == MemoryKind::host) return;
    const auto guard = data_.lock();
    static_cast<DeviceStream&>(data_.stream()).signal_stream(stream_);
  }
  StreamGuard(const StreamGuard&) = delete;
  StreamGuard& operator=(const StreamGuard&) = delete;

 private:
  const NvtxRange range_;
  DataPlane& data_;
  void* stream_;
};

// Expires once a counter has not changed for the given time.
class ProgressTimeout {
 public:
  ProgressTimeout(const Clock& clock, Duration limit) : clock_(clock), limit_(limit) {}

  bool expired(std::uint64_t counter) {
    if (std::exchange(counter_, counter) != counter) changed_ = clock_.now();
    return clock_.now() - changed_ > limit_;
  }

 private:
  const Clock& clock_;
  Duration limit_;
  Time changed_ = clock_.now();
  std::uint64_t counter_ = 0;
};

// Validates the caller's arguments and call order, counts steps, and delegates to the components.
class PeerSession final : public Session {
 public:
  PeerSession(SessionOptions options, Layout layout, SessionWorld world)
      : options_(std::move(options)), layout_(std::move(layout)), world_(std::move(world)) {}

  Result<> connect() {
    GOSSAMER_TRY(data_.configure());
    GOSSAMER_TRY(topology_.check_function());
    GOSSAMER_TRY(peers_.rendezvous());
    calls_.set_rank(rank(), peers());
    auto status = select_fabric(world_, peers_.roster(), options_.log);
    if (status) status = check_connectivity(world_, peers_.roster(), options_.log);
    if (status) status = allocate();
    if (!status) abort(status.error());  // the other peers are already waiting for this one
    GOSSAMER_TRY(status);
    if (data_.mixers().auto_tuned())
      tuner_.emplace(world_, data_, exchange_, collectives_, rank() == 0 ? options_.log : nullptr);
    return {};
  }

  PeerId rank() const override { return peers_.rank(); }
  std::size_t peers() const override { return peers_.size(); }
  const std::string& host(PeerId peer) const override { return peers_.roster().peers[peer].host; }
  std::string_view backend() const override { return world_.fabric->name(); }
  std::optional<PeerId> aggregator() const override { return peers_.aggregator(); }
  bool member(PeerId peer) const override { return peers_.is_member(peer); }
  std::optional<PeerId> server() const override { return data_.engine().traits().server; }
  bool alive(PeerId peer) const override { return peers_.is_alive(peer); }
  FormerRun former_run() const override { return peers_.former_run(); }
  bool joining() const override { return peers_.roster().started; }
  std::uint64_t rendezvous_id() const override { return peers_.roster().id; }
  std::uint32_t view() const override { return peers_.view(); }
  bool exchanged() const override { return exchanged_; }
  const SynchronizationOptions& schedule() const override { return schedule_; }
  bool in_exact_start() const override { return exact_.active(); }
  bool next_step_exchanges() const override {
    return exact_.active() || (!exchanges_gradients() && schedule_.exchanges_after(position_.step + 1));
  }
  bool exchanges_gradients() const override { return data_.exchanges_gradients(); }
  bool needs_gradients() const override {
    return exchanges_gradients() || data_.engine().traits().corrects_gradient;
  }
  std::span<const Bucket> buckets() const override { return data_.mixers().buckets(); }
  bool bucketed() const override {
    return options_.exchange.overlap == Overlap::layerwise && !exact_.active() &&
           (exchanges_gradients() || next_step_exchanges());
  }

  Result<> start(ModelState& state) override { return start(state.model(), &state); }

  Result<> start(std::span<float> model) override {
    if (peers_.is_elastic())
      return fail(Errc::invalid_argument,
                  "an elastic run transfers state to joining peers; pass a ModelState to start(), or use "
                  "membership.mode: fixed");
    return start(model, nullptr);
  }

  Result<> gradient(Vector gradient, double lr) override {
    if (exact_.active()) return average_exact_gradient(gradient);
    GOSSAMER_TRY(check_step_call("gradient()", gradient));
    if (overlaps_on_device() && exchanges_gradients()) GOSSAMER_TRY(exchange_.wait_until_ready());
    const StreamGuard stream(data_, gradient);
    has_gradient_ = true;
    state_.mark_modified();
    if (exchanges_gradients()) ++position_.step;
    if (layerwise_.in_step()) return exchanges_gradients() ? end_bucketed_step(gradient.view()) : Result<>();
    if (!peers_.is_elastic()) GOSSAMER_TRY(peers_.poll());  // otherwise exchange() reports an eviction
    if (gradient.segments.empty()) {                        // stateless algorithms do not correct gradients
      const auto guard = data_.lock();
      data_.engine().gradient(gradient.span(), lr);
    }
    return exchanges_gradients() ? exchange_.reduce_gradient(gradient.view(), lr) : Result<>();
  }

  Result<> exchange(Vector model, double lr) override {
    GOSSAMER_TRY(require(SessionStage::training, "exchange()"));
    GOSSAMER_TRY(check_vector(model, layout_.size()));
    if (exact_.active()) return end_exact_step(model, lr);
    if (needs_gradients() && !std::exchange(has_gradient_, false))
      return fail(Errc::invalid_argument,
                  fmt::format("{} needs the gradients; call gradient() before the optimizer in every step",
                              options_.exchange.algorithm));
    if (logs_transport_) log_transport();
    data_.set_model(model.view());
    exchanged_ = false;
    std::optional<StreamGuard> stream;
    if (!overlaps_on_device() || next_step_exchanges()) {
      if (overlaps_on_device()) GOSSAMER_TRY(exchange_.wait_until_ready());
      stream.emplace(data_, model, "exchange");
      GOSSAMER_TRY(data_.check_update(model.view(), 0, false));
    } else {
      GOSSAMER_TRY(data_.check_local_step(model));
    }
    if (exchanges_gradients()) return {};
    GOSSAMER_TRY(layerwise_.require_none_pending());
    GOSSAMER_TRY(peers_.poll());
    if (next_step_exchanges() && !layerwise_.in_step()) GOSSAMER_TRY(topology_.prepare_round());
    state_.mark_modified();
    exchanged_ = schedule_.exchanges_after(++position_.step);
    if (layerwise_.in_step()) {
      GOSSAMER_TRY(end_bucketed_step(model.view()));
    } else if (exchanged_) {
      GOSSAMER_TRY(exchange_.mix_model(lr));
      if (tuner_) GOSSAMER_TRY(tuner_->round_completed());
    }
    return {};
  }

  Result<> gradient(std::size_t bucket, Vector gradient, double lr) override {
    GOSSAMER_TRY(check_bucket_call("gradient()", bucketed(), bucket, gradient));
    const StreamGuard stream(data_, gradient);
    has_gradient_ = true;
    state_.mark_modified();
    if (tuner_) GOSSAMER_TRY(tuner_->gradient_ready(bucket, !layerwise_.in_step()));
    // Views change only between rounds, so events are not handled once the first bucket is published.
    if (!layerwise_.in_step()) {
      GOSSAMER_TRY(layerwise_.require_none_pending());
      GOSSAMER_TRY(peers_.poll());
      GOSSAMER_TRY(wait_.for_engine([this] { return data_.engine().can_publish(); }));
    }
    if (gradient.segments.empty()) {
      const auto guard = data_.lock();
      data_.mixers().mixer(bucket).gradient(
          data_.stream(), {.round = data_.engine().next_round(), .learning_rate = lr}, gradient.span());
    }
    return exchanges_gradients() ? layerwise_.publish(bucket, gradient.view(), lr) : Result<>();
  }

  Result<> publish(std::size_t bucket, Vector range, double lr) override {
    GOSSAMER_TRY(check_bucket_call("publish()", bucketed() && !exchanges_gradients(), bucket, range));
    const StreamGuard stream(data_, range);
    GOSSAMER_TRY(data_.check_update(range.view(), buckets()[bucket].offset, false));
    GOSSAMER_TRY(topology_.prepare_round());
    return layerwise_.publish(bucket, range.view(), lr);
  }

  Result<> wait_bucket(std::size_t bucket, Vector range) override {
    GOSSAMER_TRY(check_bucket_call("wait_bucket()", true, bucket, range));
    const StreamGuard stream(data_, range);
    return layerwise_.wait_bucket(bucket, range.view());
  }

  Result<> check_model(Vector model) override {
    GOSSAMER_TRY(check_vector(model, layout_.size()));
    const StreamGuard stream(data_, model);
    return data_.check_update(model.view(), 0, true);
  }

  Result<> accept_model(Vector model) override {
    GOSSAMER_TRY(check_vector(model, layout_.size()));
    const StreamGuard stream(data_, model);
    return data_.accept_model(model.view(), position_.step > 0);
  }

  Result<> set_local_steps(std::uint32_t steps) override {
    GOSSAMER_TRY(require(SessionStage::training, "set_local_steps()"));
    if (steps == 0) return fail(Errc::invalid_argument, "the number of local steps must be at least 1");
    if (peers_.is_elastic())
      return fail(Errc::invalid_argument, "the number of local steps cannot change in an elastic run");
    if (exchanges_gradients())
      return fail(Errc::invalid_argument,
                  "this algorithm exchanges gradients in every step and has no local steps");
    if (steps % schedule_.fragments != 0)
      return fail(Errc::invalid_argument,
                  "the number of local steps must be a multiple of synchronization.fragments");
    if (steps != schedule_.local_steps)
      schedule_.local_sgd_start_step = std::max(schedule_.local_sgd_start_step, position_.step);
    schedule_.local_steps = steps;
    return {};
  }

  Result<> set_topology(const TopologySpec& topology) override {
    GOSSAMER_TRY(require(SessionStage::training, "set_topology()"));
    if (layerwise_.in_step())
      return fail(Errc::invalid_argument,
                  "the topology cannot change during a layerwise exchange; finish the step first");
    const CallChecker::Scope call(calls_, "set_topology()");
    return topology_.set(topology);
  }

  Result<std::map<PeerId, std::string>> send_receive(std::string_view bytes, std::span<const PeerId> send_to,
                                                     std::span<const PeerId> receive_from) override {
    constexpr std::string_view kCall = "a neighbour exchange";
    GOSSAMER_TRY(require(SessionStage::training, kCall));
    GOSSAMER_TRY(require_fixed(kCall, Errc::invalid_argument));
    GOSSAMER_TRY(check_neighbours("send_to", send_to));
    GOSSAMER_TRY(check_neighbours("receive_from", receive_from));
    const CallChecker::Scope call(calls_, std::string(kCall));
    calls_.record_neighbours(send_to, receive_from);
    GOSSAMER_TRY(peers_.poll());
    GOSSAMER_TRY(calls_.check());
    return collectives_.send_receive(bytes, send_to, receive_from);
  }

  Result<std::vector<LinkEstimate>> measure_links() override {
    GOSSAMER_TRY(require(SessionStage::training, "links()"));
    GOSSAMER_TRY(require_fixed("measuring the links", Errc::invalid_argument));
    const CallChecker::Scope call(calls_, "links()");
    // Payloads in flight would delay the probes.
    if (!layerwise_.in_step()) GOSSAMER_TRY(wait_.for_rounds());
    return probe_links(world_, data_, peers_, collectives_);
  }

  Result<> poll() override {
    GOSSAMER_TRY(require(SessionStage::training, "poll()"));
    GOSSAMER_TRY(admit_former_members());
    return peers_.poll(true);
  }

  Result<> finish(Vector model, double lr) override {
    GOSSAMER_TRY(check_step_call("finish()", model));
    const StreamGuard stream(data_, model);
    data_.set_model(model.view());
    GOSSAMER_TRY(data_.check_update(model.view(), 0, true));
    GOSSAMER_TRY(admit_former_members());
    if (exact_.active()) GOSSAMER_TRY(exact_.finish());
    position_.stage = SessionStage::finishing;
    calls_.neighbours().close();
    GOSSAMER_TRY(peers_.poll());
    GOSSAMER_TRY(exchange_.drain(lr));
    GOSSAMER_TRY(serve_remaining_rounds(lr));
    GOSSAMER_TRY(confirm(calls_.graphs()));
    GOSSAMER_TRY(confirm(calls_.neighbours()));
    // Wait for delivery so that stats() is final, and stop admitting peers, which would change the models.
    GOSSAMER_TRY(wait_.for_control(
        [this] { return data_.engine().drained() && (!peers_.elastic() || peers_.elastic()->close()); }));
    GOSSAMER_TRY(collectives_.all_max(0));
    // Asynchronous neighbours could start exchanges until they reached the barrier.
    if (!exchanges_gradients()) exchange_.apply(data_.model());
    if (logs_transport_) log_transport();
    position_.stage = SessionStage::finished;
    return {};
  }

  Result<> average(Vector own, Vector mean) override {
    if (position_.stage != SessionStage::finished) GOSSAMER_TRY(require(SessionStage::training, "average()"));
    if (!own.segments.empty() || !mean.segments.empty())
      return fail(Errc::invalid_argument,
                  "average() needs fp32 arrays; convert and average segments in chunks");
    GOSSAMER_TRY(check_vector(own, own.size));
    GOSSAMER_TRY(check_vector(mean, own.size));
    GOSSAMER_TRY(layerwise_.require_none_pending());
    const StreamGuard stream(data_, own);
    const CallChecker::Scope call(calls_, fmt::format("average() of {} elements", own.size));
    const Result<> status = collectives_.average(own.span(), mean.span());
    if (!is_isolated(status)) return status;
    const auto guard = data_.lock();
    if (own.data != mean.data) copy(data_.stream(), own.span(), mean.span());
    return {};
  }

  Result<> barrier() override {
    GOSSAMER_TRY(check_collective("barrier()"));
    const CallChecker::Scope call(calls_, "barrier()");
    const Result<> status = collectives_.barrier();
    return is_isolated(status) ? Result<>() : status;
  }

  Result<> broadcast(std::span<std::byte> bytes, PeerId root) override {
    GOSSAMER_TRY(check_collective("broadcast()"));
    GOSSAMER_TRY(check_rank(root));
    const CallChecker::Scope call(calls_,
                                  fmt::format("broadcast() of {} bytes from peer {}", bytes.size(), root));
    const Result<> status = collectives_.broadcast({MemoryView{bytes.data(), bytes.size()}}, root);
    if (!is_isolated(status)) return status;
    if (root == rank()) return {};
    return fail(Errc::not_found, fmt::format("{} failed: {}", calls_.name(), status.error().message));
  }

  Result<std::vector<std::string>> all_gather(std::string_view bytes) override {
    GOSSAMER_TRY(check_collective("all_gather()"));
    const CallChecker::Scope call(calls_, "all_gather()");
    auto gathered = collectives_.all_gather(bytes);
    if (!is_isolated(gathered)) return gathered;
    std::vector<std::string> own(peers());
    own[rank()] = bytes;
    return own;
  }

  Result<> flush(Vector model, double lr) override {
    GOSSAMER_TRY(check_step_call("flush()", model));
    const StreamGuard stream(data_, model);
    data_.set_model(model.view());
    if (!is_free_running(options_.exchange)) return {};
    const CallChecker::Scope call(calls_, "flush()");
    const Result<> status = state_.flush(lr);
    return is_isolated(status) ? Result<>() : status;
  }

  Result<> save(Vector model, double lr, Writer& to) override {
    if (peers_.is_elastic()) return save_momentum(options_.exchange, layout_, data_, to);
    GOSSAMER_TRY(check_step_call("save()", model));
    const StreamGuard stream(data_, model);
    const CallChecker::Scope call(calls_, "save()");
    data_.set_model(model.view());
    GOSSAMER_TRY(state_.flush(lr));
    GOSSAMER_TRY(state_.save(
        rank(), {position_.step, schedule_.local_steps, schedule_.local_sgd_start_step, topology_.saved()},
        to));
    GOSSAMER_TRY(confirm(calls_.graphs()));
    saved_step_ = position_.step;
    return {};
  }

  Result<> load(Reader& from) override {
    GOSSAMER_TRY(require(SessionStage::training, "load()"));
    if (!state_.is_initial() || joining())
      return fail(Errc::invalid_argument,
                  "the algorithm state can be loaded only once, before the first step");
    const CallChecker::Scope call(calls_, "load()");
    if (peers_.is_elastic()) return load_momentum(options_.exchange, layout_, data_, collectives_, from);
    GOSSAMER_TRY_ASSIGN(const auto saved, state_.load(rank(), from));
    position_.step = saved.step;
    schedule_.local_steps = saved.local_steps;
    schedule_.local_sgd_start_step = saved.local_sgd_start_step;
    return topology_.restore(saved.topology);
  }

  Result<> reset_algorithm(Vector model, std::optional<std::uint64_t> step) override {
    GOSSAMER_TRY(check_step_call("reset_algorithm()", model));
    if (!state_.is_initial() || joining())
      GOSSAMER_TRY(require_fixed("replacing the weights during training"));
    if (layerwise_.in_step())
      return fail(Errc::invalid_argument,
                  "the weights cannot be replaced during a layerwise exchange; finish the step first");
    const StreamGuard stream(data_, model);
    const CallChecker::Scope call(calls_, "reset_algorithm()");
    data_.set_model(model.view());
    GOSSAMER_TRY(data_.accept_model(model.view(), step.value_or(position_.step) > 0));
    GOSSAMER_TRY(state_.reset_algorithm());
    position_.step = step.value_or(position_.step);
    if (!peers_.elastic()) return {};
    peers_.elastic()->set_base_step(position_.step);
    continue_momentum_warmup(options_.exchange, data_, position_.step);
    return {};
  }

  // The slash separates application topics from the session's own.
  Result<> send(PeerId to, std::string_view topic, std::string bytes) override {
    if (to != kAllPeers) GOSSAMER_TRY(check_rank(to));
    messenger_.send(to, fmt::format("/{}", topic), std::move(bytes));
    return {};
  }

  Messenger::Messages receive(std::string_view topic) override {
    return messenger_.take(fmt::format("/{}", topic));
  }

  Result<> wait(const std::function<bool()>& done) override {
    GOSSAMER_TRY(wait_.for_caller([&] { return done() || peers_.missed_run(); }));
    return leave_if_run_missed();
  }

  SessionStats stats() const override {
    SessionStats stats = data_.stats();
    const Messenger::Bytes samples = messenger_.bytes(fmt::format("/{}", kTrainingTopic));
    stats.bytes_sent += samples.sent;
    stats.bytes_received += samples.received;
    stats.waiting = wait_.current_wait();
    stats.waited = wait_.completed_waits() + stats.waiting;
    return stats;
  }

  Result<> leave() override {
    if (position_.stage != SessionStage::training || saved_step_ != position_.step)
      GOSSAMER_TRY(require(SessionStage::finished, "leave()"));
    GOSSAMER_TRY(wait_.for_delivery());
    position_.stage = SessionStage::leaving;
    wait_.stop_reporting_stalls();  // the aggregator may still be evaluating and writing the results
    peers_.barrier().reach(0);
    GOSSAMER_TRY(peers_.poll());
    GOSSAMER_TRY(wait_.for_control([this] { return peers_.may_leave() && messenger_.flushed(); }));
    position_.stage = SessionStage::left;
    if (world_.watchdog) world_.watchdog->stop();
    // All members have finished, so a late confirmation does not fail the run. The control plane logs it.
    const Result<> left = world_.control->leave(std::chrono::seconds(10));
    return left || left.error().code == Errc::timed_out ? Result<>() : left;
  }

  void abort(const Error& error) override {
    if (std::exchange(position_.stage, SessionStage::left) != SessionStage::left) peers_.abort(error);
  }

 private:
  Result<> allocate() {
    const MemoryCheck memory(options_, world_, data_.topology(), layout_, peers_.roster());
    return memory.allocate([this]() -> Result<> {
      GOSSAMER_TRY(data_.open(layout_, peers_.roster()));
      exchange_.reserve(layout_.size());
      return {};
    });
  }

  // Whether rounds run on the GPU during later steps. A StreamGuard would queue the rest of such a round
  // behind the caller's kernels, so a step creates one only when it is ready to start the next round.
  bool overlaps_on_device() const {
    return data_.stream().kind() != MemoryKind::host &&
           (options_.exchange.overlap == Overlap::delayed || is_free_running(options_.exchange));
  }

  Result<> require(SessionStage stage, std::string_view call) const {
    if (position_.stage == stage) return {};
    constexpr std::string_view kStages[] = {"before start()",  "between start() and finish()",
                                            "during finish()", "after finish()",
                                            "during leave()",  "after leave() or abort()"};
    return fail(Errc::invalid_argument,
                fmt::format("{} must be called {}, not {}", call, kStages[static_cast<int>(stage)],
                            kStages[static_cast<int>(position_.stage)]));
  }

  Result<> require_fixed(std::string_view operation, Errc code = Errc::unsupported) const {
    if (!peers_.is_elastic()) return {};
    return fail(code,
                fmt::format("{} is not supported in an elastic run; use membership.mode: fixed", operation));
  }

  // An evicted peer completes collectives alone. Its next step reports the eviction, because the caller can
  // replace its state and rejoin there.
  template <class T>
  bool is_isolated(const Result<T>& result) const {
    return !result && result.error().code == Errc::evicted && position_.stage == SessionStage::training &&
           !state_.is_initial();
  }

  Result<> check_rank(PeerId peer) const {
    if (peer < peers()) return {};
    return fail(Errc::invalid_argument, fmt::format("rank {} is out of range for {} peers", peer, peers()));
  }

  Result<> check_neighbours(std::string_view list, std::span<const PeerId> ranks) const {
    std::set<PeerId> seen{rank()};
    for (const PeerId peer : ranks) {
      GOSSAMER_TRY(check_rank(peer));
      if (!seen.insert(peer).second)
        return fail(
            Errc::invalid_argument,
            fmt::format("{} contains {}; list only other peers, once each", list,
                        peer == rank() ? "this peer's own rank" : fmt::format("rank {} twice", peer)));
    }
    return {};
  }

  // Waits until the other peers have confirmed this peer's choices, and fails if they made other ones.
  Result<> confirm(ChoiceChecker& choices) {
    choices.flush();
    GOSSAMER_TRY(calls_.check());
    return wait_.for_control([&] { return choices.confirmed(); });
  }

  Result<> check_memory_kind(Vector vector) const {
    if (vector.kind == data_.stream().kind()) return {};
    return fail(
        Errc::unsupported,
        vector.kind == MemoryKind::host
            ? "this session expects vectors in GPU memory (SessionOptions::device), but got host memory"
            : "this session expects vectors in host memory; set SessionOptions::device to use a GPU");
  }

  Result<> check_vector(Vector vector, std::size_t size) const {
    GOSSAMER_TRY(check_memory_kind(vector));
    if (!vector.segments.empty() && !supports_segments(options_.exchange))
      return fail(
          Errc::unsupported,
          fmt::format(
              "{} keeps state about the vector with these settings; pass one fp32 array instead of segments",
              options_.exchange.algorithm));
    if (const std::size_t given = vector.data || !vector.segments.empty() ? vector.view().size() : 0;
        given != size)
      return fail(Errc::invalid_argument,
                  fmt::format("expected a vector of {} elements, got {}", size, given));
    return {};
  }

  Result<> check_step_call(std::string_view call, Vector vector) const {
    GOSSAMER_TRY(require(SessionStage::training, call));
    GOSSAMER_TRY(layerwise_.require_none_pending());
    return check_vector(vector, layout_.size());
  }

  Result<> check_bucket_call(std::string_view call, bool allowed, std::size_t bucket, Vector range) const {
    GOSSAMER_TRY(require(SessionStage::training, call));
    if (!allowed || bucket >= buckets().size())
      return fail(Errc::invalid_argument,
                  fmt::format("{} is not valid for bucket {} in this step; check bucketed() and buckets()",
                              call, bucket));
    return check_vector(range, buckets()[bucket].layout.size());
  }

  Result<> check_collective(std::string_view call) const {
    if (position_.stage == SessionStage::joined || position_.stage == SessionStage::finished) return {};
    return require(SessionStage::training, call);
  }

  Result<> start(Vector model, ModelState* state) {
    GOSSAMER_TRY(require(SessionStage::joined, "start()"));
    GOSSAMER_TRY(check_vector(model, layout_.size()));
    const StreamGuard stream(data_, model);
    const CallChecker::Scope call(calls_, "start()");
    data_.set_model(model.view());
    if (peers_.is_elastic()) peers_.start_elastic(*state);
    GOSSAMER_TRY(joining() ? wait_for_admission() : state_.broadcast_initial_model(peers_.root()));
    if (options_.former_run && !joining()) GOSSAMER_TRY(wait_for_former_members());
    world_.probe_listener = {};  // all peers have finished their connectivity checks
    logs_transport_ = !joining() && !options_.former_run && options_.log && !options_.hub;
    position_ = {SessionStage::training, state ? state->step() : 0};
    GOSSAMER_TRY(accept_model(model));
    return peers_.poll();
  }

  // The state is not sent before there is a quorum, so that the others can still form the run if this fails.
  Result<> wait_for_former_members() {
    const std::vector<PeerId>& members = options_.former_run->members;
    const auto is_back = [this](PeerId peer) { return alive(peer); };
    const TimeoutOptions& timeouts = options_.exchange.timeouts;
    const Time deadline = world_.clock->now() + std::min(timeouts.join, timeouts.rejoin);
    GOSSAMER_TRY(
        wait_.for_control([&] { return has_quorum(members, is_back) || world_.clock->now() > deadline; }));
    awaits_former_members_ = has_quorum(members, is_back);
    if (awaits_former_members_) return {};
    return fail(Errc::evicted,
                fmt::format("only {} of the {} former members have returned; restart the others "
                            "within timeouts.rejoin, for example with membership.restarts",
                            std::ranges::count_if(members, is_back), members.size()));
  }

  // Keeps the peer that has formed the run again from training or finishing alone. It stops waiting once it
  // sends nothing, because a late peer may have asked a member that is blocked by this one.
  Result<> admit_former_members() {
    if (!std::exchange(awaits_former_members_, false)) return {};
    ProgressTimeout timeout(*world_.clock, options_.exchange.timeouts.stall);
    Result<> status;
    GOSSAMER_TRY(wait_.for_caller([&] {
      status = peers_.poll(true);
      return !status ||
             has_quorum(options_.former_run->members, [this](PeerId peer) { return member(peer); }) ||
             timeout.expired(data_.stats().bytes_sent);
    }));
    return status;
  }

  Result<> wait_for_admission() {
    Elastic& elastic = *peers_.elastic();
    const TimeoutOptions& timeouts = options_.exchange.timeouts;
    const Duration limit = options_.former_run ? std::max(timeouts.join, timeouts.rejoin) : timeouts.join;
    ProgressTimeout timeout(*world_.clock, limit);
    const Result<> status = wait_.for_control([&] {
      return peers_.missed_run() || elastic.member() ||
             timeout.expired(data_.engine().transfers().bytes_received());
    });
    {
      const auto guard = data_.lock();
      elastic.stop_receiving();
    }
    GOSSAMER_TRY(status);
    GOSSAMER_TRY(leave_if_run_missed());
    if (!elastic.member())
      return fail(Errc::timed_out,
                  fmt::format("the running peers did not admit this peer within {:g} s; check that they are "
                              "making progress, or increase timeouts.join",
                              seconds(limit)));
    continue_momentum_warmup(options_.exchange, data_, elastic.base_step());
    peers_.notify(
        {Event::Kind::joined, rank(),
         fmt::format("member of view {} from round {} on", elastic.view().number, data_.stats().next_round)});
    return {};
  }

  Result<> leave_if_run_missed() {
    if (!peers_.missed_run()) return {};
    position_.stage = SessionStage::left;
    (void)world_.control->abort(std::chrono::seconds(2)).has_value();
    return fail(Errc::finished, "the run finished before this peer could join it");
  }

  Result<> average_exact_gradient(Vector gradient) {
    GOSSAMER_TRY(require(SessionStage::training, "gradient()"));
    GOSSAMER_TRY(check_memory_kind(gradient));
    const StreamGuard stream(data_, gradient);
    const Result<> status = exact_.average_gradient(gradient.view());
    return !status && status.error().code == Errc::evicted ? Result<>() : status;  // exchange() reports it
  }

  Result<> end_exact_step(Vector model, double lr) {
    const StreamGuard stream(data_, model);
    data_.set_model(model.view());
    exchanged_ = false;
    GOSSAMER_TRY(data_.check_update(model.view(), 0, true));
    state_.mark_modified();
    GOSSAMER_TRY(exact_.end_step());
    exchanged_ = true;
    // An asynchronous peer cannot reply before it has published, and it may now pause while others continue.
    return !exact_.active() && data_.engine().traits().asynchronous ? exchange_.mix_model(lr) : Result<>();
  }

  Result<> end_bucketed_step(VectorView vector) {
    if (options_.exchange.priority_scheduling) {
      layerwise_.defer_step();
      return {};
    }
    GOSSAMER_TRY(layerwise_.complete_step(vector));
    return tuner_ ? tuner_->round_completed() : Result<>();
  }

  // Contributes the final model, or zero gradients, to the rounds of peers that are still training. The
  // barrier yields the last round of any peer, so the result does not depend on timing.
  Result<> serve_remaining_rounds(double lr) {
    const Engine& engine = data_.engine();
    const bool asynchronous = engine.traits().asynchronous;
    Barrier& barrier = peers_.barrier();
    barrier.reach(asynchronous ? 0 : data_.stats().next_round);
    GOSSAMER_TRY(peers_.poll());
    const VectorSegment no_gradient[] = {{.count = layout_.size()}};
    for (Buffer<float> zeros;;) {
      bool needed = false;
      GOSSAMER_TRY(wait_.for_control([&] {
        const bool behind = barrier.released() && engine.next_round() < barrier.result();
        needed = engine.can_publish() &&
                 (asynchronous ? engine.needs_publish() : behind || engine.requested_round().has_value());
        return needed || (barrier.released() && !behind && !engine.held());
      }));
      if (!needed) break;
      VectorView vector = exchanges_gradients() ? VectorView(no_gradient) : data_.model();
      if (exchanges_gradients() && (!supports_segments(options_.exchange) || world_.wrap_mixer)) {
        if (zeros.size() == 0) zeros = Buffer<float>(&data_.stream(), layout_.size());
        clear(data_.stream(), zeros.span());
        vector = zeros.span();
      }
      GOSSAMER_TRY(topology_.prepare_round());
      GOSSAMER_TRY(exchange_.blocking_round(vector, lr));
      if (tuner_) GOSSAMER_TRY(tuner_->round_completed());
    }
    if (!exchanges_gradients()) exchange_.apply(data_.model());
    return {};
  }

  // The fabric knows which transports it uses only after the first round.
  void log_transport() {
    const auto guard = data_.lock();
    if (data_.engine().rounds_closed() == 0) return;
    logs_transport_ = false;
    log_transport_choice(*world_.fabric, peers_.roster(), rank(), *options_.log);
  }

  const SessionOptions options_;
  const Layout layout_;
  SessionWorld world_;
  SessionPosition position_;
  SynchronizationOptions schedule_ = options_.exchange.synchronization;
  std::optional<std::uint64_t> saved_step_;
  bool has_gradient_ = false;  // gradient() was called in the current step
  bool exchanged_ = false;
  bool logs_transport_ = false;
  bool awaits_former_members_ = false;

  std::optional<BucketTuner> tuner_;  // declared first: the engine in data_ may use the tuner's mixers
  Messenger messenger_{*world_.control};
  DataPlane data_{options_, world_};
  PeerTracker peers_{options_, world_, position_, messenger_, data_};
  CallChecker calls_{position_, messenger_, !is_free_running(options_.exchange), peers_.is_elastic()};
  WaitLoop wait_{options_, *world_.clock, data_, peers_, calls_};
  Collectives collectives_{position_, data_, peers_, wait_, calls_};
  ExactStart exact_{schedule_.exact_steps, position_, data_, peers_, calls_, wait_, collectives_};
  VectorExchange exchange_{options_.exchange, data_, wait_};
  BucketExchange layerwise_{data_, wait_};
  AlgorithmState state_{options_.exchange, layout_, data_, exchange_, collectives_};
  TopologyUpdater topology_{options_, data_, peers_, collectives_, calls_};
};

}  // namespace

Result<std::unique_ptr<Session>> Session::join(SessionOptions options, Layout layout, SessionWorld world) {
  if (!world.stream) world.stream = std::make_unique<Stream>();
  auto session = std::make_unique<PeerSession>(std::move(options), std::move(layout), std::move(world));
  GOSSAMER_TRY(session->connect());
  return session;
}

}  // namespace gossamer
