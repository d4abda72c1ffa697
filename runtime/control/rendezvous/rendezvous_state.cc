#include "runtime/control/rendezvous/rendezvous_state.h"

#include <fmt/format.h>

#include <algorithm>
#include <set>

#include "runtime/control/control.h"
#include "runtime/control/rendezvous/node_size.h"

namespace gossamer::control {
namespace {

constexpr std::size_t kMaxListed = 12;     // peers listed in a message
constexpr std::size_t kMaxRejections = 8;  // rejected processes listed in a message

wire::Rejection rejection(wire::Rejection::Code code, std::string reason) {
  wire::Rejection result;
  result.set_code(code);
  result.set_reason(std::move(reason));
  return result;
}

std::string quoted(const std::string& text) { return text.empty() ? "none" : "'" + text + "'"; }

const wire::ConfigField* find_field(const wire::Join& join, const std::string& name) {
  const auto found = std::find_if(join.config_fields().begin(), join.config_fields().end(),
                                  [&](const auto& f) { return f.name() == name; });
  return found == join.config_fields().end() ? nullptr : &*found;
}

std::string describe_mismatch(std::string_view setting, const auto& value, const auto& expected,
                              std::string_view other) {
  return fmt::format("{} is {} on the joining peer but {} on {}", setting, value, expected, other);
}

// Returns the mismatch if both peers have stated `field`, and its values differ.
std::optional<std::string> field_difference(std::string_view field, const wire::Join& own,
                                            const wire::Join& join, std::string_view other) {
  const std::string name(field);
  const wire::ConfigField* const expected = find_field(own, name);
  const wire::ConfigField* const actual = find_field(join, name);
  if (expected == nullptr || actual == nullptr || expected->value() == actual->value()) return std::nullopt;
  return describe_mismatch(name, actual->value(), expected->value(), other);
}

// Describes the first difference between the configurations of two peers.
std::string difference(const wire::Join& own, const wire::Join& join, const std::string& other) {
  for (const wire::ConfigField& field : join.config_fields()) {
    const wire::ConfigField* const local = find_field(own, field.name());
    if (local == nullptr) return describe_mismatch(field.name(), field.value(), "unset", other);
    if (local->value() == field.value()) continue;
    if (field.value().starts_with('#'))
      return "mismatch in " + field.name() + " between the joining peer and " + other;
    return describe_mismatch(field.name(), field.value(), local->value(), other);
  }
  for (const wire::ConfigField& field : own.config_fields())
    if (find_field(join, field.name()) == nullptr)
      return describe_mismatch(field.name(), "unset", field.value(), other);
  return "mismatch in configuration or model between the joining peer and " + other;
}

}  // namespace

std::string describe(const wire::Join& join) {
  return fmt::format("peer {} (host {}, pid {})", join.rank(), join.host(), join.pid());
}

std::string describe_failure(const wire::Join& join) {
  return fmt::format("peer {} (host {}) failed before it joined: {}", join.rank(), join.host(),
                     join.failure());
}

std::optional<wire::Rejection> check_compatibility(const wire::Join& own, const wire::Join& join,
                                                   std::string_view reference_name) {
  const std::string other(reference_name);
  if (join.protocol() != kProtocolVersion)
    return rejection(wire::Rejection::VERSION, describe_mismatch("the control protocol version",
                                                                 join.protocol(), kProtocolVersion, other) +
                                                   "; install the same Gossamer version on every host");
  if (join.software_version() != own.software_version())
    return rejection(wire::Rejection::VERSION,
                     describe_mismatch("the Gossamer version", quoted(join.software_version()),
                                       quoted(own.software_version()), other) +
                         "; install the same version on every host");
  // This comes first, because the numbers of ranks below include the spare ones.
  if (const auto mismatch = field_difference(kRegularPeersField, own, join, other))
    return rejection(wire::Rejection::RUN, *mismatch + "; use the same flags on all machines");
  if (join.rank() >= own.peers())
    return rejection(wire::Rejection::RANK, "rank " + std::to_string(join.rank()) +
                                                " does not exist in a run of " + std::to_string(own.peers()) +
                                                " peers");
  if (join.peers() != own.peers())
    return rejection(wire::Rejection::RUN,
                     describe_mismatch("the number of peers", join.peers(), own.peers(), other));
  if (!own.launch().empty() && !join.launch().empty() && join.launch() != own.launch())
    return rejection(
        wire::Rejection::RUN,
        describe_mismatch("the launcher's job", quoted(join.launch()), quoted(own.launch()), other) +
            "; give each job its own rendezvous address, or set GOSSAMER_RANK to add a peer to another job");
  if (!join.failure().empty() && join.run_hash() == 0) return std::nullopt;  // it may have no config
  if (const auto mismatch = field_difference(kNodeSizeField, own, join, other))
    return rejection(wire::Rejection::RUN, fmt::format("{}; {}", *mismatch, kNodeSizeRemedy));
  if (join.run_hash() != own.run_hash())
    return rejection(
        wire::Rejection::RUN,
        difference(own, join, other) + "; use the same config file, flags, model and data on all peers");
  if (join.elastic() != own.elastic())
    return rejection(wire::Rejection::RUN,
                     describe_mismatch("elastic", join.elastic(), own.elastic(), other) +
                         "; use the same config file and flags on all peers");
  if (join.control_port() == 0 || join.control_port() > 65535)
    return rejection(wire::Rejection::MALFORMED, "invalid control port");
  if (join.transport_address().size() > kTransportAddressLimit)
    return rejection(wire::Rejection::MALFORMED, "the transport address is too long");
  return std::nullopt;
}

wire::Member make_member(const wire::Join& join, PeerId rank, Incarnation incarnation,
                         const std::string& address) {
  wire::Member member;
  member.set_rank(rank);
  member.set_host(join.host());
  member.set_address(address);
  member.set_control_port(join.control_port());
  member.set_pid(join.pid());
  member.set_incarnation(incarnation);
  member.set_transport_address(join.transport_address());
  member.set_instance(join.instance());
  member.set_loopback_only(join.loopback_only());
  *member.mutable_place() = join.place();
  *member.mutable_fingerprints() = join.fingerprints();
  member.set_outbound_only(join.port_state() == wire::Join::CLOSED);
  return member;
}

Failure loopback_unreachable(const std::string& peer, const std::string& address, const std::string& remote) {
  return fail(Errc::unsupported,
              fmt::format("{} listens only on {}, which {} on another host cannot reach; start "
                          "all peers with a rendezvous address that is not loopback",
                          peer, address, remote));
}

RendezvousState::RendezvousState(wire::Join own, std::size_t initial_peers)
    : own_(std::move(own)), initial_peers_(initial_peers > 0 ? initial_peers : own_.peers()) {
  entries_.push_back({own_, {}});
}

std::optional<wire::Rejection> RendezvousState::add(const wire::Join& join, const Endpoints& endpoints) {
  const auto reject = [&](wire::Rejection::Code code, const std::string& reason) {
    const bool known = join.rank() < own_.peers() && code != wire::Rejection::DUPLICATE;
    record_rejection(known ? std::optional(join.rank()) : std::nullopt, describe(join), reason);
    return rejection(code, reason);
  };
  if (const auto mismatch = check_compatibility(own_, join, "the coordinator"))
    return reject(mismatch->code(), mismatch->reason());
  for (const Entry& entry : entries_) {
    if (entry.join.instance() == join.instance())
      return reject(wire::Rejection::DUPLICATE, "the process has already joined");
    if (entry.join.rank() == join.rank())
      return reject(wire::Rejection::DUPLICATE, "rank " + std::to_string(join.rank()) + " is taken by pid " +
                                                    std::to_string(entry.join.pid()) + " on host " +
                                                    entry.join.host() + "; each peer needs a unique rank");
  }
  if (!join.failure().empty()) return std::nullopt;
  entries_.push_back({join, endpoints});
  std::erase_if(rejected_, [&](const Rejected& r) { return r.rank == join.rank(); });
  return std::nullopt;
}

void RendezvousState::record_rejection(std::optional<PeerId> rank, const std::string& process,
                                       const std::string& reason) {
  const std::string text = process + ": " + reason;
  std::size_t others = 0;
  for (Rejected& rejected : rejected_) {
    if (!rejected.rank) ++others;
    if (rejected.rank != rank || (!rank && rejected.text != text)) continue;
    rejected = {rank, text};
    return;
  }
  if (rank || others < kMaxRejections) rejected_.push_back({rank, text});
}

void RendezvousState::remove(std::uint64_t instance) {
  const auto found = std::find_if(entries_.begin() + 1, entries_.end(),
                                  [&](const Entry& e) { return e.join.instance() == instance; });
  if (found == entries_.end()) return;
  rejected_.push_back({found->join.rank(), describe(found->join), true});
  entries_.erase(found);
}

bool RendezvousState::is_taken(PeerId rank) const {
  return std::ranges::any_of(entries_, [&](const Entry& entry) { return entry.join.rank() == rank; });
}

std::string RendezvousState::missing() const {
  std::vector<bool> taken(own_.peers(), false);
  for (const Entry& entry : entries_) taken[entry.join.rank()] = true;
  for (const Rejected& rejected : rejected_)
    if (rejected.rank) taken[*rejected.rank] = true;
  std::vector<PeerId> ranks;
  for (PeerId rank = 0; rank < std::min(initial_peers_, taken.size()); ++rank)
    if (!taken[rank]) ranks.push_back(rank);
  if (ranks.empty()) return {};
  return (ranks.size() == 1 ? "peer " : "peers ") + list_ranks(ranks);
}

std::string RendezvousState::status() const {
  const std::string missing_ranks = missing();
  std::string text = missing_ranks.empty() ? "" : "missing: " + missing_ranks;
  for (std::size_t i = 0; i < std::min(rejected_.size(), kMaxRejections); ++i) {
    const bool same = i > 0 && rejected_[i - 1].disconnected == rejected_[i].disconnected;
    if (!text.empty()) text += "; ";
    if (!same) text += rejected_[i].disconnected ? "disconnected: " : "rejected: ";
    text += rejected_[i].text;
  }
  if (rejected_.size() > kMaxRejections)
    text += "; and " + std::to_string(rejected_.size() - kMaxRejections) + " more";
  return text;
}

std::string RendezvousState::timeout_report() const {
  std::string text = std::to_string(entries_.size()) + " of " + std::to_string(initial_peers_) +
                     " peers joined; " + status();
  text += "; joined: ";
  for (std::size_t i = 0; i < entries_.size() && i < kMaxListed; ++i)
    text += (i > 0 ? ", " : "") + describe(entries_[i].join);
  if (entries_.size() > kMaxListed) text += " and " + std::to_string(entries_.size() - kMaxListed) + " more";
  return text;
}

Result<wire::Roster> RendezvousState::roster(std::uint64_t run) const {
  wire::Roster roster;
  roster.set_run(run);

  std::set<std::string_view> hosts;
  std::chrono::microseconds round_trip{};
  std::set<std::uint64_t> bandwidths;
  for (const Entry& entry : entries_) {
    hosts.insert(entry.join.host());
    round_trip = std::max(round_trip, entry.endpoints.round_trip);
    if (entry.join.bandwidth() > 0) bandwidths.insert(entry.join.bandwidth());
  }
  if (!bandwidths.empty()) roster.mutable_network()->set_bandwidth(*bandwidths.begin());
  roster.mutable_network()->set_shares_hosts(hosts.size() > 1 && hosts.size() < entries_.size());
  roster.mutable_network()->set_round_trip_us(static_cast<std::uint32_t>(round_trip.count()));

  std::vector<const Entry*> by_rank(own_.peers(), nullptr);
  for (const Entry& entry : entries_) by_rank[entry.join.rank()] = &entry;

  // If any peer is remote, advertise this host by the address that the remote peer connected to.
  const Entry* remote = nullptr;
  for (const Entry& entry : entries_)
    if (!entry.endpoints.from.is_unspecified() && !is_local(entry.endpoints.from)) remote = &entry;
  std::string local;
  if (remote != nullptr) {
    local = unmap_v4(remote->endpoints.to).to_string();
    // Behind NAT, that is not the address that the peer has dialled.
    const auto dialled = parse_host_port(remote->join.contacted());
    if (dialled && dialled->port == own_.control_port() && !is_loopback_literal(dialled->host))
      local = dialled->host;
  }

  for (PeerId rank = 0; rank < own_.peers(); ++rank) {
    if (by_rank[rank] == nullptr) {
      *roster.add_members() = make_member({}, rank, 1, "");
      wire::Departure& absence = *roster.add_changes()->mutable_departure();
      absence.set_rank(rank);
      absence.set_incarnation(1);
      absence.set_kind(wire::Departure::ABSENT);
      continue;
    }
    const Entry& entry = *by_rank[rank];
    const bool own = entry.join.instance() == own_.instance();
    std::string address = entry.join.address();
    // The coordinator may be the only process on its port that has learned the public address.
    const wire::Place& place = entry.join.place();
    const bool inherits = address.empty() && place.slot() != 0 && place.machine() == own_.place().machine() &&
                          place.port() == own_.place().port();
    if (inherits) address = own_.address();
    if (address.empty() && !own) address = unmap_v4(entry.endpoints.from).to_string();
    if (address.empty()) address = local;
    if (address.empty() && entries_.size() > 1) address = unmap_v4(entries_[1].endpoints.to).to_string();
    if (address.empty()) address = "127.0.0.1";
    if (remote != nullptr && is_loopback_literal(address)) {
      if (entry.join.loopback_only())
        return loopback_unreachable(describe(entry.join), address, describe(remote->join));
      address = local;
    }
    wire::Member& member = *roster.add_members() = make_member(entry.join, rank, 1, address);
    if (inherits) member.set_control_port(own_.control_port());
    if (own) roster.set_coordinator(rank);
  }
  return roster;
}

}  // namespace gossamer::control
