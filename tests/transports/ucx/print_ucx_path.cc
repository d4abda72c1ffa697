// Creates a UCX fabric and prints the library's path, or the error. Built as a program and as a shared
// module. Given the module's path, the program calls into it, as Python calls into the extension module.
#include <cstdio>

#include "base/dynamic_library.h"
#include "transports/ucx/ucx.h"

extern "C" void print_ucx_path() {
  const auto fabric = gossamer::make_ucx({.tls = "self"});
  std::fputs(fabric ? gossamer::load_ucx()->c_str() : fabric.error().message.c_str(), stdout);
}

int main(int argc, char** argv) {
  if (argc > 1) {
    gossamer::DynamicLibrary::open({argv[1]}).value().find<void()>("print_ucx_path")();
  } else {
    print_ucx_path();
  }
}
