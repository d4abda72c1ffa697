#include "runtime/checkpoint/inventory.h"

#include "base/file.h"
#include "runtime/checkpoint/identity.h"

namespace gossamer {
namespace {

struct InventoryWriter : Writer {
  void field(std::unsigned_integral auto number) { put(number); }
  void field(const std::string& value) { text(value); }
  void field(const std::vector<PeerId>& ranks) { array<PeerId>(ranks); }
  void field(const std::vector<std::string>& names) {
    put<std::uint64_t>(names.size());
    for (const std::string& name : names) text(name);
  }
  void field(const SavedPosition& position) { position.save(*this); }
  template <class Key, class Value>
  void field(const std::map<Key, Value>& entries) {
    put<std::uint64_t>(entries.size());
    for (const auto& [key, value] : entries) {
      field(key);
      field(value);
    }
  }
};

struct InventoryReader : Reader {
  void field(std::unsigned_integral auto& number) { number = get<std::decay_t<decltype(number)>>(); }
  void field(std::string& value) { value = text(); }
  void field(std::vector<PeerId>& ranks) { ranks = vector<PeerId>(); }
  void field(std::vector<std::string>& names) {
    for (auto count = get<std::uint64_t>(); count > 0 && ok(); --count) names.push_back(text());
  }
  void field(SavedPosition& position) { position = SavedPosition::load(*this); }
  template <class Key, class Value>
  void field(std::map<Key, Value>& entries) {
    for (auto count = get<std::uint64_t>(); count > 0 && ok(); --count) {
      Key key{};
      field(key);
      field(entries[key]);
    }
  }
};

// Writes or reads everything but the manifests, which fill the rest of the message.
void visit_inventory(auto& message, auto& inventory) {
  const auto visit = [&](auto&... fields) { (message.field(fields), ...); };
  auto& members = inventory.members;
  visit(inventory.error_step, inventory.time, inventory.unfinished_run, inventory.saved_steps,
        inventory.partial_steps, inventory.early_ends, inventory.error, inventory.intact,
        inventory.unreadable);
  visit(members.last.attempt, members.last.view, members.last.ranks, members.writers, members.last.processes,
        inventory.processes);
}

}  // namespace

void SavedPosition::save(Writer& to) const {
  to.put(job_step);
  to.put(own_step);
  to.put(collectives);
}

SavedPosition SavedPosition::load(Reader& from) {
  return {from.get<std::uint64_t>(), from.get<std::uint64_t>(), from.get<std::uint64_t>()};
}

Inventory read_inventory(const std::string& root, Log& log) {
  const CheckpointListing listing = list_checkpoints(root);
  Inventory inventory{.unfinished_run = read_run_id(root),
                      .manifests = listing.manifests,
                      .error = listing.errors.empty() ? "" : listing.errors.front(),
                      .error_step = listing.error_step,
                      .members = read_member_lists(root, log),
                      .processes = read_process_files(root)};
  for (const Manifest& saved : listing.manifests) {
    inventory.saved_steps.emplace(saved.run, saved.step);
    if (const auto record = read_file(checkpoint_path(root, saved.step, kEarlyEndFile)))
      inventory.early_ends[saved.step] = *record;
  }
  for (const Manifest& saved : listing.partial)
    inventory.partial_steps[saved.run] = std::max(inventory.partial_steps[saved.run], saved.step);
  return inventory;
}

std::string pack_inventory(const Inventory& inventory) {
  InventoryWriter message;
  visit_inventory(message, inventory);
  for (const Manifest& manifest : inventory.manifests) message.text(to_json(manifest));
  return message.string();
}

Result<Inventory> unpack_inventory(std::string_view bytes) {
  InventoryReader message{Reader(bytes)};
  Inventory inventory;
  visit_inventory(message, inventory);
  while (message.left() > 0) {
    GOSSAMER_TRY_ASSIGN(inventory.manifests.emplace_back(), parse_manifest(message.text()));
    if (inventory.manifests.back().files.empty()) message.fail();
  }
  if (!message.ok()) return fail(Errc::corrupt, "another peer sent a malformed list of its checkpoints");
  return inventory;
}

}  // namespace gossamer
