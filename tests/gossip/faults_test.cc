// No fault changes the model: for every elastic algorithm of the registry, equal models stay equal and close
// models stay close through crashes, departures, broken links and rejoins.
//
// Some codecs move even equal models, so each run is compared with the same run without faults.
#include <fmt/format.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstring>
#include <functional>
#include <map>
#include <set>

#include "base/random.h"
#include "gossip/algorithms.h"
#include "gossip/chunked_mixer.h"
#include "gossip/engine.h"
#include "kernels/quantizer.h"
#include "kernels/vector.h"
#include "tests/transports/channel_fixture.h"
#include "topologies/topology_spec.h"

namespace gossamer::faults_test {
namespace {

using testing::ChannelWorld;
using testing::HookedFabric;
using testing::Node;

constexpr std::size_t kChunks = 3, kSide = 16, kDimension = kChunks * kSide * kSide;
constexpr std::uint32_t kWindow = 2;  // fewer than kChunks, so that a fault can split a model
constexpr std::uint32_t kHops = 3;

// How the rounds overlap with training.
struct Mode {
  std::string_view name;
  bool blocking = false;
  std::uint32_t hops = 1, blocking_hops = 0;
  std::size_t open_rounds = 1;
};

constexpr Mode kModes[] = {{.name = "blocking", .blocking = true},
                           {.name = "delayed"},
                           {.name = "blocking hops", .blocking = true, .hops = kHops},
                           {.name = "delayed hops", .hops = kHops},
                           {.name = "blocking and delayed hops", .hops = kHops, .blocking_hops = 1},
                           {.name = "stale", .open_rounds = 2}};

// Static undirected graphs, matchings, static and time-varying directed graphs, and random ones.
constexpr std::string_view kFamilies[] = {"ring",
                                          "complete",
                                          "star",
                                          "one-peer-hypercube",
                                          "static-exponential",
                                          "one-peer-exponential",
                                          "random-matching",
                                          "epidemic"};

// A preset, or a variation of one.
struct Variant {
  std::string name;
  Preset preset;
  AlgorithmSettings options = {};
};

struct Case {
  const Algorithm* algorithm = nullptr;
  Variant variant;
  std::string_view family;
  Mode mode;

  std::size_t peers() const { return family == "one-peer-hypercube" ? 4 : 5; }
  std::string name() const {
    return fmt::format("{} ({}) on {}, {}", algorithm->name, variant.name, family, mode.name);
  }
};

// The mixers of one case.
class Mixers {
 public:
  explicit Mixers(const Case& of)
      : case_(of),
        topology_(make_topology(family_spec(std::string(of.family), of.peers())).value()),
        compressor_(make_compressor(of.variant.preset.compression).value()) {
    for (std::size_t i = 0; i < kChunks; ++i) layout_.add(fmt::format("matrix {}", i), {kSide, kSide});
  }

  const Topology& topology() const { return *topology_; }

  Result<std::unique_ptr<Mixer>> make(PeerId self) const {
    MixerSetup setup{.self = self,
                     .peers = case_.peers(),
                     .topology = topology_.get(),
                     .compressor = compressor_.get(),
                     .options = case_.variant.options,
                     .elastic = true,
                     .max_open_rounds = case_.mode.open_rounds,
                     .compression = case_.variant.preset.compression,
                     .outer = case_.variant.preset.outer,
                     .trainer_waits = case_.mode.blocking};
    if (case_.algorithm->find_option("hops")) setup.options["hops"] = static_cast<double>(case_.mode.hops);
    const std::size_t size = case_.algorithm->needs_full_vector ? kDimension : kDimension / kChunks;
    std::vector<Bucket> chunks;
    for (std::size_t at = 0; at < kDimension; at += size) chunks.push_back({at, layout_.slice(at, size)});
    return make_chunked_mixer(std::move(chunks), [&](const Bucket& chunk) {
      setup.layout = &chunk.layout;
      return make_mixer(case_.algorithm->name, setup);
    });
  }

