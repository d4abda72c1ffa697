#include "gossip/collectives/pipelined_all_reduce.h"

#include <fmt/format.h>
#include <algorithm>
#include <utility>

#include "base/check.h"
#include "base/random.h"
#include "gossip/collectives/difference_format.h"
#include "gossip/collectives/slice_plan.h"
#include "kernels/compressor.h"
#include "kernels/convert.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

constexpr Duration kRequestAfter = std::chrono::milliseconds(10);
constexpr Duration kRequestAfterMax = std::chrono::seconds(1);

// The phases of a slice in a tree.
constexpr Phase kTreeSumPhase = 0;
constexpr Phase kTreeMeanPhase = 1;

template <class T>
std::span<T> elements(const SendBuffer& buffer, std::size_t count) {
  return {reinterpret_cast<T*>(buffer.bytes.address()), count};
}
template <class T>
std::span<const T> elements(const Arrival& arrival) {
  return {reinterpret_cast<const T*>(arrival.bytes.address()), arrival.bytes.size() / sizeof(T)};
}

std::span<const std::byte> bytes_in(const Arrival& arrival) { return elements<std::byte>(arrival); }

// The dither of a payload must be independent of its values, and so of the payloads that it has been computed
// from. Those have a smaller weight. The result has the stage below instead.
constexpr std::uint16_t kResultStage = 0;
std::uint64_t first_noise(Round call, std::uint16_t weight_or_stage, std::size_t first_element) {
  return mix_seed(call, weight_or_stage) + first_element;
}

// out = the mean of `mean` and `other`, which stand for `weight` and `other_weight` vectors.
void merge_means(Stream& stream, std::span<const float> mean, double weight, std::span<const float> other,
                 double other_weight, std::span<float> out) {
  blend(stream, weight, mean, other_weight, other, std::max(weight + other_weight, 1.), out);
}

}  // namespace

std::vector<PeerId> PipelinedAllReduce::ordered_members(const View& view, const AverageTask& task) {
  std::vector<PeerId> members;
  for (PeerId place = 0; place < view.incarnations.size(); ++place) {
    const PeerId peer = task.order.empty() ? place : task.order[place];
    if (view.has(peer)) members.push_back(peer);
  }
  return members;
}

bool PipelinedAllReduce::has_ring(const View& view, std::span<const PeerId> members, bool shares_hosts) {
  if (!reduces_on_ring(members.size(), shares_hosts)) return false;
  for (std::size_t i = 0; i < members.size(); ++i)
    if (!view.reaches(members[i], members[(i + 1) % members.size()])) return false;
  return true;
}

TreeLinks PipelinedAllReduce::links_of(const View& view, std::span<const PeerId> members,
                                       std::size_t position, bool ring) {
  if (!ring) return tree_links(view, members, position);
  const std::size_t n = members.size();
  return {{members[(position + n - 1) % n]}, {members[(position + 1) % n]}};
}

std::vector<PeerId> PipelinedAllReduce::neighbours(PeerId self, const View& view, const AverageTask& task) {
  const std::vector<PeerId> members = ordered_members(view, task);
  const auto position = static_cast<std::size_t>(std::ranges::find(members, self) - members.begin());
  auto [all, above] = links_of(view, members, position, has_ring(view, members, task.shares_hosts));
  for (const PeerId peer : above) all.push_back(peer);
  return all;
}

// Larger models have larger payloads, and need larger blocks to fill them. The actual payload size must not
// be used here, because the blocks determine the order of summation, and the result must not depend on the
// buffers.
std::size_t PipelinedAllReduce::count_blocks(std::size_t size, std::size_t members) {
  constexpr std::size_t kBlocksMax = 16;
  const std::size_t segment = std::clamp<std::size_t>(size / 64, 1 << 15, 1 << 22);
  return std::clamp<std::size_t>(size / (members * segment), 1, kBlocksMax);
}

bool PipelinedAllReduce::has_blocks(std::size_t size, std::size_t peers, bool shares_hosts) {
  const std::size_t segments_per_block = reduces_on_ring(peers, shares_hosts) ? peers : 1;
  return peers > 1 && count_blocks(size, segments_per_block) > 1;
}

