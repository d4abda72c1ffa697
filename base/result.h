// Error handling by return value.
//
// A function that can fail returns Result<T>, which holds either a T or an Error with a code and a
// human-readable message. The message states the cause and, where possible, the remedy. Functions on the data
// path return a plain Errc, because they fail frequently and building a string would be too slow.
#pragma once

#include <expected>
#include <string>
#include <string_view>
#include <utility>

namespace gossamer {

// These values appear in reports and determine the CLI exit code (docs/reference/commands.md). Do not
// renumber them.
enum class [[nodiscard]] Errc{
    ok = 0,
    would_block = 1,       // the operation was not started; drive progress and retry
    invalid_argument = 2,  // invalid file, flag or option
    not_found = 3,
    io = 4,           // system error: disk full, permission denied, short read
    corrupt = 5,      // malformed external data
    unsupported = 6,  // not available in this build or on this host
    peer_gone = 7,    // a peer crashed, left or stopped responding
    timed_out = 8,    // a timeout expired
    version = 9,      // a peer has a different version, config or key
    address_in_use = 10,
    interrupted = 11,  // the process received a stop signal
    diverged = 12,     // a value became NaN or infinite
    internal = 13,     // a bug in Gossamer
    finished = 14,     // the run has finished without this peer, which is not a failure
    evicted = 15,      // the other peers declared this peer dead; it may rejoin
    aborted = 16,      // another peer aborted with an error
};

std::string_view name(Errc code);

struct Error {
  Errc code = Errc::internal;
  std::string message;
};

template <class T = void>
using Result = std::expected<T, Error>;

using Failure = std::unexpected<Error>;

inline Failure fail(Errc code, std::string message) { return Failure(Error{code, std::move(message)}); }

// Returns `error` with its message prefixed by `operation`.
inline Failure fail(std::string_view operation, const Error& error) {
  return Failure(Error{error.code, std::string(operation) + ": " + error.message});
}

// Returns from the enclosing function when `expression` (a Result) holds an error.
#define GOSSAMER_TRY(expression)                                                              \
  do {                                                                                        \
    if (auto&& gossamer_try = (expression); !gossamer_try)                                    \
      return ::gossamer::Failure(std::forward<decltype(gossamer_try)>(gossamer_try).error()); \
  } while (false)

#define GOSSAMER_CONCAT_(a, b) a##b
#define GOSSAMER_CONCAT(a, b) GOSSAMER_CONCAT_(a, b)

// `GOSSAMER_TRY_ASSIGN(auto x, f())` assigns the value to x, or returns the error from the enclosing
// function.
#define GOSSAMER_TRY_ASSIGN(declaration, expression) \
  GOSSAMER_TRY_ASSIGN_(GOSSAMER_CONCAT(gossamer_result_, __LINE__), declaration, expression)
#define GOSSAMER_TRY_ASSIGN_(temporary, declaration, expression)            \
  auto temporary = (expression);                                            \
  if (!temporary) return ::gossamer::Failure(std::move(temporary).error()); \
  declaration = std::move(*temporary)

}  // namespace gossamer
