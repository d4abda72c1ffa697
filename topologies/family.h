// The list of graph families.
//
// To add a family, write its maker, declare it in family_list.h and list it in families.cc. The options are
// declared once, with the family; the topology file and the command line read that declaration.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "topologies/topology.h"
#include "topologies/topology_spec.h"

namespace gossamer {

struct FamilyOption {
  enum class Kind : std::uint8_t { flag, count, real, counts };
  std::string_view key;
  Kind kind = Kind::count;
  double least = 0;
  double most = 0;
  std::string_view help;  // one sentence, with the default
};

struct FamilyRequest {
  std::size_t peers = 0;
  const FamilyOptions* options = nullptr;
  WeightRule weights = WeightRule::standard;
  std::uint64_t seed = 1;
  std::uint64_t stream = 0;  // the place in a schedule: random graphs at two places differ

  // The value of an option, or `otherwise` if it is not set.
  double number(std::string_view key, double otherwise) const;
  bool flag(std::string_view key) const { return number(key, 0) != 0; }
};

struct Family {
  std::string_view name;
  std::string_view summary;
  std::vector<FamilyOption> options;
  Result<std::unique_ptr<Topology>> (*make)(const FamilyRequest& request);
  bool own_weights = false;  // has weights of its own instead of a rule
};

// All families in the order of the documentation.
std::span<const Family> families();
const Family* find_family(std::string_view name);

// Of schedules of symmetric rounds whose product over a period is J.
TopologyProperties exact_schedule_properties(const Topology& topology, std::string_view source);

// Checks that every option exists and that its values have the right kind and range.
Result<> check_options(const Family& family, const FamilyOptions& options);

}  // namespace gossamer
