# The compiler and the libraries, for building Gossamer without root, and for tools/wheel. If the system's packages
# are not enough, tools/build creates this environment in .conda. To manage it yourself:
#
#   micromamba create -f environment.yml     (or: conda env create -f environment.yml)
#   micromamba activate gossamer
#   tools/build
#
# On an Arm machine such as Grace, first replace linux-64 with linux-aarch64 below. tools/build does that by itself.
name: gossamer
channels:
  - conda-forge
  - nodefaults
dependencies:
  - python=3.12
  - pip
  # Build tools
  - ccache
  - gxx=16
  - gxx_linux-64=16  # sets the compiler's flags when the environment is activated
  - sysroot_linux-64=2.28  # the glibc of RHEL 8
  - ninja
  - pkg-config
  # Libraries. A wheel bundles fmt, Highway and Protocol Buffers, and tools/wheel_libraries.py adapts their imports to
  # manylinux_2_28. After raising one of these versions, check that tools/wheel still succeeds.
  - cli11
  - eigen
  - fmt=12
  - libboost-headers
  - libfabric=1.22  # later packages have no headers
  - libhwloc
  - libhwy=1.4
  - libprotobuf=7.35
  - libutf8proc
  - libxml2-devel  # without it, pkg-config does not find hwloc
  - nlohmann_json
  - openssl
  - spdlog>=1.17  # otherwise, the solver may choose an old one that has its own copy of fmt
  - ucx
  - xxhash
  - yaml-cpp=0.8
  - zlib
  # Tests
  - binutils  # the compiler brings readelf and nm only under other names
  - gmock
  - gtest
