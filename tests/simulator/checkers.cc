#include "tests/simulator/checkers.h"

#include <fmt/format.h>
#include <xxhash.h>
#include <algorithm>
#include <cmath>
#include <utility>

#include "base/check.h"

namespace gossamer::sim {
namespace {

constexpr int kMaxStoredViolations = 5;  // violations stored per checker
// Tolerances relative to the summands' norms. fp32 rounding contributes about 1e-7, a lost difference far
// more.
constexpr double kMeanTolerance = 2e-6;
constexpr double kLedgerTolerance = 1e-5;

double norm(std::span<const double> x) {
  double sum = 0;
  for (const double value : x) sum += value * value;
  return std::sqrt(sum);
}
double norm(std::span<const float> x) {
  double sum = 0;
  for (const float value : x) sum += static_cast<double>(value) * value;
  return std::sqrt(sum);
}

}  // namespace

bool keeps_mean(const Algorithm& algorithm, CodecId codec) {
  return algorithm.keeps_mean && (algorithm.shape != Shape::star || codec == CodecId::none);
}

Checkers::Checkers(CheckSetup setup, const EventQueue& queue)
    : setup_(setup),
      queue_(queue),
      begun_(setup.peers),
      ledgers_(setup.peers),
      progress_(setup.peers, queue.now()),
      left_(setup.peers),
      incarnations_(setup.peers, 1),
      active_views_(setup.peers, View::first(setup.peers)),
      newest_(active_views_),
      recent_(setup.peers),
      joining_(setup.peers) {}

void Checkers::violate(std::string_view checker, PeerId peer, Round round, std::string what) {
  ++found_;
  if (reported_[std::string(checker)]++ >= kMaxStoredViolations) return;
  violations_.push_back(
      {std::string(checker), peer, round, seconds(queue_.now() - EventQueue::kStart), std::move(what)});
}

void Checkers::begun(PeerId peer, Round round, const Neighbourhood* edges) {
  if (round != begun_[peer] && !joining_[peer])
    violate(
        "staleness", peer, round,
        fmt::format("started round {} after round {}", round, static_cast<std::int64_t>(begun_[peer]) - 1));
  begun_[peer] = round + 1;
  joining_[peer] = false;
  if (setup_.traits.asynchronous || !setup_.traits.uses_graph) return;
  auto& recent = recent_[peer];
  StartedRound& now = recent.emplace_back(StartedRound{round, {}});
  for (const Edge& edge : edges ? edges->in : setup_.topology->at(round, peer).in)
    now.neighbours.push_back({edge.peer, active_views_[peer].incarnations[edge.peer]});
  if (recent.size() <= std::max(setup_.max_open_rounds, setup_.max_lag + 1)) return;
  const StartedRound closed = std::move(recent.front());
  recent.erase(recent.begin());
  for (const Process& neighbour : closed.neighbours)
    if (is_intact(neighbour, this->now(peer)) && begun_[neighbour.peer] <= closed.round)
      violate("staleness", peer, round,
              fmt::format(
                  "started round {} although peer {}, its neighbour in round {}, has started only {} rounds",
                  round, neighbour.peer, closed.round, begun_[neighbour.peer]));
}

void Checkers::encoded(PeerId from, Round round, const Outgoing& what, std::span<const std::byte> bytes) {
  const std::uint64_t hash = XXH3_64bits(bytes.data(), bytes.size());
  for (const PeerId to : what.to) {
    const Key key{now(from), {to, active_views_[from].incarnations[to]}, round, what.phase};
    if (unwanted_.erase(key) == 0) payloads_[key].push_back(hash);
  }
}

void Checkers::skipped_payloads(PeerId to, Round round, std::size_t arrived, std::span<const Await> missing) {
  std::size_t alive = 0;
  for (const Await& await : missing) {
    const Process from{await.from, active_views_[to].incarnations[await.from]};
    if (!is_intact(from, now(to))) continue;
    ++alive;
    const Key key{from, now(to), round, await.phase};
    if (payloads_.erase(key) == 0) unwanted_.insert(key);
  }
  if (alive > setup_.backup_workers || (alive > 0 && arrived == 0))
    violate("backup", to, round,
            fmt::format("completed a phase with {} payloads and {} missing; at most {} may be missing",
                        arrived, alive, setup_.backup_workers));
}

void Checkers::delivered(PeerId to, const Arrival& arrival) {
  const Key key{{arrival.from, arrival.header.incarnation},
                now(to),
                arrival.header.round / setup_.fragments,
                arrival.header.phase};
  const std::uint64_t hash = XXH3_64bits(arrival.bytes.data(), arrival.bytes.size());
  const auto sent = payloads_.find(key);
  if (sent == payloads_.end()) {
    violate("once", to, key.round,
            fmt::format("received payload {} from peer {} (phase {}), which is a duplicate or was never sent",
                        arrival.header.sequence, arrival.from, key.phase));
    return;
  }
  auto& hashes = sent->second;
  const auto same = std::find(hashes.begin(), hashes.end(), hash);
  if (same == hashes.end())
    violate(
        "once", to, key.round,
        fmt::format("payload {} from peer {} is not what was sent", arrival.header.sequence, arrival.from));
  hashes.erase(same == hashes.end() ? hashes.begin() : same);
  if (hashes.empty()) payloads_.erase(sent);
}

void Checkers::corrected(PeerId peer, Round round, double a, std::span<const float> snapshot,
                         std::span<const float> add, std::optional<PeerId> partner, Phase hop) {
  progressed(peer);
  if (setup_.traits.exchanges == Exchanges::model && a == 1 && ledgers_[peer].kept) {
    Ledger& ledger = ledgers_[peer];
    for (std::size_t i = 0; i < add.size() && i < ledger.model.size(); ++i) ledger.model[i] += add[i];
    ledger.scale += norm(add);
  } else {
    ledgers_[peer].kept = false;
  }
  if (!setup_.keeps_mean || !is_alive(now(peer))) return;
  const View& view = active_views_[peer];
  if (setup_.traits.asynchronous) {
    const Process one = now(peer);
    if (!partner) return this->add(whole_, a, snapshot, add);
    const Process other{*partner, view.incarnations[*partner]};
    return this->add(pairs_[{std::min(one, other), std::max(one, other)}], a, snapshot, add);
  }
  Sum& sum = rounds_[{view.number, round, hop}];
  this->add(sum, a, snapshot, add);
  sum.members = view.incarnations;
  if (++sum.peers < view.members()) return;
  if (!cut_views_.contains(view.number)) check_sum(sum, 0, round);
  rounds_.erase({view.number, round, hop});
}

void Checkers::add(Sum& sum, double a, std::span<const float> snapshot, std::span<const float> add) const {
  sum.sum.resize(setup_.vector_size);
  for (std::size_t i = 0; i < add.size(); ++i) sum.sum[i] += add[i] + (a - 1) * snapshot[i];
  sum.scale += norm(snapshot) + norm(add);
}

void Checkers::check_sum(const Sum& sum, PeerId peer, Round round) {
  ++sums_checked_;
  const double moved = norm(std::span<const double>(sum.sum));
  if (!(moved <= kMeanTolerance * sum.scale))
    violate("mean", peer, round,
            fmt::format("the corrections sum to a vector of norm {:.3g} instead of 0 (scale {:.3g})", moved,
                        sum.scale));
}

void Checkers::own_replica(PeerId from, PeerId to, Round round, Phase phase, std::uint64_t hash) {
  replicas_[{now(from), {to, active_views_[from].incarnations[to]}, round, phase}] = hash;
}

void Checkers::their_replica(PeerId at, PeerId of, Round round, Phase phase, std::uint64_t hash) {
  const auto owner = replicas_.find({{of, active_views_[at].incarnations[of]}, now(at), round, phase});
  if (owner == replicas_.end()) return;  // the checker "once" reports this
  if (owner->second != hash) violate("replica", at, round, fmt::format("replica mismatch with peer {}", of));
  replicas_.erase(owner);
}

void Checkers::started(PeerId peer, std::span<const float> model) {
  ledgers_[peer].model.assign(model.begin(), model.end());
  ledgers_[peer].own = ledgers_[peer].model;
  ledgers_[peer].scale = norm(model);
  ledgers_[peer].kept = true;
}

void Checkers::mass_begins(PeerId peer, std::span<const float> model) {
  ledgers_[peer].own.assign(model.begin(), model.end());
}

void Checkers::entered(PeerId peer, const View& view) {
  active_views_[peer] = view;
  if (setup_.traits.asynchronous) return;
  const Round first = (view.first_round + setup_.fragments - 1 - setup_.fragment) / setup_.fragments;
  if (joining_[peer]) begun_[peer] = first;
  joining_[peer] = false;
  if (begun_[peer] != first)
    violate("view", peer, begun_[peer],
            fmt::format("entered view {} in round {}, but the view starts in round {}", view.number,
                        begun_[peer], first));
}

void Checkers::died(PeerId peer) {
  left(peer);
  const Process gone = now(peer);
  dead_.insert(gone);
  std::erase_if(rounds_, [&](const auto& round) { return round.second.members[peer] == gone.incarnation; });
}

void Checkers::returned(PeerId peer, Incarnation incarnation) {
  incarnations_[peer] = incarnation;
  left_[peer] = false;
  progress_[peer] = queue_.now();
  begun_[peer] = 0;
  recent_[peer].clear();
  joining_[peer] = true;
  ledgers_[peer] = {};
  newest_[peer] = active_views_[peer] = View{.incarnations = std::vector<Incarnation>(setup_.peers)};
}

void Checkers::installed(PeerId peer, const View& view) {
  for (const auto& [from, to] : view.broken) {
    if (!newest_[peer].reaches(from, to)) continue;
    broken_.insert(std::minmax({Process{from, view.incarnations[from]}, Process{to, view.incarnations[to]}}));
    for (auto number = active_views_[peer].number; number < view.number; ++number) cut_views_.insert(number);
  }
  newest_[peer] = view;
  if (!view.has(peer, incarnations_[peer]))
    violate("view", peer, begun_[peer], fmt::format("installed view {} without being a member", view.number));
  KnownView& known = views_[view.number];
  if (known.by.empty()) known.view = view;
  if (known.view != view) {
    // A view that only dead peers have installed does not count.
    const auto other =
        std::find_if(known.by.begin(), known.by.end(), [&](const Process& one) { return is_alive(one); });
    if (other != known.by.end())
      violate("view", peer, begun_[peer],
              fmt::format("installed a view {} that differs from that of peer {}", view.number, other->peer));
    known = {view, {}};
  }
  known.by.push_back(now(peer));
}

void Checkers::check_views() {
  std::optional<PeerId> first;
  for (PeerId peer = 0; peer < setup_.peers; ++peer) {
    if (!is_alive(now(peer))) continue;
    if (!first) first = peer;
    const View& view = newest_[peer];
    if (view != newest_[*first])
      violate("view", peer, begun_[peer],
              fmt::format("finished in view {}, but peer {} finished in view {}", view.number, *first,
                          newest_[*first].number));
    for (PeerId other = 0; other < setup_.peers; ++other)
      if (view.has(other) != is_alive(now(other)) ||
          (view.has(other) && view.incarnations[other] != incarnations_[other]))
        violate("view", peer, begun_[peer],
                fmt::format("finished in a view that {} peer {}", view.has(other) ? "still has" : "lacks",
                            other));
  }
}

void Checkers::stepped(PeerId peer, std::span<const float> before, std::span<const float> after) {
  progressed(peer);
  Ledger& ledger = ledgers_[peer];
  double moved = 0;
  for (std::size_t i = 0; i < before.size() && i < ledger.model.size(); ++i) {
    const double by = static_cast<double>(after[i]) - before[i];
    ledger.model[i] += by;
    ledger.own[i] += by;
    moved += by * by;
  }
  ledger.scale += std::sqrt(moved) + norm(after) * 0x1p-10;  // every addition rounds the model
}

void Checkers::progressed(PeerId peer) { progress_[peer] = queue_.now(); }
void Checkers::left(PeerId peer) { left_[peer] = true; }

void Checkers::check_progress() {
  if (setup_.progress_bound <= Duration{}) return;
  for (PeerId peer = 0; peer < setup_.peers; ++peer) {
    if (left_[peer] || queue_.now() - progress_[peer] <= setup_.progress_bound) continue;
    violate("progress", peer, begun_[peer],
            fmt::format("no step and no correction for {:.3g} s", seconds(queue_.now() - progress_[peer])));
    progress_[peer] = queue_.now();  // report at most once per progress_bound
  }
}

void Checkers::memory(PeerId peer, std::size_t bytes, std::size_t bound) {
  if (bytes > bound)
    violate("memory", peer, begun_[peer],
            fmt::format("registered {} bytes, exceeding the bound of {}", bytes, bound));
}

void Checkers::at_rest(PeerId peer, std::span<const float> model, const std::optional<Mass>& mass) {
  const Ledger& ledger = ledgers_[peer];
  if (mass) {
    if (!(mass->weight > 0))
      violate("mass", peer, begun_[peer], fmt::format("its push-sum weight is {}", mass->weight));
    ++mass_.peers;
    weight_ += mass->weight;
    mass_.sum.resize(model.size());
    mass_.scale += ledger.scale + norm(model);
    for (std::size_t i = 0; i < model.size(); ++i)
      mass_.sum[i] += static_cast<double>(mass->x[i]) + model[i] - mass->expected[i] - ledger.own[i];
  }
  if (!ledger.kept || setup_.traits.exchanges != Exchanges::model || ledger.model.size() != model.size())
    return;
  double gap = 0;
  for (std::size_t i = 0; i < model.size(); ++i)
    gap += (model[i] - ledger.model[i]) * (model[i] - ledger.model[i]);
  if (!(std::sqrt(gap) <= kLedgerTolerance * (ledger.scale + norm(model))))
    violate("ledger", peer, begun_[peer],
            fmt::format("the model differs by {:.3g} from the initial model plus its steps and corrections",
                        std::sqrt(gap)));
}

void Checkers::check_mass() {
  if (mass_.peers == 0) return;
  std::optional<PeerId> first;
  for (PeerId peer = 0; peer < setup_.peers; ++peer)
    if (is_alive(now(peer)) && !first) first = peer;
  const View& view = active_views_[*first];
  if (mass_.peers != view.members() || cut_views_.contains(view.number)) return;
  for (PeerId peer = 0; peer < setup_.peers; ++peer)
    if (view.has(peer) && (!is_alive({peer, view.incarnations[peer]}) || active_views_[peer] != view)) return;
  const auto members = static_cast<double>(view.members());
  if (!(std::abs(weight_ - members) <= 1e-9 * members))
    violate("mass", 0, begun_[0],
            fmt::format("the push-sum weights sum to {:.12g} with {} members", weight_, members));
  const double gap = norm(std::span<const double>(mass_.sum));
  if (!(gap <= kLedgerTolerance * mass_.scale))
    violate(
        "mass", 0, begun_[0],
        fmt::format("the push-sum numerators differ by {:.3g} from the initial models plus the local steps",
                    gap));
}

void Checkers::ended() {
  if (setup_.keeps_mean && !whole_.sum.empty()) check_sum(whole_, 0, 0);
  for (const auto& [ends, sum] : pairs_)
    if (is_intact(ends.first, ends.second)) check_sum(sum, ends.first.peer, 0);
  check_mass();
  check_views();
  for (const auto& [key, hashes] : payloads_)
    if (is_intact(key.from, key.to))
      violate("once", key.to.peer, key.round,
              fmt::format("a payload of peer {} (round {}, phase {}) was sent and never delivered",
                          key.from.peer, key.round, key.phase));
}

namespace {

class WatchedMixer final : public Mixer {
 public:
  WatchedMixer(std::unique_ptr<Mixer> inner, PeerId self, Checkers& checkers)
      : inner_(std::move(inner)),
        self_(self),
        checkers_(checkers),
        asynchronous_(inner_->traits().asynchronous) {}

