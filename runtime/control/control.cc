// The thread-safe front end of the control plane. It posts calls to the ControlAgent on the control thread.
#include "runtime/control/control.h"

#include <fmt/format.h>

#include <algorithm>
#include <atomic>
#include <boost/asio/executor_work_guard.hpp>
#include <boost/asio/io_context.hpp>
#include <boost/asio/post.hpp>
#include <condition_variable>
#include <exception>
#include <functional>
#include <mutex>
#include <thread>

#include "base/thread.h"
#include "runtime/control/agent.h"
#include "runtime/control/mesh/event_queue.h"
#include "runtime/control/mesh/send_window.h"

namespace gossamer {
namespace {

// A result that one thread sets and another waits for.
template <class T>
class Completion {
 public:
  void set(Result<T> result) {
    {
      const std::lock_guard lock(mutex_);
      if (result_) return;
      result_.emplace(std::move(result));
    }
    ready_.notify_all();
  }
  // Calls `poll` every 50 ms while waiting. Returns nullopt on timeout.
  std::optional<Result<T>> wait(Duration timeout, const std::function<void()>& poll) {
    std::unique_lock lock(mutex_);
    const auto until = std::chrono::steady_clock::now() + timeout;
    const auto ready = [&] { return result_.has_value(); };
    while (poll && std::chrono::steady_clock::now() < until) {
      if (ready_.wait_for(lock, std::chrono::milliseconds(50), ready)) return result_;
      lock.unlock();
      poll();
      lock.lock();
    }
    ready_.wait_until(lock, until, ready);
    return result_;
  }

