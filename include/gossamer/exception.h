/// @file
/// The exception that the library throws.
#pragma once

#include <gossamer/export.h>

#include <stdexcept>
#include <string>

namespace gossamer {
inline namespace v0 {

/// The cause of an Exception. Later releases may add values.
enum class ErrorCode {
  invalid_argument,  ///< A setting, an argument or the order of calls is wrong.
  not_found,         ///< A file does not exist.
  io,                ///< The operating system reported an error, such as a full disk.
  corrupt,           ///< A file or a message is malformed.
  unsupported,       ///< This build or host lacks a feature, or has too little memory.
  peer_lost,         ///< Another peer crashed, left or stopped responding.
  timed_out,         ///< One of the `timeouts` expired.
  mismatch,          ///< Peers have different versions, settings, models or keys.
  address_in_use,    ///< Another process listens on this peer's port.
  interrupted,       ///< A stop request ended a blocking call.
  diverged,          ///< The parameters became infinite, NaN or implausibly large.
  finished,          ///< The run has finished without this peer. The exit code is 0.
  evicted,           ///< The members of an elastic run removed this peer, and it cannot rejoin.
  aborted,           ///< Another peer failed; the message has its reason.
  internal,          ///< A bug in Gossamer.
};

/// An error from the library. `what()` states the cause and, where possible, the remedy.
class GOSSAMER_EXPORT Exception : public std::runtime_error {
 public:
  /// Creates an exception whose `what()` is `message`. See exit_code() for `saved`.
  Exception(ErrorCode code, const std::string& message, bool saved = false);
  ~Exception() override;

  /// Returns the cause.
  ErrorCode code() const noexcept { return code_; }

  /// Returns the status that `main()` should return.
  ///
  /// `gossamer run` uses it to tell the peer that failed first from those that only lost a neighbour.
  /// For ErrorCode::interrupted, it is 130 if a final checkpoint was saved, and 143 otherwise.
  int exit_code() const noexcept;

 private:
  ErrorCode code_;
  bool saved_;
};

}  // namespace v0
}  // namespace gossamer
