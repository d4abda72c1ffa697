// Displays training progress on a terminal, or as periodic lines in a file or pipe.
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
  // See StatusReport.
  std::string phase = {};
  double step_s = kUnknown;
  double left_s = kUnknown;
  std::string activity = {};  // see describe_activity()
};

// Formats the status in at most `width` characters, dropping the least important fields first (consensus
// distance, epoch, bytes, ...). Unknown values are omitted.
std::string format_status(const Status& status, std::size_t width);

class StatusLine {
 public:
  enum class Mode {
    terminal,         // one line that is updated in place
    shared_terminal,  // lines above the cursor's, which stays as it is: it may hold a program's progress bar
    lines,            // for a file or a pipe
  };
  using Write = std::function<void(std::string_view)>;

  // `write` must be unbuffered. `width` returns the current number of columns and is not called in
  // Mode::lines.
  StatusLine(Mode mode, Write write, std::function<std::size_t()> width);

  Mode mode() const { return mode_; }

  // Shows the status, at most ten times per second in place, and every ten seconds on a shared terminal.
  // Otherwise, a line is written about once a minute, and when an activity begins.
  void update(const Status& status, Time now);

  // Shows the status immediately and ends the line.
  void finish(const Status& status);

  // Erases the line so that other text can be printed. The next update restores it.
  void clear();

 private:
  double interval_for(const Status& status) const;
  void insert_above_cursor(const Status& status, std::size_t width);
  void show(const Status& status);

  Mode mode_;
  Write write_;
  std::function<std::size_t()> width_;
  bool shown_once_ = false;
  Time shown_at_;
  Status shown_;
  std::size_t on_screen_ = 0;  // width of the visible line
  std::string last_;
};

// Whether `descriptor` is a terminal whose cursor can be moved.
bool is_capable_terminal(int descriptor);

// Uses the mode `on_terminal` if `descriptor` is a capable terminal, and Mode::lines otherwise.
StatusLine make_status_line(int descriptor, StatusLine::Mode on_terminal);

}  // namespace gossamer