  std::string_view name() const override { return inner_->name(); }
  MixerTraits traits() const override { return inner_->traits(); }
  std::size_t payload_capacity() const override { return inner_->payload_capacity(); }
  void start(std::span<const float> common) override {
    checkers_.started(self_, common);
    inner_->start(common);
  }
  void gradient(Stream& stream, const RoundInfo& info, std::span<float> gradient) override {
    inner_->gradient(stream, info, gradient);
  }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    // Engine::offer() makes a call without edges, with the number of the round that follows.
    const bool follows_offer = std::exchange(offered_, std::nullopt) == info.round;
    if (asynchronous_ && live_.empty() && info.edges->out.empty()) offered_ = info.round;
    if (info.first_hop == 0 && !follows_offer) checkers_.begun(self_, info.round, info.edges);
    hop_ = info.first_hop;
    if (!asynchronous_) snapshots_[info.round] = snapshot;
    if (info.lent_snapshot) snapshots_[info.round] = lent_ = std::vector(snapshot.begin(), snapshot.end());
    live_ = snapshot;
    Plan plan = inner_->begin(stream, info, snapshot);
    if (std::exchange(view_is_new_, false) && inner_->mass()) checkers_.mass_begins(self_, snapshot);
    if (!asynchronous_) awaits_[info.round] = plan.await;
    return plan;
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    auto encoded = inner_->encode(stream, info, what, out);
    if (!encoded) return encoded;
    checkers_.encoded(self_, info.round, what, out.first(encoded->used));
    partner_ = what.to.size() == 1 ? std::optional(what.to.front()) : std::nullopt;
    for (const PeerId to : what.to)
      if (const auto replica = inner_->replica(to, Replica::own); !replica.empty())
        checkers_.own_replica(self_, to, info.round, what.phase, hash(replica));
    return encoded;
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    take(info.round, arrivals);
    partner_ = arrivals.size() == 1 ? std::optional(arrivals.front().from) : std::nullopt;
    auto plan = inner_->arrived(stream, info, arrivals);
    for (const Arrival& arrival : arrivals)
      if (const auto replica = inner_->replica(arrival.from, Replica::theirs); !replica.empty())
        checkers_.their_replica(self_, arrival.from, arrival.header.round, arrival.header.phase,
                                hash(replica));
    if (!asynchronous_ && plan) awaits_[info.round] = plan->await;
    return plan;
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    const auto affine = inner_->result(stream, info, add);
    awaits_.erase(info.round);
    if (!affine) return affine;
    const auto found = snapshots_.find(info.round);
    checkers_.corrected(self_, info.round, affine->a, found == snapshots_.end() ? live_ : found->second, add,
                        partner_, info.first_hop);
    if (found != snapshots_.end()) snapshots_.erase(found);
    return affine;
  }

