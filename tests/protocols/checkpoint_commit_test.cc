// Asynchronous peers save periodic checkpoints while some of them freeze between gathering and committing.
#include "runtime/checkpoint/coordinator.h"
#include "runtime/storage/order.h"
#include "tests/base/temp_dir.h"
#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::checkpoint_commit_test {
namespace {

constexpr Duration kInterval = milliseconds(1000), kStall = milliseconds(500);
// Covers two checkpoints that are given up in a row.
constexpr Duration kMostUnsaved = milliseconds(8000);
constexpr Duration kLongFreeze = milliseconds(11'000);

// The phases of a common checkpoint. After `submitted`, they count the step boundaries that have followed.
enum class Phase { gathered, writing, submitted, first_boundary, second_boundary, idle };

// The peers follow the step of the job, count their own steps at different speeds, or remain at one step.
enum class Steps { shared, own, constant };

struct Freeze {
  PeerId peer = 0;
  int checkpoint = 0;  // counts the gatherings of that peer
  Phase phase = Phase::gathered;
  Duration length{};
};

class Case {
 public:
  explicit Case(Choices& choose) : Case(choose, choose.between(2, 4)) {}
  Case(Choices& choose, std::size_t size)
      : peers(size), keep(choose.one_of({1u, 2u})), shares_disk(choose.one_in(2)) {
    for (int checkpoint = 1, count = choose.one_of({1, 2}); checkpoint <= count; ++checkpoint)
      freezes.push_back(
          {.peer = static_cast<PeerId>(choose.one_in(2) ? 0 : choose.between(1, peers - 1)),
           .checkpoint = checkpoint,
           .phase = static_cast<Phase>(choose.between(0, 4)),
           .length = choose.one_in(2) ? kLongFreeze : Duration(milliseconds(choose.between(1, 4000)))});
    setup_ = calm_setup(peers);
    setup_.seed = choose.between(1, 1'000'000);
    setup_.network.compute = {
        .kind = sim::Delay::Kind::uniform, .base = milliseconds(100), .spread = milliseconds(50)};
    setup_.network.control = sim::Delay{.kind = sim::Delay::Kind::uniform, .spread = milliseconds(60)};
    config_.algorithm = "ad-psgd";
    config_.synchronization.mode = Synchronization::async;
    config_.checkpoint.every = kInterval;
    config_.timeouts.stall = kStall;
  }

  // The peers train until all freezes are over, and they have committed a common checkpoint again.
  void run() {
    Cluster::run(setup_, [this](Cluster::Process& self) { return train(self); });
    EXPECT_TRUE(recovered_);
  }

  const std::size_t peers;
  const std::uint32_t keep;
  bool shares_disk;
  Steps steps = Steps::shared;
  std::vector<Freeze> freezes;
  std::vector<std::vector<std::string>> errors = std::vector<std::vector<std::string>>(peers);
  std::uint64_t warnings = 0;

 private:
  std::string root(PeerId peer) const { return directory_ / std::to_string(shares_disk ? 0 : peer); }
  std::uint64_t step_of(const Cluster::Process& self) const {
    if (steps == Steps::constant) return 1;
    const auto elapsed = static_cast<std::uint64_t>((self.now() - sim::EventQueue::kStart) / milliseconds(1));
    return steps == Steps::shared ? elapsed : elapsed >> (3 * self.rank());
  }

  Result<> train(Cluster::Process& self) {
    const PeerId rank = self.rank();
    const LocalGroup group;
    Log log = Log::silent();
    const std::atomic<bool> stop = false;
    SafepointDriver safepoints(config_, self.session().group(), self.clock(), stop);
    StopState stop_state(config_.timeouts.stop);
    CheckpointCoordinator coordinator(config_, self.session(), safepoints, stop_state, group, self.clock(),
                                      log);
    coordinator.make_synchronous();
    self.poll = [&] { return coordinator.poll(); };
    bool changed = false, shows_recovery = false;
    coordinator.on_complete([&](const CheckpointStatus& status) {
      changed = true;
      recovered_ |= shows_recovery && status.error.empty();
      if (!status.error.empty()) errors[rank].push_back(status.error);
    });

    int checkpoint = 0;
    Phase phase = Phase::idle;
    Time awake_since = self.now();
    const auto enter = [&](Phase next) {
      phase = next;
      for (const Freeze& freeze : freezes) {
        if (freeze.peer != rank || freeze.checkpoint != checkpoint || freeze.phase != phase) continue;
        self.freeze(freeze.length);
        awake_since = self.now();
      }
    };
    const auto capture = [&]() -> Result<> {
      ++checkpoint;
      enter(Phase::gathered);
      return {};
    };
    const auto save = [&](std::uint64_t step) -> Result<> {
      const bool common = coordinator.needs_cut();
      if (common) {
        const CheckpointCoordinator::Cut cut{[](Time) -> Result<bool> { return true; }, capture};
        GOSSAMER_TRY_ASSIGN(const bool complete, coordinator.try_cut(root(rank), step, cut));
        if (!complete) return {};
      }
      const Manifest manifest{
          .run = "a", .step = step, .algorithm = "ad-psgd", .peers = static_cast<std::uint32_t>(peers)};
      GOSSAMER_TRY(coordinator.save(root(rank), keep, manifest, [&](StateFileWriter& file) {
        const Time saved = self.now();
        if (common)
          enter(Phase::writing);
        else
          self.freeze(kInterval / 2);  // the others must leave the unfinished file alone
        return file.write({}, std::as_bytes(std::span(&saved.ns, 1)), nullptr);
      }));
      shows_recovery = common && checkpoint > freezes.back().checkpoint;
      if (common) enter(Phase::submitted);
      return {};
    };

    GOSSAMER_TRY(coordinator.start(step_of(self)));
    for (int left = 1000; left > 0 && !recovered_ && !testing::Test::HasFailure(); --left) {
      GOSSAMER_TRY(self.compute());
      const std::uint64_t step = step_of(self);
      GOSSAMER_TRY_ASSIGN(const bool due, coordinator.should_checkpoint(step));
      if (std::exchange(changed, false)) check_disks();
      const Duration unsaved = self.now() - std::max(awake_since, saved_[rank]);
      EXPECT_LT(seconds(unsaved), seconds(kMostUnsaved)) << "peer " << rank << " does not save";
      if (due)
        GOSSAMER_TRY(save(step));
      else if (phase == Phase::submitted || phase == Phase::first_boundary)
        enter(static_cast<Phase>(static_cast<int>(phase) + 1));
    }
    warnings += log.problems();
    GOSSAMER_TRY(coordinator.finish());
    return self.finish();
  }

  // A restart must find all files of the checkpoints that it uses, and never older ones than before.
  // Separate disks apply the retention policy at different times, so older checkpoints may be incomplete.
  void check_disks() {
    std::vector<Manifest> all;
    for (PeerId peer = 0; peer < (shares_disk ? 1 : peers); ++peer) {
      const CheckpointListing listing = list_checkpoints(root(peer));
      EXPECT_EQ(listing.errors, std::vector<std::string>());
      all.insert(all.end(), listing.manifests.begin(), listing.manifests.end());
    }
    const std::vector<Manifest> used = last_positions(order_checkpoints(all));
    for (const Manifest& manifest : shares_disk ? all : used)
      for (const CheckpointFile& entry : manifest.files) {
        const auto file = StateFile::open(root(entry.peer), manifest.step, entry);
        ASSERT_TRUE(file) << file.error().message;
      }
    for (PeerId peer = 0; peer < peers; ++peer) {
      const auto newest =
          std::ranges::find_if(used, [&](const Manifest& each) { return each.find(peer, 0); });
      Time saved{};
      if (newest != used.end())
        saved.ns = Reader(StateFile::open(root(peer), newest->step, *newest->find(peer, 0))->counters())
                       .get<std::int64_t>();
      EXPECT_GE(saved.ns, saved_[peer].ns) << "peer " << peer << " has lost work";
      saved_[peer] = saved;
    }
  }

  test::TempDir directory_;
  sim::SimulationSetup setup_;
  RunConfig config_;
  std::vector<Time> saved_ = std::vector<Time>(peers);  // when the files that a restart would use were begun
  bool recovered_ = false;
};

TEST(CheckpointCommit, OthersKeepSavingWhileAPeerIsFrozen) {
  for_each_case([](Choices& choose) {
    Case test(choose);
    test.steps = choose.one_of({Steps::shared, Steps::own});
    test.run();
  });
}

TEST(CheckpointCommit, LateMessagesDoNotAffectALaterCheckpointOfTheSameStep) {
  for_each_case([](Choices& choose) {
    Case test(choose);
    test.shares_disk = true;
    test.steps = Steps::constant;
    for (Freeze& freeze : test.freezes) freeze.length = milliseconds(choose.between(2400, 3600));
    test.run();
  });
}

TEST(CheckpointCommit, NamesTheMissingPeers) {
  for (const auto& [frozen, expected] : {std::pair<std::vector<PeerId>, std::string>{{0}, "peer 0 has not"},
                                         {{2}, "peer 2 has not"},
                                         {{2, 3}, "peers 2, 3 have not"}}) {
    Choices choose(1);
    Case test(choose, 4);
    test.freezes.clear();
    for (const PeerId peer : frozen) test.freezes.push_back({peer, 1, Phase::writing, kLongFreeze});
    test.run();
    ASSERT_EQ(test.errors[1].size(), 1u);
    EXPECT_TRUE(test.errors[1].front().starts_with(expected)) << test.errors[1].front();
    EXPECT_GT(test.warnings, 0u);
  }
}

}  // namespace
}  // namespace gossamer::protocol_test::checkpoint_commit_test