// One slice of each block travels at a time, and its credit returns two phases later.
PipelinedAllReduce::RingWindow PipelinedAllReduce::ring_window(std::size_t size, std::size_t peers) {
  constexpr std::size_t kHeaderShare = 16;  // a framework may send buffers and flags with the gradient
  const std::size_t largest = size + size / kHeaderShare;
  return {2 * count_blocks(largest, peers),
          (largest / (count_blocks(size, peers) * peers) + 1) * sizeof(float)};
}

void PipelinedAllReduce::begin(const View& view, AverageTask task, std::optional<Round> number) {
  GOSSAMER_CHECK(outcome_, "average() called while another average is in progress");
  GOSSAMER_CHECK(view.has(self_) && task.vector.size() == task.mean.size(),
                 "average() requires a member, and input and output of equal size");
  const Round next_number = call_.view == view.number ? call_.number + 1 : 1;
  call_ = {view.number, number.value_or(next_number)};
  task_ = std::move(task);
  incomplete_ = task_.speculative;
  usable_from_ = incomplete_ ? task_.vector.size() : 0;
  const std::vector<PeerId> members = ordered_members(view, task_);
  position_ = static_cast<std::size_t>(std::ranges::find(members, self_) - members.begin());
  members_ = members.size();
  if (members_ == 1) {
    if (task_.vector != task_.mean) read_view(stream_, task_.vector, task_.mean.flat());
    outcome_ = Errc::ok;  // the previous call may have failed
    return;
  }
  const bool ring = has_ring(view, members, task_.shares_hosts);
  links_ = links_of(view, members, position_, ring);
  choose_payload_size(ring);
  const std::size_t slice_max = payload_size_ / unit_bytes();
  GOSSAMER_CHECK(slice_max > 0, "payload capacity is below Engine::kPayloadSizeMin");
  for (const PeerId peer : links_.below) sources_[peer] = {};
  const std::size_t largest = ring ? plan_ring(slice_max) : plan_tree(slice_max);
  // Values that are not an fp32 array have to be converted: the local ones, and those of each source.
  std::size_t temporaries = 0;
  if (task_.gradient && !task_.gradient->is_fp32())
    temporaries = 1 + sources_.size();
  else if (!task_.vector.is_flat())
    temporaries = 1;
  while (temporaries_.size() < temporaries) temporaries_.emplace_back(&stream_, largest);
  timeout_ = kRequestAfter;
  request_due_ = clock_.now();
  outcome_.reset();
}

std::size_t PipelinedAllReduce::unit_size() const { return sends_differences() ? kDifferenceBlock : 1; }

std::size_t PipelinedAllReduce::unit_bytes() const {
  if (sends_differences()) return difference_payload_size(kDifferenceBlock);
  return task_.gradient || task_.means ? sizeof(float) : sizeof(double);
}

PipelinedAllReduce::Slice PipelinedAllReduce::slice_of_units(std::size_t begin, std::size_t end) const {
  const std::size_t size = task_.vector.size();
  return {.begin = std::min(begin * unit_size(), size), .end = std::min(end * unit_size(), size)};
}

void PipelinedAllReduce::choose_payload_size(bool ring) {
  payload_size_ = std::min(channels_.payload_size_max(), kSliceBytesMax);
  if (task_.exceeds_model) {
    // In each phase, a ring passes on one member's share. The margin allows for rounding in each slot.
    const std::size_t share = units() / (ring ? members_ : 1) + channels_.window() / 2;
    payload_size_ = channels_.payload_size_for(share * unit_bytes());
  }
  // The mailboxes of a tiny model may not hold a block. All members then send fp32 means.
  if (sends_differences() && payload_size_ < unit_bytes()) task_.means->base = {};
}

