#include "runtime/checkpoint/start_plan.h"

#include <fmt/ranges.h>
#include <xxhash.h>

#include <algorithm>
#include <sstream>

#include "base/file.h"
#include "base/random.h"
#include "base/text.h"
#include "gossip/algorithms.h"
#include "runtime/group/data_plane/config_fields.h"
#include "runtime/storage/order.h"

namespace gossamer {
namespace {

using CheckpointGroups = std::span<const CheckpointGroup>;

// Omits a peer unless the manifest has the files of all its processes.
std::map<PeerId, SavedReplica> replicas_of(const Manifest& saved) {
  std::vector<CheckpointFile> files = saved.files;
  std::ranges::stable_sort(files, {}, &CheckpointFile::local_rank);
  std::map<PeerId, SavedReplica> replicas;
  for (const CheckpointFile& file : files) {
    SavedReplica& replica =
        replicas.emplace(file.peer, SavedReplica{file.peer, saved.step, saved.sequence}).first->second;
    if (file.local_rank == replica.files.size()) replica.files.push_back(file);
    replica.id = XXH3_64bits_withSeed(file.name.data(), file.name.size(), mix_seed(replica.id, file.hash));
  }
  std::erase_if(replicas,
                [&](const auto& each) { return each.second.files.size() != saved.local_world_size; });
  return replicas;
}

std::set<PeerId> peers_of(std::span<const Manifest> manifests, std::uint64_t from_step = 0) {
  std::set<PeerId> peers;
  for (const Manifest& manifest : manifests)
    for (const CheckpointFile& file : manifest.files)
      if (manifest.step >= from_step) peers.insert(file.peer);
  return peers;
}

// Returns, for example, "peer 3" or "peers 3, 5".
std::string name_ranks(std::string_view noun, const std::vector<PeerId>& ranks) {
  return fmt::format("{}{} {}", noun, ranks.size() == 1 ? "" : "s", fmt::join(ranks, ", "));
}

// Implements plan_start(). A "disk" is the checkpoint directory as one peer sees it.
class StartPlanner {
 public:
  StartPlanner(const StartRequest& request, const StartAnswers& answers)
      : request_(request), job_(request.job), root_(request.source.path), answers_(answers) {
    for (const auto& [rank, answer] : answers) {
      if (answer.inventory) disks_.emplace(rank, *answer.inventory);
      if (answer.alive) living_.push_back(rank);
    }
    for (const auto& [rank, disk] : disks_)
      if (!disk.members.writers.empty()) former_.add(rank, disk.members.last);
  }

  StartPlan plan() {
    if (const Result<> status = decide(); !status) plan_.refusal = status.error();
    return std::move(plan_);
  }

 private:
  // Why the state that `peer` has saved at `step` cannot be read.
  struct Damage {
    PeerId peer = 0;
    std::uint64_t step = 0;
    std::string error;
  };

  Result<> decide() {
    for (const auto& [rank, disk] : disks_) plan_.attempt = std::max(plan_.attempt, disk.time);
    plan_.discards =
        request_.mode == StartMode::overwrites && !any_disk(is_unfinished) && any_disk(has_files);
    if (plan_.discards) return check_lost_disks(lost_disks(false));
    GOSSAMER_TRY(identify_run());
    if (job_.elastic && request_.continues()) GOSSAMER_TRY(check_former_members());

    const std::vector<CheckpointGroup> groups = collect_checkpoints();
    GOSSAMER_TRY(choose_newest(groups));
    GOSSAMER_TRY(check_lost_disks(lost_disks(misses_newest(groups))));
    if (request_.continues()) GOSSAMER_TRY(check_former_disks());
    if (groups.empty() && !damage_) return {};
    if (!plan_.resume) {
      const std::string cause = damage_ ? damage_->error : "files are missing";
      std::string remedy = "name another checkpoint";
      if (request_.continues()) remedy = "remove the directory to start from step 0";
      return fail(Errc::corrupt,
                  fmt::format("{} contains checkpoints, but none is usable ({}); restore the files, or {}",
                              root_, cause, remedy));
    }
    GOSSAMER_TRY(check_damage());
    plan_.newest_sequence = groups[0][0].sequence;
    collect_early_ends(plan_.resume->manifest.step);
    std::string clean_exits;
    for (const auto& [rank, disk] : disks_) clean_exits += disk.clean_exits;
    if (run_has_finished()) plan_.finished_job = find_finished_job(clean_exits);
    return {};
  }

