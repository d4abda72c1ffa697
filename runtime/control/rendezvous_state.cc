#include "runtime/control/rendezvous_state.h"

#include <algorithm>

#include "base/check.h"

namespace gossamer::control {
namespace {

constexpr std::size_t kListed = 12;     // ranges in a sentence
constexpr std::size_t kRemembered = 8;  // refused processes in a sentence

wire::Rejection rejection(wire::Rejection::Code code, std::string reason) {
  wire::Rejection made;
  made.set_code(code);
  made.set_reason(std::move(reason));
  return made;
}

std::string quoted(const std::string& text) { return text.empty() ? "none" : "'" + text + "'"; }

const wire::ConfigField* find_fact(const wire::Join& join, const std::string& name) {
  const auto found =
      std::find_if(join.facts().begin(), join.facts().end(), [&](const auto& f) { return f.name() == name; });
  return found == join.facts().end() ? nullptr : &*found;
}

// The first difference between two peers that should have the same settings, model and data.
std::string difference(const wire::Join& own, const wire::Join& join, const std::string& other) {
  for (const wire::ConfigField& fact : join.facts()) {
    const wire::ConfigField* const here = find_fact(own, fact.name());
    if (here == nullptr)
      return "it has " + fact.name() + ": " + fact.value() + ", which " + other + " has not";
    if (here->value() == fact.value()) continue;
    if (fact.value().starts_with('#')) return "it differs from " + other + " in its " + fact.name();
    return "its " + fact.name() + " is " + fact.value() + ", that of " + other + " is " + here->value();
  }
  for (const wire::ConfigField& fact : own.facts())
    if (find_fact(join, fact.name()) == nullptr)
      return other + " has " + fact.name() + ": " + fact.value() + ", which it has not";
  return "its settings or its model differ from those of " + other;
}

}  // namespace

std::string list_ranks(const std::vector<PeerId>& ranks) {
  std::vector<std::string> parts;
  std::size_t listed = 0;
  for (std::size_t i = 0; i < ranks.size() && parts.size() < kListed;) {
    std::size_t j = i;
    while (j + 1 < ranks.size() && ranks[j + 1] == ranks[j] + 1) ++j;
    if (j >= i + 2) {
      parts.push_back(std::to_string(ranks[i]) + "-" + std::to_string(ranks[j]));
    } else {
      j = i;
      parts.push_back(std::to_string(ranks[i]));
    }
    listed += j - i + 1;
    i = j + 1;
  }
  if (listed < ranks.size()) parts.push_back(std::to_string(ranks.size() - listed) + " more");
  std::string text;
  for (std::size_t i = 0; i < parts.size(); ++i) {
    if (i > 0) text += i + 1 == parts.size() ? " and " : ", ";
    text += parts[i];
  }
  return text;
}

std::string describe(const wire::Join& join) {
  return (join.has_rank() ? "rank " + std::to_string(join.rank()) : std::string("a peer without rank")) +
         " (host " + join.host() + ", pid " + std::to_string(join.pid()) + ")";
}

std::string failure_of(const wire::Join& join) {
  return (join.has_rank() ? "peer " + std::to_string(join.rank()) : std::string("a peer")) + " (host " +
         join.host() + ") failed before it joined: " + join.failure();
}

std::optional<wire::Rejection> misfit(const wire::Join& own, const wire::Join& join, std::string_view with) {
  const std::string other(with);
  if (join.protocol() != kProtocol)
    return rejection(wire::Rejection::VERSION, "it speaks version " + std::to_string(join.protocol()) +
                                               " of the control protocol, " + other + " speaks " +
                                               std::to_string(kProtocol) +
                                               ": install the same Gossamer on every host");
  if (join.software_version() != own.software_version())
    return rejection(wire::Rejection::VERSION, "it is Gossamer " + quoted(join.software_version()) + ", " +
                                               other + " is " + quoted(own.software_version()) +
                                               ": install the same one on every host");
  if (join.has_rank() && join.rank() >= own.peers())
    return rejection(wire::Rejection::RANK, "rank " + std::to_string(join.rank()) +
                                            " does not exist in a run of " + std::to_string(own.peers()) +
                                            " peers");
  if (join.peers() != own.peers())
    return rejection(wire::Rejection::RUN, "it expects " + std::to_string(join.peers()) + " peers, " + other +
                                           " expects " + std::to_string(own.peers()));
  if (!join.failure().empty() && join.run_hash() == 0) return std::nullopt;  // it may have read no run file
  if (join.run_hash() != own.run_hash())
    return rejection(wire::Rejection::RUN, difference(own, join, other) +
                                           ": give every peer the same run file, flags, model and data");
  if (join.elastic() != own.elastic())
    return rejection(wire::Rejection::RUN,
                   "its run is " + std::string(join.elastic() ? "" : "not ") + "elastic, that of " + other +
                       " is" + (own.elastic() ? "" : " not") + ": give every peer the same file and flags");
  if (join.control_port() == 0 || join.control_port() > 65535)
    return rejection(wire::Rejection::MALFORMED, "it listens on no port");
  if (join.transport_address().size() > kTransportAddressLimit)
    return rejection(wire::Rejection::MALFORMED, "its transport address is too long");
  return std::nullopt;
}

RendezvousState::RendezvousState(wire::Join own) : own_(std::move(own)) { entries_.push_back({own_, {}}); }

std::optional<wire::Rejection> RendezvousState::add(const wire::Join& join, const Arrival& arrival) {
  const auto reject = [&](wire::Rejection::Code code, const std::string& why) {
    const bool known = join.has_rank() && join.rank() < own_.peers() && code != wire::Rejection::DUPLICATE;
    rejected(known ? std::optional(join.rank()) : std::nullopt, describe(join), why);
    return rejection(code, why);
  };
  if (const auto wrong = misfit(own_, join, "the peer at the rendezvous"))
    return reject(wrong->code(), wrong->reason());
  for (const Entry& entry : entries_) {
    if (entry.join.instance() == join.instance())
      return reject(wire::Rejection::DUPLICATE, "it has joined already");
    if (join.has_rank() && entry.join.has_rank() && entry.join.rank() == join.rank())
      return reject(wire::Rejection::DUPLICATE, "rank " + std::to_string(join.rank()) + " is taken by pid " +
                                                  std::to_string(entry.join.pid()) + " on host " +
                                                  entry.join.host() + ": each peer needs a rank of its own");
  }
  if (complete()) return reject(wire::Rejection::STARTED, "all peers have come already");
  if (!join.failure().empty()) return std::nullopt;
  entries_.push_back({join, arrival});
  if (join.has_rank()) std::erase_if(rejected_, [&](const Rejected& r) { return r.rank == join.rank(); });
  return std::nullopt;
}

void RendezvousState::rejected(std::optional<PeerId> rank, const std::string& who, const std::string& why) {
  const std::string text = who + ": " + why;
  std::size_t others = 0;
  for (Rejected& rejected : rejected_) {
    others += rejected.rank ? 0 : 1;
    if (rejected.rank != rank || (!rank && rejected.text != text)) continue;
    rejected = {rank, text};
    return;
  }
  if (rank || others < kRemembered) rejected_.push_back({rank, text});
}

void RendezvousState::remove(std::uint64_t instance) {
  const auto found = std::find_if(entries_.begin() + 1, entries_.end(),
                                  [&](const Entry& e) { return e.join.instance() == instance; });
  if (found == entries_.end()) return;
  if (found->join.has_rank()) rejected_.push_back({found->join.rank(), describe(found->join), true});
  entries_.erase(found);
}

std::string RendezvousState::missing() const {
  std::vector<bool> taken(own_.peers(), false);
  std::size_t ranked = 0;
  for (const Entry& entry : entries_) {
    if (!entry.join.has_rank()) continue;
    taken[entry.join.rank()] = true;
    ++ranked;
  }
  std::size_t absent = own_.peers() - entries_.size();
  for (const Rejected& rejected : rejected_) {
    if (!rejected.rank || taken[*rejected.rank] || absent == 0) continue;
    taken[*rejected.rank] = true;
    --absent;
  }
  if (absent == 0) return {};
  std::vector<PeerId> ranks;
  for (PeerId rank = 0; rank < own_.peers(); ++rank)
    if (!taken[rank]) ranks.push_back(rank);
  // Peers without a rank will fill some of the free ranks, but it is not yet known which.
  if (ranked == 0 || ranks.size() != absent) {
    std::string text = std::to_string(absent) + (absent == 1 ? " peer" : " peers");
    return ranked == 0 ? text + " of any rank" : text + " of the ranks " + list_ranks(ranks);
  }
  return (ranks.size() == 1 ? "rank " : "ranks ") + list_ranks(ranks);
}

std::string RendezvousState::absent() const {
  const std::string unheard = missing();
  std::string text = unheard.empty() ? "" : "missing: " + unheard;
  for (std::size_t i = 0; i < std::min(rejected_.size(), kRemembered); ++i) {
    const bool same = i > 0 && rejected_[i - 1].gone == rejected_[i].gone;
    text += text.empty() ? "" : "; ";
    text += (same ? "" : rejected_[i].gone ? "gone: " : "refused: ") + rejected_[i].text;
  }
  if (rejected_.size() > kRemembered)
    text += "; and " + std::to_string(rejected_.size() - kRemembered) + " more";
  return text;
}

std::string RendezvousState::report() const {
  std::string text =
      std::to_string(entries_.size()) + " of " + std::to_string(own_.peers()) + " peers came; " + absent();
  text += "; here: ";
  for (std::size_t i = 0; i < entries_.size() && i < kListed; ++i)
    text += (i > 0 ? ", " : "") + describe(entries_[i].join);
  if (entries_.size() > kListed) text += " and " + std::to_string(entries_.size() - kListed) + " more";
  return text;
}

Result<wire::Roster> RendezvousState::roster(std::uint64_t run) const {
  GOSSAMER_CHECK(complete(), "a roster is made of all peers");
  wire::Roster roster;
  roster.set_run(run);

  std::vector<const Entry*> by_rank(own_.peers(), nullptr);
  for (const Entry& entry : entries_)
    if (entry.join.has_rank()) by_rank[entry.join.rank()] = &entry;
  std::size_t free = 0;
  for (const Entry& entry : entries_) {
    if (entry.join.has_rank()) continue;
    while (by_rank[free] != nullptr) ++free;
    by_rank[free] = &entry;
  }

  // If a peer is on another host, the others need the address of this machine that it has called.
  const Entry* elsewhere = nullptr;
  for (const Entry& entry : entries_)
    if (!entry.arrival.from.is_unspecified() && !is_local(entry.arrival.from)) elsewhere = &entry;
  const std::string here = elsewhere != nullptr ? plain(elsewhere->arrival.to).to_string() : std::string();

  for (PeerId rank = 0; rank < own_.peers(); ++rank) {
    const Entry& entry = *by_rank[rank];
    const bool own = entry.join.instance() == own_.instance();
    std::string address = entry.join.address();
    if (address.empty() && !own) address = plain(entry.arrival.from).to_string();
    if (address.empty())
      address = here.empty() ? (entries_.size() > 1 ? plain(entries_[1].arrival.to).to_string() : "127.0.0.1")
                             : here;
    boost::system::error_code not_literal;
    const IpAddress literal = boost::asio::ip::make_address(address, not_literal);
    if (elsewhere != nullptr && !not_literal && is_loopback(literal)) {
      if (entry.join.loopback_only())
        return fail(
            Errc::unsupported,
            describe(entry.join) + " listens on " + address + " only, which " + describe(elsewhere->join) +
                " on another host cannot reach: start it with an address or interface of its network");
      address = here;
    }
    wire::Member& member = *roster.add_members();
    member.set_rank(rank);
    member.set_host(entry.join.host());
    member.set_address(address);
    member.set_control_port(entry.join.control_port());
    member.set_pid(entry.join.pid());
    member.set_incarnation(1);
    member.set_transport_address(entry.join.transport_address());
    member.set_instance(entry.join.instance());
    member.set_loopback_only(entry.join.loopback_only());
    if (own) roster.set_coordinator(rank);
  }
  return roster;
}

}  // namespace gossamer::control
