#include "runtime/checkpoint/job_checker.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <utility>
#include <vector>

#include "base/input_limits.h"
#include "base/text.h"
#include "runtime/coordination/messages.h"
#include "runtime/coordination/run_connection.h"

namespace gossamer {
namespace {

using worker_messages::kMaxJobFactBytes;
using worker_messages::kMaxJobFacts;

constexpr std::string_view kJobTopic = "job";
constexpr std::string_view kSharedSamplesFact = "the length of the shared dataset";
constexpr std::string_view kMicroBatchSizeFact = "the micro-batch size";
constexpr std::string_view kMicroBatchesFact = "the number of micro-batches per step";
constexpr std::string_view kOrderFact = "the sampler";

bool may_change_on_resume(std::string_view name) {
  return name == "steps" || name == "epochs" || name == kMicroBatchSizeFact || name == kMicroBatchesFact ||
         name == kOrderFact;
}

std::string_view compared_part(std::string_view value) {
  const std::size_t checksum = value.rfind("sha256:");
  return checksum == value.npos ? value : value.substr(checksum);
}

std::string quote_fact(std::string_view value) {
  return "'" + escape_controls(value.substr(0, kMaxJobFactBytes), "") + "'";
}

// Returns a phrase for each name that has different values. The names are those of this process.
std::vector<std::string> fact_differences(const JobFacts& own, const JobFacts& other,
                                          std::string_view where) {
  std::vector<std::string> differences;
  for (const auto& [name, value] : own) {
    const auto theirs = other.find(name);
    if (theirs == other.end() || compared_part(value) == compared_part(theirs->second)) continue;
    differences.push_back(
        fmt::format("{} is {} here, but {} {}", name, quote_fact(value), quote_fact(theirs->second), where));
  }
  return differences;
}

Failure other_job_failure(const JobFacts& own, const JobFacts& members) {
  std::string remedy = "start it with the same command and data as the other machines";
  const std::string samples(kSharedSamplesFact);
  if (own.contains(samples) && members.contains(samples) && own.at(samples) != members.at(samples))
    remedy += "; machines with private data need shard_data=False, or a sampler that does not divide it";
  return fail(Errc::version,
              fmt::format("this machine runs another job: {}; {}",
                          fmt::join(fact_differences(own, members, "in the job"), ", and "), remedy));
}

JobFacts total_as_fact(const JobLoop& loop) {
  return {{"the number of " + loop.unit, std::to_string(loop.total)}};
}

// If two processes run the same program, any two of their loops have the same total or are disjoint.
bool is_same_loop(const JobLoop& one, const JobLoop& other) {
  return one.unit == other.unit && std::max(one.begin, other.begin) < std::min(one.total, other.total);
}

// An announcement reaches the processes of an elastic node at different times. They compare it within a step
// or at its boundary, where an error of one becomes that of all.
bool compares_at_once(const WorkerEnv& env, const RunConnection& connection) {
  return !env.node.elastic || !connection.is_open() || connection.in_dry_run() || connection.is_aggregator();
}

void encode_facts(const JobFacts& facts, google::protobuf::RepeatedPtrField<wire::JobFact>& to) {
  for (const auto& [name, value] : facts) {
    wire::JobFact& fact = *to.Add();
    fact.set_name(name);
    fact.set_value(value);
  }
}

JobFacts decode_facts(const google::protobuf::RepeatedPtrField<wire::JobFact>& from) {
  JobFacts facts;
  for (const wire::JobFact& fact : from) facts.emplace(fact.name(), fact.value());
  return facts;
}

void encode_job(const JobDescription& job, wire::JobDescription& to) {
  encode_facts(job.facts, *to.mutable_facts());
  to.set_unit(job.loop.unit);
  to.set_begin(job.loop.begin);
  to.set_total(job.loop.total);
  encode_facts(job.loop.data, *to.mutable_data());
}

JobDescription decode_job(const wire::JobDescription& from) {
  return {decode_facts(from.facts()), {from.unit(), from.begin(), from.total(), decode_facts(from.data())}};
}

}  // namespace

Result<> JobChecker::declare(const JobFacts& facts) {
  JobFacts all = own_.facts;
  all.insert(facts.begin(), facts.end());
  if (all == own_.facts) return {};
  if (all.size() > kMaxJobFacts)
    return fail(Errc::invalid_argument,
                fmt::format("`job` has {} entries, but the limit is {}; replace several with their checksum",
                            all.size(), kMaxJobFacts));
  for (const auto& [name, value] : all)
    if (name.size() > kMaxJobFactBytes || value.size() > kMaxJobFactBytes)
      return fail(Errc::invalid_argument,
                  fmt::format("the entry {} of `job` is longer than {} bytes; declare a checksum instead",
                              quote_fact(name), kMaxJobFactBytes));
  // An emergency checkpoint must not get a value that has been refused.
  GOSSAMER_TRY(compare_with_checkpoint(all, saved_.facts));
  own_.facts = std::move(all);
  needs_announcement_ = needs_comparison_ = true;
  return compares_at_once(env_, connection_) ? poll() : Result<>();
}

Result<> JobChecker::declare_data(const DataShape& shape) { return declare(facts_of(shape)); }

void JobChecker::set_loop_data(const DataShape& shape) { loop_data_ = facts_of(shape); }

JobFacts JobChecker::facts_of(const DataShape& shape) const {
  JobFacts facts;
  facts.emplace(kMicroBatchesFact, std::to_string(shape.micro_batches));
  if (shape.shared_samples) facts.emplace(kSharedSamplesFact, std::to_string(*shape.shared_samples));
  if (shape.order) facts.emplace(kOrderFact, *shape.order);
  if (!shape.micro_batch_size) return facts;
  facts.emplace(kMicroBatchSizeFact, std::to_string(*shape.micro_batch_size));
  // A job that resumes with more or fewer processes has to change either their batches or the global one.
  // This name then differs, so neither is compared.
  const std::size_t processes = env_.config.topology.regular_peers() * env_.node.size;
  facts.emplace(fmt::format("the batch per step and process (of {})", processes),
                std::to_string(*shape.micro_batch_size * shape.micro_batches));
  return facts;
}

// The peers of a simulation run one function.
bool JobChecker::compares_totals(const std::string& unit) const {
  return (env_.elastic() || has_foreign_members()) && !env_.config.simulated && !own_.facts.contains(unit);
}

Result<> JobChecker::enter_loop(std::uint64_t completed, std::uint64_t total, std::string_view unit,
                                bool iterates) {
  if (total >= std::uint64_t{INT64_MAX}) return {};
  // A resumed program skips the loops that it has completed, and may have raised the total of the next one.
  if (unit == saved_.loop.unit && (iterates || total == saved_.loop.total)) {
    GOSSAMER_TRY(compare_with_checkpoint(loop_data_, saved_.loop.data));
    if (own_.loop.unit.empty()) own_.loop = {saved_.loop.unit, total, total, loop_data_};
    saved_.loop = {};
  }

  if (unit != last_loop_.unit || total != last_loop_.total || loop_data_ != last_loop_.data) {
    // If the program has left the previous loop early, other peers may still be in it.
    const std::uint64_t begin = unit == last_loop_.unit ? std::max(completed, last_loop_.total) : completed;
    last_loop_ = {std::string(unit), begin, total, loop_data_};
  }
  if (!iterates || own_.loop == last_loop_) return {};
  own_.loop = last_loop_;
  needs_comparison_ = true;
  if (!loop_data_.empty() || compares_totals(own_.loop.unit)) needs_announcement_ = true;
  return compares_at_once(env_, connection_) ? poll() : Result<>();
}

Result<> JobChecker::poll() {
  // The rendezvous has compared all settings of the built-in trainer, and its data.
  if (!env_.config.external_loop || !connection_.is_open()) return {};
  if (needs_comparison_) GOSSAMER_TRY(compare_with_members());
  needs_comparison_ = false;
  if (connection_.in_dry_run()) return {};
  return connection_.is_aggregator() ? announce() : receive();
}

Result<> JobChecker::announce() {
  Group& group = connection_.group();
  if (!std::exchange(needs_announcement_, false) || group.size() == 1) return {};
  wire::WorkerMessage message;
  encode_job(own_, *message.mutable_job());
  const Result<> sent = group.send(kAllPeers, kJobTopic, message.SerializeAsString());
  if (!sent && sent.error().code == Errc::evicted) return {};  // the next step notices that too, and rejoins
  return sent;
}

Result<> JobChecker::receive() {
  Group& group = connection_.group();
  GOSSAMER_TRY_ASSIGN(const auto received,
                      worker_messages::receive(group, kJobTopic, wire::WorkerMessage::kJob));
  for (const auto& [sender, message] : received) {
    if (sender != group.aggregator()) continue;
    members_ = decode_job(message.job());
    needs_comparison_ = true;  // so that the failure recurs
    GOSSAMER_TRY(compare_with_members());
  }
  return {};
}

Result<> JobChecker::compare_with_members() const {
  JobFacts own = own_.facts;
  JobFacts members = members_.facts;
  if (is_same_loop(own_.loop, members_.loop)) {
    own.insert(own_.loop.data.begin(), own_.loop.data.end());
    members.insert(members_.loop.data.begin(), members_.loop.data.end());
    if (compares_totals(own_.loop.unit)) {
      own.merge(total_as_fact(own_.loop));
      members.merge(total_as_fact(members_.loop));
    }
  }
  if (fact_differences(own, members, "").empty()) return {};
  return other_job_failure(own, members);
}

Result<> JobChecker::finish() const {
  const JobLoop& theirs = members_.loop;
  const bool is_shorter = last_loop_.unit == theirs.unit && last_loop_.total < theirs.total;
  if (life_.has_stepped() || !is_shorter || !compares_totals(theirs.unit)) return {};
  return other_job_failure(total_as_fact(last_loop_), total_as_fact(theirs));
}

Result<> JobChecker::compare_with_checkpoint(const JobFacts& own, const JobFacts& saved) const {
  if (env_.config.checkpoint.accept_changed_job) return {};
  JobFacts lasting = own;
  std::erase_if(lasting, [](const auto& fact) { return may_change_on_resume(fact.first); });
  const std::vector<std::string> differences = fact_differences(lasting, saved, "in the checkpoint");
  if (differences.empty()) return {};
  return fail(Errc::invalid_argument,
              fmt::format("the checkpoint in {} is from another job: {}; to begin a new job, use another "
                          "directory, and to continue from the checkpoint all the same, set "
                          "checkpoint.accept_changed_job",
                          saved_directory_, fmt::join(differences, ", and ")));
}

Result<> JobChecker::resume(const JobDescription& saved, const std::string& directory) {
  saved_directory_ = directory;
  GOSSAMER_TRY(compare_with_checkpoint(own_.facts, saved.facts));
  saved_ = saved;
  return {};
}

JobDescription JobChecker::describe() const {
  JobDescription job = own_;
  if (!life_.has_stepped()) {
    job.facts.insert(saved_.facts.begin(), saved_.facts.end());
    if (!saved_.loop.unit.empty()) job.loop = saved_.loop;
  }
  job.loop.begin = 0;
  if (job.loop.data.empty()) job.loop = {};  // a resumed job would compare nothing
  return job;
}

void JobChecker::save(wire::TrainingStateHeader& header) const {
  JobDescription job = own_;
  if (job.loop.unit.empty()) job.loop = members_.loop;  // this member is just about to begin it
  if (job.loop.data.empty() && !compares_totals(job.loop.unit)) job.loop = {};
  if (env_.config.external_loop && job != JobDescription()) encode_job(job, *header.mutable_job());
}

void JobChecker::load(const wire::TrainingStateHeader& header) {
  members_ = decode_job(header.job());
  needs_comparison_ = true;
}

}  // namespace gossamer
