// Tells whether gossip makes the steps of a run faster than those of its exact start, which all-reduces.
//
// It compares median times, so that compiling, checkpoints and pauses of the script count for neither. The
// first half of the exact steps and the first steps of gossip warm up, and are left out. Only times of this
// process and of equally many members are compared: a resumed job may have other hosts. The load of a
// host may change too, so a conclusion must also hold if both kinds of steps had computed equally long.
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
    double bytes_sent = 0, waited_s = 0;
  };

  // `read` returns the totals so far, and is called only a few times.
  SpeedupEstimate(std::uint64_t exact_steps, std::function<Counters()> read)
      : exact_steps_(exact_steps), read_(std::move(read)) {}

  // Call when the job has completed `step` steps after `seconds` of training. A step may repeat or jump.
  // Gossip is timed in blocks of `period` steps, so that each block includes an exchange.
  // `computed_s` is the compute time of this process's last step.
  void count_step(std::uint64_t step, double seconds, double computed_s, std::size_t members,
                  std::uint64_t period);
  // Call when the next step does not continue the last one, as after loading a checkpoint.
  void interrupt();
  void set_agreement(double agreement) { agreement_ = agreement; }

  // Returns true once, as soon as enough steps of both kinds have been timed.
  bool take_due();
  // One line. It is empty if too few steps of gossip have been timed.
  std::string text() const;

 private:
  struct Moment {
    std::uint64_t step = 0;
    double seconds = 0, computed_s = 0;
  };

  // Consecutive steps of one kind.
  struct Stretch {
    std::size_t members = 0;
    Moment first, last;
    Counters before;
    std::deque<double> times = {};          // per step, of the latest blocks
    std::deque<double> compute_times = {};  // of the latest steps of this process

    void extend(Moment now, std::uint64_t period);
    double bytes_per_step(const Counters& after, std::uint64_t step) const;
  };

  void count_exact_step(std::size_t members);
  void count_gossip_step(std::size_t members, std::uint64_t period);
  // Why the two kinds cannot be compared, or an empty string.
  std::string obstacle() const;
  // REQUIRES: there is no obstacle.
  std::string conclusion() const;

  const std::uint64_t exact_steps_;
  const std::function<Counters()> read_;
  Moment now_;
  std::optional<std::uint64_t> first_step_;  // since the last interruption
  std::optional<Stretch> exact_, gossip_;
  std::optional<double> exact_bytes_;  // per step; known once the exact start has ended
  double exact_waited_s_ = 0;          // likewise
  std::optional<double> agreement_;
  bool was_due_ = false;
};

}  // namespace gossamer
