cmake_minimum_required(VERSION 4.4)
project(gossamer_libtorch_example CXX)

find_package(Gossamer 0.1 REQUIRED)
find_package(ZLIB REQUIRED)

# With a CUDA build of PyTorch, find_package(Torch) requires the CUDA toolkit. This example trains on the CPU, so
# it locates the CPU libraries itself.
find_path(TORCH_INCLUDE_DIR ATen/ATen.h REQUIRED)
find_library(TORCH_CPU_LIBRARY torch_cpu REQUIRED)
find_library(C10_LIBRARY c10 REQUIRED)

add_executable(train train.cc)
target_compile_features(train PRIVATE cxx_std_23)
target_include_directories(train SYSTEM PRIVATE ${TORCH_INCLUDE_DIR} ${TORCH_INCLUDE_DIR}/torch/csrc/api/include)
target_link_libraries(train PRIVATE Gossamer::gossamer ZLIB::ZLIB ${TORCH_CPU_LIBRARY} ${C10_LIBRARY})
