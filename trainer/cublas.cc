#include "trainer/cublas.h"

#include <dlfcn.h>
#include <fmt/format.h>

#include <algorithm>
#include <vector>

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
               const float* a, int a_column, const float* b, int b_column, const float* beta, float* c,
               int c_column);
};

namespace {

constexpr int kFloat32 =
    0;  // CUBLAS_DEFAULT_MATH: no TF32, so results match the CPU up to rounding

// Transpose flag and leading dimension (`column`) of a column-major cuBLAS operand.
struct ByColumns {
  int transposed, column;
};

// The stride of a dimension of size 1 can be below the minimum leading dimension of cuBLAS, so clamp it.
ByColumns by_columns(const StridedMatrix& matrix, std::size_t rows, std::size_t columns) {
  const bool plain = matrix.column == 1;
  return {plain ? 0 : 1,
          static_cast<int>(plain ? std::max(matrix.row, columns) : std::max(matrix.column, rows))};
}

}  // namespace

Result<std::unique_ptr<Cublas>> Cublas::load(DeviceStream& stream, const std::string& library) {
  std::vector<std::string> names = {library};
  if (library.empty()) names = {"libcublas.so.13", "libcublas.so.12", "/usr/local/cuda/lib64/libcublas.so"};
  void* loaded = nullptr;
  std::string why;
  for (const std::string& name : names) {
    loaded =
        ::dlopen(name.c_str(), RTLD_NOW | RTLD_LOCAL);  // never closed, because its threads may still run
    if (loaded) break;
    if (why.empty()) why = ::dlerror();
  }
  constexpr const char* kRemedy =
      "install cuBLAS (part of the CUDA toolkit), add its directory to LD_LIBRARY_PATH, "
"or set trainer.device: cpu";
  if (!loaded) return fail(Errc::unsupported, fmt::format("cannot load cuBLAS ({}): {}", why, kRemedy));
  auto functions = std::make_unique<Functions>();
  const auto find = [&](auto& function, const char* name) {
    function = reinterpret_cast<std::decay_t<decltype(function)>>(::dlsym(loaded, name));
    if (!function && why.empty()) why = name;
  };
  why.clear();
  find(functions->status_name, "cublasGetStatusName");
  find(functions->create, "cublasCreate_v2");
  find(functions->destroy, "cublasDestroy_v2");
  find(functions->set_stream, "cublasSetStream_v2");
  find(functions->set_math_mode, "cublasSetMathMode");
  find(functions->sgemm, "cublasSgemm_v2");
  if (!why.empty()) return fail(Errc::unsupported, fmt::format("cuBLAS is missing the symbol {}: {}", why, kRemedy));

  std::unique_ptr<Cublas> made(new Cublas(stream, std::move(functions)));
  stream.call([&](void* cuda_stream) -> Result<> {
    const Functions& call = *made->functions_;
    auto done = made->check(call.create(&made->handle_), "creating a handle");
    if (done) done = made->check(call.set_stream(made->handle_, cuda_stream), "setting the stream");
    if (done) done = made->check(call.set_math_mode(made->handle_, kFloat32), "setting the math mode");
    if (done) return {};
    return fail(Errc::unsupported,
                fmt::format("{}; the driver may be too old for this cuBLAS, or the GPU may be out of memory: {}",
                            done.error().message, kRemedy));
  });
  GOSSAMER_TRY(stream.finish());
  return made;
}

Cublas::Cublas(DeviceStream& stream, std::unique_ptr<const Functions> functions)
    : stream_(stream), functions_(std::move(functions)) {}

Cublas::~Cublas() {
  if (handle_) stream_.call([&](void*) { return check(functions_->destroy(handle_), "destroying the handle"); });
}

// cuBLAS is column-major, so compute c^T = b^T a^T.
void Cublas::multiply(std::size_t rows, std::size_t columns, std::size_t depth, StridedMatrix a,
                      StridedMatrix b, float keep, float* c) {
  const ByColumns left = by_columns(b, depth, columns), right = by_columns(a, rows, depth);
  stream_.call([&](void*) {
    const float one = 1;
    return check(functions_->sgemm(handle_, left.transposed, right.transposed, static_cast<int>(columns),
                                   static_cast<int>(rows), static_cast<int>(depth), &one, b.data, left.column,
                                   a.data, right.column, &keep, c, static_cast<int>(columns)),
                 "multiplying matrices");
  });
}

Result<> Cublas::check(int status, const char* doing) const {
  if (status == 0) return {};
  return fail(Errc::internal, fmt::format("cuBLAS, {}: {}", doing, functions_->status_name(status)));
}

}  // namespace gossamer
