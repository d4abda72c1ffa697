// Fake cuBLAS for the fake CUDA driver. GEMM is a naive loop
// enqueued on the stream. Like the real library, it rejects leading dimensions that are too small.
#include <algorithm>

#include "tests/cuda/fake_driver.h"

#if __has_include(<cublas_v2.h>)
#include <cublas_v2.h>  // the compiler then compares the declarations here with the real ones
static_assert(CUBLAS_OP_N == 0 && CUBLAS_OP_T == 1 && CUBLAS_DEFAULT_MATH == 0);
static_assert(CUBLAS_STATUS_SUCCESS == 0 && CUBLAS_STATUS_NOT_INITIALIZED == 1 &&
              CUBLAS_STATUS_INVALID_VALUE == 7 && CUBLAS_STATUS_ARCH_MISMATCH == 8);
static_assert(sizeof(cublasStatus_t) == sizeof(int) && sizeof(cublasOperation_t) == sizeof(int) &&
              sizeof(cublasMath_t) == sizeof(int));
#else
using cublasStatus_t = int;
using cublasOperation_t = int;
using cublasMath_t = int;
using cublasHandle_t = void*;
using cudaStream_t = void*;
#endif

namespace {

constexpr auto kSuccess = static_cast<cublasStatus_t>(0), kInvalidValue = static_cast<cublasStatus_t>(7);

struct Handle {
  void* stream = nullptr;
  bool float32 = false;
};
Handle& of(cublasHandle_t handle) { return *reinterpret_cast<Handle*>(handle); }

}  // namespace

extern "C" {

const char* cublasGetStatusName(cublasStatus_t status) {
  return status == kInvalidValue ? "CUBLAS_STATUS_INVALID_VALUE" : "unknown status";
}
cublasStatus_t cublasCreate_v2(cublasHandle_t* handle) {
  *handle = reinterpret_cast<cublasHandle_t>(new Handle);
  return kSuccess;
}
cublasStatus_t cublasDestroy_v2(cublasHandle_t handle) {
  delete &of(handle);
  return kSuccess;
}
cublasStatus_t cublasSetStream_v2(cublasHandle_t handle, cudaStream_t stream) {
  of(handle).stream = stream;
  return kSuccess;
}
cublasStatus_t cublasSetMathMode(cublasHandle_t handle, cublasMath_t mode) {
  of(handle).float32 = static_cast<int>(mode) == 0;
  return kSuccess;
}

// c = alpha op(a) op(b) + beta c, with column-major matrices.
cublasStatus_t cublasSgemm_v2(cublasHandle_t handle, cublasOperation_t transpose_a,
                              cublasOperation_t transpose_b, int m, int n, int k, const float* alpha,
                              const float* a, int lda, const float* b, int ldb, const float* beta, float* c,
                              int ldc) {
  const bool a_transposed = static_cast<int>(transpose_a) == 1,
             b_transposed = static_cast<int>(transpose_b) == 1;
  if (!of(handle).float32 || std::min({m, n, k}) < 0 || lda < std::max(1, a_transposed ? k : m) ||
      ldb < std::max(1, b_transposed ? n : k) || ldc < std::max(1, m))
    return kInvalidValue;
  gossamer::testing::fake_cuda::fake_cuda_enqueue(of(handle).stream, [=, scale = *alpha, keep = *beta] {
    const long a_row = a_transposed ? lda : 1, a_depth = a_transposed ? 1 : lda;
    const long b_row = b_transposed ? ldb : 1, b_depth = b_transposed ? 1 : ldb;
    for (long j = 0; j < n; ++j)
      for (long i = 0; i < m; ++i) {
        float sum = 0;
        for (long l = 0; l < k; ++l) sum += a[i * a_row + l * a_depth] * b[l * b_row + j * b_depth];
        float& to = c[i + j * ldc];
        to = keep == 0 ? scale * sum : scale * sum + keep * to;
      }
  });
  return kSuccess;
}

}  // extern "C"
