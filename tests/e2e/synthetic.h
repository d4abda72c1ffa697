// A two-class dataset with noisy labels. Its optimal loss is non-zero, so losses can be compared with a
// relative tolerance.
#pragma once

#include <cstddef>

#include "tests/e2e/command.h"

namespace gossamer::e2e {

// Writes train.images, train.labels, test.images and test.labels in IDX format. Each sample has 20 features
// and a label drawn from a logistic model. The output is deterministic.
void write_two_classes(const Scratch& directory, std::size_t train, std::size_t test);

}  // namespace gossamer::e2e
