// The cluster tests use real launchers. These cover what a launcher does only on a busy host.
#include "runtime/control/rendezvous/launcher_store.h"

#include <gtest/gtest.h>
#include <sys/socket.h>
#include <unistd.h>

#include <atomic>
#include <cstdlib>
#include <thread>

namespace gossamer::launcher_store_test {
namespace {

std::atomic<bool> finalized = false;

void serve_pmi(int socket) {
  std::string request;
  for (char next = 0; ::read(socket, &next, 1) == 1;) {
    request += next;
    if (next != '\n') continue;
    if (std::exchange(request, {}) == "cmd=finalize\n") {
      std::this_thread::sleep_for(std::chrono::milliseconds(500));
      finalized = true;
    }
    constexpr std::string_view kReply = "cmd=result rc=0 kvsname=job value=n1:29400\n";
    ::send(socket, kReply.data(), kReply.size(), MSG_NOSIGNAL);
  }
}

// Hydra fails the job if it cannot deliver its reply.
TEST(PmiStore, ExitWaitsForReplyToFinalize) {
  const auto run = [] {
    int ends[2];
    if (::socketpair(AF_UNIX, SOCK_STREAM, 0, ends) != 0) ::_exit(2);
    std::thread(serve_pmi, ends[1]).detach();
    std::atexit([] { ::_exit(finalized ? 0 : 1); });  // runs after the client's destructor
    const auto address = exchange_rendezvous_address({LauncherStore::Kind::pmi, std::to_string(ends[0])}, 1,
                                                     "", std::chrono::minutes(1), {});
    if (address.value_or("") != "n1:29400") ::_exit(3);
    std::exit(0);
  };
  EXPECT_EXIT(run(), testing::ExitedWithCode(0), "");
}

}  // namespace
}  // namespace gossamer::launcher_store_test
