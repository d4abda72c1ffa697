// The clients share one thread. Each performs the TLS handshake, joins and reads the coordinator's final
// reply. They do not pass the roster on, which costs the coordinator nothing.
#include "benchmarks/rendezvous.h"

#include <fmt/format.h>

#include <cstdio>
#include <ctime>
#include <future>
#include <set>

#include "runtime/control/control.h"
#include "runtime/control/net/link_pool.h"
#include "runtime/control/rendezvous/preflight.h"
#include "runtime/control/rendezvous/rendezvous_state.h"

namespace gossamer {
namespace {

using control::ControlLink;
namespace wire = control::wire;

double cpu_seconds(clockid_t clock) {
  timespec time{};
  ::clock_gettime(clock, &time);
  return static_cast<double>(time.tv_sec) + 1e-9 * static_cast<double>(time.tv_nsec);
}

struct JoiningClients final : ControlLink::Handler {
  void on_frame(ControlLink& link, wire::Frame& frame, std::string&) override {
    if (frame.has_rejection()) error = frame.rejection().reason();
    if (frame.has_roster() || frame.has_roster_source()) joined.insert(&link);
  }
  void on_malformed(ControlLink&, const std::string& reason) override { error = reason; }
  // The clients do not listen, so the coordinator disconnects them once the run has started.
  void on_closed(ControlLink& link, ControlLink::CloseReason) override {
    if (!joined.contains(&link)) error = "a connection was closed";
  }

  std::set<const ControlLink*> joined;
  std::string error;
};

// Returns the coordinator's CPU time in seconds.
Result<double> measure_rendezvous(std::size_t clients) {
  const std::string transport_address(400, 'a');  // typical of UCX
  const ControlOptions options{.rank = 0,
                               .peers = clients + 1,
                               .host = "127.0.0.1",
                               .key = {.secret = std::string(32, 'k')},
                               .join_timeout = std::chrono::minutes(10)};
  if (const std::string problem = check_open_files(options.peers); !problem.empty())
    return fail(Errc::io, problem);
  Log log = Log::silent();
  GOSSAMER_TRY_ASSIGN(const auto coordinator, Control::start(options, log));
  GOSSAMER_TRY_ASSIGN(const auto address, control::parse_host_port(coordinator->address()));
  boost::asio::io_context io;
  control::RateLimitedWarnings warnings(log);
  control::LinkPool links(options.key, warnings);
  JoiningClients replies;

  const auto other_threads = [] {
    return cpu_seconds(CLOCK_PROCESS_CPUTIME_ID) - cpu_seconds(CLOCK_THREAD_CPUTIME_ID);
  };
  const double start = other_threads();
  const auto roster = std::async(std::launch::async, [&] { return coordinator->join(transport_address); });
  wire::Frame frame;
  wire::Join& join = *frame.mutable_join();
  join.set_protocol(control::kProtocolVersion);
  join.set_peers(static_cast<std::uint32_t>(options.peers));
  join.set_control_port(1);
  join.set_transport_address(transport_address);
  for (PeerId rank = 1; rank <= clients && replies.error.empty(); ++rank) {
    control::Tcp::socket socket(io);
    boost::system::error_code error;
    socket.connect({boost::asio::ip::address_v4::loopback(), address.port}, error);
    if (error) replies.error = error.message();
    join.set_rank(rank);
    join.set_instance(rank);
    join.set_host(fmt::format("node{}", rank / 8));
    links.add(std::move(socket), ControlLink::Direction::outbound, &replies, control::kRosterBodyLimit)
        ->send(frame);
  }
  while (replies.joined.size() < clients && replies.error.empty()) io.run_one();
  const double used = other_threads() - start;
  (void)coordinator->abort(Duration::zero()).has_value();
  links.abort_all();
  if (replies.error.empty()) return used;
  return fail(Errc::io, "the rendezvous failed: " + replies.error);
}

}  // namespace

Command rendezvous_command() {
  const auto most = std::make_shared<std::size_t>(4096);
  return {.name = "rendezvous",
          .help = "Measure the CPU time of the rendezvous coordinator",
          .arguments = {{.name = "--clients",
                         .value = most.get(),
                         .help = "Also measures 1/4 and 1/16 of this number; default 4096",
                         .type = "N",
                         .min = 16}},
          .run = [most] {
            double first = 0;
            for (const std::size_t clients : {*most / 16, *most / 4, *most}) {
              const auto used = measure_rendezvous(clients);
              if (!used) return reject("gossamer-bench", used.error());
              const double each = *used / static_cast<double>(clients);
              if (first == 0) first = each;
              fmt::print("{:>6} clients {:>8.2f} CPU-s {:>7.3f} ms per client {:>6.2f} x the first row\n",
                         clients, *used, 1e3 * each, each / first);
              std::fflush(stdout);
            }
            return 0;
          }};
}

}  // namespace gossamer
