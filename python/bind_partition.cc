// Binds trainer/partition.h.
#include "python/binding.h"
#include "trainer/partition.h"

namespace gossamer {

void bind_partition(nb::module_& module) {
  module.def(
      "partition",
      [](std::size_t samples, std::vector<std::int32_t> labels, std::size_t peers, const std::string& scheme,
         std::optional<double> alpha, std::optional<std::size_t> shards, std::size_t min_samples,
         std::uint64_t seed) {
        Dataset data;
        data.samples = samples;
        data.classes = labels.empty() ? 0 : static_cast<std::uint32_t>(std::ranges::max(labels)) + 1;
        data.labels = std::move(labels);
        PartitionOptions options{.scheme = scheme, .min_samples = min_samples};
        options.alpha = alpha.value_or(options.alpha);
        options.shards = shards.value_or(options.shards);
        return call_runtime([&] { return partition(data, options, peers, seed); });
      },
      "samples"_a, "labels"_a, "peers"_a, "scheme"_a, "alpha"_a.none(), "shards"_a.none(), "min_samples"_a,
      "seed"_a,
      "Returns the sample indices of each peer. ``labels`` is empty or numbers the classes from 0.");
}

}  // namespace gossamer
