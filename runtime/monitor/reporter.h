// Makes the results of one run from what its peers' training loops tell: rows while they train, at the end
// the models, the summary and the page.
//
// Each peer has a Reporter, which observes its Session.  The one at the recorder gathers what the others
// send.  No step waits for results.
//
// Belongs to one thread.
#pragma once

#include <deque>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/layout.h"
#include "base/log.h"
#include "runtime/config/run_config.h"
#include "runtime/metrics/messages.h"
#include "runtime/monitor/status_reports.h"
#include "runtime/monitor/aggregator.h"
#include "runtime/monitor/output_dir.h"
#include "runtime/monitor/run_observer.h"
#include "runtime/report/status_line.h"
#include "runtime/session/session.h"

namespace gossamer {

// How long a run is.  The same at every peer, whatever its share of the data: an epoch is one pass over all
// samples by all peers.
struct RunLength {
  std::uint64_t steps = 0;     // of each peer; 0: known only at the end
  double steps_per_epoch = 0;  // seldom whole; 0: not known
  double epochs = 0;
};

struct ReporterSetup {
  RunLength length;
  std::uint64_t samples = 0;   // of this peer
  std::size_t batch_size = 0;  // 0: not known
  std::string out;             // an existing folder, or empty: no files
  bool models = true;          // whether conclude() writes the models; false: the caller does
  bool rows_wait = false;      // for what is logged until the next step
  // Called by the first recorder before it writes into `out`, which it has locked.  May be empty.
  std::function<Result<>(const DirectoryLock& lock)> prepare_out;
  std::string transport;   // as the summary says it; empty: that of the run file
  bool show_progress = false;  // the recorder shows a status line and a table on standard output
  std::function<bool()> interrupted;
  std::function<Result<>()>
      meanwhile;               // called as often as the session asks while a call waits; may be empty
  MakeObservers observe = {};  // called when this peer becomes the recorder; may be empty
};

// What the other processes of a peer that is a whole node have counted.
struct NodeCounts {
  std::uint64_t bytes_sent = 0, bytes_received = 0;
  double correction_norm = 0;
};

class Reporter final : public SessionObserver {
 public:
  // All references outlive it.
  Reporter(const RunConfig& run, const Topology& topology, const Layout& layout, ReporterSetup setup,
           const Clock& clock, Log& log);

  // For a folder that rank 0 chooses, after it has joined: all first peers call it before begin(), or none.
  // `choose` is called at rank 0, and makes the folder.  The others hear where it is.  A newcomer without a
  // folder calls it in either case.
  Result<> share_directory(Session& session, const std::function<Result<std::string>()>& choose);
  const std::string& directory() const { return setup_.out; }

  // Between join() and start() of the session, which outlives the Reporter.  If the run goes on after a
  // checkpoint, the rows up to its step stay.
  Result<> begin(Session& session, std::optional<std::uint64_t> resumed = {});
  // After start(): the time of the run begins, at this step.
  void started(std::uint64_t step);
  // Seconds since then, and those of the run before a checkpoint.
  double elapsed() const { return before_.seconds + seconds(clock_.now() - started_); }

  // A step has been taken.  `loss` may be unknown.  `computed` is the time without the calls of the session.
  void took(double loss, Duration computed);
  // What is known only now about the steps since the last row.  Unknown values change nothing.
  void log(double loss, const Evaluation& evaluation);
  // Whether a row should describe the model after `step` steps.  The same at all peers.
  bool due(std::uint64_t step) const;
  double epoch(std::uint64_t step) const;
  // The step of the last row.
  std::uint64_t last_row() const { return interval_step_; }
  // Sends a row to the recorder.
  void record(std::uint64_t step, double learning_rate, std::span<const float> model,
              const Evaluation& evaluation = {kUnknown, kUnknown});

  // Rows and the summary add these, from here on.
  void count(const NodeCounts& others) { others_ = others; }

  // Hears what the other peers report.  Called between steps; while a call waits the session does it.
  Result<> waiting() override;

  // After the last step: Session::finish(), whose time does not count.
  Result<Vector> finish(Vector model, double learning_rate);

  // Writes the models, and at the recorder the rest.  `mean` is what Session::average() gave all peers;
  // `own` evaluates `model`.  `evaluate_mean` is called at the recorder, unless the algorithm has a hub.
  Result<> conclude(std::span<const float> model, std::span<const float> mean, const Evaluation& own,
                    const std::function<Evaluation()>& evaluate_mean);

  // What this peer did until its last step.
  PeerSummary summary() const;
  // At the recorder: the distance between the peers' models, as of the last row.
  double consensus_distance() const { return shown_.consensus_distance; }
  // The run ends here before its time.  Removes the status line, so that the error can be printed.
  void failed(const Error& why);

  // What this peer has counted, for a run that goes on later.  load() belongs after started().
  void save(Writer& to) const;
  Result<> load(Reader& from);

 private:
  void event(const Event& event) override;
  bool interrupted() override { return setup_.interrupted && setup_.interrupted(); }

  Result<> begin_recording(bool after_another, std::optional<std::uint64_t> resumed = {});
  SessionStats stats() const;  // with those of earlier parts of the run
  Result<> tell_directory(PeerId joining);
  Result<> exchange_status_reports();
  void show_progress();
  void send_row();
  void show();
  void warn_of_parting(double distance);
  Result<> write_results(std::optional<PeerId> hub, std::span<const float> mean,
                         const std::function<Evaluation()>& evaluate_mean);
  Result<> tell_written();
  Result<> save(const std::string& file, std::span<const float> model) const;
  Result<> save_result(std::span<const float> model) const;

  const RunConfig& run_;
  const Topology& topology_;
  const Layout& layout_;
  ReporterSetup setup_;
  const Clock& clock_;
  Log& log_;
  Session* session_ = nullptr;

  // In earlier parts of the run, before a checkpoint.
  struct Before {
    double seconds = 0;
    std::uint64_t rounds = 0, bytes_sent = 0, bytes_received = 0;
    Duration waited{};
  };
  std::uint64_t counted_from_ = 0;  // bytes are counted since this step
  Before before_;
  Time started_;
  std::uint64_t steps_ = 0;
  double wall_s_ = 0;
  Duration computed_{};
  NodeCounts others_;
  Duration waited_{};                    // for neighbours, until the last step
  std::optional<SessionStats> trained_;  // once the peer has finished

  std::uint64_t interval_ = 0;  // steps between records; 0: grows with the run
  std::uint64_t interval_step_ = 0;
  double interval_seconds_ = 0, interval_loss_ = 0;
  std::uint64_t losses_ = 0;
  Evaluation evaluation_{kUnknown, kUnknown};
  std::optional<messages::Record> row_;  // not yet sent
  std::optional<std::uint64_t> diverged_after_;

  std::optional<StatusReports> status_reports_;

  std::optional<DirectoryLock> directory_lock_;  // of the recorder
  Time lock_again_;                        // when it tries to get one
  std::unique_ptr<MetricsAggregator> aggregator_;     // only at the recorder
  std::vector<std::unique_ptr<RunObserver>> observers_;
  std::unique_ptr<StatusLine> status_;
  Status shown_;
  std::optional<double> first_loss_;  // of the first interval, mean over all peers
  std::string loss_of_aggregator_;      // how the last recorder died, for people
  std::vector<double> growing_;       // consensus distances, each larger than the one before
  std::optional<PeerId> known_aggregator_ = 0;
  bool written_ = false;          // the results
  std::deque<std::string> rows_;  // for another recorder, if the run is elastic
  std::string last_words_;        // this peer's summary, for another recorder
};

}  // namespace gossamer
