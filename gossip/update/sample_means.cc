#include "gossip/update/sample_means.h"

#include <utility>

#include "base/message.h"
#include "gossip/update/host_values.h"
#include "gossip/update/stored_values.h"
#include "gossip/update/update.pb.h"

namespace gossamer {
namespace {

// The vectors of some peers, added up.
struct SummedSamples {
  std::vector<float> values;
  std::uint32_t peers = 0;

  std::string encode() const {
    wire::SampleSum encoded;
    encoded.set_peers(peers);
    append_bf16(values, *encoded.mutable_values());
    return encoded.SerializeAsString();
  }

  // A malformed message has no peers.
  static SummedSamples decode(std::string_view bytes) {
    const auto encoded = parse_message<wire::SampleSum>(bytes);
    if (!encoded || encoded->values().size() % kBf16Bytes != 0) return {};
    std::string_view codes = encoded->values();
    SummedSamples sum{.values = std::vector<float>(codes.size() / kBf16Bytes), .peers = encoded->peers()};
    take_bf16(codes, sum.values);
    return sum;
  }
};

}  // namespace

void SampleMeans::offer(std::span<const float> values) {
  offered_ = SummedSamples{.values = {values.begin(), values.end()}, .peers = 1}.encode();
}

std::vector<SampleMeans::Outcome> SampleMeans::take_results() {
  std::vector<Outcome> outcomes;
  for (const Arrival& arrival : std::exchange(arrivals_, {})) {
    Outcome outcome{.own = SummedSamples::decode(arrival.own).values,
                    .mean = SummedSamples::decode(arrival.sum).values,
                    .peers = arrival.peers};
    if (outcome.own.size() != outcome.mean.size() || outcome.peers == 0) continue;  // a damaged checkpoint
    for (float& value : outcome.mean) value /= static_cast<float>(outcome.peers);
    outcomes.push_back(std::move(outcome));
  }
  return outcomes;
}

void SampleMeans::publish(std::uint64_t step, bool /*aligned*/) {
  if (!offered_.empty()) pending_[step] = std::exchange(offered_, {});
}

std::string SampleMeans::add(std::string_view first, std::string_view second) {
  if (first.empty()) return std::string(second);
  if (second.empty()) return std::string(first);
  SummedSamples sum = SummedSamples::decode(first);
  const SummedSamples term = SummedSamples::decode(second);
  if (sum.peers == 0) return std::string(second);
  if (term.peers == 0 || term.values.size() != sum.values.size()) return std::string(first);
  for (std::size_t i = 0; i < sum.values.size(); ++i) sum.values[i] += term.values[i];
  sum.peers += term.peers;
  return sum.encode();
}

void SampleMeans::complete(std::string_view others, std::size_t training, std::size_t peers) {
  std::string own = std::move(pending_.begin()->second);
  abandon();
  std::string sum = add(own, others);
  if (SummedSamples::decode(sum).peers < training) return;
  arrivals_.push_back({.own = std::move(own), .sum = std::move(sum), .peers = peers});
}

void SampleMeans::save(stored::SampleMeansState& to) const {
  to.set_offered(offered_);
  save_pending(pending_, *to.mutable_pending());
  for (const Arrival& arrival : arrivals_) {
    stored::SampleMeansState::Arrival& saved = *to.add_arrivals();
    saved.set_own(arrival.own);
    saved.set_sum(arrival.sum);
    saved.set_peers(arrival.peers);
  }
}

SampleMeans SampleMeans::load(const stored::SampleMeansState& from) {
  SampleMeans loaded;
  loaded.offered_ = from.offered();
  loaded.pending_ = load_pending(from.pending());
  for (const stored::SampleMeansState::Arrival& saved : from.arrivals())
    loaded.arrivals_.push_back({.own = saved.own(), .sum = saved.sum(), .peers = saved.peers()});
  return loaded;
}

}  // namespace gossamer
