// Thread-safe logger for human-readable messages.
//
// There is no global logger; callers pass a Log explicitly.
//
// A message should read at a glance. If it has several facts, put the result first, and each further fact and
// the remedy on a line of its own. Every line gets the prefix, and those after the first are indented.
#pragma once

#include <fmt/format.h>
#include <atomic>
#include <cstdint>
#include <memory>
#include <string>
#include <string_view>

#include "base/peer_names.h"

namespace gossamer {

enum class LogLevel : std::uint8_t { debug = 0, info = 1, warn = 2, error = 3, off = 4 };

class Log {
 public:
  // Logs to standard error in the format "hh:mm:ss.mmm [peer 3] warning text". `tag` is the text in brackets
  // and may be empty.
  explicit Log(std::string tag, LogLevel min_level = LogLevel::info);
  // Returns a logger that discards output but still counts warnings and errors. For tests and the simulator.
  static Log silent();
  Log(Log&&) noexcept;
  ~Log();

  // Additionally logs to `path`, which is created or truncated. Logs a warning if the file cannot be opened.
  void add_file_sink(const std::string& path);

  // Makes all messages call the peers by these names. Call it before another thread uses this object.
  void set_peer_names(PeerNames names) { peer_names_ = std::move(names); }
  const PeerNames& peer_names() const { return peer_names_; }

  template <class... A>
  void debug(fmt::format_string<A...> text, A&&... a) {
    log(LogLevel::debug, text, std::forward<A>(a)...);
  }
  template <class... A>
  void info(fmt::format_string<A...> text, A&&... a) {
    log(LogLevel::info, text, std::forward<A>(a)...);
  }
  template <class... A>
  void warn(fmt::format_string<A...> text, A&&... a) {
    log(LogLevel::warn, text, std::forward<A>(a)...);
  }
  template <class... A>
  void error(fmt::format_string<A...> text, A&&... a) {
    log(LogLevel::error, text, std::forward<A>(a)...);
  }

  // Returns the number of warnings and errors so far, including those below the minimum level.
  std::uint64_t problems() const { return problems_.load(std::memory_order_relaxed); }
  bool enabled(LogLevel level) const { return level >= min_level_; }

 private:
  template <class... A>
  void log(LogLevel level, fmt::format_string<A...> text, A&&... a) {
    if (level >= LogLevel::warn) problems_.fetch_add(1, std::memory_order_relaxed);
    if (enabled(level)) write(level, fmt::format(text, std::forward<A>(a)...));
  }
  void write(LogLevel level, const std::string& line);

  struct Sink;
  std::unique_ptr<Sink> sink_;
  LogLevel min_level_;
  PeerNames peer_names_;
  std::atomic<std::uint64_t> problems_{0};
};

}  // namespace gossamer
