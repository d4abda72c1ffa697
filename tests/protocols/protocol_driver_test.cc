// A protocol that is added once answers in every state of its program.
#include "runtime/group/protocol_driver.h"

#include "tests/protocols/cluster.h"

namespace gossamer::protocol_test::protocol_driver_test {
namespace {

constexpr Duration kLongStep = std::chrono::seconds(10);

// Returns each request to its sender, and refuses empty ones.
class Echo final : public Protocol {
 public:
  explicit Echo(Group& group) : group_(group) { group.protocols().add(*this); }

  Result<> answer() override {
    for (auto& [sender, bytes] : group_.receive("request")) {
      if (bytes.empty()) return fail(Errc::corrupt, "empty request");
      GOSSAMER_TRY(group_.send(sender, "reply", std::move(bytes)));
    }
    return {};
  }

  Result<> poll() override {
    ++polls;
    return answer();
  }

  Result<> ask(PeerId peer) {
    GOSSAMER_TRY(group_.send(peer, "request", "hello"));
    return group_.wait([this] { return !group_.receive("reply").empty(); });
  }

  int polls = 0;

 private:
  Group& group_;
};

sim::SimulationSetup with_long_steps() {
  sim::SimulationSetup setup = calm_setup(2);
  setup.network.compute = {.base = kLongStep};
  return setup;
}

TEST(ProtocolDriver, AnswersWhileTheProgramComputes) {
  Cluster::run(with_long_steps(), [](Cluster::Process& self) -> Result<> {
    Echo echo(self.session().group());
    if (self.rank() == 0) {
      const Time asked = self.now();
      GOSSAMER_TRY(echo.ask(1));
      EXPECT_LT(self.now() - asked, kLongStep / 10);
    } else {
      GOSSAMER_TRY(self.compute());
      EXPECT_EQ(echo.polls, 0) << "poll() is only for waits and step boundaries";
    }
    return self.finish();
  });
}

TEST(ProtocolDriver, AnswersWhileTheProgramWaitsForThePeerThatAsks) {
  Cluster::run(with_long_steps(), [](Cluster::Process& self) -> Result<> {
    Echo echo(self.session().group());
    if (self.rank() == 0) GOSSAMER_TRY(echo.ask(1));
    GOSSAMER_TRY(self.session().group().barrier());
    EXPECT_GT(echo.polls, 0);
    return self.finish();
  });
}

TEST(ProtocolDriver, KeepsAnErrorOfTheBackgroundForAllLaterCalls) {
  Cluster::run(with_long_steps(), [](Cluster::Process& self) -> Result<> {
    Group& group = self.session().group();
    Echo echo(group);
    if (self.rank() == 0) {
      self.freeze(kLongStep / 2);
      GOSSAMER_TRY(group.send(1, "request", ""));
      self.freeze(2 * kLongStep);
      return {};
    }
    for (const Result<>& status : {self.compute(), group.protocols().poll(), group.barrier()})
      EXPECT_EQ(status ? "no error" : status.error().message, "empty request");
    return {};
  });
}

}  // namespace
}  // namespace gossamer::protocol_test::protocol_driver_test