// Takes and returns upper bounds on the units of a slice.
std::size_t PipelinedAllReduce::plan_ring(std::size_t slice_max) {
  blocks_ = task_.in_blocks ? count_blocks(task_.vector.size(), members_) : 1;
  const RingSlices ring = RingSlices::plan(units(), members_, blocks_, slice_max, channels_.window());
  pipeline_depth_ = ring.depth;
  stripes_ = ring.stripes;
  messages_ = stripes_ * ring_phases();
  flows_.push_back({&PipelinedAllReduce::ring_hop, 2 * (messages_ + pipeline_depth_ - 1)});
  return std::min(ring.largest_segment(), slice_max);
}

// The stripes circle the ring in groups of pipeline_depth_, starting with the last one. A member sends one
// message for each stripe of the group in phase 0, then one for each in phase 1, and so on.
std::size_t PipelinedAllReduce::phase_of(std::uint64_t message) const {
  return message / pipeline_depth_ % ring_phases();
}

std::size_t PipelinedAllReduce::stripe_of(std::uint64_t message) const {
  const std::uint64_t group = message / (pipeline_depth_ * ring_phases());
  const std::uint64_t sent_earlier = group * pipeline_depth_ + message % pipeline_depth_;
  return stripes_ - 1 - sent_earlier;
}

// Returns the slice of `stripe` that this member sends in `phase`.
PipelinedAllReduce::Slice PipelinedAllReduce::ring_slice(std::size_t stripe, std::size_t phase) const {
  const RingSlices ring{.units = units(), .members = members_, .blocks = blocks_, .stripes = stripes_};
  const auto [begin, end] = ring.slice(stripe, position_, phase);
  return slice_of_units(begin, end);
}

// Even hops send a slice of the local values, which is needed only in phase 0. Odd hops process a received
// slice and forward it. They lag behind, so that a whole group of stripes is in flight before the first wait.
PipelinedAllReduce::Hop PipelinedAllReduce::ring_hop(std::uint64_t index) const {
  const bool receives = index % 2 == 1;
  std::uint64_t message = index / 2;
  if (receives) {
    const std::size_t lag = pipeline_depth_ - 1;
    if (message < lag) return {};
    message -= lag;
  }
  if (message >= messages_) return {};

  std::size_t phase = phase_of(message);
  if (!receives && phase > 0) return {};
  if (receives) ++phase;  // a received slice is forwarded in the next phase

  const Slice slice = ring_slice(stripe_of(message), phase);
  Hop hop{.begin = slice.begin, .count = slice.end - slice.begin, .sent_phase = static_cast<Phase>(phase)};
  const std::size_t members_visited = phase + 1;
  if (members_visited < members_)
    hop.action = Hop::Action::add;
  else if (members_visited == members_)
    hop.action = Hop::Action::add_and_divide;
  else
    hop.action = Hop::Action::copy;
  if (receives) {
    hop.from = links_.below;
    hop.received_phase = static_cast<Phase>(phase - 1);
  }
  if (phase < ring_phases()) hop.to = links_.above;
  return hop;
}

// Returns the units of the largest slice.
std::size_t PipelinedAllReduce::plan_tree(std::size_t slice_max) {
  const std::size_t slice = largest_tree_slice(units(), unit_size(), slice_max);
  stripes_ = (units() + slice - 1) / slice;
  messages_ = stripes_;
  pipeline_depth_ = 1;
  flows_.push_back({&PipelinedAllReduce::hop_up, messages_});
  for (const PeerId parent : links_.above) {
    flows_.push_back({&PipelinedAllReduce::hop_down, messages_});
    sources_[parent] = {};
  }
  return std::min(slice, units());
}

PipelinedAllReduce::Hop PipelinedAllReduce::hop_up(std::uint64_t index) const {
  const std::size_t stripe = stripes_ - 1 - index;
  const Slice slice = slice_of_units(units() * stripe / stripes_, units() * (stripe + 1) / stripes_);
  Hop hop{.action = Hop::Action::add,
          .begin = slice.begin,
          .count = slice.end - slice.begin,
          .from = links_.below,
          .to = links_.above,
          .received_phase = kTreeSumPhase,
          .sent_phase = kTreeSumPhase};
  if (links_.above.empty()) {  // the root completes the mean, and sends it back down
    hop.action = Hop::Action::add_and_divide;
    hop.to = links_.below;
    hop.sent_phase = kTreeMeanPhase;
  }
  return hop;
}