  // The run and its members.

  static bool is_unfinished(const Inventory& disk) { return !disk.unfinished_run.empty(); }
  static bool has_files(const Inventory& disk) { return !disk.saved_steps.empty() || !disk.error.empty(); }
  bool any_disk(bool (*test)(const Inventory&)) const {
    return std::ranges::any_of(disks_, [&](const auto& entry) { return test(entry.second); });
  }
  bool is_forced() const {
    return request_.force_restart || any_disk([](const Inventory& disk) { return disk.force_restart; });
  }
  bool run_has_finished() const { return !any_disk(is_unfinished) && lost_disks(false).empty(); }

  Result<> identify_run() {
    std::map<std::string, std::map<PeerId, std::string>> records;  // by run
    std::set<std::string> replaced;
    for (const auto& [rank, disk] : disks_) {
      if (request_.continues() && is_unfinished(disk))
        records[disk.unfinished_run][rank] = "only the file run-id";
      for (const auto& [run, step] : disk.saved_steps)
        records[run][rank] = fmt::format("a checkpoint at step {}", step);
      for (const Manifest& saved : disk.manifests)
        replaced.insert(saved.replaces.begin(), saved.replaces.end());
    }
    const auto is_replaced = [&](const auto& entry) { return replaced.contains(entry.first); };
    if (!std::ranges::all_of(records, is_replaced)) std::erase_if(records, is_replaced);
    if (records.size() == 1) plan_.run = records.begin()->first;
    if (records.size() <= 1) return {};

    std::vector<std::string> runs;
    for (const auto& [run, places] : records) {
      const auto& [rank, record] = *places.begin();
      runs.push_back(fmt::format("run {} on {} peer{} (peer {} on {} has {})", escape_controls(run),
                                 places.size(), places.size() == 1 ? "" : "s", rank, answers_.at(rank).host,
                                 record));
    }
    return fail(Errc::invalid_argument,
                fmt::format("{} has files of different runs: {}; move away those of the run that this job "
                            "does not continue",
                            root_, fmt::join(runs, ", and ")));
  }

  // Returns the peers that have the disk of a former member.
  std::vector<PeerId> holders_of(PeerId member) const {
    std::vector<PeerId> holders;
    const auto process = former_.last.processes.find(member);
    if (process == former_.last.processes.end()) return holders;
    for (const auto& [rank, disk] : disks_)
      if (std::ranges::binary_search(disk.processes, process->second)) holders.push_back(rank);
    return holders;
  }

  // Whether a former member is part of this job. Members that shared a disk can be told apart only by rank.
  // If none of them has kept its rank, the disk must have at least as many peers as before.
  bool has_returned(PeerId member) const {
    if (answers_.contains(member) && !disks_.contains(member)) return true;  // left to check_lost_disks()
    const std::vector<PeerId> holders = holders_of(member);
    if (holders.empty()) return false;
    const std::vector<PeerId>& writers = disks_.at(holders.front()).members.writers;
    if (std::ranges::count(holders, member) > 0) return true;
    return std::ranges::find_first_of(holders, writers) == holders.end() && holders.size() >= writers.size();
  }

  // Refuses to restart an elastic run whose missing members may still be training behind a network partition.
  // A majority of the former members would not rule that out: a run can shrink to any size, one member at a
  // time, without its former members knowing. But it stops training below membership.min_peers.
  Result<> check_former_members() {
    if (!former_.writers.empty()) plan_.attempt = std::max(plan_.attempt, former_.last.attempt + 1);
    // Ranks beyond the new maximum were removed on purpose.
    std::vector<PeerId> missing = former_.last.ranks;
    std::erase_if(missing, [&](PeerId rank) { return rank >= job_.peers || has_returned(rank); });
    if (missing.empty()) return {};
    const bool may_train = missing.size() >= request_.min_peers;
    const bool has_vacancy = answers_.size() < job_.peers;
    const std::string problem =
        fmt::format("the job is restarting without its {}", name_ranks("former member", missing));
    if (may_train && has_vacancy && !is_forced())
      return fail(
          Errc::peer_gone,
          fmt::format("{}, which no machine here has seen stop, and which may have trained on without the "
                      "others; {}, or make sure that nothing trains there and set "
                      "membership.force_restart, which gives up any later progress",
                      problem, how_to_include(missing)));
    warn("{}", problem);
    return {};
  }

