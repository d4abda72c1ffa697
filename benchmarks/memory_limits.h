// Loops that only move memory. Their speed is the limit for passes over vectors.
//
// The loops share no code with the kernels, so a change there does not move the limit. Each reads its
// vectors once and writes past the caches. The vectors are the widest that the processor has.
#pragma once

#include <cstddef>

namespace gossamer::bench {

// With AVX-512 whole cache lines are written at once, as in a compiled STREAM.
void copy_memory(const float* from, float* to, std::size_t count);

// The result depends on all words, so that the compiler keeps the reads.
unsigned read_memory(const float* from, std::size_t count);

// Reads three vectors and writes one that depends on them: mixing without its arithmetic.
void merge_memory(const float* x, const float* y, const float* z, float* to, std::size_t count);

}  // namespace gossamer::bench
