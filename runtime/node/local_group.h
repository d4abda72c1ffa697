// Small collectives among the processes that together form one peer, such as the 8 processes of a GPU node.
// Checkpoints and metrics use them to act as one. The front end supplies the underlying all-gather, and a
// default-constructed LocalGroup stands for a peer with a single process.
//
// In an elastic run, each process has its own connections to other nodes, so one may fail while the others
// continue. They must recover together. The process that fails therefore passes its error to agree(), and the
// others receive that error from whichever collective they call next. From then on, all collectives return
// it without communicating, until forget_failure().
//
// Not thread-safe. The collectives block until all processes have made a call.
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
  mutable std::optional<Error> failure = {};  // the error that all processes have agreed on

  bool is_leader() const { return rank == 0; }

  // Collective. Returns the messages of all processes, by local rank.
  Result<std::vector<std::string>> all_gather(const std::string& message) const {
    if (size == 1) return std::vector{message};
    return elastic ? vote(Errc::ok, message) : collective(message);
  }

  // Collective. Returns once all processes have called it.
  Result<> barrier() const {
    GOSSAMER_TRY(all_gather(""));
    return {};
  }

  // Collective. Returns the message of local rank 0.
  Result<std::string> from_leader(const std::string& message) const {
    GOSSAMER_TRY_ASSIGN(auto messages, all_gather(is_leader() ? message : ""));
    return std::move(messages.front());
  }

  // Collective if `elastic`; otherwise only returns `result`. If any process passes an error, all of them get
  // the most severe one. If none does, each gets its own `result` back.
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
