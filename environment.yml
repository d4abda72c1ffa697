# Builds and installs Gossamer without root. From the repository root:
#
#   micromamba create -f environment.yml     (or: conda env create -f environment.yml)
name: gossamer
channels:
  - conda-forge
  - nodefaults
dependencies:
  - python=3.12
  - pip
  - numpy
  - pytorch
  - safetensors
  # Build tools
  - cxx-compiler
  - ninja
  - pkg-config
  # Libraries
  - cli11
  - cpp-expected
  - eigen
  - fmt
  - libboost-devel
  - libfabric=1.22  # later packages have no headers
  - libhwy
  - libprotobuf
  - nlohmann_json
  - openssl
  - spdlog>=1.15
  - ucx
  - xxhash
  - yaml-cpp
  - zlib
  - pip:
      - .
