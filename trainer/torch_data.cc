#include "trainer/torch_data.h"

#include <fmt/format.h>

#include <algorithm>

#include "base/random.h"
#include "trainer/partition.h"

namespace gossamer {
namespace {

Result<> check_owner_count(const Dataset& data, std::size_t peers) {
  const std::size_t owners = data.owners.empty() ? peers : std::ranges::max(data.owners) + std::size_t{1};
  if (owners == peers) return {};
  return fail(Errc::invalid_argument,
              fmt::format("{} is divided among {} peers, but the run has {}; set `peers` to {}", data.name,
                          owners, peers, owners));
}

Result<std::vector<std::vector<std::uint32_t>>> rows_by_owner(const Dataset& data, std::size_t peers) {
  std::vector<std::vector<std::uint32_t>> rows(peers);
  for (std::size_t i = 0; i < data.samples; ++i) rows[data.owners[i]].push_back(data.rows[i]);
  for (std::size_t peer = 0; peer < peers; ++peer) {
    if (rows[peer].empty())
      return fail(Errc::invalid_argument,
                  fmt::format("peer {} has one training sample, which trainer.data.validation_fraction "
                              "cannot divide; give each peer at least two",
                              peer));
  }
  return rows;
}

Result<std::vector<std::vector<std::uint32_t>>> training_rows(const RunConfig& run, const Dataset& data,
                                                              std::size_t peers) {
  if (!data.owners.empty()) {
    if (run.trainer.partition.scheme == PartitionOptions().scheme) return rows_by_owner(data, peers);
    return fail(Errc::invalid_argument,
                "trainer.partition divides one training set, but the task has one for each peer; remove it");
  }
  GOSSAMER_TRY_ASSIGN(auto shards, partition(data, run.trainer.partition, peers, run.seeds.partition));
  for (std::vector<std::uint32_t>& shard : shards)
    for (std::uint32_t& sample : shard) sample = data.rows[sample];
  return shards;
}

}  // namespace

Result<TorchData> TorchData::create(const RunConfig& run, const TorchSamples& samples, std::size_t peers) {
  const Split& given = samples.sets;
  GOSSAMER_TRY(check_owner_count(*given.train, peers));
  GOSSAMER_TRY(check_owner_count(*given.test, peers));
  TorchData data;
  data.sets_ = given;
  data.holds_out_ = run.trainer.data.validation_fraction > 0;
  data.has_metrics_ = samples.has_metrics;
  data.batch_size_ = run.trainer.batch_size;
  data.seed_ = run.seeds.batches;
  if (data.holds_out_) {
    GOSSAMER_TRY_ASSIGN(data.sets_,
                        split(*given.train, run.trainer.data.validation_fraction, run.seeds.split));
  }
  GOSSAMER_TRY_ASSIGN(data.shards_, training_rows(run, *data.sets_.train, peers));
  // A peer validates on its own samples only if it would also test on its own.
  if (!given.test->owners.empty() && !data.sets_.test->owners.empty()) {
    GOSSAMER_TRY_ASSIGN(data.own_tests_, rows_by_owner(*data.sets_.test, peers));
  }
  return data;
}

TestRows TorchData::test_rows(PeerId peer, std::uint64_t max_samples) const {
  // All these sets together cost as much as one evaluation of the averaged model.
  if (!own_tests_.empty()) return {holds_out_, own_tests_.at(peer), own_tests_.at(peer).size()};
  const Dataset& test = *sets_.test;
  const std::size_t count = evaluation_size(test.samples, has_metrics_ ? 0 : max_samples);
  if (count == test.samples) return all_test_rows();
  TestRows subset{holds_out_, {}, count};
  for (std::size_t i = 0; i < count; ++i)
    subset.rows.push_back(test.rows[evaluation_sample(i, count, test.samples, peer)]);
  return subset;
}

TestRows TorchData::all_test_rows() const {
  return {holds_out_, holds_out_ ? sets_.test->rows : std::vector<std::uint32_t>(), sets_.test->samples};
}

std::uint64_t TorchData::test_seed(PeerId peer) const { return mix_seed(seed_, peer); }

std::uint64_t TorchData::batch_seed(PeerId peer, std::uint64_t batch) const {
  return mix_seed(test_seed(peer), batch);
}

}  // namespace gossamer
