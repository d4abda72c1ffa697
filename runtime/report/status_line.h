// Shows the progress of a run: on a terminal one line that is rewritten in place, in a file or a pipe a plain
// line now and then.
//
// format_status() is a pure function.  StatusLine decides when to write; its caller passes the time.  A
// StatusLine belongs to one thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <string>
#include <string_view>

#include "base/clock.h"
#include "runtime/metrics/records.h"

namespace gossamer {

struct Status {
  std::uint64_t step = 0;
  std::uint64_t steps = 0;  // of the whole run; 0 if unknown
  double epoch = 0;
  double epochs = 0;                                       // 0 if unknown
  double loss = kUnknown;                                  // mean over all peers, as accuracy
  double min_loss = kUnknown, max_loss = kUnknown;  // of one peer
  double accuracy = kUnknown;
  double consensus_distance = kUnknown;
  double bytes_per_peer = 0;
  double elapsed_s = 0;
};

// The status in at most `width` characters.  The least important parts (consensus distance, then epoch,
// bytes, ...) are left out first.  Unknown values are not shown.
std::string format_status(const Status& status, std::size_t width);

class StatusLine {
 public:
  enum class Mode { terminal, lines };
  using Write = std::function<void(std::string_view)>;

  // `write` writes text to the output at once.  `width` returns the terminal's present number of columns and
  // is called only in Mode::terminal.
  StatusLine(Mode mode, Write write, std::function<std::size_t()> width);

  // Shows the status if it is due: on a terminal ten times a second; otherwise every five seconds or ten
  // percent, whichever comes later, and at least once a minute.
  void update(const Status& status, Time now);

  // Shows the status at once and leaves the line on the screen.
  void finish(const Status& status);

  // Removes the line, so that other text can be printed.  The next update shows it again.
  void clear();

 private:
  void show(const Status& status);

  Mode mode_;
  Write write_;
  std::function<std::size_t()> width_;
  bool shown_once_ = false;
  Time shown_at_;
  double shown_progress_ = 0;
  std::size_t on_screen_ = 0;  // characters of the visible line
  std::string last_;
};

// For a terminal that can rewrite a line Mode::terminal, otherwise Mode::lines.
StatusLine make_status_line(int descriptor);

}  // namespace gossamer
