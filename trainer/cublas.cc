#include "trainer/cublas.h"

#include <fmt/format.h>

#include <algorithm>
#include <vector>

#include "base/dynamic_library.h"

namespace gossamer {

// Declared here to avoid a build dependency on cuBLAS. tests/trainer/fake_cublas.cc checks the signatures
// against the real headers if they are installed.
struct Cublas::Functions {
  const char* (*status_name)(int status);
  int (*create)(void** handle);
  int (*destroy)(void* handle);
  int (*set_stream)(void* handle, void* stream);
  int (*set_math_mode)(void* handle, int mode);
  int (*sgemm)(void* handle, int transpose_a, int transpose_b, int m, int n, int k, const float* alpha,
               const float* a, int lda, const float* b, int ldb, const float* beta, float* c, int ldc);
};

namespace {

constexpr int kFloat32 = 0;  // CUBLAS_DEFAULT_MATH: no TF32, so results match the CPU up to rounding

// Transpose flag and leading dimension (`column`) of a column-major cuBLAS operand.
struct ColumnMajor {
  int transposed, column;
};

// The stride of a dimension of size 1 can be below the minimum leading dimension of cuBLAS, so clamp it.
ColumnMajor column_major(const StridedMatrix& matrix, std::size_t rows, std::size_t columns) {
  const bool plain = matrix.column == 1;
  return {plain ? 0 : 1,
          static_cast<int>(plain ? std::max(matrix.row, columns) : std::max(matrix.column, rows))};
}

}  // namespace

Result<std::unique_ptr<Cublas>> Cublas::load(DeviceStream& stream, const std::string& library) {
  std::vector<std::string> names = {library};
  if (library.empty()) names = {"libcublas.so.13", "libcublas.so.12", "/usr/local/cuda/lib64/libcublas.so"};
  auto loaded = DynamicLibrary::open(names);
  constexpr const char* kRemedy =
      "install cuBLAS (part of the CUDA toolkit), add its directory to LD_LIBRARY_PATH, "
      "or set trainer.device: cpu";
  if (!loaded)
    return fail(Errc::unsupported,
                fmt::format("cannot load cuBLAS ({}): {}", loaded.error().message, kRemedy));
  auto functions = std::make_unique<Functions>();
  loaded->bind(functions->status_name, "cublasGetStatusName");
  loaded->bind(functions->create, "cublasCreate_v2");
  loaded->bind(functions->destroy, "cublasDestroy_v2");
  loaded->bind(functions->set_stream, "cublasSetStream_v2");
  loaded->bind(functions->set_math_mode, "cublasSetMathMode");
  loaded->bind(functions->sgemm, "cublasSgemm_v2");
  if (!loaded->missing().empty())
    return fail(Errc::unsupported,
                fmt::format("cuBLAS is missing the symbol {}: {}", loaded->missing(), kRemedy));

  std::unique_ptr<Cublas> cublas(new Cublas(stream, std::move(functions)));
  stream.call([&](void* cuda_stream) -> Result<> {
    const Functions& call = *cublas->functions_;
    auto done = cublas->check(call.create(&cublas->handle_), "creating a handle");
    if (done) done = cublas->check(call.set_stream(cublas->handle_, cuda_stream), "setting the stream");
    if (done) done = cublas->check(call.set_math_mode(cublas->handle_, kFloat32), "setting the math mode");
    if (done) return {};
    return fail(
        Errc::unsupported,
        fmt::format("{}; the driver may be too old for this cuBLAS, or the GPU may be out of memory: {}",
                    done.error().message, kRemedy));
  });
  GOSSAMER_TRY(stream.finish());
  return cublas;
}

Cublas::Cublas(DeviceStream& stream, std::unique_ptr<const Functions> functions)
    : stream_(stream), functions_(std::move(functions)) {}

Cublas::~Cublas() {
  if (handle_)
    stream_.call([&](void*) { return check(functions_->destroy(handle_), "destroying the handle"); });
}

// cuBLAS is column-major, so compute c^T = b^T a^T.
void Cublas::multiply(std::size_t rows, std::size_t columns, std::size_t depth, StridedMatrix a,
                      StridedMatrix b, float* c) {
  const ColumnMajor left = column_major(b, depth, columns), right = column_major(a, rows, depth);
  stream_.call([&](void*) {
    const float one = 1, zero = 0;
    return check(functions_->sgemm(handle_, left.transposed, right.transposed, static_cast<int>(columns),
                                   static_cast<int>(rows), static_cast<int>(depth), &one, b.data, left.column,
                                   a.data, right.column, &zero, c, static_cast<int>(columns)),
                 "multiplying matrices");
  });
}

Result<> Cublas::check(int status, const char* operation) const {
  if (status == 0) return {};
  return fail(Errc::internal, fmt::format("cuBLAS, {}: {}", operation, functions_->status_name(status)));
}

}  // namespace gossamer