  // `missing` is sorted. The rendezvous ends as soon as the regular ranks have joined.
  std::string_view how_to_include(const std::vector<PeerId>& missing) const {
    if (job_.spare_ranks == 0 || missing.back() < job_.regular_peers())
      return "restart with all former members";
    return "start the machines that joined later before the others, because the job does not wait for them";
  }

  // Requires the disk of every former member, because any of them may have saved after the others.
  Result<> check_former_disks() {
    std::vector<PeerId> missing;
    for (const auto& [rank, process] : former_.last.processes)
      if (holders_of(rank).empty()) missing.push_back(rank);
    if (missing.empty()) return {};
    const std::string problem =
        fmt::format("no peer has the files of the {} in {}, which may include a checkpoint after step {}",
                    name_ranks("former member", missing), root_, first_step());
    return refuse_unless_forced(Errc::peer_gone, problem, "restart with those files");
  }

  Result<> check_damage() {
    const std::uint64_t step = plan_.resume->manifest.step;
    if (!damage_ || damage_->step <= step) return {};
    return refuse_unless_forced(
        Errc::corrupt,
        fmt::format("the newest usable checkpoint is at step {}, because peer {} has lost a later one ({})",
                    step, damage_->peer, damage_->error),
        "restore or remove its files");
  }

  Result<> refuse_unless_forced(Errc code, const std::string& problem, std::string_view remedy) {
    if (!is_forced())
      return fail(code,
                  fmt::format("{}; {}, or set membership.force_restart to do without them", problem, remedy));
    warn("{}", problem);
    return {};
  }

  std::uint64_t first_step() const { return plan_.resume ? plan_.resume->ranks.begin()->second.step : 0; }

  // Whether the member lists show that the living peers have every disk on which the run may have continued.
  bool has_all_former_disks() const {
    // A finished run lists no processes, and any one of its disks suffices to extend it.
    if (former_.last.processes.empty()) return false;
    const auto is_alive = [this](PeerId rank) { return answers_.at(rank).alive; };
    return std::ranges::all_of(former_.last.processes, [&](const auto& member) {
      return std::ranges::any_of(holders_of(member.first), is_alive);
    });
  }

  // Returns the dead peers whose disk may matter, and is shared by no living peer. Unless `with_known` is
  // set, omits those that sent their inventory before they died.
  std::vector<PeerId> lost_disks(bool with_known) const {
    std::vector<PeerId> lost;
    for (const auto& [rank, answer] : answers_) {
      if (answer.alive || (answer.inventory && !with_known)) continue;
      if (!answer.inventory && has_all_former_disks()) continue;
      // Without files of its own rank, a peer may only have moved to the former host of the dead one.
      const auto shares_disk = [&, dead = rank](PeerId other) {
        const std::vector<PeerId>& writers = disks_.at(other).members.writers;
        return std::ranges::count(writers, dead) > 0 && std::ranges::count(writers, other) > 0;
      };
      if (std::ranges::none_of(living_, shares_disk)) lost.push_back(rank);
    }
    return lost;
  }

  // Whether only a dead peer could still have the newest step.
  bool misses_newest(CheckpointGroups groups) {
    if (groups.empty() || living_.size() == answers_.size()) return false;
    const std::vector<SavedReplica> replicas = locate(groups.front());
    return replicas.empty() || replicas.front().step != groups[0][0].step;
  }

  // Refuses to start if a peer that died during the search may have had newer state. A warning is enough if
  // nothing suggests that: the other disks show no earlier job, or this job only reads a finished run.
  Result<> check_lost_disks(const std::vector<PeerId>& lost) {
    if (lost.empty()) return {};
    const std::string problem = fmt::format(
        "{} failed before the search for checkpoints had ended, and may have one after step {}; "
        "restart the job to use it",
        name_ranks("peer", lost), first_step());
    const bool has_history = any_disk(is_unfinished) || (request_.continues() && any_disk(has_files));
    const bool has_answered =
        std::ranges::any_of(lost, [this](PeerId rank) { return disks_.contains(rank); });
    if ((has_history || has_answered) && !is_forced())
      return fail(Errc::peer_gone, problem + ", or set membership.force_restart to do without it");
    warn("{}", problem);
    return {};
  }

