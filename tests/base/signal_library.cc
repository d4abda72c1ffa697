// A library that takes over SIGHUP when it is loaded, as UCX does.
#include <csignal>

namespace {
const bool kInstalled = std::signal(SIGHUP, [](int) {}) != SIG_ERR;
}

extern "C" bool installed_handler() { return kInstalled; }
