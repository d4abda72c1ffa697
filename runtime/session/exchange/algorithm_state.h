// Saves and loads the algorithm state, and resets it when the weights are replaced.
#pragma once

#include <functional>

#include "runtime/session/exchange/vector_exchange.h"
#include "runtime/session/group/collectives.h"

namespace gossamer {

class AlgorithmState {
 public:
  // The part of the state that determines which steps end with an exchange, of what kind, and with whom.
  struct Schedule {
    std::uint64_t step = 0;
    std::uint32_t local_steps = 1;
    std::uint64_t local_sgd_start_step = 0;
    std::string topology = {};      // see TopologyUpdater::saved()
    bool optimizers_agree = false;  // see ExactSteps
  };

  // Installs Schedule::topology. Returns whether the mixers must be built again for it.
  using RestoreGraph = std::function<Result<bool>(const std::string&)>;

  // The references must outlive this object.
  AlgorithmState(const ExchangeOptions& options, const Layout& layout, DataPlane& data,
                 VectorExchange& exchange, Collectives& collectives)
      : options_(options), layout_(layout), data_(data), exchange_(exchange), collectives_(collectives) {}

  // Whether the mixers are still as ExchangeSession::start() left them.
  bool is_initial() const { return initial_; }
  void mark_modified() { initial_ = false; }

  // Serializes the state. REQUIRES: no round is open on any peer.
  Result<> write(PeerId rank, const Schedule& schedule, Writer& to);

  // The remaining calls are collective.

  // Copies rank 0's model to all peers and initializes the mixers with it.
  Result<> broadcast_initial_model(PeerId root);

  // See the ExchangeSession methods of the same names.
  Result<> flush(double lr);
  Result<Schedule> load(PeerId rank, Reader& from, const RestoreGraph& restore_graph);
  Result<> reset_algorithm();

  // Applies the last round to the model, and starts the mixers again, for the graph that is now installed.
  Result<> restart_on_new_graph();

 private:
  Result<> restart_mixers(bool rebuild);
  Result<> rebuild_mixers(Engine& engine);
  Result<> start_from_mean();
  std::vector<ConfigField> fingerprint(PeerId rank) const;
  Result<> check_fingerprint(PeerId rank, Reader& from) const;

  const ExchangeOptions& options_;
  const Layout& layout_;
  DataPlane& data_;
  VectorExchange& exchange_;
  Collectives& collectives_;
  bool initial_ = true;
};

}  // namespace gossamer