  // The files of the run, and who can read them.

  std::vector<CheckpointGroup> collect_checkpoints() {
    std::vector<Manifest> known;
    std::uint64_t partial = 0;
    for (const auto& [rank, disk] : disks_) {
      if (!disk.error.empty()) report({rank, disk.error_step, disk.error});
      if (disk.partial_steps.contains(plan_.run))
        partial = std::max(partial, disk.partial_steps.at(plan_.run));
      for (const Manifest& saved : disk.manifests)
        if (saved.run == plan_.run && std::ranges::count(known, saved) == 0) known.push_back(saved);
    }
    if (partial > 0 && peers_of(known, partial).empty())
      warn("ignoring the checkpoint at step {} in {}: only some processes of a node have saved it", partial,
           root_);
    // The choice must not depend on which disk has which rank.
    std::ranges::stable_sort(known, {}, [](const Manifest& saved) { return saved.files.front().peer; });
    return order_checkpoints(std::move(known));
  }

  void collect_early_ends(std::uint64_t step) {
    for (const auto& [rank, disk] : disks_) {
      std::istringstream fields(disk.early_ends.contains(step) ? disk.early_ends.at(step) : "");
      std::string run;
      std::string unit;
      for (std::uint64_t total = 0; fields >> run >> total >> unit;)
        if (run == plan_.run) plan_.ended_totals[unit] = std::max(plan_.ended_totals[unit], total);
    }
  }

  // Assumes that an unverified replica is readable, and asks `rank` to verify it before the next plan.
  bool can_read(PeerId rank, const SavedReplica& replica) {
    const Inventory& disk = disks_.at(rank);
    if (disk.unreadable.contains(replica.id)) return false;
    if (!disk.intact.contains(replica.id)) plan_.unverified[rank].emplace(replica.id, replica);
    return true;
  }

  // Returns the first index below `count` that is `readable`. Index 0 suffices on a shared disk. Otherwise,
  // all others are tried at once, which bounds the number of rounds.
  static std::optional<std::size_t> first_readable(std::size_t count, const auto& readable) {
    if (readable(0)) return 0;
    std::optional<std::size_t> first;
    for (std::size_t index = 1; index < count; ++index)
      if (readable(index) && !first) first = index;
    return first;
  }

  // Returns each peer's first replica that somebody can read. A peer may have saved twice in quick
  // succession.
  std::vector<SavedReplica> locate(std::span<const Manifest> manifests) {
    std::vector<SavedReplica> found;
    for (const Manifest& manifest : manifests)
      for (auto& [peer, replica] : replicas_of(manifest))
        if (std::ranges::count(found, peer, &SavedReplica::peer) == 0 && assign_reader(replica))
          found.push_back(replica);
    return found;
  }

  bool assign_reader(SavedReplica& replica) {
    const auto index =
        first_readable(living_.size(), [&](std::size_t i) { return can_read(living_[i], replica); });
    if (!index) {
      report_unreadable(replica);
      return false;
    }
    replica.reader = living_[*index];
    const auto& intact = disks_.at(replica.reader).intact;
    if (intact.contains(replica.id)) replica.position = intact.at(replica.id);
    return true;
  }

  // The choice of a checkpoint. Each choose function sets `plan_.resume` if it finds one.

  bool only_model() const { return request_.mode == StartMode::weights; }

  bool same_config(const Manifest& saved) const {
    return !only_model() && saved.peers == job_.peers && saved.local_world_size == job_.local_world_size &&
           has_same_settings(saved);
  }

  bool has_same_settings(const Manifest& saved) const {
    const auto matches = [&](const SavedSettings& own) { return !find_changed_setting(saved.settings, own); };
    return matches(job_.settings) || std::ranges::any_of(request_.other_settings, matches);
  }

  // Whether every rank that has saved is there to continue on its own.
  bool same_members(const Manifest& saved) const {
    return same_config(saved) && !job_.elastic && !saved.elastic && living_.size() == job_.peers;
  }

