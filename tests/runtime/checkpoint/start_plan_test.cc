// Plans the start of generated jobs, whose disks have lost files and whose peers die between their answers.
#include "runtime/checkpoint/start_plan.h"

#include <gmock/gmock.h>

#include <algorithm>
#include <numeric>
#include <utility>

#include "base/random.h"

namespace gossamer::start_plan_test {
namespace {

constexpr std::uint64_t kCases = 400;

struct Disk {
  Inventory inventory;
  std::set<std::pair<std::uint64_t, PeerId>> files;  // the step and the peer of those that are intact
  std::string read_error;                            // for all others; empty if they are absent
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
                                           : disk.unreadable.emplace(id, job.disks[rank].read_error).second);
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

TEST(CheckpointStart, WarnsIfARollbackIsInexactBecauseRanksHaveMoved) {
  std::vector<PeerId> former_ranks = {0, 1, 2};
  do {
    Job job{{.job = {.run = "b", .algorithm = "choco-sgd", .peers = 3}}, std::vector<Disk>(3)};
    job.request.mode = StartMode::reads;
    Manifest saved = job.request.job;
    saved.run = "a";
    saved.step = 40;
    for (PeerId peer = 0; peer < 3; ++peer) saved.files.push_back({peer, 0, std::to_string(peer)});
    for (PeerId rank = 0; rank < 3; ++rank) {
      job.disks[rank].inventory.manifests = {saved};
      job.disks[rank].inventory.saved_steps[saved.run] = saved.step;
      job.disks[rank].files.emplace(saved.step, former_ranks[rank]);
    }
    const StartPlan plan = settle(job);
    ASSERT_TRUE(plan.resume);
    EXPECT_EQ(plan.resume->exact, std::ranges::is_sorted(former_ranks));
    ASSERT_EQ(plan.warnings.size(), plan.resume->exact ? 0u : 1u);
    for (const std::string& warning : plan.warnings)
      EXPECT_NE(warning.find("give each host its former rank"), std::string::npos) << warning;
  } while (std::next_permutation(former_ranks.begin(), former_ranks.end()));
}

TEST(CheckpointStart, DeathNeverLeadsToOlderStateUnlessForced) {
  for (std::uint64_t seed = 0; seed < kCases; ++seed) {
    SCOPED_TRACE(seed);
    Random random(seed, Purpose::test);
    Job job = generate(random, seed % 2 == 0 ? "choco-sgd" : "ad-psgd", true);
    const StartPlan undisturbed = settle(job);
    if (!undisturbed.resume || undisturbed.refusal) continue;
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

// Returns the step of the last checkpoint that lists a file of `peer`.
std::uint64_t last_step_of(const Job& job, PeerId peer) {
  std::uint64_t step = 0;
  for (const Disk& disk : job.disks)
    for (const Manifest& saved : disk.inventory.manifests)
      if (saved.find(peer, 0)) step = std::max(step, saved.step);
  return step;
}

TEST(CheckpointStart, DamageNeverLeadsToOlderStateUnlessForced) {
  std::size_t refusals = 0;
  for (std::uint64_t seed = 0; seed < 3 * kCases; ++seed) {
    SCOPED_TRACE(seed);
    Random random(seed, Purpose::test);
    const char* const algorithms[] = {"choco-sgd", "ad-psgd", "all-reduce"};
    Job job = generate(random, algorithms[seed % 3], seed % 2 == 0);
    std::uint64_t committed = 0;
    for (Disk& disk : job.disks) {
      if (random() % 2 == 0) disk.read_error = "a file is damaged";
      if (random() % 8 == 0) {
        disk.inventory.error = "a manifest is damaged";
        disk.inventory.error_step = 10 * (1 + random() % 4);
      }
      committed = std::max({committed, disk.inventory.error_step, disk.inventory.saved_steps["a"]});
      std::erase_if(disk.inventory.saved_steps, [](const auto& entry) { return entry.second == 0; });
    }
    const StartPlan plan = settle(job);
    job.request.force_restart = true;
    const StartPlan forced = settle(job);
    if (!forced.resume) continue;
    ASSERT_FALSE(forced.refusal);
    ASSERT_EQ(plan.refusal.has_value(), forced.resume->manifest.step < committed) << describe(forced);
    if (!plan.refusal) {
      for (const auto& [rank, start] : plan.resume->ranks)
        ASSERT_EQ(start.source.step, last_step_of(job, start.source.peer)) << describe(plan);
      continue;
    }
    ++refusals;
    ASSERT_THAT(plan.refusal->message, testing::ContainsRegex("peer [0-9] has lost.*force_restart"));
  }
  EXPECT_GT(refusals, 0u);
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
    Job job{{.job = {.peers = 4, .elastic = true}, .min_peers = 2}};
    MemberList list{1, 1, members};
    for (const PeerId member : members) list.processes[member] = std::to_string(member);
    for (const auto& writers : writers_by_rank) {
      Inventory& disk = job.disks.emplace_back().inventory;
      for (const PeerId writer : writers) {
        disk.members.add(writer, list);
        disk.processes.push_back(std::to_string(writer));
      }
    }
    const StartPlan plan = settle(job);
    if (plan.refusal) return "refuses";
    return plan.warnings.empty() ? "starts" : "warns";
  };
  // Other ranks.
  EXPECT_STREQ(restart({1}, {{0}, {2}}), "refuses");
  EXPECT_STREQ(restart({0, 2}, {{0}, {2}}), "starts");
  EXPECT_STREQ(restart({0, 1}, {{2, 3}, {2, 3}}), "refuses");
  EXPECT_STREQ(restart({2, 3}, {{2, 3}, {2, 3}}), "starts");
  // A shared disk.
  EXPECT_STREQ(restart({0, 2, 3}, {{0, 1, 2, 3}, {0, 1, 2, 3}}), "refuses");
  EXPECT_STREQ(restart({0, 2}, {{0, 1, 2}, {0, 1, 2}}), "warns");
  EXPECT_STREQ(restart({0, 1}, {{0, 1, 2}, {0, 1, 2}}), "starts");
  // A blank replacement.
  EXPECT_STREQ(restart({0, 1, 2}, {{0}, {}, {2}}), "refuses");
  EXPECT_STREQ(restart({0, 1, 2}, {{0}, {2}, {}}), "refuses");
  EXPECT_STREQ(restart({0, 1, 2}, {{0}, {}}), "refuses");
}

TEST(CheckpointStart, MemberNeedsNoListOfItsOwnToBeRecognized) {
  Job job{{.job = {.peers = 2, .elastic = true}}, {2, Disk{{.processes = {"first", "second"}}}}};
  for (Disk& disk : job.disks) disk.inventory.members.add(0, {1, 1, {0, 1}, {{0, "first"}, {1, "second"}}});
  EXPECT_EQ(describe(settle(job)), "step 0");
}

TEST(CheckpointStart, DeathMattersOnlyIfAFormerDiskIsMissing) {
  for (const bool shares_disk : {false, true})
    for (PeerId victim = 0; victim < 4; ++victim) {
      // Three members have stopped, and the job resumes with a fourth peer.
      Job job{{.job = {.run = "a", .algorithm = "d-psgd", .peers = 4, .elastic = true}},
              std::vector<Disk>(4)};
      MemberList list{1, 1};
      list.processes = {{0, "0"}, {1, "1"}, {2, "2"}};
      for (PeerId member = 0; member < 3; ++member) {
        Disk& disk = job.disks[shares_disk ? 0 : member];
        Manifest& saved = disk.inventory.manifests.emplace_back(job.request.job);
        saved.step = 10;
        saved.independent_since = 9;
        saved.files = {{member, 0, std::to_string(member)}};
        disk.files.emplace(10, member);
        disk.inventory.saved_steps["a"] = 10;
        disk.inventory.unfinished_run = "a";
        disk.inventory.members.add(member, list);
        disk.inventory.processes.push_back(std::to_string(member));
      }
      if (shares_disk) std::fill(job.disks.begin() + 1, job.disks.end(), job.disks[0]);
      job.deaths[victim] = 0;
      const StartPlan plan = settle(job);
      SCOPED_TRACE(describe(plan));
      ASSERT_EQ(plan.refusal.has_value(), !shares_disk && victim < 3);
      EXPECT_TRUE(plan.refusal || plan.resume.value().manifest.step == 10);
    }
}

// A run in which blank hosts take over the ranks of others. Only some peers save its last step.
struct History {
  History(const Manifest& job, bool shares_disk, Random& random) : hosts(job.peers), disks(job.peers) {
    std::iota(hosts.begin(), hosts.end(), 0);
    if (shares_disk) std::ranges::fill(hosts, 0);
    MemberList list{1};
    for (PeerId rank = 0; rank < job.peers; ++rank) list.ranks.push_back(rank);
    for (std::uint64_t step = 10; step <= 40; step += 10) {
      const auto replaced = static_cast<PeerId>(random() % (2 * job.peers));
      if (replaced < job.peers && !shares_disk) {
        hosts[replaced] = disks.size();
        disks.emplace_back();
      }
      for (PeerId rank = 0; rank < job.peers; ++rank)
        if (step == 10 || rank == replaced) {
          std::vector<std::string>& names = disks[hosts[rank]].inventory.processes;
          names.push_back(list.processes[rank] = fmt::format("{}-{}", step, rank));
        }
      ++list.view;
      for (PeerId rank = 0; rank < job.peers && job.elastic; ++rank) {
        MemberRecord& record = disks[hosts[rank]].inventory.members;
        std::erase(record.writers, rank);
        record.add(rank, list);
      }
      save(job, step, random);
    }
  }

  void save(Manifest saved, std::uint64_t step, Random& random) {
    saved.step = step;
    saved.sequence = saved.elastic ? 1 : step;
    const bool may_skip = step == 40 && random() % 2 == 0;
    if (saved.elastic || may_skip) saved.independent_since = step - 1;
    for (PeerId peer = 0; peer < saved.peers; ++peer) saved.files.push_back({peer, 0, std::to_string(peer)});
    for (PeerId peer = 0; peer < saved.peers; ++peer) {
      if (may_skip && random() % 2 == 0) continue;
      Disk& disk = disks[hosts[peer]];
      Manifest& own = disk.inventory.manifests.emplace_back(saved);
      if (own.independent_since) own.files = {saved.files[peer]};
      disk.inventory.unfinished_run = saved.run;
      disk.inventory.saved_steps[saved.run] = step;
      disk.files.emplace(step, peer);
    }
  }

  std::vector<std::size_t> hosts;  // the index of each rank's disk at the end
  std::vector<Disk> disks;
};

std::uint64_t newest_step(const std::vector<Disk>& disks) {
  std::uint64_t newest = 0;
  for (const Disk& disk : disks)
    for (const auto& [step, peer] : disk.files) newest = std::max(newest, step);
  return newest;
}

// Launches the last hosts, of which some may be blank or replaced by earlier ones. Returns whether all are
// back.
bool launch(const History& history, Random& random, Job& job) {
  std::vector<std::size_t> hosts = history.hosts;
  for (std::size_t& host : hosts) {
    const std::size_t other = random() % (history.disks.size() + 1);
    if (random() % 3 == 0 && std::ranges::count(hosts, other) == 0) host = other;
  }
  if (random() % 2 == 0) std::shuffle(hosts.begin(), hosts.end(), random);
  for (const std::size_t host : hosts)
    job.disks.push_back(host < history.disks.size() ? history.disks[host] : Disk());
  return std::ranges::all_of(history.hosts,
                             [&](std::size_t host) { return std::ranges::count(hosts, host) > 0; });
}

TEST(CheckpointStart, ResumesFromTheNewestCheckpointOrNamesAMissingDisk) {
  std::size_t refusals = 0;
  for (std::uint64_t seed = 0; seed < 5 * kCases; ++seed) {
    SCOPED_TRACE(seed);
    Random random(seed, Purpose::test);
    const char* const algorithms[] = {"choco-sgd", "ad-psgd", "all-reduce"};
    const bool elastic = seed % 2 == 0;
    const std::uint32_t peers = 2 + random() % 4;
    Job job{{.job = {.run = "a", .algorithm = algorithms[seed % 3], .peers = peers, .elastic = elastic}}};
    const History history(job.request.job, random() % 4 == 0, random);
    const bool has_all_disks = launch(history, random, job);
    StartPlan plan = settle(job);
    if (plan.refusal) {
      ++refusals;
      ASSERT_TRUE(elastic && !has_all_disks) << plan.refusal->message;
      ASSERT_THAT(plan.refusal->message, testing::ContainsRegex("former members? [0-9].*force_restart"));
      job.request.force_restart = true;
      plan = settle(job);
      ASSERT_THAT(plan.warnings, testing::Contains(testing::HasSubstr("no peer has the files")));
    } else if (plan.resume && !elastic && newest_step(job.disks) == 40 &&
               !plan.resume->manifest.independent_since && !has_all_disks) {
      ASSERT_THAT(plan.warnings, testing::Contains(testing::HasSubstr("without the files of peer")));
    } else if (elastic && plan.resume) {
      // Nobody can know of the later steps only if the run has since replaced all of the launched hosts.
      const auto is_current = [](const Disk& disk) { return disk.inventory.members.last.view == 4; };
      ASSERT_TRUE(plan.resume->manifest.step == newest_step(history.disks) ||
                  std::ranges::none_of(job.disks, is_current));
    }
    ASSERT_EQ(plan.resume ? plan.resume->manifest.step : 0, newest_step(job.disks)) << describe(plan);
  }
  EXPECT_GT(refusals, 0u);
}

}  // namespace
}  // namespace gossamer::start_plan_test
