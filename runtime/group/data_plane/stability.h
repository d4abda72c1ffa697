// Connects a peer to its DivergenceMonitor and Stabilizer (gossip/update/): measures the rounds and the
// model for them, and turns their findings into warnings and errors.
//
// Every run that mixes models is monitored. Only tuned ones get remedies, so that an algorithm as published
// stays as published.
//
// Not thread-safe. In a session, the calls of the MonitoredPeer acquire the engine's lock.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "base/state_archive.h"
#include "gossip/update/stabilizer.h"
#include "kernels/buffer.h"
#include "runtime/group/data_plane/divergence.h"
#include "runtime/group/data_plane/position.h"

namespace gossamer {

// The model and the rounds of a peer: those of a session, or of the simulator's lockstep.
class MonitoredPeer {
 public:
  struct Rounds {
    Round next = 0;
    Round closed = 0;
    double correction_norm = 0;    // of the last one that has closed
    std::uint8_t heard_stage = 0;  // the highest in any payload
  };

  virtual std::size_t model_size() const = 0;
  virtual bool exchanges_gradients() const = 0;
  virtual bool is_excluded() const = 0;
  virtual Rounds rounds() const = 0;
  // See UpdateGuard. The magnitudes are those of its last check.
  virtual std::vector<float> checked_magnitudes() const = 0;
  virtual std::vector<double> scales() const = 0;
  // Enqueues sample_weights(), and returns Rounds::closed as of that moment.
  virtual Round sample_model(std::span<float> sample) = 0;
  // Makes the following payloads carry a Stabilizer::stage().
  virtual void announce_stage(std::uint8_t stage) = 0;

 protected:
  ~MonitoredPeer() = default;
};

class Stability {
 public:
  using Warn = std::function<void(const std::string&)>;

  // The references must outlive this object.
  Stability(const ExchangeOptions& options, const Recommend& recommend, const SessionPosition& position,
            MonitoredPeer& peer, Warn warn)
      : options_(options),
        position_(position),
        peer_(peer),
        warn_(std::move(warn)),
        messages_(options, recommend) {}

  // Allocates the sample of a model with `size` elements in `stream`. REQUIRES: the engine's lock is held.
  void reserve(Stream& stream, std::size_t size);

  const DivergenceMonitor& monitor() const { return monitor_; }
  // The remedy for the next round.
  Stabilizer::Remedy remedy() const;
  // Whether an instability may have damaged this peer's model. Unlike a bad update, it affects the models of
  // all peers, so none of them can repair another.
  bool is_damaged() const { return monitor_.is_far_apart() || monitor_.is_ruined(); }
  // Returns a warning with remedies, once, if the models stay far apart. `consensus_distance` is the latest
  // in the metrics, or NaN, and covers `parameters` weights.
  std::optional<std::string> take_drift_warning(double consensus_distance, std::size_t parameters);

  // Judges the previous round, and notes that another begins. Errors: diverged.
  Result<> begin_round(double lr);
  // The first part of that, for a caller that needs remedy() earlier in the step. A synchronous run calls
  // these two only while no round is open, so that the results do not depend on timing.
  void judge_round();
  // Only reads the results of the previous round, which a resumed engine would not know. Judging it depends
  // on the model, and so must not depend on when the run saves.
  void read_round();
  // Judges the final model. Returns the last healthy step if it is ruined.
  std::optional<std::uint64_t> judge_final_model();
  // Returns the error for a run in which some peer has found that.
  Failure give_up(std::uint64_t healthy_step);
  // Call when the program replaces the weights, which makes their earlier sizes meaningless.
  void forget_model();
  // Continues with the output of another member's DivergenceMonitor::save(). A joining peer would otherwise
  // take weights that are already ruined for healthy ones. Does not take the lock. Errors: corrupt.
  Result<> adopt_monitor(const StateReader& from) { return monitor_.load(from); }

  // The whole state, for a run that continues exactly. These four do not take the lock.
  void save(const StateWriter& to) const;
  Result<> load(const StateReader& from);
  // What also holds for a run that restarts from averaged models.
  void save_history(const StateWriter& to) const;
  Result<> load_history(const StateReader& from, bool same_algorithm);

 private:
  // The last round, until it has been judged.
  struct PendingRound {
    DivergenceMonitor::Round round;
    double lr = 0;
    std::uint8_t heard_stage = 0;
    bool is_read = false;
  };

  bool has_remedies() const;
  DivergenceMonitor::ModelSize measure_model() const;
  void report_remedy() const;

  const ExchangeOptions& options_;
  const SessionPosition& position_;
  MonitoredPeer& peer_;
  const Warn warn_;
  const DivergenceMessages messages_;
  DivergenceMonitor monitor_;
  Stabilizer stabilizer_;
  std::optional<PendingRound> pending_;

  // The model's norm comes from a sample. A round waits for the device when it closes, so a sample that is
  // taken before the round can be read after it without another wait.
  Buffer<float> sample_;
  std::optional<Round> rounds_before_sample_;  // Rounds::closed, until the sample has been read
  std::uint64_t next_sample_step_ = 0;
  double model_norm_ = 0;

  bool reported_alarm_ = false;
  bool reported_drift_ = false;
};

}  // namespace gossamer
