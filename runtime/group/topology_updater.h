// Changes a session's graph during a run: for every round (SessionOptions::topology_function), or on request
// (ExchangeSession::set_topology()).
//
// It validates each new graph, installs it in the DataPlane, and has it compared with the other peers'
// graphs. Both features need fixed membership, and set_topology() also rounds that all peers share. They fail
// with invalid_argument otherwise.
//
// Not thread-safe. Call it without the engine's lock, except for set_initial().
#pragma once

#include <memory>
#include <string>

#include "runtime/group/collectives.h"

namespace gossamer {

class TopologyUpdater {
 public:
  // The references must outlive this object.
  TopologyUpdater(const SessionOptions& options, DataPlane& data, PeerTracker& peers,
                  Collectives& collectives, CallChecker& calls);

  // Fails if the config asks for a topology function that is missing.
  Result<> check_function() const;
  // Evaluates the topology function, if there is one, for the engine's next round. Call it before publishing.
  // Further calls in the same round do nothing.
  Result<> prepare_round();

  // See ExchangeSession::neighbours().
  Result<Neighbourhood> neighbours(Round round);

  // Whether the mixers keep state for the edges of one graph, and so must start again on another.
  bool restarts_mixers() const;
  // Collective. See ExchangeSession::set_topology(). The caller restarts the mixers.
  Result<> set(const TopologySpec& spec);
  // Before the first round, continues as if `graph` had been configured. It also works in an elastic run. The
  // caller holds the engine's lock, and rebuilds the mixers.
  Result<> set_initial(std::shared_ptr<const Topology> graph);
  // For checkpoints: the last argument of set() as a topology file, or an empty string.
  const std::string& saved() const { return saved_; }
  Result<> restore(const std::string& saved);

 private:
  Result<> check_mode(std::string_view feature) const;
  Result<> check_replaceable() const;
  Result<std::shared_ptr<const Topology>> evaluate(Round round);
  Result<std::shared_ptr<const Topology>> connect(const TopologySpec& spec);
  Result<> add_neighbours(const Topology& graph);
  void install(std::shared_ptr<const Topology> graph, std::string yaml);

  const SessionOptions& options_;
  DataPlane& data_;
  PeerTracker& peers_;
  Collectives& collectives_;
  CallChecker& calls_;
  bool uses_function_;
  Round next_unprepared_ = 0;  // counts graphs, of which a round may use several
  // The function's last result, which saves building and checking the same graph again.
  TopologySpec last_spec_;
  std::shared_ptr<const Topology> last_graph_;
  std::string saved_;
};

}  // namespace gossamer