  bool is_supported() const {
    for (PeerId peer = 0; peer < case_.peers(); ++peer)
      if (!make(peer)) return false;
    return true;
  }

 private:
  Case case_;
  std::unique_ptr<Topology> topology_;
  std::unique_ptr<Compressor> compressor_;
  Layout layout_;
};

// Weights of size 1 that every codec has to round. They are far from the boundaries between two 16-bit
// values, at which the last bit of a sum would decide the result.
std::vector<float> random_weights(std::uint64_t seed) {
  Random random(seed, Purpose::test, 0);
  std::vector<float> weights(kDimension);
  for (float& weight : weights) {
    const auto bits = std::bit_cast<std::uint32_t>(static_cast<float>(random.normal()));
    weight = std::bit_cast<float>((bits & 0xffff0000) | 0x4800);  // a quarter of a step in bf16 and in fp16
  }
  return weights;
}

// Real engines and transports on one thread. In each turn, a random peer steps its engine once and opens its
// next round if it can. The cluster plays the part of the membership protocol.
class Cluster {
 public:
  // Each local step changes the weights by about `noise`.
  Cluster(const Case& of, double noise, std::uint64_t seed)
      : case_(of), mixers_(of), noise_(noise), random_(seed, Purpose::test, 1), peers_(of.peers()) {
    for (PeerId id = 0; id < peers_.size(); ++id) start_process(id, origin_).engine->start(origin_);
    for (PeerId id = 0; id < peers_.size(); ++id) introduce_members(id);
  }

  // The largest root mean square distance that a model has had from the origin.
  double deviation() const { return deviation_; }
  // Whether a fault has hit a round that was exchanging payloads with the lost peer.
  bool has_cut_a_round() const { return has_cut_a_round_; }

  void run_turns(std::size_t count) {
    for (; count > 0; --count) turn();
  }

  // Asynchronous peers do not share rounds, so each completes `count` of its own.
  void run_rounds(Round count) {
    std::map<const Engine*, Round> ends;
    for (const auto& peer : peers_)
      if (peer)
        ends[peer->engine.get()] =
            count + (case_.algorithm->asynchronous ? peer->engine->next_round() : latest_round());
    run_until("a round", [&] {
      return std::ranges::all_of(ends, [](const auto& end) { return end.first->next_round() >= end.second; });
    });
  }

  // Moves all models far from where they were, lets them settle, and makes their mean the new origin.
  void travel() {
    const std::vector<float> step = random_weights(random_.below(1000));
    for (const auto& peer : peers_) peer->common_step = step;
    // Signs need hundreds of rounds for a single weight that has been left behind.
    run_rounds(case_.algorithm->name == "one-bit-gossip" ? 600 : 60);
    std::vector<double> sum(kDimension);
    for (const auto& peer : peers_)
      for (std::size_t i = 0; i < kDimension; ++i) sum[i] += peer->published[i];
    for (std::size_t i = 0; i < kDimension; ++i)
      origin_[i] = static_cast<float>(sum[i] / static_cast<double>(peers_.size()));
    deviation_ = 0;
  }

  void crash(PeerId id) {
    peers_[id].reset();
    View next = view_;
    next.incarnations[id] = 0;
    next.broken.clear();
    cut_ = {};
    change_view(std::move(next));
  }

  // The peer completes its open rounds, but opens no further one.
  void depart(PeerId id) {
    peers_[id]->departs = true;
    const Engine& engine = *peers_[id]->engine;
    run_until("a departure", [&] { return engine.open_rounds() == 0 && engine.drained(); });
    crash(id);
  }

  // As in a real run, `id` leaves if the algorithm cannot avoid the link.
  void break_link(PeerId id, PeerId other) {
    cut_ = {id, other};
    View next = view_;
    next.broken = {{id, other}};
    change_view(std::move(next));
    if (peers_[id]->engine->routable()) return;
    run_turns(peers_.size());
    crash(id);
  }