  Result<> check_compatible(const Manifest& saved) const {
    const auto shards = [](const Manifest& manifest) {
      return manifest.sharded ? manifest.local_world_size : 1;
    };
    if (shards(saved) != shards(job_))
      return fail(Errc::invalid_argument,
                  fmt::format("the checkpoint in {} has {} shard(s) per model, but this run has {}; resume "
                              "with the same sharding, or use another directory",
                              root_, shards(saved), shards(job_)));
    return {};
  }

  // If nothing of the newest checkpoint is readable, the search continues as if it did not exist.
  Result<> choose_newest(CheckpointGroups groups) {
    for (CheckpointGroups rest = groups; !rest.empty() && !plan_.resume; rest = rest.subspan(1)) {
      GOSSAMER_TRY(check_compatible(rest[0][0]));
      choose_exact(rest);
      if (!plan_.resume) GOSSAMER_TRY(choose_asynchronous(rest));
      if (!plan_.resume) choose_average(groups, rest.front());
    }
    return {};
  }

  // Chooses the newest checkpoint that allows an exact resume. It skips newer ones only if they are damaged.
  void choose_exact(CheckpointGroups groups) {
    for (const CheckpointGroup& group : groups) {
      const Manifest& saved = group.front();  // only independent checkpoints form groups of several
      if (saved.independent_since || !same_members(saved)) return;
      const std::map<PeerId, SavedReplica> replicas = replicas_of(saved);
      if (&group == &groups.front() && ranks_have_moved(group, replicas))
        return warn(
            "the files of step {} are on other hosts than their ranks, so the job continues from the "
            "average of the models\n"
            "for an exact resume, give each host its former rank, as with GOSSAMER_RANK",
            saved.step);
      ResumePlan resume{.manifest = saved, .same_config = true, .exact = true};
      for (const PeerId rank : living_) {
        if (!replicas.contains(rank))
          report({rank, saved.step,
                  fmt::format("the checkpoint at step {} has no file for peer {}", saved.step, rank)});
        else if (!can_read(rank, replicas.at(rank)))
          report_unreadable(replicas.at(rank));
        else
          resume.ranks[rank] = {.source = replicas.at(rank), .step = saved.step, .epoch = saved.epoch};
      }
      if (resume.ranks.size() == job_.peers) plan_.resume = resume;
      // An absent or outdated disk is no damage, and must not take the others back to an earlier checkpoint.
      const auto is_damaged = [&](const auto& entry) { return !damage_of(entry.second).empty(); };
      if (plan_.resume || std::ranges::none_of(replicas, is_damaged)) return;
    }
  }

  // Whether all files are intact, but some only on other hosts than their ranks.
  bool ranks_have_moved(const CheckpointGroup& group, const std::map<PeerId, SavedReplica>& replicas) {
    bool has_gap = false;
    for (const PeerId rank : living_)
      if (replicas.contains(rank) && !can_read(rank, replicas.at(rank))) has_gap = true;
    return has_gap && locate(group).size() == job_.peers;
  }

  void choose_average(CheckpointGroups groups, const CheckpointGroup& group) {
    const std::vector<SavedReplica> replicas = locate(group);
    if (without_excluded(replicas, group.front()).empty()) return;
    const Manifest& newest = *std::ranges::find(group, replicas.front().step, &Manifest::step);
    // Schedulers and counters must match the step that the run resumes from.
    std::vector<SavedReplica> sources = replicas;
    std::erase_if(sources, [&](const SavedReplica& each) { return each.step != newest.step; });
    // Peers that average gradients stay identical only if they start with the same optimizer state.
    if (request_.exchanges_gradients && (newest.elastic || !exchanged_gradients(newest))) sources.resize(1);
    start_from_average(newest, replicas, sources);
    if (replicas.size() == 1) plan_.resume->averaged.clear();
    warn_if_ahead(groups, newest);
    warn_about_samples(groups, group, newest);
  }

