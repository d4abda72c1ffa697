# The compiler, the libraries and PyTorch, for building Gossamer without root. From the repository root:
#
#   micromamba create -f environment.yml     (or: conda env create -f environment.yml)
#   micromamba activate gossamer
#   tools/build
name: gossamer
channels:
  - conda-forge
  - nodefaults
dependencies:
  - python=3.14
  - cloudpickle
  - numpy
  - pytorch
  - safetensors
  # Build tools
  - ccache
  - cxx-compiler
  - meson-python>=0.18
  - nanobind  # tools/build upgrades it with pip if it is too old
  - ninja
  - pip
  - pkg-config
  # Libraries
  - cli11
  - cpp-expected
  - eigen
  - fmt
  - libboost-devel
  - libfabric=1.22  # later packages have no headers
  - libhwloc
  - libhwy
  - libprotobuf
  - nlohmann_json
  - openssl
  - spdlog>=1.15
  - ucx
  - xxhash
  - yaml-cpp
  - zlib
