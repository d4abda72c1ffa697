// Times and verifies transfers between two ranks, on the channel that training uses. Unlike an
// ExchangeSession, it survives the failure of a link.
#pragma once

#include <functional>
#include <map>
#include <optional>
#include <string>

#include "runtime/config/options.h"
#include "runtime/group/data_plane/session_env.h"
#include "transports/channel.h"

namespace gossamer {

class LinkTester {
 public:
  // The references must outlive this object. A transfer fails after `options.timeouts.heartbeat`.
  LinkTester(const SessionEnv& env, const Roster& roster, const ExchangeOptions& options);

  // Connects to the rank that this one tests, and to the rank that tests this one. Both are optional.
  Result<> connect(std::optional<PeerId> to, std::optional<PeerId> from);

  // Returns half of the shortest round trip, in seconds. Errors: timed_out; corrupt; those of the fabric.
  Result<double> latency(PeerId to);
  // Returns bytes per second, from bursts of at least `length` seconds: the better of two, or one if there is
  // an `estimate` to start from. The receiver verifies the last payload of each burst. Errors: see latency().
  Result<double> bandwidth(PeerId to, double latency, double length, double estimate);

  // Compresses a model in the memory that training uses and sends it. The receiver mixes it into its own, and
  // compares the result with the CPU's; see trial_round.h. Errors: see latency(); those of the stream.
  Result<> gossip(PeerId to);
  // Why this rank could not mix the models of others, by sender.
  const std::map<PeerId, Error>& mixing_errors() const { return mixing_errors_; }

  // Answers the tests of other ranks until `done` returns true. Returns false if `deadline` comes first.
  // `done` is called whenever the fabric or the descriptor `wake_fd` has news.
  bool serve(const std::function<bool()>& done, Time deadline, int wake_fd = -1);

 private:
  Result<double> time_burst(PeerId to, std::size_t bytes);
  Result<bool> await_verdict(PeerId to, std::uint64_t seed, const std::function<Result<bool>()>& send);
  Result<bool> try_send(PeerId to, PayloadHeader header);
  Result<> fill(const SendBuffer& buffer, PayloadHeader& header);
  bool is_intact(const Arrival& arrival);
  Stream& stream() { return env_.stream ? *env_.stream : host_stream_; }
  bool poll();

  const SessionEnv& env_;
  const Roster& roster_;
  const ExchangeOptions& options_;
  Stream host_stream_;
  Channels transport_;
  std::uint64_t bursts_ = 0;
  std::map<PeerId, PayloadHeader> replies_due_;  // to the bursts of other ranks; not yet sent
  std::map<PeerId, PayloadHeader> replies_;      // the latest that each rank has sent to this one
  std::map<PeerId, Error> faults_;
  std::map<PeerId, Error> mixing_errors_;
};

}  // namespace gossamer
