// Displays training progress: one line updated in place on a terminal, or periodic lines in a file or pipe.
//
// StatusLine is not thread safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <string>
#include <string_view>

#include "base/clock.h"
#include "runtime/monitoring/metrics/records.h"

namespace gossamer {

struct Status {
  std::uint64_t step = 0;
  std::uint64_t steps = 0;  // planned total; 0 if unknown
  double epoch = 0;
  double epochs = 0;           // 0 if unknown
  double loss = kUnknown;      // loss and accuracy are means over peers
  double min_loss = kUnknown;  // over peers
  double max_loss = kUnknown;  // over peers
  double accuracy = kUnknown;
  double consensus_distance = kUnknown;
  double bytes_per_peer = 0;
  double elapsed_s = 0;
  double model_norm = kUnknown;  // 2-norm of the averaged model
  double learning_rate = kUnknown;
};

// Formats the status in at most `width` characters, dropping the least important fields first (consensus
// distance, epoch, bytes, ...). Unknown values are omitted.
std::string format_status(const Status& status, std::size_t width);

class StatusLine {
 public:
  enum class Mode { terminal, lines };
  using Write = std::function<void(std::string_view)>;

  // `write` must be unbuffered. `width` returns the current number of columns and is called only in
  // Mode::terminal.
  StatusLine(Mode mode, Write write, std::function<std::size_t()> width);

  // Shows the status, rate-limited to ten times per second on a terminal. Otherwise a line is written after
  // both five seconds and ten percent of progress, and at least once a minute.
  void update(const Status& status, Time now);

  // Shows the status immediately and ends the line.
  void finish(const Status& status);

  // Erases the line so that other text can be printed. The next update restores it.
  void clear();

 private:
  void show(const Status& status);

  Mode mode_;
  Write write_;
  std::function<std::size_t()> width_;
  bool shown_once_ = false;
  Time shown_at_;
  double shown_progress_ = 0;
  std::size_t on_screen_ = 0;  // width of the visible line
  std::string last_;
};

// Uses Mode::terminal if `descriptor` is a capable terminal, and Mode::lines otherwise.
StatusLine make_status_line(int descriptor);

}  // namespace gossamer
