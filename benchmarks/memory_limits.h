// Memory bandwidth loops, which give an upper bound for the vector kernels.
//
// They share no code with the kernels, so a kernel change cannot move the bound. Each loop reads its inputs
// once and uses non-temporal stores with the widest available SIMD instructions. Counts are in floats.
#pragma once

#include <cstddef>

namespace gossamer::bench {

// Copies a vector. With AVX-512, each store writes a whole cache line, as in the STREAM benchmark.
void copy_memory(const float* from, float* to, std::size_t count);

// Reads a vector. The result depends on every element, so the compiler cannot remove the reads.
unsigned read_memory(const float* from, std::size_t count);

// Reads three vectors and writes one, which reproduces the memory traffic of mixing.
void merge_memory(const float* x, const float* y, const float* z, float* to, std::size_t count);

}  // namespace gossamer::bench
