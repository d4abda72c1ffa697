#include "runtime/worker/averaging/pruned_weights.h"

#include <algorithm>

#include "kernels/convert.h"
#include "runtime/coordination/messages.h"

namespace gossamer {
namespace {

constexpr std::size_t kPruningBlock = 1 << 18;  // elements

}  // namespace

PrunedWeights::PrunedWeights(Stream* device, Vector model)
    : device_(device), zeros_((model.size + kPageSize - 1) / kPageSize) {
  for (std::size_t offset = 0; offset < model.size; offset += kPruningBlock) {
    const std::vector<float> weights = read_block(model, offset);
    for (std::size_t i = 0; i < weights.size(); ++i)
      if (weights[i] == 0) mark_zero(offset + i);
  }
}

void PrunedWeights::mark_zero(std::size_t index) {
  std::unique_ptr<Page>& page = zeros_[index / kPageSize];
  if (!page) page = std::make_unique<Page>();
  page->set(index % kPageSize);
}

bool PrunedWeights::was_zero(std::size_t index) const {
  const std::unique_ptr<Page>& page = zeros_[index / kPageSize];
  return page && page->test(index % kPageSize);
}

Result<> PrunedWeights::restore(ExchangeSession& session, Vector mean) const {
  // A weight that needs to be restored is zero on all members, so all of them must have lost one.
  wire::WorkerMessage own;
  own.set_lost_pruned_weight(has_lost_zero(mean));
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_distinct(session.group(), own));
  for (const auto& [peer, message] : all)
    if (!message.lost_pruned_weight()) return {};

  for (std::size_t offset = 0; offset < mean.size; offset += kPruningBlock) {
    GOSSAMER_TRY_ASSIGN(const std::vector<float> in_use, shares_in_use(session, mean, offset));
    std::vector<float> weights = read_block(mean, offset);
    for (std::size_t i = 0; i < weights.size(); ++i)
      if (in_use[i] == 0) weights[i] = 0;
    GOSSAMER_TRY(write_block(weights, mean, offset));
  }
  return {};
}

bool PrunedWeights::has_lost_zero(Vector mean) const {
  for (std::size_t offset = 0; offset < mean.size; offset += kPruningBlock) {
    const std::vector<float> weights = read_block(mean, offset);
    for (std::size_t i = 0; i < weights.size(); ++i)
      if (was_zero(offset + i) && weights[i] != 0) return true;
  }
  return false;
}

// For each weight of a block, returns the share of the members on which it was not zero.
Result<std::vector<float>> PrunedWeights::shares_in_use(ExchangeSession& session, Vector mean,
                                                        std::size_t offset) const {
  std::vector<float> in_use(std::min(kPruningBlock, mean.size - offset));
  for (std::size_t i = 0; i < in_use.size(); ++i) in_use[i] = was_zero(offset + i) ? 0 : 1;
  Buffer<float> buffer(device_, in_use.size());
  const Vector shares(buffer.span().data(), in_use.size(), mean.kind, mean.stream);
  GOSSAMER_TRY(write_block(in_use, shares, 0));
  GOSSAMER_TRY(session.average_weights(shares, shares));
  return read_block(shares, 0);
}

std::vector<float> PrunedWeights::read_block(Vector vector, std::size_t offset) const {
  Stream host;
  if (device_) static_cast<DeviceStream&>(*device_).wait_for_stream(vector.stream);
  Buffer<float> block(device_, std::min(kPruningBlock, vector.size - offset));
  read_view(device_ ? *device_ : host, vector.view().subspan(offset, block.size()), block.span());
  const OnHost<float> values(device_, block.span());
  return {values.span().begin(), values.span().end()};
}

Result<> PrunedWeights::write_block(std::span<const float> values, Vector vector, std::size_t offset) const {
  Stream host;
  Stream& stream = device_ ? *device_ : host;
  Buffer<float> block(device_, values.size());
  from_host<float>(&stream, values, block.span());
  write_view(stream, block.span(), vector.view().subspan(offset, values.size()));
  return stream.finish();
}

}  // namespace gossamer