PipelinedAllReduce::Hop PipelinedAllReduce::hop_down(std::uint64_t index) const {
  const Hop up = hop_up(index);
  return {.action = Hop::Action::copy,
          .begin = up.begin,
          .count = up.count,
          .from = links_.above,
          .to = links_.below,
          .received_phase = kTreeMeanPhase,
          .sent_phase = kTreeMeanPhase};
}

std::vector<PeerId> PipelinedAllReduce::waiting_for() const {
  std::vector<PeerId> peers;
  for (const auto& [peer, source] : sources_)
    if (source.received < messages_ && source.arrivals.empty()) peers.push_back(peer);
  if (!peers.empty()) return peers;
  for (const Flow& flow : flows_)
    if (has_filled_payload(flow)) peers.push_back(flow.unsent.front().to.front());
  return peers;
}

// The bytes are those of the mean. A member can send far ahead, so only the slices that it receives count.
TransferProgress PipelinedAllReduce::progress() const {
  std::uint64_t total = task_.gradient.value_or(GradientFormat()).payload_size(task_.vector.size());
  if (sends_differences()) total = difference_payload_size(task_.vector.size());
  std::uint64_t received = messages_;
  for (const auto& [peer, source] : sources_) received = std::min(received, source.received);
  return {.kind = TransferProgress::Kind::average,
          .id = call_.number,
          .done = total * received / std::max<std::uint64_t>(messages_, 1),
          .total = total};
}

void PipelinedAllReduce::provide(std::size_t first, std::function<bool()> written) {
  GOSSAMER_CHECK(incomplete_, "provide() requires an incomplete vector");
  incomplete_ = first > 0;
  if (!outcome_) provided_.push_back({first, std::move(written)});
}

void PipelinedAllReduce::abort() {
  if (!outcome_) end(Errc::peer_gone);
}

void PipelinedAllReduce::end(Errc outcome) {
  // After a failure, kernels may still be using the buffers. A device error is reported by the next call.
  if (waits_for_device()) (void)stream_.finish().has_value();
  for (; !enqueued_.empty(); enqueued_.pop_front())
    for (const Arrival& arrival : enqueued_.front().arrivals) channels_.release(arrival);
  for (const auto& [peer, source] : sources_)
    for (const Arrival& arrival : source.arrivals) channels_.release(arrival);
  for (const Flow& flow : flows_)
    for (const Payload& payload : flow.unsent) channels_.return_buffer(payload.buffer);
  sources_.clear();
  flows_.clear();
  provided_.clear();
  temporaries_.clear();
  incomplete_ = false;
  outcome_ = outcome;
}

void PipelinedAllReduce::take(const Request& request) {
  Call& newest = requests_[request.peer];
  newest = std::max(newest, Call{request.view, request.round});
}

Result<> PipelinedAllReduce::take(const Arrival& arrival) {
  const Call call{arrival.header.view, arrival.header.round};
  if (call_.number == 0 || call > call_)
    return fail(Errc::corrupt, fmt::format("peer {} sent an unrequested averaging payload (bucket {})",
                                           arrival.from, arrival.header.bucket));
  if (outcome_ || call < call_) {  // belongs to an aborted call
    channels_.release(arrival);
  } else if (const auto source = sources_.find(arrival.from);
             source != sources_.end() && source->second.received < messages_) {
    ++source->second.received;
    source->second.arrivals.push_back(arrival);
  } else if (task_.speculative) {
    channels_.release(arrival);
    abort();
  } else {
    return fail(Errc::corrupt, fmt::format("peer {} sent an unexpected averaging payload", arrival.from));
  }
  return {};
}

