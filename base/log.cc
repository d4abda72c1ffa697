#include "base/log.h"

#include <spdlog/sinks/basic_file_sink.h>
#include <spdlog/sinks/stdout_sinks.h>
#include <spdlog/spdlog.h>
#include <unistd.h>
#include <mutex>
#include <utility>

#include "base/text.h"

namespace gossamer {
namespace {

spdlog::level::level_enum level_of(LogLevel level) {
  switch (level) {
    case LogLevel::debug: return spdlog::level::debug;
    case LogLevel::info: return spdlog::level::info;
    case LogLevel::warn: return spdlog::level::warn;
    case LogLevel::error: return spdlog::level::err;
    case LogLevel::off: return spdlog::level::off;
  }
  return spdlog::level::off;
}

std::string pattern(const std::string& tag) {
  if (tag.empty()) return "%H:%M:%S.%e %-7l %v";
  std::string literal;  // the tag may hold a name from a file
  for (const char letter : tag) literal.append(letter == '%' ? 2 : 1, letter);
  return "%H:%M:%S.%e [" + literal + "] %-7l %v";
}

}  // namespace

struct Log::Sink {
  std::string tag;
  std::shared_ptr<spdlog::logger> logger;
  std::mutex mutex;  // keeps the lines of a message together
};

Log::Log(std::string tag, LogLevel min_level) : min_level_(min_level) {
  auto logger = std::make_shared<spdlog::logger>(tag, std::make_shared<spdlog::sinks::stderr_sink_mt>());
  logger->set_level(spdlog::level::trace);
  // On a terminal, first erase the current line: it may hold the status line, which is redrawn later.
  logger->set_pattern((::isatty(STDERR_FILENO) == 1 ? "\r\x1b[K" : "") + pattern(tag));
  logger->flush_on(spdlog::level::info);
  sink_ = std::make_unique<Sink>();
  sink_->tag = std::move(tag);
  sink_->logger = std::move(logger);
}

Log Log::silent() { return Log("", LogLevel::off); }

Log::Log(Log&& other) noexcept
    : sink_(std::move(other.sink_)),
      min_level_(other.min_level_),
      peer_names_(std::move(other.peer_names_)),
      problems_(other.problems_.load()) {}

Log::~Log() = default;

void Log::add_file_sink(const std::string& path) {
  try {
    auto file = std::make_shared<spdlog::sinks::basic_file_sink_mt>(path, true);
    file->set_pattern(pattern(sink_->tag));
    sink_->logger->sinks().push_back(std::move(file));
  } catch (const spdlog::spdlog_ex& e) {
    warn("cannot write the log file {}: {}", path, e.what());
  }
}

// Messages quote other peers, exceptions and files.
void Log::write(LogLevel level, const std::string& message) {
  const std::lock_guard lock(sink_->mutex);
  std::string indent;
  for (const std::string& line : split_lines(escape_controls(peer_names_.apply(message)))) {
    sink_->logger->log(level_of(level), indent + line);
    indent = "  ";
  }
}

}  // namespace gossamer
