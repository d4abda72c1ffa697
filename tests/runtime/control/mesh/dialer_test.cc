// Forged and replayed announcements of a member's address. The test plays the member and the attacker.
#include "runtime/control/mesh/dialer.h"

#include <poll.h>

#include "tests/runtime/control/fixture.h"

namespace gossamer::control::dialer_test {
namespace {

constexpr std::uint64_t kOwnInstance = 6;
const Identity kMember{"key", 7};
constexpr char kOldAddress[] = "127.0.0.2", kNewAddress[] = "127.0.0.3";

// Rank 0's dialer. Rank 1 was admitted with `address`, and listens at kNewAddress.
class Scene final : private MemberTable::Observer, private Listener::Observer {
 public:
  explicit Scene(const std::string& address) {
    wire::Roster roster;
    roster.add_members()->set_instance(kOwnInstance);
    wire::Member& member = *roster.add_members();
    member.set_instance(kMember.instance);
    member.set_address(address);
    member.set_control_port(port_.local_endpoint().port());
    member.mutable_place()->set_machine(2);
    members.initialize(roster, 0);
  }

  void run_until(const std::function<bool()>& condition) {
    ASSERT_TRUE(eventually([&] {
      io_.restart();
      io_.poll();
      return condition();
    }));
  }

  // Makes the dialer call rank 1, and returns the other end of a call back from kNewAddress.
  Tcp::socket call_back() {
    call_ = 0;
    dialer.dial(1, kTestTimeout, [](auto, const auto&) {});
    run_until([&] { return call_ != 0; });
    Tcp::socket socket(io_);
    socket.connect(port_.local_endpoint());  // so the remote address is kNewAddress
    Tcp::socket other_end = port_.accept();
    dialer.on_called_back(call_, std::move(socket));
    return other_end;
  }

  Tcp::socket accept() {
    run_until([&] { return is_readable(port_.native_handle()); });
    return port_.accept();
  }

  std::uint64_t read_preamble(Tcp::socket& socket) {
    ConnectionPreamble::Bytes bytes{};
    run_until([&] { return is_readable(socket.native_handle()); });
    socket.receive(boost::asio::buffer(bytes));
    return ConnectionPreamble::parse(bytes).value().number;
  }

  // Returns once the dialer has judged the answer, and closed the connection.
  void answer(Tcp::socket socket, const std::function<std::uint64_t(std::uint64_t)>& prove) {
    const std::uint64_t proof = prove(read_preamble(socket));
    socket.send(boost::asio::buffer(&proof, sizeof proof));
    run_until([&] { return is_readable(socket.native_handle()); });
  }

  bool is_dialled() { return is_readable(port_.native_handle()); }

 private:
  static bool is_readable(int descriptor) {
    pollfd watched{descriptor, POLLIN, 0};
    return ::poll(&watched, 1, 0) == 1;
  }

  void on_departure(const wire::Departure&) override {}
  void on_unseen_departure(const wire::Departure&) override {}
  void on_arrival(PeerId) override {}
  void on_broadcast(const wire::Broadcast&) override {}
  void on_membership_changed() override {}
  void on_evicted(const std::string&) override {}
  void on_first_frame(ControlLink&, const wire::Frame&) override {}
  void on_key_mismatch(const ControlLink&) override {}

  boost::asio::io_context io_;
  Tcp::acceptor port_{io_, {boost::asio::ip::make_address(kNewAddress), 0}};
  const Key key_{.secret = kMember.key};
  Log log_ = Log::silent();
  RateLimitedWarnings warnings_{log_};
  PortMultiplexer multiplexer_{io_, nullptr};
  LinkPool links_{key_, warnings_};
  Listener listener_{io_, 2, multiplexer_, links_, warnings_, *this};
  std::uint64_t call_ = 0;

 public:
  MemberTable members{true, *this};
  Dialer dialer{io_,
                key_,
                members,
                listener_,
                log_,
                [this](const wire::Call& call) { call_ = call.number(); },
                [](PeerId) { return true; }};
};

// An eavesdropper knows the number of the call, and the member's earlier answers.
TEST(Announcements, OnlyTheMemberCanChangeItsAddress) {
  using Prove = std::function<std::uint64_t(std::uint64_t)>;
  std::uint64_t overheard = 0;
  const Prove genuine = [&](std::uint64_t number) { return overheard = kMember.proof(number); };
  const std::vector<Prove> forgeries = {[&](std::uint64_t) { return overheard; },
                                        [](std::uint64_t number) {
                                          return Identity{"another key", kMember.instance}.proof(number);
                                        },
                                        [](std::uint64_t number) {
                                          return Identity{kMember.key, kOwnInstance}.proof(number);
                                        }};
  {
    Scene scene(kOldAddress);
    scene.answer(scene.call_back(), genuine);
    scene.answer(scene.accept(), genuine);
    EXPECT_EQ(scene.members[1].address(), kNewAddress);
  }
  for (const Prove& forged : forgeries) {
    Scene scene(kOldAddress);
    scene.answer(scene.call_back(), forged);
    EXPECT_FALSE(scene.is_dialled());
    // The member calls back through a gateway, whose port belongs to somebody else.
    scene.answer(scene.call_back(), genuine);
    scene.answer(scene.accept(), forged);
    EXPECT_EQ(scene.members[1].address(), kOldAddress);
  }
}

TEST(Announcements, ReplayedAndStaleCallsOpenNoConnection) {
  Scene scene(kNewAddress);
  const auto call = [&](std::uint64_t number, PeerId from, std::uint64_t sender, std::uint64_t receiver) {
    wire::Call message;
    message.set_number(number);
    message.set_from(from);
    message.set_from_instance(sender);
    message.set_to_instance(receiver);
    scene.dialer.on_call(message);
  };
  for (const std::uint64_t number : {10, 20}) {
    call(number, 1, kMember.instance, kOwnInstance);
    Tcp::socket socket = scene.accept();
    EXPECT_EQ(scene.read_preamble(socket), number);
    call(number, 1, kMember.instance, kOwnInstance);
    call(number + 1, 1, kMember.instance + 1, kOwnInstance);
    call(number + 2, 1, kMember.instance, kOwnInstance + 1);
    call(number + 3, 2, kMember.instance, kOwnInstance);
  }
}

}  // namespace
}  // namespace gossamer::control::dialer_test