Result<> PipelinedAllReduce::advance() {
  if (outcome_) return {};
  while (!provided_.empty()) {
    const Provided& next = provided_.front();
    if (next.written && !next.written()) break;
    usable_from_ = next.first;
    provided_.pop_front();
  }
  GOSSAMER_TRY(retire());
  Result<> moved = request();
  for (Flow& flow : flows_)
    if (moved) moved = advance(flow);
  if (!moved) {
    const bool lost_member = moved.error().code == Errc::peer_gone;
    const bool speculation_failed = task_.speculative && moved.error().code == Errc::corrupt;
    if (!lost_member && !speculation_failed) return moved;
    abort();
    return {};
  }
  const auto is_done = [](const Flow& flow) { return flow.done == flow.hops && flow.unsent.empty(); };
  if (!waits_for_device() && std::ranges::all_of(flows_, is_done)) end(Errc::ok);
  return {};
}

// Repeats the request to each source until its first slice arrives.
Result<> PipelinedAllReduce::request() {
  const bool is_due = clock_.now() >= request_due_;
  for (const auto& [peer, source] : sources_) {
    if (source.received == messages_) continue;
    channels_.enlarge_mailbox(peer, payload_size_);
    GOSSAMER_TRY(channels_.open(peer, true));
    if (is_due && source.received == 0)
      channels_.request({.peer = peer, .bucket = bucket_, .view = call_.view, .round = call_.number});
  }
  if (!is_due) return {};
  request_due_ = clock_.now() + timeout_;
  timeout_ = std::min(2 * timeout_, kRequestAfterMax);
  return {};
}

Result<> PipelinedAllReduce::advance(Flow& flow) {
  for (;; ++flow.done) {
    GOSSAMER_TRY(send(flow));
    if (flow.done == flow.hops) return {};
    GOSSAMER_TRY_ASSIGN(const bool ran, run((this->*flow.hop)(flow.done), flow));
    if (!ran) return {};
  }
}

// Returns false if the hop has to wait for its values, a payload or a send buffer.
Result<bool> PipelinedAllReduce::run(const Hop& hop, Flow& flow) {
  if (hop.action == Hop::Action::none) return true;
  if (hop.begin < usable_from_) return false;
  const bool copies = hop.action == Hop::Action::copy;
  const bool sends_sum = hop.action == Hop::Action::add;
  GradientFormat format;
  if (task_.gradient) format = task_.gradient->slice(hop.begin, hop.count);
  const std::size_t mean_size =
      sends_differences() ? difference_payload_size(hop.count) : format.payload_size(hop.count);
  const std::size_t sum_size = task_.gradient || task_.means ? mean_size : hop.count * sizeof(double);
  const std::size_t received_size = copies ? mean_size : sum_size;
  for (const PeerId peer : hop.from) {
    if (sources_[peer].arrivals.empty()) return false;
    const Arrival& arrival = sources_[peer].arrivals.front();
    if (arrival.header.phase != hop.received_phase || arrival.header.count != hop.count ||
        arrival.bytes.size() != received_size)
      return fail(
          Errc::corrupt,
          fmt::format("peer {} is averaging a vector of a different size; all peers must pass the same size",
                      peer));
  }
  if (!hop.to.empty()) {
    if (flow.unsent.size() >= pipeline_depth_) return false;
    const auto leased = channels_.lease(payload_size_);
    if (!leased && leased.error().code == Errc::would_block) return false;
    if (!leased) return Failure(leased.error());
    flow.unsent.push_back({*leased,
                           {.codec = static_cast<std::uint8_t>(CodecId::none),
                            .view = call_.view,
                            .phase = hop.sent_phase,
                            .round = call_.number,
                            .count = hop.count,
                            .used = sends_sum ? sum_size : mean_size,
                            .bucket = bucket_},
                           {hop.to.begin(), hop.to.end()}});
  }
  if (copies && sends_differences()) {
    const OnHost<std::byte> payload(&stream_, bytes_in(sources_[hop.from.front()].arrivals.front()));
    store_differences(hop, payload.span());
    // Encoding the values again could change them.
    if (!hop.to.empty())
      from_host(&stream_, payload.span(), elements<std::byte>(flow.unsent.back().buffer, mean_size));
  } else if (copies) {
    const std::span<const float> mean = received(hop, 0, format);
    write_view(stream_, mean, task_.mean.subspan(hop.begin, hop.count));
    if (!hop.to.empty()) format.encode(stream_, mean, flow.unsent.back().buffer.bytes.address());
  } else if (task_.gradient) {
    add_gradient(hop, format, flow.unsent.back().buffer);
  } else if (sends_differences()) {
    add_to_differences(hop, flow.unsent.back());
  } else if (task_.means) {
    add_to_mean(hop, flow.unsent.back());
  } else {
    add_model(hop, flow.unsent.back().buffer);
  }
  Enqueued& work = enqueued_.emplace_back(Enqueued{stream_.mark()});
  if (!hop.to.empty()) flow.unsent.back().filled = work.mark;
  for (const PeerId peer : hop.from) {
    work.arrivals.push_back(sources_[peer].arrivals.front());
    sources_[peer].arrivals.pop_front();
  }
  // Earlier hops wait for the next advance(), because their flow may already have had its turn to send.
  if (enqueued_.size() == 1) GOSSAMER_TRY(retire());
  return true;
}