 private:
  std::mutex mutex_;
  std::condition_variable ready_;
  std::optional<Result<T>> result_;
};

// The control thread enforces timeouts. Callers wait this much longer, in case that thread is stuck.
constexpr Duration kGracePeriod = std::chrono::seconds(2);

// Timeouts are clamped to this value so that computing a deadline cannot overflow.
constexpr Duration kMaxTimeout = std::chrono::hours(10'000);
Duration bounded(Duration timeout) { return std::clamp(timeout, Duration::zero(), kMaxTimeout); }

Result<> check(const ControlOptions& options) {
  const auto invalid = [](std::string reason) { return fail(Errc::invalid_argument, std::move(reason)); };
  if (options.peers == 0) return invalid("a run needs at least one peer");
  if (options.peers > 100'000)
    return invalid("cannot start " + std::to_string(options.peers) + " peers; at most 100000 are supported");
  if (options.rank >= options.peers)
    return invalid("rank " + std::to_string(options.rank) + " does not exist in a run of " +
                   std::to_string(options.peers) + " peers: valid ranks are 0 to " +
                   std::to_string(options.peers - 1));
  if (options.heartbeat_interval <= Duration::zero())
    return invalid("timeouts.heartbeat_interval must be positive");
  if (options.heartbeat_timeout / 3 < options.heartbeat_interval)
    return invalid(
        "timeouts.heartbeat must be at least 3 times timeouts.heartbeat_interval, so that one late "
        "heartbeat does not evict a peer");
  if (options.join_timeout <= Duration::zero()) return invalid("timeouts.join must be positive");
  if (options.software_version.size() > 1024)
    return invalid("the software version is longer than 1024 bytes");
  return {};
}

}  // namespace

std::string loopback_host(std::string_view rendezvous) {
  const auto address = control::parse_host_port(rendezvous);
  if (!address) return {};
  const bool loopback = address->host == "localhost" || control::is_loopback_literal(address->host);
  return loopback ? address->host : std::string();
}

Result<std::string> advertised_address(const std::string& network) {
  GOSSAMER_TRY_ASSIGN(const control::ListenAddress listening, control::resolve_listen_address(network));
  return listening.advertise.empty() ? control::primary_address().to_string() : listening.advertise;
}

std::string sibling_address(std::string_view address, std::string_view number) {
  return fmt::format("{}{}", address.substr(0, address.find_last_of(":/") + 1), number);
}

std::string Roster::Entry::endpoint() const { return control::format_host_port(address, control_port, slot); }

std::string_view name(Death::Cause cause) {
  switch (cause) {
    case Death::Cause::connection_reset: return "connection reset";
    case Death::Cause::heartbeat_timeout: return "heartbeat timeout";
    case Death::Cause::process_exited: return "process exited";
    case Death::Cause::protocol_violation: return "protocol violation";
  }
  return "unknown";
}

class Control::Impl {
 public:
  Impl(ControlOptions options, Log& log)
      : join_timeout_(options.join_timeout),
        log_(log),
        event_queue_(options.inbox_limit),
        send_window_(options.send_limit),
        io_(1),
        work_(boost::asio::make_work_guard(io_)),
        agent_(io_, std::move(options), log, event_queue_, send_window_) {}

  ~Impl() {
    if (!thread_.joinable()) return;
    boost::asio::post(io_, [this] {
      agent_.stop();
      work_.reset();
      io_.stop();
    });
    thread_.join();
  }

  Result<> start() {
    GOSSAMER_TRY(event_queue_.open());
    GOSSAMER_TRY(agent_.listen());
    address_ = agent_.address();
    boost::asio::post(io_, [this] { agent_.start(); });
    thread_ = start_background_thread([this] { run(); });
    return {};
  }

  // Runs `operation(callback)` on the control thread and waits for the result passed to the callback.
  template <class T, class Operation>
  Result<T> call(Duration timeout, Operation operation, const std::function<void()>& poll = {}) {
    auto completion = std::make_shared<Completion<T>>();
    boost::asio::post(io_, [completion, operation = std::move(operation)]() mutable {
      operation([completion](Result<T> result) { completion->set(std::move(result)); });
    });
    if (auto result = completion->wait(timeout + kGracePeriod, poll)) return std::move(*result);
    GOSSAMER_TRY(event_queue_.membership_status());
    return fail(Errc::timed_out,
                fmt::format("the control thread did not respond within {:g} s; check the load on this host",
                            seconds(timeout + kGracePeriod)));
  }

  // Returns a poll function for call() that cancels a pending join() once `interrupted` returns true.
  std::function<void()> cancel_if(const std::function<bool()>& interrupted) {
    if (!interrupted) return {};
    return [this, &interrupted, cancelled = false]() mutable {
      if (cancelled || !interrupted()) return;
      cancelled = true;
      boost::asio::post(io_,
                        [this] { agent_.leave(control::wire::Departure::ABORTED, {}, [](Result<>) {}); });
    };
  }

  Result<> leave(control::wire::Departure::Kind kind, Duration timeout) {
    timeout = bounded(timeout);
    return call<void>(timeout,
                      [this, kind, timeout](auto done) { agent_.leave(kind, timeout, std::move(done)); });
  }

  std::vector<Message> receive(std::optional<std::string_view> topic, Duration timeout) {
    bool drained = false;
    auto messages = event_queue_.receive(topic, bounded(timeout), drained);
    if (drained) boost::asio::post(io_, [this] { agent_.messages().resume_receiving(); });
    return messages;
  }

  const Duration join_timeout_;
  Log& log_;
  control::EventQueue event_queue_;
  control::SendWindow send_window_;
  boost::asio::io_context io_;
  boost::asio::executor_work_guard<boost::asio::io_context::executor_type> work_;
  control::ControlAgent agent_;
  std::string address_;
  std::atomic<std::int64_t> self_{-1};
  std::mutex send_mutex_;  // messages are posted in the order in which they acquire the send window

 private:
  void run() {
    try {
      io_.run();
    } catch (const std::exception& error) {
      // Asio and Protocol Buffers throw if memory runs out.
      log_.error("control: the control thread failed: {}", error.what());
      const Error reason{Errc::internal, std::string("the control thread failed: ") + error.what()};
      send_window_.close_all(reason);
      event_queue_.set_error(reason);
      agent_.stop();
      try {
        io_.run();
      } catch (const std::exception&) {
      }
    }
  }

  std::thread thread_;
};

Control::Control(std::unique_ptr<Impl> impl) : impl_(std::move(impl)) {}
Control::~Control() = default;

Result<std::unique_ptr<Control>> Control::start(ControlOptions options, Log& log) {
  GOSSAMER_TRY(check(options));
  for (Duration* timeout : {&options.join_timeout, &options.heartbeat_interval, &options.heartbeat_timeout})
    *timeout = bounded(*timeout);
  try {
    auto impl = std::make_unique<Impl>(std::move(options), log);
    GOSSAMER_TRY(impl->start());
    return std::unique_ptr<Control>(new Control(std::move(impl)));
  } catch (const std::exception& error) {
    return fail(Errc::io, std::string("cannot start the control plane: ") + error.what());
  }
}

std::string Control::address() const { return impl_->address_; }

Result<Roster> Control::join(std::string transport_address, const std::function<bool()>& interrupted) {
  auto& agent = impl_->agent_;
  auto roster = impl_->call<Roster>(
      kMaxTimeout,  // the rendezvous takes as long as it makes progress
      [&agent, address = std::move(transport_address)](auto done) mutable {
        agent.join(std::move(address), std::move(done));
      },
      impl_->cancel_if(interrupted));
  if (roster) impl_->self_ = roster->self;
  return roster;
}

void Control::decline(std::string reason, const std::function<bool()>& interrupted) {
  auto& agent = impl_->agent_;
  const auto result = impl_->call<void>(
      impl_->join_timeout_,
      [&agent, reason = std::move(reason)](auto done) mutable { agent.decline(reason, std::move(done)); },
      impl_->cancel_if(interrupted));
  if (!result) impl_->log_.debug("control: {}", result.error().message);
}

Result<> check_message_size(PeerId to, std::string_view topic, std::size_t bytes) {
  if (topic.size() > control::kTopicLimit)
    return fail(Errc::invalid_argument, "the message topic exceeds the limit of 255 bytes");
  if (bytes > control::kMessageLimit)
    return fail(Errc::invalid_argument, "the control message exceeds the limit of 4 GiB");
  if (to == kAllPeers && bytes > kBroadcastLimit)
    return fail(Errc::invalid_argument,
                "a message to all peers exceeds the limit of 64 KiB; send it to each peer");
  return {};
}

Result<> Control::send(PeerId to, std::string_view topic, std::string&& bytes) {
  GOSSAMER_TRY(check_message_size(to, topic, bytes.size()));
  const std::size_t cost = control::cost_of(bytes.size());
  const std::lock_guard lock(impl_->send_mutex_);
  if (to == kAllPeers) {
    GOSSAMER_TRY(impl_->send_window_.acquire(static_cast<PeerId>(impl_->self_), 0));  // fails outside a run
    boost::asio::post(impl_->io_, [&agent = impl_->agent_, topic = std::string(topic),
                                   bytes = std::move(bytes)] { agent.broadcast(topic, bytes); });
    return {};
  }
  GOSSAMER_TRY_ASSIGN(const Incarnation incarnation, impl_->send_window_.acquire(to, cost));
  if (to == impl_->self_) {
    impl_->send_window_.release(to, incarnation, cost);
    impl_->event_queue_.add(Message{to, std::string(topic), std::move(bytes)}, incarnation);
    return {};
  }
  auto shared = std::make_shared<const std::string>(std::move(bytes));
  boost::asio::post(impl_->io_,
                    [&agent = impl_->agent_, to, incarnation, topic = std::string(topic), shared]() mutable {
                      agent.messages().send(to, incarnation, std::move(topic), std::move(shared));
                    });
  return {};
}

std::vector<Message> Control::receive(Duration timeout) { return impl_->receive(std::nullopt, timeout); }

std::vector<Message> Control::receive(std::string_view topic, Duration timeout) {
  return impl_->receive(topic, timeout);
}

std::vector<Death> Control::deaths() { return impl_->event_queue_.deaths(); }

std::vector<Roster::Entry> Control::rejoined() {
  bool drained = false;
  auto entries = impl_->event_queue_.rejoined(
      [this](const Roster::Entry& entry) { impl_->send_window_.reopen(entry.rank, entry.incarnation); },
      drained);
  if (drained)
    boost::asio::post(impl_->io_, [&agent = impl_->agent_] { agent.messages().resume_receiving(); });
  return entries;
}

std::vector<PeerId> Control::departed() const { return impl_->event_queue_.departed(); }
bool Control::run_ended() const { return impl_->event_queue_.run_ended(); }
Result<> Control::membership_status() const { return impl_->event_queue_.membership_status(); }
bool Control::has_events() const { return impl_->event_queue_.has_events(); }
int Control::wake_fd() const { return impl_->event_queue_.wake_fd(); }

Result<> Control::leave(Duration timeout) { return impl_->leave(control::wire::Departure::LEFT, timeout); }
Result<> Control::abort(Duration timeout) { return impl_->leave(control::wire::Departure::ABORTED, timeout); }

}  // namespace gossamer
