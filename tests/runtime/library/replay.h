// Trains with given gradients through the C++ library, for tests/python/update/front_ends_test.py.
#pragma once

#include <string>

// Reads config.yaml and gradients-RANK from `directory`, and writes trace-RANK there. For each step, that has
// the gradient's norm, the multiplier and the weights, as float32. `optimizer` is "sgd" or "adamw".
void replay(const std::string& directory, const std::string& optimizer);
