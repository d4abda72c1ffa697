#include "runtime/group/data_plane/memory_check.h"

#include <fmt/format.h>

#include <algorithm>

#include "base/text.h"
#include "runtime/config/defaults.h"
#include "runtime/config/presets.h"
#include "runtime/group/data_plane/handshake.h"

namespace gossamer {
namespace {

constexpr std::size_t kNegligibleBytes = std::size_t{32} << 20;

std::string format_size(std::size_t bytes) { return format_bytes(static_cast<double>(bytes)); }

std::string describe_estimate(const MemoryEstimate& memory) {
  return fmt::format("the exchange needs about {} per peer (algorithm state {}, snapshots {}, buffers {})",
                     format_size(memory.total()), format_size(memory.state + memory.host_state),
                     format_size(memory.snapshots), format_size(memory.buffers));
}

// Changes that may save memory, starting with those that affect training least.
std::vector<std::pair<std::string, ExchangeOptions>> memory_alternatives(const ExchangeOptions& options) {
  std::vector<std::pair<std::string, ExchangeOptions>> all;
  if (options.open.overlap) all.emplace_back("overlap: delayed", options);
  if (options.open.hops && !options.open.overlap) all.emplace_back("mixing.hops: 4", options);
  all.emplace_back("buffer_mib: 16", options).second.buffer_mib = 16;
  all.back().second.network.bandwidth_delay = 0;
  all.emplace_back("overlap: none", options).second.overlap = Overlap::none;
  all.back().second.mixing.lookahead = false;  // which would stand for the copy that damping needs
  all.emplace_back("mixing.replica_dtype: bf16", options).second.mixing.options["replica_dtype"] = "bf16";
  if (options.algorithm == kDefaultAlgorithm) {
    ExchangeOptions& whole_models =
        all.emplace_back("algorithm: auto with compression: dither8, which needs no references", options)
            .second;
    whole_models.algorithm = kFallbackAlgorithm;
    whole_models.compression = {.codec = CodecId::dither8};
  }
  if (options.tuned) {
    ExchangeOptions& published =
        all.emplace_back(
               fmt::format("algorithm: {} without the tuned preset, which needs no copy of the model",
                           options.algorithm),
               options)
            .second;
    published.tuned = false;
    published.overlap = Overlap::none;
  }
  all.emplace_back("synchronous d-psgd without overlap", ExchangeOptions{});
  return all;
}

}  // namespace

MemoryCheck::MemoryCheck(const SessionOptions& options, const SessionEnv& env, const Topology& topology,
                         const Layout& layout, const Roster& roster)
    : options_(options),
      env_(env),
      topology_(topology),
      layout_(layout),
      roster_(roster),
      blocking_(with_chosen_hops(options.exchange, /*blocks=*/true)),
      plan_(std::make_unique<BufferPlan>(options.exchange, topology, layout)) {
  if (!options.exchange.open.overlap && !options.exchange.open.hops) return;
  blocking_graph_ = make_topology(blocking_.topology).value();
  auto blocking = std::make_unique<BufferPlan>(blocking_, *blocking_graph_, layout);
  const auto own = plan_->estimate(roster.self);
  const auto other = blocking->estimate(roster.self);
  if (!own || !other || other->total() <= own->total()) return;
  further_bytes_ = other->total() - own->total();
  plan_ = std::move(blocking);
}

Result<> MemoryCheck::allocate(const std::function<Result<>()>& reserve) const {
  const bool logs = roster_.self == 0 && options_.log;
  if (logs || !env_.memory_limits.empty()) {
    GOSSAMER_TRY_ASSIGN(const MemoryEstimate memory, plan_->estimate());
    if (memory.total() >= kNegligibleBytes) {
      for (const MemoryLimit& limit : env_.memory_limits) GOSSAMER_TRY(check(limit));
      if (logs) options_.log->info("{}", describe_estimate(memory));
    }
  }
  try {
    return reserve();
  } catch (const std::bad_alloc& error) {
    return out_of_memory(fmt::format("an allocation failed ({})", error.what()));
  }
}

Result<> MemoryCheck::check(const MemoryLimit& limit) const {
  std::size_t processes = 0;
  std::size_t needed = 0;
  for (const Roster::Entry& peer : roster_.peers) {
    // The members of a running job have allocated their memory already.
    if (peer.rank != roster_.self && (roster_.started || !peer.alive)) continue;
    GOSSAMER_TRY_ASSIGN(const SessionHandshake handshake, parse_session_handshake(peer));
    if (std::ranges::count(handshake.memory_limits, limit.id) == 0) continue;
    GOSSAMER_TRY_ASSIGN(const MemoryEstimate memory, plan_->estimate(peer.rank));
    processes += options_.local_world_size;
    const std::size_t host_bytes = options_.device ? memory.host_state : memory.total();
    needed += options_.local_world_size * host_bytes;
  }
  if (needed <= limit.available) return {};
  return out_of_memory(fmt::format(
      "{} has {} available and needs {} for {} process{} (check_memory: false skips this check)", limit.name,
      format_size(limit.available), format_size(needed), processes, processes == 1 ? "" : "es"));
}

Result<> MemoryCheck::out_of_memory(const std::string& cause) const {
  GOSSAMER_TRY_ASSIGN(const MemoryEstimate memory, plan_->estimate(roster_.self));
  std::string remedies;
  std::size_t smallest = memory.total();
  for (const auto& [setting, options] : memory_alternatives(options_.exchange)) {
    const auto other = BufferPlan(options, topology_, layout_).estimate(roster_.self);
    if (!other || other->total() >= smallest / 10 * 9) continue;
    smallest = other->total();
    remedies += fmt::format("{} ({}), or ", setting, format_size(smallest));
  }
  return fail(Errc::unsupported,
              fmt::format("out of memory: {}; {}; use {}a smaller model or more memory per peer", cause,
                          describe_estimate(memory), remedies));
}

}  // namespace gossamer