  Result<Plan> mix(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                   std::span<float> vector) override {
    take(info.round, arrivals);
    const std::span<const float> model = info.lent_in_place ? info.lent_snapshot->flat() : vector;
    const std::vector<float> before(model.begin(), model.end());
    auto plan = inner_->mix(stream, info, arrivals, vector);
    if (!plan) return plan;
    std::vector<float> correction(model.size());
    for (std::size_t i = 0; i < model.size(); ++i) correction[i] = model[i] - before[i];
    checkers_.corrected(self_, info.round, 1, before, correction,
                        arrivals.size() == 1 ? std::optional(arrivals.front().from) : std::nullopt, hop_++);
    snapshots_.erase(info.round);
    awaits_[info.round] = plan->await;
    if (plan->await.empty()) awaits_.erase(info.round);
    return plan;
  }

  void view(const View& view, const Topology& graph, std::span<const PeerId> changed) override {
    checkers_.entered(self_, view);
    view_is_new_ = true;
    inner_->view(view, graph, changed);
  }

  std::span<const float> replica(PeerId peer, Replica which) const override {
    return inner_->replica(peer, which);
  }
  std::optional<Mass> mass() const override { return inner_->mass(); }
  void save(const StateWriter& writer) const override { inner_->save(writer); }
  Result<> load(const StateReader& reader) override { return inner_->load(reader); }

