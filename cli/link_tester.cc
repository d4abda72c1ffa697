#include "cli/link_tester.h"

#include <fmt/format.h>
#include <poll.h>

#include <algorithm>
#include <limits>
#include <set>
#include <vector>

#include "base/random.h"
#include "cli/trial_round.h"
#include "runtime/group/data_plane/handshake.h"
#include "transports/device_memory.h"

namespace gossamer {
namespace {

constexpr std::size_t kTestPayloadSize = std::size_t{1} << 20;
static_assert(kTestPayloadSize >= kTrialPayloadSize);
// A credit returns only after both ranks have woken up, which can take a few hundred microseconds. This
// window lasts for 670 us at 400 Gbit/s.
constexpr std::uint32_t kTestWindow = 32;

// Values of PayloadHeader::kind. A burst ends with a payload whose contents follow from the seed in
// PayloadHeader::count. The reply to it, or to a model, repeats the seed.
enum TestPayload : std::uint16_t { kFiller, kEndOfBurst, kIntact, kCorrupt, kTrialModel };

std::vector<std::byte> test_pattern(const PayloadHeader& header) {
  std::vector<std::uint64_t> words((header.used + 7) / 8);
  for (std::size_t i = 0; i < words.size(); ++i) words[i] = (header.count + i) * 0x9e3779b97f4a7c15;
  const auto bytes = std::as_bytes(std::span(words)).first(header.used);
  return {bytes.begin(), bytes.end()};
}

bool matches_pattern(const Arrival& arrival) {
  if (arrival.header.used == 0) return true;
  std::vector<std::byte> received(arrival.header.used);
  std::string error;
  if (!copy_bytes(arrival.bytes.device(), arrival.bytes.address(), received.data(), received.size(), &error))
    return false;
  return received == test_pattern(arrival.header);
}

}  // namespace

LinkTester::LinkTester(const SessionEnv& env, const Roster& roster, const ExchangeOptions& options)
    : env_(env),
      roster_(roster),
      options_(options),
      transport_({.self = roster.self,
                  .peers = roster.peers.size(),
                  .payload_size_max = kTestPayloadSize,
                  .window = kTestWindow,
                  .mailboxes_max = 3,
                  .zero_copy_min_bytes = kZeroCopyDisabled,  // would move no data for unread payloads
                  .reconnect_timeout = options.timeouts.heartbeat,
                  .checksum = options.transport.checksum,
                  .memory = env.stream ? env.stream->kind() : MemoryKind::host},
                 *env.fabric, *env.clock) {}

Result<> LinkTester::connect(std::optional<PeerId> to, std::optional<PeerId> from) {
  std::set<PeerId> partners;
  for (const auto& partner : {to, from})
    if (partner) partners.insert(*partner);
  transport_.set_active_senders(partners);
  for (const PeerId partner : partners) {
    const auto open = [&]() -> Result<> {
      const Roster::Entry& entry = roster_.peers[partner];
      GOSSAMER_TRY_ASSIGN(std::string address, fabric_address_of(entry, *env_.fabric));
      GOSSAMER_TRY(transport_.set_peer(partner, std::move(address), entry.incarnation));
      return transport_.open(partner, true);
    };
    if (const auto opened = open(); !opened) faults_.emplace(partner, opened.error());
  }
  if (to && faults_.contains(*to)) return Failure(faults_.at(*to));
  return {};
}

Result<double> LinkTester::latency(PeerId to) {
  constexpr int kAttempts = 20;
  GOSSAMER_TRY(time_burst(to, 0));  // waits for the connection
  double shortest = std::numeric_limits<double>::infinity();
  double total = 0;
  for (int attempt = 0; attempt < kAttempts && total < 1; ++attempt) {
    GOSSAMER_TRY_ASSIGN(const double trip, time_burst(to, 0));
    shortest = std::min(shortest, trip);
    total += trip;
  }
  return shortest / 2;
}

// Bursts grow until they last long enough, so that the test takes about equally long on every network.
Result<double> LinkTester::bandwidth(PeerId to, double latency, double length, double estimate) {
  const double long_enough =
      std::max(std::min(length, seconds(options_.timeouts.heartbeat) / 8), 16 * latency);
  double bytes = 64 << 10;
  std::size_t samples_needed = 2;
  if (estimate > 0) {
    bytes = std::max(1.1 * estimate * long_enough, 1.0);
    samples_needed = 1;
  }
  std::vector<double> samples;  // bytes per second
  while (samples.size() < samples_needed) {
    GOSSAMER_TRY_ASSIGN(const double elapsed, time_burst(to, static_cast<std::size_t>(bytes)));
    if (elapsed < long_enough) {
      bytes *= std::min(1.5 * long_enough / elapsed, 8.0);
      samples.clear();  // any earlier one was a delay, not the speed of the link
      continue;
    }
    samples.push_back(bytes / (elapsed - 2 * latency));
  }
  return std::ranges::max(samples);
}

Result<> LinkTester::gossip(PeerId to) {
  const std::uint64_t seed = mix_seed(roster_.self, ++bursts_);
  GOSSAMER_TRY_ASSIGN(const bool is_correct, await_verdict(to, seed, [&] {
                        return try_send(to, {.kind = kTrialModel, .count = seed});
                      }));
  if (is_correct) return {};
  return fail(Errc::corrupt, "a gossip round does not give the result of the CPU");
}

// Returns the seconds from the first payload until the reply.
Result<double> LinkTester::time_burst(PeerId to, std::size_t bytes) {
  const std::uint64_t seed = mix_seed(roster_.self, ++bursts_);
  const Time start = env_.clock->now();
  const auto send_burst = [&]() -> Result<bool> {
    do {
      // The remainder goes first, so that the verified payload is a full one.
      const std::size_t size = bytes == 0 ? 0 : (bytes - 1) % kTestPayloadSize + 1;
      GOSSAMER_TRY_ASSIGN(
          const bool accepted,
          try_send(to, {.kind = size == bytes ? kEndOfBurst : kFiller, .count = seed, .used = size}));
      if (!accepted) return false;
      bytes -= size;
    } while (bytes > 0);
    return true;
  };
  GOSSAMER_TRY_ASSIGN(const bool has_arrived, await_verdict(to, seed, send_burst));
  if (has_arrived) return seconds(env_.clock->now() - start);
  return fail(Errc::corrupt, "the received data differs from the data that was sent");
}

// Calls `send` until it returns true, and waits for the reply with this seed. Returns whether the receiver
// has found what it expected.
Result<bool> LinkTester::await_verdict(PeerId to, std::uint64_t seed,
                                       const std::function<Result<bool>()>& send) {
  bool sent = false;
  const auto advance = [&] {
    if (!sent && !faults_.contains(to)) {
      const Result<bool> finished = send();
      if (!finished) faults_.emplace(to, finished.error());
      sent = finished.value_or(false);
    }
    return faults_.contains(to) || (replies_.contains(to) && replies_.at(to).count == seed);
  };
  if (!serve(advance, env_.clock->now() + options_.timeouts.heartbeat)) {
    const std::string cause = env_.fabric->last_error();
    faults_[to] = {Errc::timed_out,
                   fmt::format("no reply within {:g} s{}", seconds(options_.timeouts.heartbeat),
                               cause.empty() ? "" : " (" + cause + ")")};
  }
  if (!faults_.contains(to)) return replies_.at(to).kind == kIntact;
  transport_.drop_peer(to);
  return Failure(faults_.at(to));
}

// Returns false if the payload must wait for credit or for a buffer.
Result<bool> LinkTester::try_send(PeerId to, PayloadHeader header) {
  if (!transport_.has_credit(to)) return false;
  const auto buffer = transport_.lease();
  if (!buffer && buffer.error().code == Errc::would_block) return false;
  GOSSAMER_TRY(buffer);
  if (const Result<> filled = fill(*buffer, header); !filled) {
    transport_.return_buffer(*buffer);
    return Failure(filled.error());
  }
  transport_.send(*buffer, header, {&to, 1}, true);
  return true;
}

// Writes the contents that the receiver expects for this kind of payload. Sets the size of a model.
Result<> LinkTester::fill(const SendBuffer& buffer, PayloadHeader& header) {
  if (header.kind == kTrialModel) {
    GOSSAMER_TRY_ASSIGN(header.used, compress_trial_model(stream(), roster_.self, buffer.bytes.range()));
  } else if (header.kind == kEndOfBurst && header.used > 0) {
    std::string error;
    if (!copy_bytes(buffer.bytes.device(), test_pattern(header).data(), buffer.bytes.address(), header.used,
                    &error))
      return fail(Errc::io, error);
  }
  return {};
}

bool LinkTester::is_intact(const Arrival& arrival) {
  if (arrival.header.kind == kEndOfBurst) return matches_pattern(arrival);
  const Result<> mixed = mix_trial_model(stream(), roster_.self, arrival.from, arrival.bytes.range());
  if (!mixed) mixing_errors_.emplace(arrival.from, mixed.error());
  return mixed.has_value();
}

// Returns whether anything happened.
bool LinkTester::poll() {
  TransportEvents events;
  transport_.poll(&events);
  for (const Arrival& arrival : events.arrivals) {
    const PayloadHeader& header = arrival.header;
    if (header.kind == kEndOfBurst || header.kind == kTrialModel)
      replies_due_[arrival.from] = {.kind = is_intact(arrival) ? kIntact : kCorrupt, .count = header.count};
    else if (header.kind != kFiller)
      replies_[arrival.from] = header;
    transport_.release(arrival);
  }
  // A reply that fails is dropped, and the other rank then times out.
  std::erase_if(replies_due_,
                [&](const auto& reply) { return try_send(reply.first, reply.second).value_or(true); });
  for (const Fault& fault : events.faults) faults_.emplace(fault.peer, fault.error);
  for (const PeerId peer : events.gone)
    faults_.emplace(peer, Error{Errc::peer_gone, "the connection failed: " + env_.fabric->last_error()});
  return !events.arrivals.empty() || !events.deliveries.empty();
}

bool LinkTester::serve(const std::function<bool()>& done, Time deadline, int wake_fd) {
  constexpr Duration kLongestSleep = std::chrono::milliseconds(100);
  for (;;) {
    const bool progress = poll();
    if (done()) return true;
    const Time now = env_.clock->now();
    if (now >= deadline) return false;
    if (progress || !env_.fabric->arm()) continue;
    const Duration left = std::min(transport_.next_deadline(), now + kLongestSleep) - now;
    const auto milliseconds = std::chrono::ceil<std::chrono::milliseconds>(left).count();
    pollfd descriptors[] = {{env_.fabric->wait_fd(), POLLIN, 0}, {wake_fd, POLLIN, 0}};
    ::poll(descriptors, 2, std::max(1, static_cast<int>(milliseconds)));
  }
}

}  // namespace gossamer