  // Finds nothing if the peers have a common step, the run has finished, or the first group is unreadable.
  Result<> choose_asynchronous(CheckpointGroups groups) {
    const std::vector<Manifest> manifests = last_positions(groups);
    const Manifest& newest = groups[0][0];
    if (manifests.empty() || only_model() || (newest.independent_since && run_has_finished())) return {};
    const std::set<PeerId> listed = peers_of(manifests);
    // A peer that has not saved is where the job began: at step 0, or at a checkpoint of other peers.
    const bool complete = newest.elastic || listed.size() == newest.peers;
    const auto origin = std::ranges::find_if(groups, [&](const CheckpointGroup& group) {
      return group.front().peers != newest.peers || group.front().elastic;
    });
    if (!complete && origin != groups.end()) {
      warn("ignoring the checkpoint at step {}, because other peers of that job have not saved", newest.step);
      return choose_newest({origin, groups.end()});
    }
    if (locate(groups.front()).empty()) return {};
    // An earlier file must not stand in for an unreadable one, because it would take the job back.
    std::vector<SavedReplica> replicas = locate(manifests);
    std::erase_if(replicas, [&](const SavedReplica& each) {
      const auto lists_it = [&](const Manifest& saved) { return saved.find(each.peer, 0) != nullptr; };
      return std::ranges::find_if(manifests, lists_it)->step != each.step;
    });
    if (without_excluded(replicas, newest).empty()) return {};
    std::ranges::stable_sort(replicas, {}, &SavedReplica::job_step);

    const SavedPosition slowest = complete ? replicas.front().position : SavedPosition();
    if (same_members(newest) && replicas.size() == listed.size() && can_keep_positions(replicas, slowest))
      start_at_own_steps(newest, replicas, slowest.job_step);
    else
      start_at_common_step(newest, replicas, slowest.job_step);
    // The manifest has the epoch of the peer that wrote it.
    const auto writer = std::ranges::find(replicas, newest.files.front().peer, &SavedReplica::peer);
    if (writer != replicas.end() && writer->job_step() > 0)
      for (auto& [rank, start] : plan_.resume->ranks)
        start.epoch *= static_cast<double>(start.step) / static_cast<double>(writer->job_step());
    if (newest.elastic) warn_about_former_members(groups, listed);
    return {};
  }

  // The exact start needs a common step. A peer that continued before a collective which the others have
  // passed would call it alone.
  bool can_keep_positions(const std::vector<SavedReplica>& replicas, const SavedPosition& slowest) {
    return slowest.job_step >= request_.exact_steps &&
           std::ranges::all_of(replicas, [&](const SavedReplica& each) {
             return each.position.collectives == slowest.collectives && each.peer < job_.peers &&
                    can_read(each.peer, each);
           });
  }

  // In this function and the next, `replicas` are sorted by their steps, and the slowest peer is at `first`.
  void start_at_own_steps(const Manifest& newest, const std::vector<SavedReplica>& replicas,
                          std::uint64_t first) {
    start_from_average(newest, replicas, replicas);
    for (auto& [rank, start] : plan_.resume->ranks) {
      start.own_position = start.source.peer == rank;
      start.step = start.own_position ? start.source.job_step() : 0;
    }
    plan_.resume->uneven = first != replicas.back().job_step();
    if (plan_.resume->uneven)
      warn(
          "the peers last saved at steps {} to {}; each continues from its own step, and repeats those that "
          "it had taken since",
          first, replicas.back().job_step());
  }

  void start_at_common_step(const Manifest& newest, const std::vector<SavedReplica>& replicas,
                            std::uint64_t first) {
    // A peer that lags behind in shared steps has left no work undone. Elastic runs evict such a peer.
    const auto shares_steps = [](const SavedReplica& each) {
      return each.position.own_step != each.job_step();
    };
    const bool shared = !newest.elastic && std::ranges::any_of(replicas, shares_steps);
    const std::uint64_t last = replicas.back().job_step();
    const std::uint64_t step = shared ? last : replicas.front().job_step();
    const std::span<const SavedReplica> sources =
        std::ranges::equal_range(replicas, step, {}, &SavedReplica::job_step);
    start_from_average(newest, replicas, request_.exchanges_gradients ? sources.first(1) : sources);
    for (auto& [rank, start] : plan_.resume->ranks) start.step = shared ? last : first;
    if (shared || first == last) return;
    std::uint64_t repeated = 0;
    for (const SavedReplica& replica : replicas) repeated += replica.job_step() - first;
    warn(
        "the peers last saved at steps {0} to {1}; so that none skips samples, all continue from step {0}, "
        "which repeats {2} of their steps",
        first, last, repeated);
  }