 private:
  static std::uint64_t hash(std::span<const float> replica) {
    return XXH3_64bits(replica.data(), replica.size_bytes());
  }

  void take(Round round, std::span<const Arrival> arrivals) {
    for (const Arrival& arrival : arrivals) checkers_.delivered(self_, arrival);
    if (asynchronous_) return;
    std::vector<Await> missing = std::exchange(awaits_[round], {});
    std::erase_if(missing, [&](const Await& await) {
      return std::ranges::any_of(arrivals, [&](const Arrival& one) { return one.from == await.from; });
    });
    if (!missing.empty()) checkers_.skipped_payloads(self_, round, arrivals.size(), missing);
  }

  std::unique_ptr<Mixer> inner_;
  PeerId self_;
  Checkers& checkers_;
  bool asynchronous_;
  std::map<Round, std::span<const float>> snapshots_;  // one per open round
  std::map<Round, std::vector<Await>> awaits_;         // expected in the current phase
  std::vector<float> lent_;                            // a copy of a snapshot that the mixer overwrites
  std::span<const float> live_;
  std::optional<PeerId> partner_;  // peer of the latest payload
  std::optional<Round> offered_;
  Phase hop_ = 0;  // of the next mix()
  bool view_is_new_ = false;
};

class WatchedOptimizer final : public Optimizer {
 public:
  WatchedOptimizer(std::unique_ptr<Optimizer> inner, PeerId self, std::vector<WatchedChunk> chunks)
      : inner_(std::move(inner)), self_(self), chunks_(std::move(chunks)) {}

