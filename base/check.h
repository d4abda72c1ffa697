// Assertions for internal invariants. They remain enabled in release builds, because a violated invariant
// could silently produce a wrong model.
//
// Never use them to validate external input (files, messages, flags); return an Error instead.
#pragma once

namespace gossamer {

[[noreturn]] void check_failed(const char* file, int line, const char* expression,
                               const char* message) noexcept;

}  // namespace gossamer

#define GOSSAMER_CHECK(expression, message)                               \
  do {                                                                    \
    if (!(expression)) [[unlikely]]                                       \
      ::gossamer::check_failed(__FILE__, __LINE__, #expression, message); \
  } while (false)
