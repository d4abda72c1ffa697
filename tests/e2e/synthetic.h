// Data of two classes with noisy labels.  The best loss is not zero, so a run that loses accuracy by a
// disturbance shows it.
#pragma once

#include <cstddef>

#include "tests/e2e/command.h"

namespace gossamer::e2e {

// Writes train.images, train.labels, test.images and test.labels (idx) to the folder.  A sample has 20
// features, and a logistic model of them draws its label.  The bytes are always the same.
void write_two_classes(const Scratch& directory, std::size_t train, std::size_t test);

}  // namespace gossamer::e2e
