# The public C++ API. These headers include only each other and the standard library, and compile as C++17.
public_inc = include_directories('.')
install_headers('gossamer/exception.h', 'gossamer/export.h', 'gossamer/model.h', 'gossamer/options.h',
  'gossamer/peer.h',
  subdir: 'gossamer')
