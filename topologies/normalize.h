// Removes rounding error from user-supplied mixing matrices.
//
// A float32 matrix is stochastic only to about 1e-7. Using it unchanged would scale the model, or shift the
// average, by that much in every round.
#pragma once

#include <vector>

#include "topologies/topology.h"

namespace gossamer {

// Deviations from symmetry or from a unit sum up to this size are treated as rounding error.
inline constexpr double kInputTolerance = 1e-5;

// Makes a matrix, given as one Neighbourhood per peer, exactly row, column or doubly stochastic if it is
// within `tolerance` of that. A nearly symmetric matrix becomes symmetric in the process. No edges are
// added or removed, and a matrix without rounding error is left bitwise unchanged. If only the rows or only
// the columns can be made exact, `prefers_columns` decides.
void normalize_weights(std::vector<Neighbourhood>& peers, bool prefers_columns,
                       double tolerance = kInputTolerance);

}  // namespace gossamer