  // Restores the link of `id`, or restarts it with the model of rank 0.
  void recover(PeerId id) {
    View next = view_;
    next.broken.clear();
    cut_ = {};
    if (peers_[id]) return change_view(std::move(next));
    next.incarnations[id] = ++restarts_ + 1;
    const std::vector<float> model = peers_[0]->published;
    change_view(std::move(next));
    start_process(id, model).engine->enter(view_, view_.first_round);
    for (PeerId member = 0; member < peers_.size(); ++member) introduce_members(member);
  }

 private:
  struct Peer {
    Stream stream;
    std::vector<Notification> withheld;  // from the other end of a broken link
    Node node;
    std::unique_ptr<Mixer> mixer;
    std::vector<float> model;
    std::vector<float> published;    // the model at the start of the latest round
    std::vector<float> common_step;  // added to the next local step
    std::unique_ptr<Engine> engine;
    bool departs = false;
  };

  Peer& start_process(PeerId id, const std::vector<float>& model) {
    Peer& peer = *(peers_[id] = std::make_unique<Peer>());
    peer.model = peer.published = model;
    peer.mixer = mixers_.make(id).value();
    const auto with_breakable_links = [&](std::unique_ptr<Fabric> inner) {
      auto fabric = std::make_unique<HookedFabric>(std::move(inner));
      fabric->after_poll = [this, id, &peer](FabricEvents* events) {
        filter(id, peer.withheld, events->notifications);
      };
      return fabric;
    };
    peer.node = world_.make({.self = id,
                             .peers = peers_.size(),
                             .incarnation = view_.incarnations[id],
                             .run = 7,
                             .payload_size_max = peer.mixer->payload_capacity(),
                             .window = kWindow,
                             .resend_after = std::chrono::milliseconds(2)},
                            with_breakable_links);
    peer.engine = std::make_unique<Engine>(EngineSetup{.self = id,
                                                       .peers = peers_.size(),
                                                       .vector_size = kDimension,
                                                       .max_open_rounds = case_.mode.open_rounds,
                                                       .trainer_waits = case_.mode.blocking,
                                                       .blocking_hops = case_.mode.blocking_hops,
                                                       .max_active_chunks = kWindow,
                                                       .elastic = true},
                                           world_.clock, mixers_.topology(), *peer.mixer,
                                           *peer.node.transport, peer.stream);
    return peer;
  }

  void introduce_members(PeerId id) {
    if (!peers_[id]) return;
    for (PeerId other = 0; other < peers_.size(); ++other)
      if (other != id && peers_[other])
        ChannelWorld::introduce(peers_[id]->node, peers_[other]->node, view_.incarnations[other]);
  }

  // What is sent over a broken link arrives after the link has been restored.
  void filter(PeerId id, std::vector<Notification>& withheld,
              std::vector<Notification>& notifications) const {
    constexpr std::size_t kSenderOffset = 8;  // see gossip/PROTOCOL.md
    std::vector<Notification> all = std::exchange(withheld, {});
    all.insert(all.end(), notifications.begin(), notifications.end());
    notifications.clear();
    for (const Notification& notification : all) {
      PeerId sender = 0;
      std::memcpy(&sender, notification.data.data() + kSenderOffset, sizeof sender);
      const bool is_cut = cut_.contains(id) && cut_.contains(sender);
      (is_cut ? withheld : notifications).push_back(notification);
    }
  }

  // The members promise to open no further round, and then learn of the view at different times.
  void change_view(View next) {
    run_turns(random_.below(2 * peers_.size()));
    const bool admits = next.members() > view_.members();
    ++next.number;
    next.first_round = case_.algorithm->asynchronous ? 0 : std::max(view_.first_round, latest_round());
    view_ = std::move(next);
    for (const auto& peer : peers_)
      if (peer) peer->engine->hold(true);
    for (const auto& peer : peers_) {
      if (!peer) continue;
      peer->engine->install(view_);
      has_cut_a_round_ |= peer->engine->stats().cut_short > 0;
      peer->engine->hold(false);
      if (!admits) run_turns(random_.below(peers_.size()));  // otherwise it first needs the new address
    }
  }

