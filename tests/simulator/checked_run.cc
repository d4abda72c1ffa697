#include "tests/simulator/checked_run.h"

#include <algorithm>
#include <map>
#include <optional>

#include "gossip/fusion.h"
#include "runtime/config/buffer_plan.h"
#include "runtime/config/composition.h"
#include "simulator/event_loop.h"

namespace gossamer::sim {
namespace {

// Forwards the simulator's events to one Checkers object per chunk.
class CheckingObserver final : public Observer {
 public:
  // A temporary mixer provides the traits.
  Result<> composed(const ObservedRun& observed, const Layout& model) override {
    const RunConfig& run = observed_.emplace(observed).run;
    const Topology& topology = observed.topology;
    GOSSAMER_TRY_ASSIGN(const auto compressor, compose_codec(run));
    buffers_.emplace(run, topology, model);
    window_bytes_ = min_window_bytes(run, topology, model, 1);
    std::size_t index = 0;
    for (const Bucket& bucket : split_into_buckets(run, model)) {
      GOSSAMER_TRY_ASSIGN(const auto mixer,
                          compose_mixer(run, mixer_setup(run, 0, topology, *compressor, bucket.layout)));
      for (const Bucket& chunk : buffers_->chunks(index++)) {
        checkers_.push_back(std::make_unique<Checkers>(
            CheckSetup{.peers = topology.peer_count(),
                       .vector_size = chunk.layout.size(),
                       .max_open_rounds = max_open_rounds(run),
                       .backup_workers = run.synchronization.backup_workers,
                       .max_lag = max_lag(run),
                       .topology = &topology,
                       .traits = mixer->traits(),
                       .keeps_mean = keeps_mean(*find_algorithm(run.algorithm), run.compression.codec) &&
                                     run.topology.weights != WeightRule::row_stochastic &&
                                     !run.outer.active() && run.synchronization.backup_workers == 0,
                       .progress_bound = observed.progress_bound,
                       .fragments = run.synchronization.fragments,
                       .fragment = chunk.offset * run.synchronization.fragments / bucket.layout.size()},
            observed.queue));
        chunks_.push_back({bucket.offset + chunk.offset, chunk.layout.size(), checkers_.back().get()});
      }
    }
    return {};
  }

  std::unique_ptr<Optimizer> wrap_optimizer(const Peer& peer, std::unique_ptr<Optimizer> optimizer) override {
    return watch(std::move(optimizer), peer.id, chunks_);
  }

  std::unique_ptr<Mixer> wrap_mixer(const Peer& peer, std::unique_ptr<Mixer> mixer, const Bucket& range,
                                    std::size_t chunk) override {
    Process& process = processes_[&peer];
    // With automatic buckets, all of them may be fused, and calibration sends fp32.
    if (observed_->run.overlap == Overlap::layerwise && observed_->run.bucket_mib == 0)
      process.payload_size += fused_size(mixer->payload_capacity()) + range.layout.size() * sizeof(float);
    else
      process.payload_size = std::max(process.payload_size, mixer->payload_capacity());
    mixer = watch(std::move(mixer), peer.id, *checkers_[chunk]);
    process.mixers[chunk] = mixer.get();
    return mixer;
  }

  void engine_created(const Peer& peer) override {
    processes_[&peer].reserved = observed_->network.memory(peer.id);
  }

  void engine_stepped(const Peer& peer) override {
    const RunConfig& run = observed_->run;
    Process& process = processes_[&peer];
    // Buffers are not freed when neighbours leave.
    process.peak_links = std::max(process.peak_links, observed_->network.links(peer.id));
    const BufferLimits limits =
        buffers_->limits(std::max(process.payload_size, Engine::kPayloadSizeMin), window_bytes_);
    const std::size_t exchanges = max_open_rounds(run) * max_concurrent_exchanges(run, checkers_.size());
    const std::size_t payloads =
        (2 * limits.window + std::min(exchanges, limits.active_chunks)) * process.peak_links + 8;
    checkers_.front()->memory(peer.id, observed_->network.memory(peer.id),
                              process.reserved + (limits.payload_size + 63) / 64 * 64 * payloads);
  }

  void view_installed(const Peer& peer, const View& view) override {
    for (auto& checkers : checkers_) checkers->installed(peer.id, view);
  }
  void rejoined(const Peer& peer) override {
    died(peer.id);  // the rank may have been absent until now
    for (auto& checkers : checkers_) checkers->returned(peer.id, peer.incarnation);
  }
  void model_replaced(const Peer& peer) override {
    for (const WatchedChunk& chunk : chunks_) chunk.checkers->started(peer.id, model_of(peer, chunk));
  }
  void left(PeerId peer) override {
    for (auto& checkers : checkers_) checkers->left(peer);
  }
  void died(PeerId peer) override {
    for (auto& checkers : checkers_) checkers->died(peer);
  }
  void watchdog_ran() override {
    for (auto& checkers : checkers_) checkers->check_progress();
  }
  void at_rest(const Peer& peer) override {
    for (std::size_t i = 0; i < chunks_.size(); ++i)
      checkers_[i]->at_rest(peer.id, model_of(peer, chunks_[i]), processes_[&peer].mixers.at(i)->mass());
  }
  void settled() override {
    for (auto& checkers : checkers_) checkers->ended();
  }

  void add_findings(CheckedOutcome& outcome) const {
    for (const auto& checkers : checkers_) {
      outcome.violations.insert(outcome.violations.end(), checkers->violations().begin(),
                                checkers->violations().end());
      outcome.violations_found += checkers->found();
      outcome.sums_checked += checkers->sums_checked();
    }
  }

 private:
  struct Process {
    std::size_t peak_links = 0;
    std::size_t reserved = 0;  // bytes registered at start-up
    std::size_t payload_size = 0;
    std::map<std::size_t, Mixer*> mixers;  // by chunk
  };

  static std::span<const float> model_of(const Peer& peer, const WatchedChunk& chunk) {
    return peer.training->local_model().subspan(chunk.offset, chunk.count);
  }

  std::optional<ObservedRun> observed_;
  std::optional<BufferPlan> buffers_;
  std::size_t window_bytes_ = 0;  // buffers are enlarged until a window holds this much
  std::vector<std::unique_ptr<Checkers>> checkers_;
  std::vector<WatchedChunk> chunks_;
  std::map<const Peer*, Process> processes_;
};

}  // namespace

Result<CheckedOutcome> simulate(SimulationSetup setup, Checks checks) {
  CheckingObserver observer;
  if (checks == Checks::on) setup.observer = &observer;
  GOSSAMER_TRY_ASSIGN(SimulationOutcome result, simulate(setup));
  CheckedOutcome outcome{std::move(result)};
  observer.add_findings(outcome);
  return outcome;
}

}  // namespace gossamer::sim