  static std::vector<SavedReplica> without_excluded(std::span<const SavedReplica> replicas,
                                                    const Manifest& saved) {
    std::vector<SavedReplica> counted;
    for (const SavedReplica& replica : replicas)
      if (!saved.excluded.contains(replica.peer)) counted.push_back(replica);
    return counted;
  }

  // Leaves out the excluded peers, unless there are no others.
  static std::vector<SavedReplica> counted_if_any(std::span<const SavedReplica> replicas,
                                                  const Manifest& saved) {
    std::vector<SavedReplica> counted = without_excluded(replicas, saved);
    if (counted.empty()) counted.assign(replicas.begin(), replicas.end());
    return counted;
  }

  // All ranks get the step of `newest`, the mean of `models`, and the remaining state of one of `sources`.
  void start_from_average(const Manifest& newest, std::vector<SavedReplica> models,
                          std::span<const SavedReplica> sources) {
    warn_about_absent_disks(newest, models);
    models = counted_if_any(models, newest);
    // An earlier checkpoint only provides the position of a peer that could not save again.
    const std::uint64_t sequence = std::ranges::max(models, {}, &SavedReplica::sequence).sequence;
    std::erase_if(models, [&](const SavedReplica& each) { return each.sequence != sequence; });
    // Each reader sends a model to all peers. Elastic runs restart often and over slow links, so they use
    // one.
    if (const PeerId reader = models.front().reader; job_.elastic && newest.elastic)
      std::erase_if(models, [&](const SavedReplica& each) { return each.reader != reader; });
    plan_.resume = ResumePlan{.manifest = newest, .same_config = same_config(newest), .averaged = models};
    const std::vector<SavedReplica> counted_sources = counted_if_any(sources, newest);
    for (const PeerId rank : living_) {
      const bool has_own = std::ranges::count(sources, rank, &SavedReplica::peer) > 0;
      const SavedReplica& source = source_for(rank, has_own ? sources : std::span(counted_sources));
      plan_.resume->ranks[rank] = {source, !can_read(rank, source), newest.step, newest.epoch};
    }
    if (!only_model()) describe_average(newest, models.size());
  }

  // Returns the rank's own replica, on whichever host it is, or else one that it can read, or else the first.
  const SavedReplica& source_for(PeerId rank, std::span<const SavedReplica> sources) {
    if (const auto own = std::ranges::find(sources, rank, &SavedReplica::peer); own != sources.end())
      return *own;
    const auto source = [&](std::size_t i) -> const SavedReplica& {
      return sources[(rank + i) % sources.size()];
    };
    const auto index =
        first_readable(sources.size(), [&](std::size_t i) { return can_read(rank, source(i)); });
    return index ? source(*index) : sources.front();
  }

  // Messages.

  template <class... Args>
  void warn(fmt::format_string<Args...> format, Args&&... args) {
    const std::string text = fmt::format(format, std::forward<Args>(args)...);
    if (std::ranges::count(plan_.warnings, text) == 0) plan_.warnings.push_back(text);
  }

  void report(const Damage& damage) {
    if (!damage_ || damage.step > damage_->step) damage_ = damage;
    warn("{}", damage.error);
  }

  // Returns why a disk that has the replica cannot read it, or else an empty string.
  std::string damage_of(const SavedReplica& replica) const {
    for (const auto& [rank, disk] : disks_)
      if (const auto error = disk.unreadable.find(replica.id);
          error != disk.unreadable.end() && !error->second.empty())
        return error->second;
    return "";
  }

  void report_unreadable(const SavedReplica& replica) {
    const std::string path = request_.source.directory_of(replica.step) + replica.files.front().name;
    std::string error = damage_of(replica);
    if (error.empty()) error = system_failure("cannot read", path, ENOENT).error().message;
    report({replica.peer, replica.step, error});
  }

