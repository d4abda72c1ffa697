// Carries all statistics of the update rule between the peers, over the control plane. A Worker has one for
// each session. It owns the topic kTrainingTopic, which six protocols share (statistics.proto):
//
//   - an AsyncAllReduce of the batch statistics, for clipping and token counts;
//   - an AsyncAllReduce of gradient samples, for the learning-rate multipliers;
//   - an AsyncAllReduce of the factors of Adam's second moments;
//   - an AsyncAllReduce of further samples, for the gradient norms that a script measures;
//   - a NormExchange, for gradient spikes;
//   - usage samples, which say which parameters and rows had gradients. This class sends them itself.
//
// With each exchange of the model, a peer sends its usage sample to one partner: of n members, the one n/2,
// n/4, ..., 1 places after it, in turn. That works with any topology, and needs O(log n) connections. A
// synchronous run compares a sample with the partner's two exchanges later. If that has not arrived by then,
// the peer requests it and waits, so the result does not depend on timing. A partner that has skipped the
// step or has finished answers with an empty sample. Other runs never wait, and use the latest sample.
//
// Small messages cost more than their bytes, so those that one call produces for a partner travel as one.
//
// The methods are for the training thread. In a synchronous run, the session's background thread also
// answers, because the script may be blocked in a collective of its own while another peer needs an answer.
// Errors: those of the Group, and corrupt for a malformed message.
#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "gossip/update/update_statistics.h"
#include "runtime/coordination/statistics/async_all_reduce.h"
#include "runtime/coordination/statistics/norm_exchange.h"
#include "runtime/node/local_group.h"
#include "runtime/session/session.h"

namespace gossamer {

class SampleExchange final : public Protocol {
 public:
  // `group` must outlive this object, and `session` its last call.
  SampleExchange(ExchangeSession& session, const LocalGroup& group, bool elastic);

  NormExchange& norms() { return norms_; }

  // Call before the exchange of the model that ends `step`. Sends the new statistics, and updates the
  // multipliers from those of earlier steps. It may wait for these, and is collective within a node.
  Result<> before_exchange(UpdateStatistics& statistics, std::uint64_t step);
  // Call after that exchange. Completes the sums of batch statistics that are due, and may wait for them.
  Result<> after_exchange(UpdateStatistics& statistics, std::uint64_t step);
  // Call after the last of this peer's `steps`, so that the others no longer wait for its statistics.
  Result<> finish(UpdateStatistics& statistics, std::uint64_t steps);

  Result<> answer() override;
  Result<> poll() override;

 private:
  struct Sample {
    std::uint64_t number = 0;
    std::string bytes;
  };

  bool waits() const { return samples_are_aligned(session_); }
  Result<> send_samples(LrScaleEstimator& estimator, std::uint64_t step, bool in_pairs);
  Result<> update_multipliers(LrScaleEstimator& estimator, std::uint64_t step);
  // Calls `work`, which must not wait for others, and then sends what it has passed to post().
  Result<> bundle(const std::function<Result<>()>& work);
  Result<> post(PeerId to, std::string message);
  // Passes the entries of a message to their receivers. Returns false if it is malformed.
  bool receive(PeerId from, std::string_view bytes);
  Result<> exchange_messages();
  Result<> send_replies();
  Result<> send_sample(PeerId to, std::uint64_t number, const std::string& history);
  Result<> request_sample(PeerId from, std::uint64_t number);
  // With `holds_last`, the sample `through` waits for the next call, or for a request.
  Result<> send_pending(const LrScaleEstimator& estimator, std::uint64_t through, bool holds_last = false);
  Result<> send_held();
  Result<std::string> take(std::uint64_t number, PeerId from);

  ExchangeSession& session_;
  const LocalGroup& group_;
  NormExchange norms_;
  AsyncAllReduce sums_;                       // of the batch statistics
  AsyncAllReduce shadow_sums_;                // of the gradient samples
  AsyncAllReduce moment_sums_;                // of the second moments
  AsyncAllReduce sample_sums_;                // of the SampleMeans
  bool step_has_sums_ = false;                // before_exchange() has sent batch statistics
  std::uint64_t sent_through_ = 0;            // the number of the latest exchange that has sent its sample
  std::optional<Sample> held_;                // waits to travel with the next step's messages
  std::map<PeerId, std::uint64_t> requests_;  // unanswered
  std::deque<Sample> received_;               // in order of arrival
  std::optional<std::map<PeerId, std::string>> outbox_;  // set during bundle()
};

}  // namespace gossamer
