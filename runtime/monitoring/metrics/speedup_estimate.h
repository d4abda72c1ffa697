// Estimates how much faster gossip makes the steps of a run than all-reduce would.
//
// A run begins with `exact_steps` steps that all-reduce their gradients, so it can time both methods. Call
// count_step() after every step, and summary() for the result.
//
// To keep the comparison fair:
//   - It uses median times, so that compilation, checkpoints and pauses of the script count for neither.
//   - It omits the first half of the all-reduce steps and the first steps of gossip, which warm up.
//   - It compares only times of this process with equally many members and the same shares of the
//     micro-batches; a resumed job may have other hosts.
//   - The load of a host may change, so a gain must also hold at equal compute times.
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <optional>
#include <string>
#include <utility>

namespace gossamer {

class SpeedupEstimate {
 public:
  struct Counters {
    double bytes_sent = 0;
    double waited_s = 0;
  };

  // `read` returns the totals so far, and is called only a few times.
  SpeedupEstimate(std::uint64_t exact_steps, std::function<Counters()> read)
      : exact_steps_(exact_steps), read_(std::move(read)) {}

  // Call when the job has completed `step` steps after `seconds` of training. A step may repeat or jump.
  // Gossip is timed in blocks of `period` steps, so that each block includes an exchange.
  // `computed_s` is the compute time of this process's last step.
  void count_step(std::uint64_t step, double seconds, double computed_s, std::size_t members,
                  std::uint64_t period);
  // Call before count_step() if the run's plan may have shortened the exact start.
  void set_exact_steps(std::uint64_t steps) { exact_steps_ = steps; }
  // Sets the seconds that an all-reduce needs on the measured links. They are the baseline if too few exact
  // steps were timed.
  void set_predicted_all_reduce(double seconds) { predicted_all_reduce_s_ = seconds; }
  // Call before count_step() with the current number of fragments. A change makes earlier times obsolete.
  // Returns whether the number has changed.
  bool set_fragments(std::uint32_t fragments);
  // Call before count_step() with the first step of the current shares (runtime/plan/shares.h).
  void set_shares(std::uint64_t since) { shares_since_ = since; }
  // Call when the next step does not continue the last one, as after loading a checkpoint.
  void interrupt();
  // Sets the similarity of the update's direction to that of DDP (1 is the same), for details().
  void set_agreement(double agreement) { agreement_ = agreement; }

  // Returns true once, as soon as enough steps of gossip have been timed.
  bool take_due();
  // Both return one fact per line, or an empty string if too few steps of gossip have been timed. summary()
  // has the result and the times on which it rests. details() has the waiting, the traffic and the agreement.
  std::string summary() const;
  std::string details() const;

 private:
  struct Moment {
    std::uint64_t step = 0;
    double seconds = 0;
    double computed_s = 0;
  };

  // Consecutive steps of one kind.
  struct Stretch {
    std::size_t members = 0;
    std::uint64_t shares_since = 0;
    Moment first;
    Moment last;
    Counters before;
    std::deque<double> times = {};          // per step, of the latest blocks
    std::deque<double> compute_times = {};  // of the latest steps of this process

    void extend(Moment now, std::uint64_t period);
    double bytes_per_step(const Counters& after, std::uint64_t step) const;
  };

  // Begins `stretch` anew unless the current step is comparable to its earlier ones.
  void continue_or_begin(std::optional<Stretch>& stretch, std::size_t members) const;
  void count_exact_step(std::size_t members);
  void count_gossip_step(std::size_t members, std::uint64_t period);
  bool has_estimate() const;
  // Why the two kinds cannot be compared, or an empty string.
  std::string obstacle() const;
  // REQUIRES: there is no obstacle.
  std::string compare_measured_times() const;

  std::uint64_t exact_steps_;
  const std::function<Counters()> read_;
  double predicted_all_reduce_s_ = 0;
  std::uint32_t fragments_ = 1;
  std::uint64_t shares_since_ = 0;
  Moment now_;
  std::optional<std::uint64_t> first_step_;  // since the last interruption
  std::optional<Stretch> exact_;
  std::optional<Stretch> gossip_;
  std::optional<double> exact_bytes_;  // per step; known once the exact start has ended
  double exact_waited_s_ = 0;          // likewise
  std::optional<double> agreement_;
  bool was_due_ = false;
};

}  // namespace gossamer