  void begin(double learning_rate) override { inner_->begin(learning_rate); }
  void set_lr_scale(double scale, double beta2) override { inner_->set_lr_scale(scale, beta2); }
  std::vector<std::span<float>> moments() override { return inner_->moments(); }

  void apply(Stream& stream, std::size_t offset, std::span<const float> gradient,
             std::span<float> model) override {
    before_.assign(model.begin(), model.end());
    inner_->apply(stream, offset, gradient, model);
    for (const WatchedChunk& chunk : chunks_) {
      if (chunk.offset + chunk.count <= offset || chunk.offset >= offset + model.size()) continue;
      GOSSAMER_CHECK(chunk.offset >= offset && chunk.offset + chunk.count <= offset + model.size(),
                     "an optimizer update must cover whole buckets");
      const std::size_t at = chunk.offset - offset;
      chunk.checkers->stepped(self_, std::span(before_).subspan(at, chunk.count),
                              model.subspan(at, chunk.count));
    }
  }
  void save(const StateWriter& writer, bool with_moments) const override {
    inner_->save(writer, with_moments);
  }
  Result<> load(const StateReader& reader, bool with_moments) override {
    return inner_->load(reader, with_moments);
  }

 private:
  std::unique_ptr<Optimizer> inner_;
  PeerId self_;
  std::vector<WatchedChunk> chunks_;
  std::vector<float> before_;
};

}  // namespace

std::unique_ptr<Mixer> watch(std::unique_ptr<Mixer> mixer, PeerId self, Checkers& checkers) {
  return std::make_unique<WatchedMixer>(std::move(mixer), self, checkers);
}

std::unique_ptr<Optimizer> watch(std::unique_ptr<Optimizer> optimizer, PeerId self,
                                 std::vector<WatchedChunk> chunks) {
  return std::make_unique<WatchedOptimizer>(std::move(optimizer), self, std::move(chunks));
}

}  // namespace gossamer::sim
