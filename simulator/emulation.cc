#include "simulator/emulation.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "gossip/collectives/transfers.h"
#include "gossip/engine.h"
#include "gossip/inbox.h"
#include "runtime/config/buffer_plan.h"
#include "runtime/config/composition.h"
#include "runtime/config/exchange_profile.h"
#include "simulator/routing.h"
#include "simulator/step_prediction.h"

namespace gossamer::sim {
namespace {

// Returns the elements of each chunk, by PayloadHeader::bucket.
std::map<std::uint32_t, std::size_t> elements_per_chunk(const BufferPlan& plan) {
  std::map<std::uint32_t, std::size_t> sizes;
  std::size_t seen = 0;
  for (std::uint32_t bucket = 0; seen < plan.chunk_count(); ++bucket) {
    const std::vector<Bucket>& chunks = plan.chunks(bucket);
    for (std::uint32_t chunk = 0; chunk < chunks.size(); ++chunk)
      sizes[chunk << kBucketBits | bucket] = chunks[chunk].layout.size();
    seen += chunks.size();
  }
  return sizes;
}

}  // namespace

Layout emulated_layout(const Layout& trained, double parameters) {
  double matrices = 0;
  for (const Tensor& tensor : trained.tensors())
    if (tensor.shape.size() > 1) matrices += static_cast<double>(tensor.count);
  const double vectors = static_cast<double>(trained.size()) - matrices;
  // Matrices grow in two dimensions, and their biases in one.
  double vector_factor = parameters / static_cast<double>(trained.size());
  double matrix_factor = 0;
  if (matrices > 0) {
    vector_factor = std::sqrt(vector_factor);
    matrix_factor = std::sqrt(std::max(parameters - vectors * vector_factor, 0.0) / matrices);
  }
  Layout emulated;
  for (const Tensor& tensor : trained.tensors()) {
    std::vector<std::size_t> shape = tensor.shape;
    if (shape.empty()) shape = {1};
    const double factor = shape.size() > 1 ? matrix_factor : vector_factor;
    for (std::size_t i = 0; i < std::min<std::size_t>(shape.size(), 2); ++i)
      shape[i] = static_cast<std::size_t>(std::max(std::round(static_cast<double>(shape[i]) * factor), 1.0));
    emulated.add(tensor.name, std::move(shape), tensor.bf16);
  }
  return emulated;
}

Result<EmulatedPayloads> EmulatedPayloads::create(const ExchangeOptions& run, const Topology& topology,
                                                  const Layout& trained, double parameters) {
  const Layout& emulated = *run.emulated_model;
  const BufferPlan plan(run, topology, trained);
  const BufferPlan emulated_plan(run, topology, emulated);
  GOSSAMER_TRY_ASSIGN(const std::size_t trained_bytes, plan.encoded_bytes());
  GOSSAMER_TRY_ASSIGN(const std::size_t layout_bytes, emulated_plan.encoded_bytes());
  // The shapes of the emulated tensors are rounded, whereas the traffic should be exact.
  const double emulated_bytes =
      static_cast<double>(layout_bytes) * parameters / static_cast<double>(emulated.size());
  const auto elements = static_cast<double>(trained.size());
  const TrafficPlan flow = traffic(run, topology);

  EmulatedPayloads payloads;
  payloads.scale_ = parameters / elements;
  payloads.codec_ = run.compression.codec;
  payloads.bytes_per_element_ =
      emulated_bytes / elements / static_cast<double>(find_algorithm(run.algorithm)->payload_vectors);
  const bool fuses_buckets = run.overlap == Overlap::layerwise && run.bucket_mib == 0;
  payloads.hides_codec_ = fuses_buckets || flow.equivalent_codec.has_value();
  const bool has_blocks = next_split_point(run.compression, emulated, 1) < emulated.size();
  if (payloads.hides_codec_ || !has_blocks)
    payloads.bytes_per_byte_ = emulated_bytes / static_cast<double>(trained_bytes);
  if (flow.pattern == TrafficPlan::Pattern::direct)
    payloads.slice_elements_ = elements / static_cast<double>(plan.chunk_count() * topology.peer_count());
  const auto trained_sizes = elements_per_chunk(plan);
  const auto emulated_sizes = elements_per_chunk(emulated_plan);
  const auto is_same_chunk = [](const auto& a, const auto& b) { return a.first == b.first; };
  if (std::ranges::equal(trained_sizes, emulated_sizes, is_same_chunk)) {
    for (const auto& [id, size] : emulated_sizes) {
      const double share = static_cast<double>(size) / static_cast<double>(emulated.size());
      payloads.chunk_sizes_[id] = {trained_sizes.at(id), share * elements};
    }
  }
  return payloads;
}

double EmulatedPayloads::unrounded_elements(const PayloadHeader& header) const {
  // The sizes no longer apply if the run has cut the model anew, as for the fragments of its plan.
  const auto chunk = chunk_sizes_.find(header.bucket);
  if (chunk == chunk_sizes_.end() || chunk->second.trained != header.count)
    return static_cast<double>(header.count);
  return chunk->second.emulated;
}

// Where possible, this counts elements, because the headers within a short payload would be scaled with its
// bytes.
double EmulatedPayloads::bytes(const PayloadHeader& header) const {
  const auto used = static_cast<double>(header.used);
  if (header.bucket == Engine::kTransferBucket && header.kind == Transfers::kMetadataSlice) return used;
  if (header.bucket == Engine::kAverageBucket || header.bucket == Engine::kTransferBucket ||
      header.bucket == Engine::kMessageBucket)
    return used * scale_;

  const auto codec = static_cast<CodecId>(header.codec);
  if (bytes_per_byte_ && (hides_codec_ || codec == codec_)) return used * *bytes_per_byte_;
  const auto elements = static_cast<double>(header.count);
  if (codec == CodecId::none) return std::min(used, elements * sizeof(float)) * scale_;
  if (codec == codec_) return slice_elements_.value_or(unrounded_elements(header)) * bytes_per_element_;
  return used * scale_;
}

Result<> check_emulation(const ExchangeOptions& run, const Topology& topology, const Layout& trained,
                         const NetworkOptions& network) {
  constexpr double kTolerance = 0.15;
  GOSSAMER_TRY_ASSIGN(ExchangeProfile wanted, profile_exchange(run, topology, *run.emulated_model));
  GOSSAMER_TRY_ASSIGN(ExchangeProfile possible, profile_exchange(run, topology, trained));
  const std::size_t needed = 2 * kTile * wanted.chunks * wanted.fragments;
  if (possible.chunks >= wanted.chunks || trained.size() >= needed || topology.peer_count() == 1) return {};
  possible.payload_bytes = wanted.payload_bytes;

  // Windows matter most between the two peers that are farthest apart.
  Router router(network, topology.peer_count());
  const Route route = router.longest_route();
  NetworkOptions farthest;
  farthest.compute = network.compute;
  farthest.per_message = network.per_message;
  farthest.latency = {.base = route.mean_latency()};
  farthest.nic_bandwidth = router.throughput(route);
  const NetworkTimes times = network_times(farthest, 2, wanted.payload_bytes);
  GOSSAMER_TRY_ASSIGN(const auto pair, make_topology(family_spec("complete", 2)));
  if (wanted.server) wanted.server = possible.server = 0;
  const double expected = predict_step(times, *pair, wanted).seconds;
  if (std::abs(predict_step(times, *pair, possible).seconds - expected) <= kTolerance * expected) return {};
  return fail(
      Errc::invalid_argument,
      fmt::format(
          "network: the emulated_model travels in {} chunks, which determine its speed on this network, "
          "but the trained model is too small for more than {}; train one with at least {} parameters",
          wanted.chunks, possible.chunks, needed));
}

}  // namespace gossamer::sim
