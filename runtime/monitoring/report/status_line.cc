#include "runtime/monitoring/report/status_line.h"

#include <fmt/format.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <sstream>
#include <utility>
#include <vector>

#include "base/file.h"
#include "base/text.h"
#include "runtime/monitoring/metrics/wording.h"

namespace gossamer {
namespace {

// In seconds.
constexpr double kTerminalInterval = 0.1;
constexpr double kLineInterval = 10;
constexpr double kMaxLineInterval = 55;  // leaves a margin, so that no gap exceeds a minute

constexpr std::size_t kUnlimitedWidth = 1000;
constexpr std::size_t kWidthFallback = 80;

// Returns the completed fraction of the run, or kUnknown if its length is unknown.
double progress_of(const Status& s) {
  if (s.steps > 0) return std::min(1.0, static_cast<double>(s.step) / static_cast<double>(s.steps));
  if (s.epochs > 0) return std::clamp(s.epoch / s.epochs, 0.0, 1.0);
  return kUnknown;
}

}  // namespace

std::string format_status(const Status& s, std::size_t width) {
  struct Field {
    int priority;
    std::string text;
  };
  std::vector<Field> parts;
  const auto add = [&](int priority, std::string text) { parts.push_back({priority, std::move(text)}); };
  const double done = progress_of(s);
  if (std::isfinite(done)) add(11, fmt::format("{:3.0f} %", std::floor(done * 100)));
  if (!s.phase.empty()) add(7, s.phase);
  add(10, s.steps > 0 ? fmt::format("step {}/{}", s.step, s.steps) : fmt::format("step {}", s.step));
  if (s.epochs > 0)
    add(2, fmt::format("epoch {:.1f}/{:g}", s.epoch, s.epochs));
  else if (s.epoch > 0)
    add(2, fmt::format("epoch {:.1f}", s.epoch));
  if (std::isfinite(s.loss)) add(8, "loss " + format_number(s.loss));
  if (std::isfinite(s.accuracy)) add(5, "accuracy " + format_percent(s.accuracy));
  if (std::isfinite(s.consensus_distance)) add(1, "consensus " + format_number(s.consensus_distance, 3));
  if (s.bytes_per_peer > 0) add(3, format_bytes(s.bytes_per_peer) + "/peer");
  if (std::isfinite(s.step_s)) add(4, format_step_time(s.step_s) + "/step");
  if (s.left_s > 0) {
    const bool is_lower_bound = s.phase == phase_name(RunPhase::exact_start);
    add(6, (is_lower_bound ? "left > " : "left ") + format_duration(s.left_s));
  } else if (s.elapsed_s > 0) {
    add(6, "time " + format_duration(s.elapsed_s));
  }
  if (!s.activity.empty()) add(12, s.activity);

  // Drop the field with the lowest priority until the line fits.
  for (;;) {
    std::string line;
    for (const Field& part : parts) line += (line.empty() ? "" : "  ") + part.text;
    if (display_width(line) <= width || parts.size() == 1) return clip(line, width);
    parts.erase(std::ranges::min_element(parts, {}, &Field::priority));
  }
}

StatusLine::StatusLine(Mode mode, Write write, std::function<std::size_t()> width)
    : mode_(mode), write_(std::move(write)), width_(std::move(width)) {}

// Returns the seconds that must pass between the last line and one that shows `status`.
double StatusLine::interval_for(const Status& status) const {
  if (mode_ == Mode::terminal) return kTerminalInterval;
  // A transfer of little more than ten seconds must not fall between two lines.
  if (!status.activity.empty() && (shown_.activity.empty() || status.phase != shown_.phase)) return 0;
  const bool has_changed =
      status.step != shown_.step || status.phase != shown_.phase || !status.activity.empty();
  if (mode_ == Mode::shared_terminal && has_changed) return kLineInterval;
  return kMaxLineInterval;
}

void StatusLine::update(const Status& status, Time now) {
  if (shown_once_ && seconds(now - shown_at_) < interval_for(status)) return;
  shown_once_ = true;
  shown_at_ = now;
  shown_ = status;
  show(status);
}

// Uses the control functions of the VT102.
void StatusLine::insert_above_cursor(const Status& status, std::size_t width) {
  constexpr std::string_view kMakeRoomBelow = "\033D\033[A";  // scrolls if the cursor is in the last row
  constexpr std::string_view kSaveCursor = "\0337";
  constexpr std::string_view kInsertLine = "\033[L\r";
  constexpr std::string_view kRestoreCursorOneRowDown = "\0338\033[B";
  const auto insertion = [&](const std::string& line) {
    return fmt::format("{}{}{}{}\n{}", kMakeRoomBelow, kSaveCursor, kInsertLine, line,
                       kRestoreCursorOneRowDown);
  };

  if (status.activity.empty() || display_width(format_status(status, kUnlimitedWidth)) <= width) {
    write_(insertion(format_status(status, width)));
    return;
  }
  Status figures = status;
  figures.activity.clear();
  std::string text = insertion(format_status(figures, width));
  std::istringstream clauses(status.activity);
  for (std::string clause; std::getline(clauses >> std::ws, clause, ';');)
    text += insertion(clip("       " + clause, width));
  write_(text);
}

void StatusLine::show(const Status& status) {
  if (mode_ == Mode::lines) {
    write_(format_status(status, kUnlimitedWidth) + "\n");
    return;
  }
  // Leave the last column empty, because writing to it makes terminals wrap.
  const std::size_t width = std::max<std::size_t>(width_(), 2) - 1;
  if (mode_ == Mode::shared_terminal) return insert_above_cursor(status, width);
  const std::string line = format_status(status, width);
  if (line == last_) return;
  // Overwrite and pad in a single write to avoid flicker. The padding is capped at the current width, in case
  // the terminal has shrunk.
  const std::size_t length = display_width(line);
  const std::size_t visible = std::min(on_screen_, width);
  const std::size_t blanks = visible > length ? visible - length : 0;
  write_("\r" + line + std::string(blanks, ' '));
  on_screen_ = length;
  last_ = line;
}

void StatusLine::finish(const Status& status) {
  show(status);
  if (mode_ == Mode::terminal) write_("\n");
  on_screen_ = 0;
  last_.clear();
}

void StatusLine::clear() {
  if (mode_ != Mode::terminal || on_screen_ == 0) return;
  const std::size_t blanks = std::min(on_screen_, std::max<std::size_t>(width_(), 2) - 1);
  write_("\r" + std::string(blanks, ' ') + "\r");
  on_screen_ = 0;
  last_.clear();
}

bool is_capable_terminal(int descriptor) {
  const char* kind = std::getenv("TERM");
  // Open MPI gives its first process a zero-size pseudo-terminal, whose output may go to a file.
  winsize window = {};
  return ::isatty(descriptor) == 1 && ::ioctl(descriptor, TIOCGWINSZ, &window) == 0 && window.ws_col > 0 &&
         (kind == nullptr || std::string_view(kind) != "dumb");
}

StatusLine make_status_line(int descriptor, StatusLine::Mode on_terminal) {
  return StatusLine(
      is_capable_terminal(descriptor) ? on_terminal : StatusLine::Mode::lines,
      [descriptor](std::string_view text) {
        // A write error, such as a broken pipe, must not stop training.
        [[maybe_unused]] const auto shown = write_all(descriptor, text, "standard output");
      },
      [descriptor]() -> std::size_t {
        winsize size = {};
        return ::ioctl(descriptor, TIOCGWINSZ, &size) == 0 && size.ws_col > 0 ? size.ws_col : kWidthFallback;
      });
}

}  // namespace gossamer
