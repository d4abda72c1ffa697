#include "runtime/monitoring/report/status_line.h"

#include <fmt/format.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <utility>
#include <vector>

#include "base/file.h"
#include "base/text.h"

namespace gossamer {
namespace {

constexpr double kTerminalInterval = 0.1;
constexpr double kLineInterval = 5;
constexpr double kMaxLineInterval = 60;
constexpr double kLineProgress = 0.1;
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
  if (std::isfinite(done)) add(9, fmt::format("{:3.0f} %", std::floor(done * 100)));
  add(8, s.steps > 0 ? fmt::format("step {}/{}", s.step, s.steps) : fmt::format("step {}", s.step));
  if (s.epochs > 0)
    add(3, fmt::format("epoch {:.1f}/{:g}", s.epoch, s.epochs));
  else if (s.epoch > 0)
    add(3, fmt::format("epoch {:.1f}", s.epoch));
  if (std::isfinite(s.loss)) add(7, "loss " + format_number(s.loss));
  if (std::isfinite(s.accuracy)) add(6, "accuracy " + format_percent(s.accuracy));
  if (std::isfinite(s.consensus_distance)) add(2, "consensus " + format_number(s.consensus_distance, 3));
  if (s.bytes_per_peer > 0) add(4, format_bytes(s.bytes_per_peer) + "/peer");
  if (done > 0.01 && done < 1 && s.elapsed_s > 1)
    add(5, "left " + format_duration(s.elapsed_s / done * (1 - done)));
  else if (s.elapsed_s > 0)
    add(5, "time " + format_duration(s.elapsed_s));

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

void StatusLine::update(const Status& status, Time now) {
  const double since = seconds(now - shown_at_);
  const double progress = progress_of(status);
  if (shown_once_ && mode_ == Mode::terminal && since < kTerminalInterval) return;
  if (shown_once_ && mode_ == Mode::lines) {
    const bool advanced = !std::isfinite(progress) || progress - shown_progress_ >= kLineProgress - 1e-9;
    if (since < kLineInterval || (!advanced && since < kMaxLineInterval)) return;
  }
  shown_once_ = true;
  shown_at_ = now;
  if (std::isfinite(progress)) shown_progress_ = progress;
  show(status);
}

void StatusLine::show(const Status& status) {
  if (mode_ == Mode::lines) {
    write_(format_status(status, 200) + "\n");
    return;
  }
  // Leave the last column empty, because writing to it makes terminals wrap.
  const std::size_t width = std::max<std::size_t>(width_(), 2) - 1;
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

StatusLine make_status_line(int descriptor) {
  const char* kind = std::getenv("TERM");
  // Open MPI gives its first process a zero-size pseudo-terminal, whose output may go to a file.
  winsize window = {};
  const bool rewrites = ::isatty(descriptor) == 1 && ::ioctl(descriptor, TIOCGWINSZ, &window) == 0 &&
                        window.ws_col > 0 && (kind == nullptr || std::string_view(kind) != "dumb");
  return StatusLine(
      rewrites ? StatusLine::Mode::terminal : StatusLine::Mode::lines,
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