  Round latest_round() const {
    Round latest = 0;
    for (const auto& peer : peers_)
      if (peer) latest = std::max(latest, peer->engine->next_round());
    return latest;
  }

  void run_until(std::string_view goal, const std::function<bool()>& is_done) {
    for (int turns = 0; !failed_ && !is_done(); ++turns) {
      if (turns == 100'000) return report(fmt::format("{} does not complete", goal));
      turn();
    }
  }

  void report(const std::string& error) {
    ADD_FAILURE() << "in view " << view_.number << ": " << error;
    failed_ = true;
  }

  void turn() {
    const std::size_t id = random_.below(peers_.size());
    if (failed_ || !peers_[id]) return;
    Peer& peer = *peers_[id];
    Engine& engine = *peer.engine;
    world_.clock.advance(std::chrono::microseconds(100));
    if (const auto stepped = engine.step(); !stepped)
      return report(fmt::format("peer {}: {}", id, stepped.error().message));
    if (peer.departs || !engine.can_publish()) return;
    engine.apply(peer.model);
    train(peer);
    engine.publish(peer.model, noise_);
  }

  void train(Peer& peer) {
    if (noise_ > 0) {
      std::vector<float> gradient(kDimension);
      for (float& value : gradient) value = static_cast<float>(2 * random_.uniform() - 1);
      peer.engine->gradient(gradient, noise_);
      axpy(static_cast<float>(-noise_), gradient, peer.model);
    }
    if (!peer.common_step.empty()) axpy(0.1f, std::exchange(peer.common_step, {}), peer.model);
    peer.published = peer.model;
    const double distance = std::sqrt(squared_distance(peer.model, origin_) / kDimension);
    if (!std::isfinite(distance)) return report("a model is not finite");
    deviation_ = std::max(deviation_, distance);
  }

  const Case& case_;
  Mixers mixers_;
  const double noise_;
  Random random_;
  ChannelWorld world_;
  std::set<PeerId> cut_;                      // the ends of the broken link
  std::vector<std::unique_ptr<Peer>> peers_;  // null while a rank is absent
  View view_ = View::first(peers_.size());
  Incarnation restarts_ = 0;
  std::vector<float> origin_ = random_weights(1);
  double deviation_ = 0;
  bool has_cut_a_round_ = false;
  bool failed_ = false;
};

enum class Fault { crash, departure, broken_link };

// What happens in a run.
struct Script {
  std::size_t turns = 0;  // between an event and the next one, in addition to whole rounds
  bool has_faults = true;
};

// One fault and the recovery from it. On most graphs the victims are neighbours, so that a fault can hit the
// new edges of the previous recovery. Rank 0, the centre of a star, never leaves.
void disturb(Cluster& cluster, Fault fault, Script script) {
  const PeerId victim = fault == Fault::crash ? 2 : 1;
  cluster.run_turns(script.turns);
  if (script.has_faults) {
    switch (fault) {
      case Fault::crash: cluster.crash(victim); break;
      case Fault::departure: cluster.depart(victim); break;
      case Fault::broken_link: cluster.break_link(victim, 0); break;
    }
  }
  cluster.run_rounds(3);
  cluster.run_turns(script.turns);
  if (script.has_faults) cluster.recover(victim);
}

void run_all_faults(Cluster& cluster, Script script) {
  std::array faults{Fault::crash, Fault::departure, Fault::broken_link};
  Random(script.turns, Purpose::test).shuffle(faults);
  cluster.run_rounds(1);
  for (const Fault fault : faults) disturb(cluster, fault, script);
  cluster.run_rounds(3);
}

// The second crash brings back the edges that replaced the victim's, long after their last use.
void run_all_faults_after_travel(Cluster& cluster, Script script) {
  disturb(cluster, Fault::crash, script);
  cluster.travel();
  run_all_faults(cluster, script);
}

struct Scenario {
  std::string_view name;
  double noise = 0;
  void (*run)(Cluster&, Script) = nullptr;
};

constexpr Scenario kEqualModels{"equal models", 0, run_all_faults};
constexpr Scenario kCloseModels{"close models", 2e-5, run_all_faults};
constexpr Scenario kTravelledModels{"close models far from the initial one", 2e-5,
                                    run_all_faults_after_travel};

// Push-sum with overlapping rounds cannot restore its weight w after a lost edge, and dividing by w moves the
// model by (1 - w) / w times the codec's rounding error (sgp.cc). This allows for a w of 1 / peers.
double push_sum_error(const Case& of) {
  const CodecId codec = of.variant.preset.compression.codec;
  if (of.algorithm->weights != Weights::columns || of.mode.open_rounds == 1 || codec == CodecId::none)
    return 0;
  const double rounding_error = codec == CodecId::bf16 ? 0x1p-9 : 0x1p-12;  // see random_weights()
  return static_cast<double>(of.peers() - 1) * rounding_error;
}

// Expects that faults do not move the models much further than the algorithm does by itself. Returns whether
// a fault hit an open round.
bool check(const Case& of, const Scenario& scenario, std::size_t turns) {
  constexpr double kRoundingError = 1e-6;  // of fp32 sums of weights of size 1
  constexpr double kFactor = 4;            // peers mix more slowly during a fault
  // The references of edges are in 16-bit fixed point. Models round alike only if they are exactly equal.
  constexpr double kFixedPointError = 0x1p-15;
  // Moniqua's deviation comes from the few weights that two peers round differently, so it varies fourfold
  // between seeds, with or without faults.
  const std::uint64_t reference_runs = of.algorithm->name == "moniqua" ? 2 : 1;
  SCOPED_TRACE(fmt::format("{}: {}, {} turns between events", of.name(), scenario.name, turns));
  Cluster disturbed(of, scenario.noise, turns);
  scenario.run(disturbed, {.turns = turns});
  double limit = kRoundingError;
  for (std::uint64_t i = 0; i < reference_runs && disturbed.deviation() > limit; ++i) {
    Cluster undisturbed(of, scenario.noise, turns + i);
    scenario.run(undisturbed, {.turns = turns, .has_faults = false});
    const double floor = undisturbed.deviation() > kRoundingError ? kFixedPointError : kRoundingError;
    limit = std::max(limit, kFactor * undisturbed.deviation() + floor + push_sum_error(of));
  }
  EXPECT_LE(disturbed.deviation(), limit);
  return disturbed.has_cut_a_round();
}

std::vector<Variant> presets(const Algorithm& algorithm) {
  std::vector<Variant> variants{{"published", algorithm.preset}};
  if (algorithm.tuned) variants.push_back({"tuned", *algorithm.tuned});
  return variants;
}

// The published preset with each codec, and with each choice of each option.
std::vector<Variant> variations(const Algorithm& algorithm) {
  std::vector<Variant> variants;
  for (std::uint16_t number = 1; codec_name(CodecId{number}) != "unknown"; ++number) {
    Variant& variant =
        variants.emplace_back(Variant{std::string(codec_name(CodecId{number})), algorithm.preset});
    variant.preset.compression = {.codec = CodecId{number}, .ratio = 0.25};
  }
  for (const AlgorithmOption& option : algorithm.options)
    for (const std::string_view choice : option.choices)
      if (choice != option.choices.front())
        variants.push_back({fmt::format("{}: {}", option.name, choice),
                            algorithm.preset,
                            {{std::string(option.name), std::string(choice)}}});
  return variants;
}

// All combinations of a variant, a graph and a mode that make_mixer() accepts.
std::vector<Case> cases(const Algorithm& algorithm, const std::vector<Variant>& variants) {
  std::vector<Case> all;
  for (const Variant& variant : variants) {
    std::set<std::string_view> families(std::begin(kFamilies), std::end(kFamilies));
    if (!variant.preset.family.empty()) families.insert(variant.preset.family);
    for (const std::string_view family : families)
      for (const Mode& mode : kModes) {
        if (mode.hops > 1 && !algorithm.find_option("hops")) continue;
        if (Case one{&algorithm, variant, family, mode}; Mixers(one).is_supported())
          all.push_back(std::move(one));
      }
  }
  return all;
}

// More than the turns of a round that copies no whole replica.
constexpr std::size_t kTurnsPerRound = 60;

// Returns a random case from each run of consecutive ones that are `alike`.
std::vector<Case> sample(const std::vector<Case>& all, bool (*alike)(const Case&, const Case&)) {
  Random random(all.size(), Purpose::test, 2);
  std::vector<Case> chosen;
  for (std::size_t first = 0, end = 0; first < all.size(); first = end) {
    while (end < all.size() && alike(all[first], all[end])) ++end;
    chosen.push_back(all[first + random.below(end - first)]);
  }
  return chosen;
}

bool same_variant(const Case& a, const Case& b) { return a.variant.name == b.variant.name; }
bool same_graph(const Case& a, const Case& b) { return same_variant(a, b) && a.family == b.family; }

// Checks each case at a random point of the round.
void check_cases(const std::vector<Case>& all, const Scenario& scenario) {
  ASSERT_FALSE(all.empty()) << "no combination is supported";
  Random random(all.size(), Purpose::test, 3);
  for (const Case& one : all) check(one, scenario, random.below(kTurnsPerRound));
}

std::vector<Algorithm> elastic_algorithms() {
  std::vector<Algorithm> elastic;
  std::ranges::copy_if(algorithms(), std::back_inserter(elastic), &Algorithm::elastic);
  return elastic;
}

std::string test_name(const ::testing::TestParamInfo<Algorithm>& info) {
  std::string name(info.param.name);
  std::ranges::replace(name, '-', '_');
  return name;
}

class Faults : public ::testing::TestWithParam<Algorithm> {};
INSTANTIATE_TEST_SUITE_P(Elastic, Faults, ::testing::ValuesIn(elastic_algorithms()), test_name);

TEST_P(Faults, EqualModelsStayEqual) {
  check_cases(sample(cases(GetParam(), presets(GetParam())), same_graph), kEqualModels);
}

TEST_P(Faults, EqualModelsStayEqualWithEveryCodec) {
  check_cases(sample(cases(GetParam(), variations(GetParam())), same_variant), kEqualModels);
}

TEST_P(Faults, CloseModelsStayClose) {
  check_cases(sample(cases(GetParam(), presets(GetParam())), same_variant), kTravelledModels);
}

class LongFaults : public ::testing::TestWithParam<Algorithm> {};
INSTANTIATE_TEST_SUITE_P(Elastic, LongFaults, ::testing::ValuesIn(elastic_algorithms()), test_name);

TEST_P(LongFaults, EveryPreset) {
  const std::vector<Case> all = cases(GetParam(), presets(GetParam()));
  check_cases(all, kEqualModels);
  check_cases(all, kCloseModels);
  check_cases(sample(all, same_graph), kTravelledModels);
}

TEST_P(LongFaults, EveryCodec) {
  const std::vector<Case> all = cases(GetParam(), variations(GetParam()));
  check_cases(all, kEqualModels);
  check_cases(sample(all, same_graph), kCloseModels);
}

TEST_P(LongFaults, EveryPointOfARound) {
  const std::vector<Case> all = cases(GetParam(), presets(GetParam()));
  ASSERT_FALSE(all.empty());
  bool has_cut_a_round = false;
  for (const Case& one : sample(all, same_variant))
    for (std::size_t turns = 0; turns < kTurnsPerRound; ++turns)
      has_cut_a_round |= check(one, kEqualModels, turns);
  EXPECT_TRUE(has_cut_a_round);
}

}  // namespace
}  // namespace gossamer::faults_test
