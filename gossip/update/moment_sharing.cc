#include "gossip/update/moment_sharing.h"

#include <algorithm>
#include <bit>
#include <cmath>

#include "base/check.h"
#include "base/message.h"
#include "gossip/update/stored_values.h"
#include "gossip/update/update.pb.h"
#include "kernels/factored_moments.h"

namespace gossamer {
namespace {

// These bound the size of a control message, whatever the shapes of the tensors.
constexpr std::size_t kMaxMomentRows = 4096;
constexpr std::size_t kMaxMomentColumns = 65536;
constexpr std::size_t kMaxFactorsPerExchange = 131072;

// The length of a row. A vector has rows of one element, and so is shared exactly.
std::size_t moment_columns(const ParameterTensor& tensor) {
  std::size_t columns = tensor.size();
  for (const std::size_t extent : tensor.shape) {
    columns /= extent;
    if (extent > 1 && columns <= kMaxMomentColumns) break;
  }
  return columns;
}

device::MomentMatrix moment_matrix(const VectorSegment& tensor, const MomentBlock& block) {
  GOSSAMER_CHECK(block.offset + block.rows * block.columns <= tensor.count,
                 "the second moments are too short");
  return {tensor.bytes().data() + block.offset * tensor.element_size(), tensor.type, block.rows,
          block.columns};
}

std::size_t scratch_size(const MomentBlock& block, MomentCorrection correction) {
  return correction == MomentCorrection::rescale ? block.factors() : 0;
}

}  // namespace

MomentSchedule::MomentSchedule(std::span<const ParameterTensor> tensors, std::size_t replica,
                               std::size_t replicas) {
  for (const ParameterTensor& tensor : tensors) {
    std::vector<MomentBlock>& blocks = blocks_.emplace_back();
    if (tensor.size() == 0) continue;
    const std::size_t columns = moment_columns(tensor);
    const std::size_t rows = tensor.size() / columns;
    for (std::size_t first = 0; first < rows; first += kMaxMomentRows) {
      blocks.push_back({.offset = first * columns,
                        .rows = std::min(kMaxMomentRows, rows - first),
                        .columns = columns,
                        .earlier_factors = factor_count_,
                        .is_measured_here = block_count_ % replicas == replica});
      ++block_count_;
      factor_count_ += blocks.back().factors();
    }
  }
}

std::uint64_t MomentSchedule::period(std::size_t peers, double payload_bytes,
                                     std::uint32_t local_steps) const {
  constexpr double kTrafficShare = 0.2;
  constexpr std::size_t kHeaderBytes = 32;  // of a block and its message
  constexpr double kMinSteps = 14;          // each turn costs three passes over the block
  // The all-reduce sends one message per stage, and takes two steps for each.
  const auto stages = static_cast<double>(std::bit_width(peers - 1));
  const auto bytes = static_cast<double>(factor_count_ * kBf16Bytes + block_count_ * kHeaderBytes);
  const double for_traffic = stages * bytes / (kTrafficShare * std::max(payload_bytes, 1.));
  const double for_size = static_cast<double>(factor_count_) / kMaxFactorsPerExchange;
  // A correction must precede the next measurement, or it would be made twice. A node holds it for up to four
  // steps, and the measurement and the correction each wait for an exchange.
  const double for_delay = std::max(2 * stages + 4, kMinSteps) / local_steps + 2;
  return static_cast<std::uint64_t>(std::ceil(std::max({for_traffic, for_size, for_delay})));
}

bool MomentSchedule::has_turn(const MomentBlock& block, std::uint64_t exchange, std::uint64_t period) const {
  return block.is_measured_here && block.earlier_factors * period / factor_count_ == exchange % period;
}

void MomentWork::run(Stream& stream, std::span<const VectorSegment> moments, std::span<float> values) const {
  GOSSAMER_CHECK(moments.size() == tensors.size() && values.size() == workspace.size(),
                 "the operands do not match the work");
  std::size_t next = result_size;
  for (const Task& task : corrections) {
    const std::size_t factors = task.block.factors();
    const std::size_t scratch = scratch_size(task.block, correction);
    correct_moment_factors(stream, moment_matrix(moments[task.operand], task.block),
                           values.subspan(next, factors), task.min_share,
                           values.subspan(next + factors, scratch));
    next += factors + scratch;
  }
  next = 0;
  for (const Task& task : measurements) {
    add_moment_factors(stream, moment_matrix(moments[task.operand], task.block),
                       values.subspan(next, task.block.factors()));
    next += task.block.factors();
  }
}

MomentWork MomentSharing::take_work(const MomentSchedule& schedule, const ScaledUpdate& update,
                                    std::uint64_t exchange, std::uint64_t period,
                                    MomentCorrection correction) {
  MomentWork work;
  work.correction = correction;
  for (std::size_t i = 0; i < update.tensors.size(); ++i) {
    const std::vector<MomentBlock>& blocks = schedule.blocks(update.tensors[i]);
    bool is_needed = false;
    for (std::uint32_t index = 0; index < blocks.size(); ++index) {
      MomentWork::Task task{
          .id = {update.keys[i], index}, .block = blocks[index], .operand = work.tensors.size()};
      if (period > 0 && schedule.has_turn(task.block, exchange, period)) {
        work.measurements.push_back(task);
        work.result_size += task.block.factors();
        is_needed = true;
      }
      const auto due = corrections_.extract(task.id);
      if (!due || due.mapped().values.span.size() != task.block.factors()) continue;
      // An exact mean could not be smaller. This bounds the update of a weight that the factors fit badly.
      task.min_share = 1 / static_cast<float>(due.mapped().peers);
      work.corrections.push_back(task);
      work.workspace.append_range(due.mapped().values.span);
      work.workspace.resize(work.workspace.size() + scratch_size(task.block, correction));
      is_needed = true;
    }
    if (is_needed) work.tensors.push_back(update.tensors[i]);
  }
  work.workspace.insert(work.workspace.begin(), work.result_size, 0.f);
  return work;
}

void MomentSharing::observe(const MomentWork& work, const HostValues& results) {
  GOSSAMER_CHECK(results.span.size() == work.result_size, "the results do not match the work");
  std::size_t next = 0;
  for (const MomentWork::Task& task : work.measurements) {
    current_[task.id] = {.values = {results.span.subspan(next, task.block.factors()), results.owner}};
    next += task.block.factors();
  }
}

void MomentSharing::end_updates() {
  for (const auto& [id, factors] : previous_) {
    const std::span<const float> values = factors.values.span;
    ready_[id] = {.values = HostValues::of({values.begin(), values.end()})};
  }
  previous_ = std::exchange(current_, {});
}

// A second moment can overflow while the weights stay finite. Such a block is left out, so that it cannot
// spread.
std::string MomentSharing::encode(const Blocks& blocks) {
  wire::MomentFactors encoded;
  for (const auto& [id, factors] : blocks) {
    if (!std::ranges::all_of(factors.values.span, [](float value) { return std::isfinite(value); })) continue;
    wire::MomentFactors::Block& block = *encoded.add_blocks();
    block.set_key(id.first);
    block.set_index(id.second);
    block.set_peers(factors.peers);
    append_bf16(factors.values.span, *block.mutable_values());
  }
  return encoded.SerializeAsString();
}

MomentSharing::Blocks MomentSharing::decode(std::string_view bytes) {
  const auto encoded = parse_message<wire::MomentFactors>(bytes);
  if (!encoded) return {};
  Blocks blocks;
  for (const wire::MomentFactors::Block& block : encoded->blocks()) {
    std::string_view codes = block.values();
    if (block.peers() == 0 || codes.size() % kBf16Bytes != 0) return {};
    std::vector<float> values(codes.size() / kBf16Bytes);
    take_bf16(codes, values);
    blocks[{block.key(), block.index()}] = {block.peers(), HostValues::of(std::move(values))};
  }
  return blocks;
}

void MomentSharing::publish(std::uint64_t step, bool) {
  if (!ready_.empty()) pending_[step] = encode(std::exchange(ready_, {}));
}

std::string MomentSharing::add(std::string_view first, std::string_view second) {
  if (first.empty()) return std::string(second);
  if (second.empty()) return std::string(first);
  Blocks sums = decode(first);
  for (const auto& [id, term] : decode(second)) {
    const auto [entry, is_new] = sums.try_emplace(id, term);
    Factors& sum = entry->second;
    if (is_new || sum.values.span.size() != term.values.span.size()) continue;
    std::vector<float> values(sum.values.span.size());
    for (std::size_t i = 0; i < values.size(); ++i) values[i] = sum.values.span[i] + term.values.span[i];
    sum = {sum.peers + term.peers, HostValues::of(std::move(values))};
  }
  return encode(sums);
}

void MomentSharing::complete(std::string_view others, std::size_t, std::size_t peers) {
  const Blocks measured = decode(pending_.begin()->second);
  abandon();
  for (const auto& [id, theirs] : decode(others)) {
    const auto found = measured.find(id);
    if (found == measured.end() || theirs.peers >= peers) continue;
    const std::span<const float> own = found->second.values.span;
    if (own.size() != theirs.values.span.size()) continue;
    const std::uint32_t terms = theirs.peers + 1;
    std::vector<float> correction(own.size());
    for (std::size_t i = 0; i < own.size(); ++i)
      correction[i] = (own[i] + theirs.values.span[i]) / static_cast<float>(terms) - own[i];
    arrivals_[id] = {terms, HostValues::of(std::move(correction))};
  }
}

void MomentSharing::update(std::span<const std::string> arrivals) {
  const auto accept = [this](std::string_view message) {
    for (const auto& [id, correction] : decode(message)) corrections_[id] = correction;
  };
  // The encoding rounds them, as it does for the replicas and in a checkpoint.
  accept(encode(std::exchange(arrivals_, {})));
  for (const std::string& message : arrivals) accept(message);
}

void MomentSharing::copy_from_replica(const MomentSharing& source) {
  steps_per_turn_ = source.steps_per_turn_;
  corrections_ = source.corrections_;
}

// All values are rounded to bfloat16 before their next use anyway.
void MomentSharing::save(stored::MomentSharingState& to) const {
  to.set_steps_per_turn(steps_per_turn_);
  to.set_current(encode(current_));
  to.set_previous(encode(previous_));
  to.set_ready(encode(ready_));
  to.set_arrivals(encode(arrivals_));
  to.set_corrections(encode(corrections_));
  save_pending(pending_, *to.mutable_pending());
}

MomentSharing MomentSharing::load(const stored::MomentSharingState& from, bool own) {
  MomentSharing loaded;
  loaded.steps_per_turn_ = from.steps_per_turn();
  if (!own) return loaded;
  loaded.current_ = decode(from.current());
  loaded.previous_ = decode(from.previous());
  loaded.ready_ = decode(from.ready());
  loaded.arrivals_ = decode(from.arrivals());
  loaded.corrections_ = decode(from.corrections());
  loaded.pending_ = load_pending(from.pending());
  return loaded;
}

}  // namespace gossamer
