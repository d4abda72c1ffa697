#include "runtime/storage/inventory.h"

#include "base/file.h"
#include "base/message.h"
#include "runtime/storage/clean_exit.h"
#include "runtime/storage/identity.h"
#include "runtime/storage/inventory.pb.h"
#include "runtime/storage/probation.h"
#include "runtime/storage/worker_state.pb.h"

namespace gossamer {
namespace {

using WireInventory = wire::CheckpointInventory;

void encode_run_step(const std::string& run, std::uint64_t step, WireInventory::RunStep* to) {
  to->set_run(run);
  to->set_step(step);
}

void encode_keyed_text(std::uint64_t key, const std::string& text, WireInventory::KeyedText* to) {
  to->set_key(key);
  to->set_text(text);
}

void encode_members(const MemberRecord& members, WireInventory::Members* to) {
  to->set_attempt(members.last.attempt);
  to->set_view(members.last.view);
  for (const PeerId rank : members.last.ranks) to->add_ranks(rank);
  for (const auto& [rank, name] : members.last.processes) encode_keyed_text(rank, name, to->add_processes());
  for (const PeerId rank : members.writers) to->add_writers(rank);
}

Failure malformed_inventory() {
  return fail(Errc::corrupt, "another peer sent a malformed list of its checkpoints");
}

Result<MemberRecord> decode_members(const WireInventory::Members& from) {
  MemberRecord members;
  members.last.attempt = from.attempt();
  members.last.view = from.view();
  members.last.ranks.assign(from.ranks().begin(), from.ranks().end());
  for (const WireInventory::KeyedText& process : from.processes()) {
    if (!std::in_range<PeerId>(process.key())) return malformed_inventory();
    members.last.processes[static_cast<PeerId>(process.key())] = process.text();
  }
  members.writers.assign(from.writers().begin(), from.writers().end());
  return members;
}

}  // namespace

void SavedPosition::save(const StateWriter& to) const {
  stored::Position position;
  position.set_job_step(job_step);
  position.set_own_step(own_step);
  position.set_collectives(collectives);
  position.set_may_skip_steps(may_skip_steps);
  to.message("position", position);
}

Result<SavedPosition> SavedPosition::load(const StateReader& from) {
  GOSSAMER_TRY_ASSIGN(const auto position, from.message<stored::Position>("position"));
  return SavedPosition{position.job_step(), position.own_step(), position.collectives(),
                       position.may_skip_steps()};
}

Inventory read_inventory(const CheckpointSource& source, Log& log) {
  // The directory of a step has no run ID and no member lists, so it counts as a finished run.
  const std::string& root = source.path;
  const CheckpointListing listing = source.list();
  Inventory inventory{.unfinished_run = read_run_id(root),
                      .manifests = listing.manifests,
                      .error = listing.errors.empty() ? "" : listing.errors.front(),
                      .error_step = listing.error_step,
                      .members = read_member_lists(root, log),
                      .processes = read_process_files(root),
                      .clean_exits = read_clean_exits(root),
                      .refusals = read_refusals(root)};
  for (const Manifest& saved : listing.manifests) {
    inventory.saved_steps.emplace(saved.run, saved.step);
    if (const auto record = read_file(source.directory_of(saved.step) + kEarlyEndFile))
      inventory.early_ends[saved.step] = *record;
  }
  for (const Manifest& saved : listing.partial)
    inventory.partial_steps[saved.run] = std::max(inventory.partial_steps[saved.run], saved.step);
  return inventory;
}

std::string pack_inventory(const Inventory& inventory) {
  WireInventory message;
  message.set_time_ms(inventory.time);
  message.set_force_restart(inventory.force_restart);
  message.set_clean_exits(inventory.clean_exits);
  message.set_refusals(inventory.refusals);
  message.set_unfinished_run(inventory.unfinished_run);
  for (const auto& [run, step] : inventory.saved_steps) encode_run_step(run, step, message.add_saved_steps());
  for (const auto& [run, step] : inventory.partial_steps)
    encode_run_step(run, step, message.add_partial_steps());
  for (const auto& [step, text] : inventory.early_ends)
    encode_keyed_text(step, text, message.add_early_ends());
  for (const Manifest& manifest : inventory.manifests) message.add_manifests_json(to_json(manifest));
  message.set_error(inventory.error);
  message.set_error_step(inventory.error_step);
  encode_members(inventory.members, message.mutable_members());
  for (const std::string& name : inventory.processes) message.add_processes(name);
  for (const auto& [id, position] : inventory.intact) {
    WireInventory::IntactReplica* const replica = message.add_intact();
    replica->set_id(id);
    replica->set_job_step(position.job_step);
    replica->set_own_step(position.own_step);
    replica->set_collectives(position.collectives);
  }
  for (const auto& [id, error] : inventory.unreadable) encode_keyed_text(id, error, message.add_unreadable());
  return message.SerializeAsString();
}

Result<Inventory> unpack_inventory(std::string_view bytes) {
  const auto message = parse_message<WireInventory>(bytes);
  if (!message || !message->has_members()) return malformed_inventory();
  Inventory inventory;
  inventory.time = message->time_ms();
  inventory.force_restart = message->force_restart();
  inventory.clean_exits = message->clean_exits();
  inventory.refusals = message->refusals();
  inventory.unfinished_run = message->unfinished_run();
  for (const auto& entry : message->saved_steps()) inventory.saved_steps[entry.run()] = entry.step();
  for (const auto& entry : message->partial_steps()) inventory.partial_steps[entry.run()] = entry.step();
  for (const auto& entry : message->early_ends()) inventory.early_ends[entry.key()] = entry.text();
  for (const std::string& json : message->manifests_json()) {
    GOSSAMER_TRY_ASSIGN(Manifest manifest, parse_manifest(json));
    if (manifest.files.empty()) return malformed_inventory();
    inventory.manifests.push_back(std::move(manifest));
  }
  inventory.error = message->error();
  inventory.error_step = message->error_step();
  GOSSAMER_TRY_ASSIGN(inventory.members, decode_members(message->members()));
  inventory.processes.assign(message->processes().begin(), message->processes().end());
  for (const auto& replica : message->intact())
    inventory.intact[replica.id()] = {replica.job_step(), replica.own_step(), replica.collectives()};
  for (const auto& entry : message->unreadable()) inventory.unreadable[entry.key()] = entry.text();
  return inventory;
}

}  // namespace gossamer
