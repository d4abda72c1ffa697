// The processes that together form one peer, as seen by checkpoints and metrics.
//
// In an elastic run, each of them has its own session, which may fail while the others work. They must
// recover together, so a process that fails takes its error to agree(). The others receive it from whichever
// call of this class they make next. Later calls return it at once, until forget_failure().
#pragma once

#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "base/result.h"

namespace gossamer {

struct LocalGroup {
  std::size_t rank = 0;
  std::size_t size = 1;
  // Each process holds a different shard of the model (FSDP) instead of a full replica.
  bool sharded = false;
  // Blocking all-gather of small messages of any length, indexed by local rank. Required if size > 1.
  std::function<Result<std::vector<std::string>>(const std::string&)> collective = {};
  // Several processes form a member of an elastic run.
  bool elastic = false;
  mutable std::optional<Error> failure = {};  // that all processes know of

  bool is_leader() const { return rank == 0; }

  Result<std::vector<std::string>> all_gather(const std::string& message) const {
    if (size == 1) return std::vector{message};
    return elastic ? vote(Errc::ok, message) : collective(message);
  }

  // Collective. Returns the message of local rank 0.
  Result<std::string> from_leader(const std::string& message) const {
    GOSSAMER_TRY_ASSIGN(auto messages, all_gather(is_leader() ? message : ""));
    return std::move(messages.front());
  }

  // Collective if `elastic`. Returns `result` unless a process passes an error, and then the same one to all.
  template <class T>
  Result<T> agree(Result<T> result) const {
    if (!elastic) return result;
    const auto votes = result ? vote(Errc::ok, "") : vote(result.error().code, result.error().message);
    if (!votes) return Failure(votes.error());
    return result;
  }

  // All processes call this before they recover from the error.
  void forget_failure() const { failure.reset(); }

 private:
  // An all-gather in which each process contributes a message or, if `code` is not ok, an error.
  Result<std::vector<std::string>> vote(Errc code, const std::string& message) const;
};

}  // namespace gossamer
