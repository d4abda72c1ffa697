// Delivers the messages of gossip/update/lr_scale.h over the control plane. Those of its shadow are added up.
//
// With each exchange of the model, a peer also sends a sample of the parameters and rows that it has used to
// one partner: of n members, the one n/2, n/4, ..., 1 places after it, in turn. That works on any graph, and
// needs O(log n) connections.
//
// In a synchronous run, a sample is compared two exchanges later, by when the partner's has normally arrived.
// If not, the peer asks for it and waits, so the result does not depend on timing. A partner that has no such
// sample, because it has skipped the step or has finished, says so. Other runs never wait, and compare with
// the latest sample that has arrived.
//
// A peer also answers between its steps, where it may be waiting for the asker in a collective of the script.
//
// Small messages cost more than their bytes, so those that arise together travel to a partner as one. With
// lookahead, the peers stay close enough to send those of two steps together.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "gossip/update/batch_statistics.h"
#include "gossip/update/lr_scale.h"
#include "runtime/node/local_group.h"
#include "runtime/session/session.h"
#include "runtime/statistics/async_all_reduce.h"
#include "runtime/statistics/norm_exchange.h"

namespace gossamer {

class SampleExchange {
 public:
  // `group` must outlive this object. `session` must not have started, and must be destroyed first, because
  // its background thread calls poll().
  SampleExchange(ExchangeSession& session, const LocalGroup& group, bool elastic);

  // The messages of the batch statistics have the same topic, so poll() also serves those.
  AsyncAllReduce& sums() { return sums_; }
  NormExchange& norms() { return norms_; }

  // Call before the exchange of the model that ends `step`. Sends the new values of those that are not null.
  Result<> begin(BatchStatistics* statistics, LrScaleEstimator* estimator, std::uint64_t step);
  // Call after begin(). Updates the multipliers.
  Result<> update(LrScaleEstimator& estimator, std::uint64_t step);
  // Call after the last step.
  Result<> finish(const LrScaleEstimator& estimator, std::uint64_t steps);
  // Receives samples and answers requests. Call it from SessionObserver::waiting().
  Result<> poll();

 private:
  struct Sample {
    std::uint64_t number = 0;
    std::string bytes;
  };

  bool waits() const { return samples_are_aligned(session_); }
  // Calls `work`, which must not wait for others, and then sends what it has passed to post().
  Result<> bundle(const std::function<Result<>()>& work);
  Result<> post(PeerId to, std::string message);
  // Passes the entries of a message to their receivers. Returns false if it is malformed.
  bool receive(PeerId from, std::string_view bytes);
  Result<> answer();
  Result<> send_sample(PeerId to, std::uint64_t number, const std::string& history);
  Result<> request_sample(PeerId from, std::uint64_t number);
  // With `holds_last`, the sample `through` waits for the next call, or for a request.
  Result<> send_pending(const LrScaleEstimator& estimator, std::uint64_t through, bool holds_last = false);
  Result<> send_held();
  Result<std::string> take(std::uint64_t number, PeerId from);

  ExchangeSession& session_;
  const LocalGroup& group_;
  NormExchange norms_;
  AsyncAllReduce sums_, shadow_sums_;
  Result<> background_status_;                // returned by the next poll()
  std::uint64_t sent_through_ = 0;            // no later sample has been sent, and no earlier one will be
  std::optional<Sample> held_;                // counts as sent
  std::map<PeerId, std::uint64_t> requests_;  // unanswered
  std::deque<Sample> received_;               // in order of arrival
  std::optional<std::map<PeerId, std::string>> outbox_;  // set during bundle()
};

}  // namespace gossamer