// Releases the payloads that the stream has finished reading.
Result<> PipelinedAllReduce::retire() {
  for (; !enqueued_.empty(); enqueued_.pop_front()) {
    GOSSAMER_TRY_ASSIGN(const bool reached, stream_.reached(enqueued_.front().mark));
    if (!reached) break;
    for (const Arrival& arrival : enqueued_.front().arrivals) channels_.release(arrival);
  }
  return {};
}

bool PipelinedAllReduce::has_filled_payload(const Flow& flow) const {
  return !flow.unsent.empty() && (enqueued_.empty() || flow.unsent.front().filled < enqueued_.front().mark);
}

std::span<float> PipelinedAllReduce::temporary(std::size_t index, const Hop& hop) {
  return temporaries_[index].span().first(hop.count);
}

// Returns the values in the payload from hop.from[source].
std::span<const float> PipelinedAllReduce::received(const Hop& hop, std::size_t source,
                                                    const GradientFormat& format) {
  const Arrival& arrival = sources_[hop.from[source]].arrivals.front();
  if (format.is_fp32()) return elements<float>(arrival);
  format.decode(stream_, arrival.bytes.address(), temporary(1 + source, hop));
  return temporary(1 + source, hop);
}

// This and add_gradient() add the local values to the received sums. They fill `out` with the new sum, or
// with the mean if that is the total. The mean is also stored.
void PipelinedAllReduce::add_model(const Hop& hop, const SendBuffer& out) {
  const std::span<const float> own = task_.vector.subspan(hop.begin, hop.count).flat();
  const std::span<double> total = elements<double>(out, hop.count);
  if (hop.from.empty()) widen(stream_, {}, own, total);
  for (const PeerId peer : hop.from) {
    const std::span<const double> partial_sum = elements<double>(sources_[peer].arrivals.front());
    if (peer == hop.from.front())
      widen(stream_, partial_sum, own, total);
    else
      widen(stream_, partial_sum, {}, total);
  }
  if (hop.action == Hop::Action::add) return;
  const std::span<float> mean = task_.mean.subspan(hop.begin, hop.count).flat();
  add_correction(stream_, {.wide = total, .step = 1 / static_cast<double>(members_)}, {}, mean, nullptr);
  copy(stream_, mean, elements<float>(out, hop.count));
}

// Like add_model(), for partial means. The `kind` of a payload is the number of vectors in its mean.
void PipelinedAllReduce::add_to_mean(const Hop& hop, Payload& out) {
  const std::span<float> mean = elements<float>(out.buffer, hop.count);
  std::span<const float> so_far = task_.vector.subspan(hop.begin, hop.count).flat();
  out.header.kind = task_.means->weight;
  if (hop.from.empty()) copy(stream_, so_far, mean);
  for (const PeerId peer : hop.from) {
    const Arrival& arrival = sources_[peer].arrivals.front();
    merge_means(stream_, so_far, out.header.kind, elements<float>(arrival), arrival.header.kind, mean);
    out.header.kind += arrival.header.kind;
    so_far = mean;
  }
  if (hop.action == Hop::Action::add_and_divide)
    copy(stream_, mean, task_.mean.subspan(hop.begin, hop.count).flat());
}

