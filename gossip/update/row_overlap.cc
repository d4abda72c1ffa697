#include "gossip/update/row_overlap.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <iterator>
#include <numbers>
#include <span>
#include <utility>

#include "base/message.h"
#include "gossip/update/stored_values.h"
#include "gossip/update/update.pb.h"

namespace gossamer {
namespace {

constexpr double kRowOverlapDecay = 0.95;  // per comparison
constexpr std::size_t kKeptRowSamples = 64;

std::uint64_t hash_of_row(std::uint64_t entry) { return entry >> 32; }

const std::uint64_t* find_row(const RowOverlap::Sample& sample, std::uint64_t entry) {
  const auto found = std::ranges::lower_bound(sample, hash_of_row(entry), {}, hash_of_row);
  if (found == sample.end() || hash_of_row(*found) != hash_of_row(entry)) return nullptr;
  return &*found;
}

// Whether the sample would have this row if its gradient did.
bool covers_row(const RowOverlap::Sample& sample, std::uint64_t entry) {
  return sample.size() < RowOverlap::kSampleSize || hash_of_row(entry) <= hash_of_row(sample.back());
}

using RowSamplesByStep = std::map<std::uint64_t, RowOverlap::Sample>;
using StoredRowSamples = google::protobuf::RepeatedPtrField<stored::RowOverlapState::Sample>;

void save_row_samples(const RowSamplesByStep& samples, StoredRowSamples& to) {
  for (const auto& [step, sample] : samples) {
    stored::RowOverlapState::Sample& saved = *to.Add();
    saved.set_step(step);
    save_list<std::uint64_t>(sample, *saved.mutable_rows());
  }
}

// Returns false if a sample is too large.
bool load_row_samples(const StoredRowSamples& from, RowSamplesByStep& samples) {
  for (const stored::RowOverlapState::Sample& saved : from) {
    if (std::cmp_greater(saved.rows_size(), RowOverlap::kSampleSize)) return false;
    samples[saved.step()] = load_list(saved.rows());
  }
  return true;
}

}  // namespace

void RowOverlap::observe(std::uint32_t table, std::uint64_t step, Sample sample) {
  auto& own = tables_[table].own;
  own.erase(own.lower_bound(step), own.end());
  own[step] = std::move(sample);
  if (own.size() > kKeptRowSamples) own.erase(own.begin());
}

std::string RowOverlap::message() const {
  wire::RowSamples encoded;
  for (const auto& [number, table] : tables_) {
    if (table.own.empty()) continue;
    const auto& [step, rows] = *table.own.rbegin();
    wire::RowSamples::Table& entry = *encoded.add_tables();
    entry.set_key(number);
    entry.set_step(step);
    for (const std::uint64_t row : rows) entry.add_rows(row);
  }
  return encoded.SerializeAsString();
}

void RowOverlap::Table::add(const Sample& theirs, const Sample& same_step, const Sample& previous) {
  int count = 0;        // the other peer's rows that can be compared
  int now = 0;          // those that this peer has in the same step
  int before = 0;       // those that it had in its previous gradient
  int differences = 0;  // the signs that differ in the rows of `now`
  for (const std::uint64_t entry : theirs) {
    if (!covers_row(same_step, entry) || !covers_row(previous, entry)) break;
    ++count;
    if (find_row(previous, entry)) ++before;
    if (const std::uint64_t* match = find_row(same_step, entry)) {
      ++now;
      differences += std::popcount(*match ^ entry);
    }
  }
  // Without new evidence, an estimate stays as it is.
  if (count > before || now != before) {
    shared = kRowOverlapDecay * shared + (now - before);
    rows = kRowOverlapDecay * rows + (count - before);
  }
  if (now > 0) {
    different_signs = kRowOverlapDecay * different_signs + differences;
    signs = kRowOverlapDecay * signs + 32 * now;
  }
}

void RowOverlap::compare(std::string_view other) {
  if (const auto encoded = parse_message<wire::RowSamples>(other)) {
    for (const wire::RowSamples::Table& entry : encoded->tables()) {
      const auto table = tables_.find(entry.key());
      if (table == tables_.end() || static_cast<std::size_t>(entry.rows_size()) > kSampleSize) continue;
      table->second.waiting.emplace(entry.step(), Sample(entry.rows().begin(), entry.rows().end()));
    }
  }
  for (auto& [number, table] : tables_) {
    auto& waiting = table.waiting;
    while (!waiting.empty() && table.own.lower_bound(waiting.begin()->first) != table.own.end()) {
      if (const auto own = table.own.find(waiting.begin()->first);
          own != table.own.end() && own != table.own.begin())
        table.add(waiting.begin()->second, own->second, std::prev(own)->second);
      waiting.erase(waiting.begin());
    }
    if (waiting.size() > kKeptRowSamples) waiting.erase(std::prev(waiting.end()));
  }
}

std::string RowOverlap::statistics() const {
  wire::RowStatistics encoded;
  for (const auto& [number, table] : tables_) {
    encoded.add_keys(number);
    // About one standard error is discounted, or the clamp would turn noise into sharing.
    const double rows = std::max(table.rows, 1.);
    const double noise = 0.4 * std::sqrt(rows);
    encoded.add_shared(std::clamp((table.shared - noise) / (rows - noise), 0., 1.));
    // Two vectors at an angle a differ in a share a / pi of their signs.
    encoded.add_correlations(std::max(std::cos(std::numbers::pi * table.different_signs / table.signs), 0.));
  }
  return encoded.SerializeAsString();
}

void RowOverlap::update(std::string_view statistics) {
  const auto encoded = parse_message<wire::RowStatistics>(statistics);
  if (!encoded) return;
  const int count = encoded->keys_size();
  if (encoded->shared_size() != count || encoded->correlations_size() != count) return;
  for (int i = 0; i < count; ++i)
    tables_[encoded->keys(i)].estimate = {encoded->shared(i), encoded->correlations(i)};
}

std::map<std::uint32_t, RowOverlap::Estimate> RowOverlap::estimates() const {
  std::map<std::uint32_t, Estimate> estimates;
  for (const auto& [number, table] : tables_) estimates[number] = table.estimate;
  return estimates;
}

void RowOverlap::save(stored::RowOverlapState& to) const {
  for (const auto& [key, table] : tables_) {
    stored::RowOverlapState::Table& saved = *to.add_tables();
    saved.set_key(key);
    save_row_samples(table.own, *saved.mutable_own());
    save_row_samples(table.waiting, *saved.mutable_waiting());
    saved.set_shared(table.shared);
    saved.set_rows(table.rows);
    saved.set_different_signs(table.different_signs);
    saved.set_signs(table.signs);
    saved.set_estimated_share(table.estimate.shared);
    saved.set_estimated_correlation(table.estimate.correlation);
  }
}

std::optional<RowOverlap> RowOverlap::load(const stored::RowOverlapState& from) {
  RowOverlap loaded;
  for (const stored::RowOverlapState::Table& saved : from.tables()) {
    Table& table = loaded.tables_[saved.key()];
    if (!load_row_samples(saved.own(), table.own)) return std::nullopt;
    if (!load_row_samples(saved.waiting(), table.waiting)) return std::nullopt;
    table.shared = saved.shared();
    table.rows = saved.rows();
    table.different_signs = saved.different_signs();
    table.signs = saved.signs();
    table.estimate.shared = saved.estimated_share();
    table.estimate.correlation = saved.estimated_correlation();
  }
  return loaded;
}

}  // namespace gossamer
