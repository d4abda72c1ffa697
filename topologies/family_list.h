// Declarations of the families registered in families.cc.
#pragma once

#include <string_view>

#include "topologies/family.h"

namespace gossamer {

Family ring_family();
Family path_family();
Family star_family();
Family complete_family();
Family empty_family();
Family torus_family();
Family hypercube_family();
Family circulant_family();
Family static_exponential_family();
Family one_peer_exponential_family();
Family one_peer_hypercube_family();
Family matchings_family();
Family base_family();
Family random_regular_family();
Family erdos_renyi_family();
Family small_world_family();
Family geometric_family();
Family equistatic_family();
Family binary_tree_family();
Family random_matching_family();
Family random_groups_family();
Family random_ring_family();
Family equidyn_family();
Family epidemic_family();
Family epidemic_local_family();
Family grid_groups_family();

// Fails unless `peers` is a power of two. The error suggests the family `alternative`.
Result<> require_power_of_two(std::string_view family, std::size_t peers, std::string_view alternative);

}  // namespace gossamer
