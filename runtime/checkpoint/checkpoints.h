// How one peer saves its part of the run's checkpoints (checkpoint_files.h) while it trains.
//
// All peers save after the same step.  Asynchronous ones save after a step of their own, when no exchange is
// under way; those of an elastic run save without the state of the exchange.  A thread writes the files while
// the peers train on.  When the last file is on the disk, the keeper writes the manifest, which makes the set
// valid.  The keeper is peer 0, or in an elastic run the recorder.
//
//     if (auto due = checkpoints.reached(step))       // after each step
//       checkpoints.save(*due, ...);                  // and if due->ends: wait_until_closed(), and leave
//     else if (checkpoints.ended())                   // elastic
//       leave
//
// Belongs to one thread, that of its Session.
#pragma once

#include <cstdint>
#include <future>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/log.h"
#include "base/serial.h"
#include "runtime/config/run_config.h"
#include "runtime/checkpoint/checkpoint_files.h"
#include "runtime/checkpoint/pause_coordinator.h"
#include "runtime/session/session.h"

namespace gossamer {

class Checkpoints {
 public:
  // `out` is the run's folder, and `data` as in find_resume_point().  All references outlive this object.
  Checkpoints(const RunConfig& run, std::string out, const Layout& layout, const std::string& data,
              const Clock& clock, Log& log);
  ~Checkpoints();

  // After start() of the session, with the step after which this peer begins, and the sets that stay until
  // there are newer ones.
  Result<> begin(Session& session, std::uint64_t step, std::vector<std::uint64_t> kept);

  // This process was asked to stop.  Returns whether it is to stop at once; if not, reached() soon says where
  // all peers save and end.
  bool stop();

  struct Due {
    std::uint64_t set = 0;  // its name: a step
    bool ends = false;      // the run; in an elastic run only this peer
    PeerId keeper = 0;      // writes the manifest
  };
  Result<std::optional<Due>> reached(std::uint64_t step);
  // This peer was asked to stop, and has saved for that.
  bool stops() const { return ends_; }
  // An elastic run: that set is closed.
  bool ended() const { return elastic_ && ends_ && !keeper_; }
  // Writers on the memory of the last set, for save().
  Writer training() { return Writer(std::move(spare_.training)); }
  Writer exchange() { return Writer(std::move(spare_.exchange)); }
  Result<> save(const Due& due, double epoch, std::span<const float> model, Writer training, Writer exchange);
  // Until the last set is whole, or known never to be.
  Result<> wait_until_closed();
  // An elastic run ends because too few peers are left: this one may save what it has, as a set of its own.
  bool can_rescue() const { return elastic_ && session_ != nullptr; }
  void rescue(std::uint64_t step, double epoch, std::span<const float> model, Writer training);
  // This peer has taken its last step.
  void finish() {
    common_step_.end();
    finished_ = true;
  }

  // Call it while the session waits (SessionObserver::waiting()).
  Result<> hear();

 private:
  struct Report {  // of a peer that has written its file
    std::uint64_t set = 0;
    FileSum sum;
    std::string problem;  // why there is no file
  };
  struct Written {
    Report report;
    SavedPeer memory;
  };

  bool saved_lately() const;
  bool keeps() const { return session_->aggregator() == session_->rank(); }
  Result<> ask_when_due(std::uint64_t step);
  Result<> take_messages();
  Result<> report(Report report);
  void close();
  Result<> tell_closed(Result<std::vector<std::uint64_t>> kept);

  const RunConfig& run_;
  const std::string out_;
  const Layout& layout_;
  const std::string settings_;  // settings_of_state()
  const std::string& data_;
  const Clock& clock_;
  Log& log_;
  const bool elastic_, asynchronous_;
  PauseCoordinator common_step_;
  Session* session_ = nullptr;
  Time last_save_;
  std::uint64_t first_step_ = 0;     // after which this peer began
  std::optional<Time> stopped_;      // when this process was asked to
  std::optional<Due> due_;           // elastic: the set that a keeper wants
  bool finished_ = false;            // has taken its last step
  std::vector<std::uint64_t> kept_;  // valid sets, the newest last

  SavedPeer spare_;
  std::future<Written> writing_;
  std::uint64_t set_ = 0;         // the last that this peer saved
  std::optional<PeerId> keeper_;  // of that set, until it is closed
  bool ends_ = false;             // the run, or this peer, ends after it

  // At the keeper.
  bool wanted_ = false;  // elastic: a peer that is to stop wants a set
  bool over_ = false;    // elastic: a peer has taken its last step, so the last whole set stays
  CheckpointSet manifest_;
  std::vector<PeerId> expected_;  // to save; in an elastic run those that were asked to
  std::map<PeerId, Report> reports_;
  std::future<Result<std::vector<std::uint64_t>>> closing_;  // writes the manifest; kept_ from then on
};

}  // namespace gossamer
