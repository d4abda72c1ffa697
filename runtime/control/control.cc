// The callers' side of the control plane: each call is passed to the control thread, and the caller waits for
// the answer.
#include "runtime/control/control.h"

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
#include "runtime/control/send_window.h"
#include "runtime/control/mailbox.h"
#include "runtime/control/node.h"

namespace gossamer {
namespace {

// An answer that one thread gives and another waits for.
template <class T>
class Answer {
 public:
  void give(Result<T> result) {
    {
      const std::lock_guard lock(mutex_);
      if (result_) return;
      result_.emplace(std::move(result));
    }
    given_.notify_all();
  }
  // Calls `meanwhile` every 50 ms.
  std::optional<Result<T>> wait(Duration deadline, const std::function<void()>& meanwhile) {
    std::unique_lock lock(mutex_);
    const auto until = std::chrono::steady_clock::now() + deadline;
    const auto given = [&] { return result_.has_value(); };
    while (meanwhile && std::chrono::steady_clock::now() < until) {
      if (given_.wait_for(lock, std::chrono::milliseconds(50), given)) return result_;
      lock.unlock();
      meanwhile();
      lock.lock();
    }
    given_.wait_until(lock, until, given);
    return result_;
  }

 private:
  std::mutex mutex_;
  std::condition_variable given_;
  std::optional<Result<T>> result_;
};

// The control thread keeps the deadlines.  This extra time is for the case that the thread does not run.
constexpr Duration kSlack = std::chrono::seconds(2);

// Longer deadlines are shortened to this, so that adding one to the current time cannot overflow.
constexpr Duration kLongest = std::chrono::hours(10'000);
Duration bounded(Duration deadline) { return std::clamp(deadline, Duration::zero(), kLongest); }

Result<> check(const ControlOptions& options) {
  const auto wrong = [](std::string why) { return fail(Errc::invalid_argument, std::move(why)); };
  if (options.peers == 0) return wrong("a run needs at least one peer");
  if (options.peers > 100'000)
    return wrong("a run of " + std::to_string(options.peers) + " peers; at most 100000 are supported");
  if (options.rank && *options.rank >= options.peers)
    return wrong("rank " + std::to_string(*options.rank) + " does not exist in a run of " +
                 std::to_string(options.peers) + " peers: ranks go from 0 to " +
                 std::to_string(options.peers - 1));
  if (options.heartbeat_interval <= Duration::zero()) return wrong("the heartbeat must be longer than nothing");
  if (options.heartbeat_timeout / 3 < options.heartbeat_interval)
    return wrong(
        "the silence deadline must be at least three heartbeats, so that one late answer is not taken for a "
        "death");
  if (options.join_timeout <= Duration::zero())
    return wrong("the join deadline must be longer than nothing");
  if (options.software_version.size() > 1024) return wrong("the software version is longer than 1024 bytes");
  return {};
}

}  // namespace

std::string loopback_host(std::string_view rendezvous) {
  const auto address = control::parse_host_port(rendezvous);
  if (!address) return {};
  boost::system::error_code not_literal;
  const control::IpAddress literal = boost::asio::ip::make_address(address->host, not_literal);
  const bool loopback = not_literal ? address->host == "localhost" : control::is_loopback(literal);
  return loopback ? address->host : std::string();
}

Result<std::string> advertised_address(const std::string& network) {
  GOSSAMER_TRY_ASSIGN(const control::Listening listening, control::resolve_listening(network));
  return listening.advertise.empty() ? control::primary_address().to_string() : listening.advertise;
}

std::string_view name(Death::Cause how) {
  switch (how) {
    case Death::Cause::connection_reset: return "connection reset";
    case Death::Cause::heartbeat_timeout: return "silence";
    case Death::Cause::process_exited: return "process ended";
    case Death::Cause::protocol_violation: return "broke the protocol";
  }
  return "unknown";
}

class Control::Impl {
 public:
  Impl(ControlOptions options, Log& log)
      : join_timeout_(options.join_timeout),
        log_(log),
        mailbox_(options.inbox_limit),
        send_window_(options.send_limit),
        io_(1),
        work_(boost::asio::make_work_guard(io_)),
        node_(io_, std::move(options), log, mailbox_, send_window_) {}

  ~Impl() {
    if (!thread_.joinable()) return;
    boost::asio::post(io_, [this] {
      node_.stop();
      work_.reset();
      io_.stop();
    });
    thread_.join();
  }

  Result<> start() {
    GOSSAMER_TRY(mailbox_.open());
    GOSSAMER_TRY(node_.listen());
    address_ = node_.address();
    boost::asio::post(io_, [this] { node_.begin(); });
    thread_ = start_background_thread([this] { run(); });
    return {};
  }

  // Runs `what(answer)` on the control thread and waits for the answer.
  template <class T, class What>
  Result<T> ask(Duration deadline, What what, const std::function<void()>& meanwhile = {}) {
    auto answer = std::make_shared<Answer<T>>();
    boost::asio::post(io_, [answer, what = std::move(what)]() mutable {
      what([answer](Result<T> result) { answer->give(std::move(result)); });
    });
    if (auto result = answer->wait(deadline + kSlack, meanwhile)) return std::move(*result);
    GOSSAMER_TRY(mailbox_.membership_status());
    return fail(Errc::internal, "the control thread did not answer within " +
                                    std::to_string(seconds(deadline + kSlack)) + " s");
  }

  // For ask(): ends a join() that is under way if the caller is asked to stop.
  std::function<void()> ending_if(const std::function<bool()>& interrupted) {
    if (!interrupted) return {};
    return [this, &interrupted, left = false]() mutable {
      if (left || !interrupted()) return;
      left = true;
      boost::asio::post(io_, [this] { node_.leave(control::wire::Departure::ABORTED, {}, [](Result<>) {}); });
    };
  }

  Result<> leave(control::wire::Departure::Kind how, Duration deadline) {
    deadline = bounded(deadline);
    return ask<void>(deadline,
                     [this, how, deadline](auto done) { node_.leave(how, deadline, std::move(done)); });
  }

  const Duration join_timeout_;
  Log& log_;
  control::Mailbox mailbox_;
  control::SendWindow send_window_;
  boost::asio::io_context io_;
  boost::asio::executor_work_guard<boost::asio::io_context::executor_type> work_;
  control::Node node_;
  std::string address_;
  std::atomic<std::int64_t> self_{-1};
  std::mutex send_mutex_;  // keeps the queue in the order of the ledger

 private:
  void run() {
    try {
      io_.run();
    } catch (const std::exception& error) {
      // Asio and Protocol Buffers throw if memory runs out.
      log_.error("control: the control thread failed: {}", error.what());
      const Error why{Errc::internal, std::string("the control thread failed: ") + error.what()};
      send_window_.close_all(why);
      mailbox_.fail_standing(why);
      node_.stop();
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
  for (Duration* deadline : {&options.join_timeout, &options.heartbeat_interval, &options.heartbeat_timeout})
    *deadline = bounded(*deadline);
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
  auto& node = impl_->node_;
  auto roster = impl_->ask<Roster>(
      impl_->join_timeout_,
      [&node, address = std::move(transport_address)](auto done) mutable {
        node.join(std::move(address), std::move(done));
      },
      impl_->ending_if(interrupted));
  if (roster) impl_->self_ = roster->self;
  return roster;
}

void Control::decline(std::string why, const std::function<bool()>& interrupted) {
  auto& node = impl_->node_;
  const auto told = impl_->ask<void>(
      impl_->join_timeout_,
      [&node, why = std::move(why)](auto done) mutable { node.decline(std::move(why), std::move(done)); },
      impl_->ending_if(interrupted));
  if (!told) impl_->log_.debug("control: {}", told.error().message);
}

Result<> Control::send(PeerId to, std::string_view topic, std::string&& bytes) {
  if (topic.size() > control::kTopicLimit)
    return fail(Errc::invalid_argument, "a topic has at most 255 bytes");
  if (bytes.size() > control::kMessageLimit)
    return fail(Errc::invalid_argument, "a message has at most 4 GiB");
  const std::size_t cost = control::cost_of(bytes.size());
  const std::lock_guard lock(impl_->send_mutex_);
  GOSSAMER_TRY_ASSIGN(const Incarnation incarnation, impl_->send_window_.take(to, cost));
  if (to == impl_->self_) {
    impl_->send_window_.give(to, incarnation, cost);
    impl_->mailbox_.add(Message{to, std::string(topic), std::move(bytes)}, incarnation);
    return {};
  }
  auto shared = std::make_shared<const std::string>(std::move(bytes));
  boost::asio::post(impl_->io_,
                    [&node = impl_->node_, to, incarnation, topic = std::string(topic), shared]() mutable {
                      node.send(to, incarnation, std::move(topic), std::move(shared));
                    });
  return {};
}

std::vector<Message> Control::receive(Duration deadline) {
  bool drained = false;
  auto messages = impl_->mailbox_.receive(std::nullopt, bounded(deadline), drained);
  if (drained) boost::asio::post(impl_->io_, [&node = impl_->node_] { node.drained(); });
  return messages;
}

std::vector<Message> Control::receive(std::string_view topic, Duration deadline) {
  bool drained = false;
  auto messages = impl_->mailbox_.receive(topic, bounded(deadline), drained);
  if (drained) boost::asio::post(impl_->io_, [&node = impl_->node_] { node.drained(); });
  return messages;
}

std::vector<Death> Control::deaths() { return impl_->mailbox_.deaths(); }

std::vector<Roster::Entry> Control::rejoined() {
  bool drained = false;
  auto entries = impl_->mailbox_.rejoined(
      [this](const Roster::Entry& entry) { impl_->send_window_.reopen(entry.rank, entry.incarnation); }, drained);
  if (drained) boost::asio::post(impl_->io_, [&node = impl_->node_] { node.drained(); });
  return entries;
}

std::vector<PeerId> Control::departed() const { return impl_->mailbox_.departed(); }
bool Control::run_ended() const { return impl_->mailbox_.run_ended(); }
Result<> Control::membership_status() const { return impl_->mailbox_.membership_status(); }
bool Control::has_events() const { return impl_->mailbox_.has_events(); }
int Control::wake_fd() const { return impl_->mailbox_.wake_fd(); }

Result<> Control::leave(Duration deadline) { return impl_->leave(control::wire::Departure::LEFT, deadline); }
Result<> Control::abort(Duration deadline) {
  return impl_->leave(control::wire::Departure::ABORTED, deadline);
}

}  // namespace gossamer