  void describe_average(const Manifest& newest, std::size_t count) {
    if (!has_same_settings(newest))
      plan_.notes.push_back(
          "the communication settings or batch size differ from the checkpoint; discarding the algorithm "
          "state");
    else if (newest.elastic != job_.elastic)
      plan_.notes.push_back("membership.mode differs from the checkpoint; discarding the algorithm state");
    const auto models = count == 1 ? "one saved model" : fmt::format("the average of {} saved models", count);
    plan_.notes.push_back(fmt::format("starting from {} (step {} of a {} run with {} peers)", models,
                                      newest.step, newest.algorithm, newest.regular_peers()));
  }

  // Step counts of different sequences may not be comparable, so only the user can tell which is better.
  void warn_if_ahead(CheckpointGroups groups, const Manifest& chosen) {
    const auto ahead = std::ranges::find_if(groups, [&](const CheckpointGroup& other) {
      return other.front().elastic && is_newer_with_fewer_steps(chosen, other.front());
    });
    if (ahead != groups.end())
      warn(
          "{} also has a checkpoint at step {} from an earlier run; to resume from it, remove the other "
          "checkpoints on all hosts",
          root_, ahead->front().step);
  }

  // A job with fixed membership can resume from any one disk, so another job may have continued from a disk
  // that is absent now.
  void warn_about_absent_disks(const Manifest& newest, const std::vector<SavedReplica>& replicas) {
    std::vector<PeerId> absent;
    for (const auto& [peer, replica] : replicas_of(newest))
      if (std::ranges::count(replicas, peer, &SavedReplica::peer) == 0 && damage_of(replica).empty())
        absent.push_back(peer);
    if (absent.empty()) return;
    warn(
        "continuing from step {} without the files of {}\n"
        "if a later job has run on their hosts, it has left a newer checkpoint there, so restart on "
        "those hosts to use it",
        newest.step, name_ranks("peer", absent));
  }

  // Peers that save on their own have no common data position, and may be in the middle of a step.
  void warn_about_samples(CheckpointGroups groups, const CheckpointGroup& chosen, const Manifest& newest) {
    if (only_model() || !newest.independent_since || run_has_finished()) return;
    // Members of an elastic run always save on their own, and those that are absent have no position.
    CheckpointGroup current = chosen;
    std::erase_if(current, [&](const Manifest& saved) { return saved.step != newest.step; });
    if (newest.elastic && peers_of(current) == peers_of(chosen)) return;
    const auto common = std::ranges::find_if(groups, [&](const CheckpointGroup& other) {
      return !other.front().independent_since && other.front().step <= newest.step;
    });
    std::string remedy = fmt::format("remove {} and start over", root_);
    if (newest.elastic)
      remedy = "use fixed membership, whose peers stop at the same step";
    else if (common != groups.end())
      remedy = fmt::format("remove the directories after step {} from {}", common->front().step, root_);
    warn(
        "{} of {} peers saved step {}, each on its own, so this job may skip or repeat a few batches "
        "around that step\n"
        "to use each sample exactly once, {}",
        peers_of(current).size(), std::max<std::size_t>(newest.regular_peers(), peers_of(chosen).size()),
        newest.step, remedy);
  }

  // Peers that had left an elastic run do not hold back its `members`.
  void warn_about_former_members(CheckpointGroups groups, std::set<PeerId> members) {
    const std::uint64_t step = first_step();
    for (const Manifest& saved : comparable_checkpoints(groups))
      if (const PeerId peer = saved.files.front().peer; members.insert(peer).second && saved.step < step)
        warn(
            "peer {} had left the run after saving step {}, so nobody trains on its batches from there to "
            "step {}; to use each sample exactly once, use fixed membership",
            peer, saved.step, step);
  }

  const StartRequest& request_;
  const Manifest& job_;
  const std::string& root_;
  const StartAnswers& answers_;
  std::map<PeerId, const Inventory&> disks_;  // also of dead peers, whose files nobody may be able to read
  std::vector<PeerId> living_;
  MemberRecord former_;           // what all disks say together
  std::optional<Damage> damage_;  // of the latest step that the search has tried
  StartPlan plan_;
};

}  // namespace

StartPlan plan_start(const StartRequest& request, const StartAnswers& answers) {
  return StartPlanner(request, answers).plan();
}

bool exchanged_gradients(const Manifest& saved) {
  const Algorithm* const algorithm = find_algorithm(saved.algorithm);
  return algorithm && algorithm->exchanges == Exchanges::gradient;
}

}  // namespace gossamer
