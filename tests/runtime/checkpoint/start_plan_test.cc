// Plans the start of generated jobs, whose disks have lost files and whose peers die between their answers.
#include "runtime/checkpoint/start_plan.h"

#include <gmock/gmock.h>

#include <algorithm>
#include <utility>

#include "base/random.h"

namespace gossamer::start_plan_test {
namespace {

constexpr std::uint64_t kCases = 400;

struct Disk {
  Inventory inventory;
  std::set<std::pair<std::uint64_t, PeerId>> files;  // the step and the peer of those that are intact
};

struct Job {
  StartRequest request;
  std::vector<Disk> disks;       // by rank
  std::map<PeerId, int> deaths;  // the number of answers that a rank gives

  bool has(PeerId rank, const SavedReplica& replica) const {
    return disks[rank].files.contains({replica.step, replica.peer});
  }
};

// The peers save each on their own, or else together.
void add_checkpoint(Job& job, std::uint64_t step, bool shares_disk, Random& random) {
  Manifest saved = job.request.job;
  saved.step = step;
  saved.sequence = saved.elastic ? 1 : step;
  if (saved.elastic || random() % 3 == 0) saved.independent_since = step - 1;
  for (PeerId peer = 0; peer < saved.peers; ++peer) saved.files.push_back({peer, 0, std::to_string(peer)});
  for (PeerId peer = 0; peer < saved.peers; ++peer) {
    if (random() % 4 == 0) continue;
    Disk& disk = job.disks[shares_disk ? 0 : peer];
    Manifest& own = disk.inventory.manifests.emplace_back(saved);
    if (own.independent_since) own.files = {saved.files[peer]};
    disk.inventory.saved_steps[saved.run] = step;
    if (random() % 8 != 0) disk.files.emplace(step, peer);
  }
}

Job generate(Random& random, const char* algorithm, bool elastic) {
  const std::uint32_t peers = 2 + random() % 4;
  const bool shares_disk = random() % 2 == 0;
  Job job{{.job = {.run = "a", .algorithm = algorithm, .peers = peers, .elastic = elastic}},
          std::vector<Disk>(peers, Disk{{.unfinished_run = "a"}})};
  for (const std::uint64_t step : {10, 20, 30}) add_checkpoint(job, step, shares_disk, random);
  for (PeerId peer = 0; peer < peers; ++peer)
    job.disks[shares_disk ? 0 : peer].inventory.members.add(peer, {});
  if (shares_disk) std::fill(job.disks.begin() + 1, job.disks.end(), job.disks[0]);
  return job;
}

void expect_verified(const ResumePlan& resume, const StartAnswers& answers) {
  const auto provides = [&](PeerId rank, const SavedReplica& replica) {
    return answers.at(rank).alive && answers.at(rank).inventory->intact.contains(replica.id);
  };
  for (const SavedReplica& replica : resume.averaged) EXPECT_TRUE(provides(replica.reader, replica));
  for (const auto& [rank, start] : resume.ranks)
    EXPECT_TRUE(provides(start.receives ? start.source.reader : rank, start.source));
}

// Answers until the plan is final. Every repetition must settle files that were open.
StartPlan settle(Job job) {
  StartAnswers answers;
  for (int round = 0; !testing::Test::HasFailure(); ++round) {
    for (PeerId rank = 0; rank < job.disks.size(); ++rank) {
      answers[rank].alive = !job.deaths.contains(rank) || round < job.deaths[rank];
      if (answers[rank].alive) answers[rank].inventory = job.disks[rank].inventory;
    }
    const StartPlan plan = plan_start(job.request, answers);
    if (plan.unverified.empty()) {
      if (plan.resume) expect_verified(*plan.resume, answers);
      return plan;
    }
    for (const auto& [rank, replicas] : plan.unverified) {
      EXPECT_TRUE(answers[rank].alive && !replicas.empty());
      Inventory& disk = job.disks[rank].inventory;
      for (const auto& [id, replica] : replicas)
        EXPECT_TRUE(job.has(rank, replica) ? disk.intact.emplace(id, replica.position).second
                                           : disk.unreadable.emplace(id, "").second);
    }
  }
  return {};
}

std::string describe(const StartPlan& plan) {
  if (plan.refusal) return plan.refusal->message;
  if (!plan.resume) return "step 0";
  std::string text = plan.resume->exact ? "exact" : "average";
  for (const SavedReplica& replica : plan.resume->averaged)
    text += fmt::format(" {}/{}", replica.step, replica.peer);
  for (const auto& [rank, start] : plan.resume->ranks)
    text += fmt::format(", step {} from {}/{}", start.step, start.source.step, start.source.peer);
  return text;
}

// The answers are keyed by rank, so their order shows only in who reports which manifest, and when.
TEST(CheckpointStart, PlanDoesNotDependOnTheOrderOfAnswers) {
  for (std::uint64_t seed = 0; seed < kCases; ++seed) {
    Random random(seed, Purpose::test);
    Job job = generate(random, seed % 2 == 0 ? "choco-sgd" : "ad-psgd", seed % 4 < 2);
    const std::string expected = describe(settle(job));
    std::vector<Manifest> all;
    for (Disk& disk : job.disks)
      for (const Manifest& saved : std::exchange(disk.inventory.manifests, {})) all.push_back(saved);
    std::shuffle(all.begin(), all.end(), random);
    for (const Manifest& saved : all)
      job.disks[random() % job.disks.size()].inventory.manifests.push_back(saved);
    ASSERT_EQ(describe(settle(job)), expected) << "seed " << seed;
  }
}

TEST(CheckpointStart, DeathNeverLeadsToOlderStateUnlessForced) {
  for (std::uint64_t seed = 0; seed < kCases; ++seed) {
    SCOPED_TRACE(seed);
    Random random(seed, Purpose::test);
    Job job = generate(random, seed % 2 == 0 ? "choco-sgd" : "ad-psgd", true);
    const StartPlan undisturbed = settle(job);
    if (!undisturbed.resume) continue;
    const auto victim = static_cast<PeerId>(random() % job.disks.size());
    job.deaths[victim] = static_cast<int>(random() % 3);
    const StartPlan plan = settle(job);
    if (!plan.refusal) {
      ASSERT_EQ(plan.resume.value().manifest.step, undisturbed.resume->manifest.step);
      continue;
    }
    const auto names_victim = testing::StartsWith(fmt::format("peer {} failed", victim));
    ASSERT_THAT(plan.refusal->message, names_victim);
    // Once the victim has answered, any other copy of the last step is enough.
    for (PeerId rank = 0; rank < job.disks.size(); ++rank)
      ASSERT_FALSE(job.deaths[victim] > 0 && rank != victim && job.disks[rank].files.contains({30, rank}));
    job.request.force_restart = true;
    ASSERT_THAT(settle(job).warnings, testing::Contains(names_victim));
  }
}

TEST(CheckpointStart, DeadPeerDoesNotAgreeThatTheRunHasFinished) {
  Job job{{.mode = StartMode::overwrites, .job = {.peers = 2, .elastic = true}},
          {{{.saved_steps = {{"a", 10}}}}, {{.unfinished_run = "a"}}}};
  EXPECT_FALSE(settle(job).discards);
  job.deaths[1] = 0;
  EXPECT_EQ(settle(job).refusal.value().code, Errc::peer_gone);
}

TEST(CheckpointStart, FormerMembersAreKnownByTheirDisks) {
  const auto restart = [](std::vector<PeerId> members, std::vector<std::vector<PeerId>> writers_by_rank) {
    Job job{{.job = {.peers = 4, .elastic = true}, .min_peers = 1}};
    for (const auto& writers : writers_by_rank) {
      MemberRecord& record = job.disks.emplace_back().inventory.members;
      for (const PeerId writer : writers) record.add(writer, {1, 1, members});
    }
    const StartPlan plan = settle(job);
    if (plan.refusal) return "refuses";
    return plan.warnings.empty() ? "starts" : "warns";
  };
  // Other ranks.
  EXPECT_STREQ(restart({1}, {{0}, {2}}), "refuses");
  EXPECT_STREQ(restart({0, 2}, {{0}, {2}}), "starts");
  EXPECT_STREQ(restart({0, 1}, {{2, 3}, {3, 2}}), "refuses");
  EXPECT_STREQ(restart({2, 3}, {{2, 3}, {3, 2}}), "starts");
  // A shared disk.
  EXPECT_STREQ(restart({0, 2}, {{0, 1, 2}, {0, 1, 2}}), "refuses");
  EXPECT_STREQ(restart({0, 1}, {{0, 1, 2}, {0, 1, 2}}), "starts");
  EXPECT_STREQ(restart({0, 1}, {{0}, {0}}), "starts");
  // A blank replacement.
  EXPECT_STREQ(restart({0, 1, 2}, {{0}, {}, {2}}), "warns");
  EXPECT_STREQ(restart({0, 1, 2}, {{0}, {2}, {}}), "warns");
  EXPECT_STREQ(restart({0, 1, 2}, {{0}, {}}), "refuses");
}

}  // namespace
}  // namespace gossamer::start_plan_test