// Like add_to_mean(). It works on the host, where the base is. Differences are for links on which a slice
// takes much longer than these copies.
void PipelinedAllReduce::add_to_differences(const Hop& hop, Payload& out) {
  const std::span<const float> base = task_.means->base.subspan(hop.begin, hop.count);
  const OnHost<float> own(&stream_, task_.vector.subspan(hop.begin, hop.count).flat());
  std::vector<float> mean(own.span().begin(), own.span().end());
  std::vector<float> theirs(hop.count);
  Stream host;
  out.header.kind = task_.means->weight;
  for (const PeerId peer : hop.from) {
    const Arrival& arrival = sources_[peer].arrivals.front();
    decode_differences(OnHost<std::byte>(&stream_, bytes_in(arrival)).span(), base,
                       first_noise(call_.number, arrival.header.kind, hop.begin), theirs);
    merge_means(host, mean, out.header.kind, theirs, arrival.header.kind, mean);
    out.header.kind += arrival.header.kind;
  }
  std::vector<std::byte> payload(difference_payload_size(hop.count));
  const bool is_result = hop.action == Hop::Action::add_and_divide;
  encode_differences(
      mean, base, first_noise(call_.number, is_result ? kResultStage : out.header.kind, hop.begin), payload);
  from_host<std::byte>(&stream_, payload, elements<std::byte>(out.buffer, payload.size()));
  // The others get the rounded mean.
  if (is_result) store_differences(hop, payload);
}

// Writes the result, which `payload` holds in host memory, to the task's mean.
void PipelinedAllReduce::store_differences(const Hop& hop, std::span<const std::byte> payload) {
  std::vector<float> mean(hop.count);
  decode_differences(payload, task_.means->base.subspan(hop.begin, hop.count),
                     first_noise(call_.number, kResultStage, hop.begin), mean);
  from_host<float>(&stream_, mean, task_.mean.subspan(hop.begin, hop.count).flat());
}

void PipelinedAllReduce::add_gradient(const Hop& hop, const GradientFormat& format, const SendBuffer& out) {
  const VectorView own = task_.vector.subspan(hop.begin, hop.count);
  if (!own.is_flat()) read_view(stream_, own, temporary(0, hop));
  const bool divides = hop.action == Hop::Action::add_and_divide;
  const float weight = divides ? 1 / static_cast<float>(members_) : 1;
  std::vector<WeightedVector> terms = {{weight, own.is_flat() ? own.flat() : temporary(0, hop)}};
  for (std::size_t source = 0; source < hop.from.size(); ++source)
    terms.push_back({weight, received(hop, source, format)});
  const std::span<float> sum = format.is_fp32() ? elements<float>(out, hop.count) : temporary(0, hop);
  weighted_sum(stream_, terms, sum);
  if (!format.is_fp32()) {
    format.encode(stream_, sum, out.bytes.address());
    if (divides) format.decode(stream_, out.bytes.address(), sum);  // the others get the rounded mean
  }
  if (divides) write_view(stream_, sum, task_.mean.subspan(hop.begin, hop.count));
}

Result<> PipelinedAllReduce::send(Flow& flow) {
  for (; has_filled_payload(flow); flow.unsent.pop_front()) {
    auto& [buffer, header, receivers, filled] = flow.unsent.front();
    for (const PeerId to : std::vector(receivers)) {
      GOSSAMER_TRY(channels_.open(to, false));
      if (requests_[to] != call_ || !channels_.has_credit(to) || header.used > channels_.payload_size_to(to))
        continue;
      std::erase(receivers, to);
      channels_.send(buffer, header, {&to, 1}, receivers.empty());
    }
    if (!receivers.empty()) break;
  }
  return {};
}

Time PipelinedAllReduce::next_deadline() const {
  const bool requests =
      std::ranges::any_of(sources_, [](const auto& entry) { return entry.second.received == 0; });
  return requests ? request_due_ : Time{std::numeric_limits<std::int64_t>::max()};
}

}  // namespace gossamer
