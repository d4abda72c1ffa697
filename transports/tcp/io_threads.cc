#include "transports/tcp/io_threads.h"

#include <fmt/format.h>

#include <algorithm>
#include <bitset>
#include <boost/asio/executor_work_guard.hpp>
#include <boost/asio/io_context.hpp>
#include <boost/asio/post.hpp>
#include <boost/asio/steady_timer.hpp>
#include <condition_variable>
#include <map>
#include <set>

#include "base/thread.h"
#include "transports/tcp/connection.h"
#include "transports/tcp/unauthenticated.h"

namespace gossamer::tcp {
namespace {

using boost::system::error_code;
using Tcp = boost::asio::ip::tcp;
using ConnectionPtr = std::shared_ptr<Connection>;

// Beyond this many unauthenticated connections one is closed, so idle clients cannot lock peers out.
constexpr std::size_t kUnauthenticatedMax = 256;
constexpr auto kFlushTimeout = std::chrono::milliseconds(200);
constexpr auto kAcceptRetryDelay = std::chrono::milliseconds(100);

// Runs `action` on the connection's thread.
template <class Action>
void post_to(const ConnectionPtr& connection, Action action) {
  boost::asio::post(connection->executor(), [connection, action] { action(*connection); });
}

void close_soon(const ConnectionPtr& connection) {
  post_to(connection, [](Connection& it) { it.close(""); });
}

// Shared by the inbound connections that a sender opened for one link. The connections of its next link start
// to read only when this is destroyed, as delayed data could otherwise overwrite memory that has been reused.
struct Generation {
  ~Generation() {
    for (const auto& weak : waiting)
      if (const ConnectionPtr connection = weak.lock()) post_to(connection, std::mem_fn(&Connection::read));
  }

  std::shared_ptr<Generation> next;
  std::vector<std::weak_ptr<Connection>> waiting;
};

class AsioThreads final : public IoThreads {
 public:
  // Throws boost::system::system_error.
  AsioThreads(const TcpOptions& options, std::uint64_t nonce, IoState& state)
      : nonce_(nonce),
        state_(state),
        shared_port_(options.shared_port),
        dialer_(options.dialer),
        timeout_(options.timeout),
        tls_(options.key.empty() ? nullptr : std::make_unique<Tls>(options.key)),
        port_(options.port) {
    if (!shared_port_) {
      acceptor_ = Tcp::acceptor(workers_[0].io, {boost::asio::ip::make_address(options.host), options.port});
      port_ = acceptor_.local_endpoint().port();
      accept();
      const std::lock_guard lock(mutex_);
      start_worker(workers_[0]);
    }
    if (shared_port_) shared_port_->set_receiver(std::bind_front(&AsioThreads::add_inbound, this));
  }

  ~AsioThreads() override {
    if (shared_port_) shared_port_->set_receiver(nullptr);
    std::unique_lock lock(mutex_);
    for (auto& [number, link] : outbound_) finish(link);
    flushed_.wait_for(lock, kFlushTimeout, [&] { return outbound_.empty(); });
    stopped_ = true;
    close_all("");
    lock.unlock();
    boost::asio::post(workers_[0].io, [this] {
      if (acceptor_.is_open()) ::shutdown(acceptor_.native_handle(), SHUT_RDWR);  // see SocketStream::close()
      error_code ignored;
      acceptor_.close(ignored);
      accept_timer_.cancel();
    });
    for (Worker& worker : workers_) worker.work.reset();
    for (Worker& worker : workers_)
      if (worker.thread.joinable()) worker.thread.join();
  }

  std::uint16_t port() const override { return port_; }

  void connect(std::uint64_t number, std::string host, std::uint16_t port, std::uint64_t nonce,
               std::optional<SharedPort::Request> request) override {
    std::string name = fmt::format("connection to {} port {}", host, port);
    error_code error;
    const auto address = boost::asio::ip::make_address(host, error);
    if (error) return state_.report_closed(number, name + ": invalid IP address");
    const std::lock_guard lock(mutex_);
    outbound_[number] = {.name = std::move(name),
                         .remote = {{address, port}, nonce, dialer_.get(), std::move(request)}};
    open_lane(number, 0);
  }

  void send(std::uint64_t number, const OutgoingMessage& message) override {
    const std::lock_guard lock(mutex_);
    auto found = outbound_.find(number);
    std::size_t lane = 0;
    if (found != outbound_.end() && may_stripe(found->second, message)) {
      auto& bytes = found->second.bytes;
      lane = static_cast<std::size_t>(std::ranges::min_element(bytes) - bytes.begin());
      bytes[lane] += message.body.size();
      if (!found->second.lanes[lane]) open_lane(number, lane);
      found = outbound_.find(number);
    }
    if (found == outbound_.end()) return state_.report_sent({message.id, Errc::peer_gone}, true);
    post_to(found->second.lanes[lane], [message](Connection& it) { it.send(message); });
  }

  void close(std::uint64_t number, bool flush) override {
    const std::lock_guard lock(mutex_);
    const auto found = outbound_.find(number);
    if (found == outbound_.end()) return;
    if (flush) return finish(found->second);
    end_link(number, "");
  }

 private:
  struct Worker {
    boost::asio::io_context io{1};
    boost::asio::executor_work_guard<boost::asio::io_context::executor_type> work{io.get_executor()};
    std::thread thread;
  };

  struct OutboundLink {
    std::string name;
    Connection::Remote remote;
    std::array<ConnectionPtr, kLanes> lanes;  // null until the first use
    std::array<std::uint64_t, kLanes> bytes{};
    std::set<std::pair<std::uint64_t, std::uint64_t>> retransmitted;  // targets, as region and offset
    std::size_t open = 0;
    bool finishing = false;
  };

  struct Unauthenticated {
    ConnectionPtr connection;
    boost::asio::ip::address remote;
  };

  struct Sender {
    std::uint64_t link = 0;  // from its newest hello
    std::bitset<kLanes> lanes;
    std::vector<std::uint64_t> connections;  // keys in inbound_
    std::weak_ptr<Generation> generation;
    std::weak_ptr<Generation> previous;
  };

  // The following methods require mutex_, except for those that lock it.

  // The receiver may already have a retransmitted payload, and let the sender reuse its target. A
  // retransmission would overwrite the next put there if that overtook it, so both stay on the first lane.
  static bool may_stripe(OutboundLink& link, const OutgoingMessage& message) {
    if (message.body.empty()) return false;
    const std::pair target(message.region, message.offset);
    if (message.retransmission) link.retransmitted.insert(target);
    return !message.retransmission && link.retransmitted.erase(target) == 0 &&
           message.body.size() >= kStripedPutMin;
  }

  // Threads start on first use, so peers that communicate through shared memory need at most one.
  void start_worker(Worker& worker) {
    if (worker.thread.joinable()) return;
    worker.thread = start_background_thread([this, &worker] {
      while (!worker.io.stopped()) {
        try {
          worker.io.run();
        } catch (const std::exception& error) {
          // An allocation failed and left some connection in an unknown state. The links can be reopened.
          const std::lock_guard lock(mutex_);
          close_all(error.what());
        }
      }
    });
  }

  // Throws std::runtime_error if there is no thread or descriptor left.
  Tcp::socket new_socket(std::size_t index) {
    Worker& worker = workers_[index % workers_.size()];
    start_worker(worker);
    return Tcp::socket(worker.io);
  }

  ConnectionPtr make_connection(Tcp::socket socket, Connection::Callbacks callbacks) {
    return std::make_shared<Connection>(std::move(socket), tls_.get(), nonce_, timeout_, state_,
                                        std::move(callbacks));
  }

  void close_all(const std::string& reason) {
    while (!outbound_.empty()) end_link(outbound_.begin()->first, reason);
    for (const auto& [number, connection] : std::exchange(inbound_, {})) close_soon(connection);
    for (const auto& [number, client] : std::exchange(unauthenticated_, {})) close_soon(client.connection);
  }

  void open_lane(std::uint64_t number, std::size_t lane) {
    const auto closed = [this, number](const std::string& reason) {
      const std::lock_guard lock(mutex_);
      const auto found = outbound_.find(number);
      if (found == outbound_.end()) return;
      // A link that is being flushed ends with its last lane, and any other with its first.
      OutboundLink& affected = found->second;
      --affected.open;
      if (!affected.finishing || affected.open == 0) end_link(number, reason);
    };
    OutboundLink& link = outbound_.at(number);
    try {
      link.lanes[lane] = make_connection(new_socket(lane), {.closed = closed});
    } catch (const std::runtime_error& error) {
      return end_link(number, error.what());
    }
    ++link.open;
    post_to(link.lanes[lane],
            [number, lane, remote = link.remote](Connection& it) { it.connect(remote, number, lane); });
  }

  void finish(OutboundLink& link) {
    link.finishing = true;
    for (const ConnectionPtr& lane : link.lanes)
      if (lane) post_to(lane, std::mem_fn(&Connection::finish));
  }

  // The lanes of a link fail together, because the receiver cannot know which puts one of them has lost.
  void end_link(std::uint64_t number, const std::string& reason) {
    const OutboundLink link = std::move(outbound_.extract(number).mapped());
    state_.report_closed(number, link.name + ": " + reason);
    for (const ConnectionPtr& lane : link.lanes)
      if (lane) close_soon(lane);
    flushed_.notify_all();
  }

  // Runs on the first worker, without the lock.
  void accept() {
    acceptor_.async_accept([this](error_code error, Tcp::socket socket) {
      if (!acceptor_.is_open()) return;
      if (!error) {
        accept();
        return add_inbound(FileDescriptor(socket.release()));
      }
      // The process is probably out of file descriptors.
      accept_timer_.expires_after(kAcceptRetryDelay);
      accept_timer_.async_wait([this](error_code) {
        if (acceptor_.is_open()) accept();
      });
    });
  }

  void add_inbound(FileDescriptor descriptor) {
    const std::lock_guard lock(mutex_);
    // The listener may accept connections faster than the workers can close them.
    if (stopped_ || unstarted_ >= kUnauthenticatedMax) return;
    const std::uint64_t number = accepted_++;
    const auto closed = [this, number](const std::string&) {
      const std::lock_guard guard(mutex_);
      unauthenticated_.erase(number);
      inbound_.erase(number);
    };
    ConnectionPtr connection;
    boost::asio::ip::address remote;
    try {
      Tcp::socket socket = new_socket(number);
      socket.assign(Tcp::v6(), descriptor.number());  // the family is irrelevant once connected
      descriptor.release();
      error_code disconnected;
      remote = socket.remote_endpoint(disconnected).address();
      connection =
          make_connection(std::move(socket), {std::bind_front(&AsioThreads::admit, this, number), closed});
    } catch (const std::runtime_error&) {
      return;  // the sender sees a closed connection
    }
    if (unauthenticated_.size() >= kUnauthenticatedMax) drop_unauthenticated();
    unauthenticated_[number] = {connection, remote};
    ++unstarted_;
    post_to(connection, [this](Connection& it) {
      --unstarted_;
      it.accept();
    });
  }

  void drop_unauthenticated() {
    std::vector<boost::asio::ip::address> remotes;
    for (const auto& [number, client] : unauthenticated_) remotes.push_back(client.remote);
    const auto dropped = std::next(unauthenticated_.begin(), std::ptrdiff_t(connection_to_drop(remotes)));
    close_soon(dropped->second.connection);
    unauthenticated_.erase(dropped);
  }

  // Keeps only the connections of each sender's newest link.
  std::shared_ptr<const void> admit(std::uint64_t number, const wire::Header& hello) {
    const std::lock_guard lock(mutex_);
    auto entry = unauthenticated_.extract(number);
    if (!entry) return nullptr;
    const ConnectionPtr& connection = entry.mapped().connection;
    Sender& sender = senders_[hello.from];
    std::shared_ptr<Generation> generation = sender.generation.lock();
    const std::uint64_t lane = hello.region;
    if (lane < kLanes && hello.sequence > sender.link) {
      for (const std::uint64_t old : sender.connections)
        if (const auto found = inbound_.extract(old)) close_soon(found.mapped());
      const auto previous = std::exchange(generation, std::make_shared<Generation>());
      if (previous) previous->next = generation;
      sender = {.link = hello.sequence, .generation = generation, .previous = previous};
    }
    if (lane >= kLanes || hello.sequence != sender.link || !generation || sender.lanes[lane]) {
      close_soon(connection);
      return nullptr;
    }
    sender.lanes[lane] = true;
    sender.connections.push_back(number);
    if (const auto previous = sender.previous.lock()) {
      previous->waiting.push_back(connection);
    } else {
      post_to(connection, std::mem_fn(&Connection::read));
    }
    inbound_[number] = connection;
    return generation;
  }

  const std::uint64_t nonce_;
  IoState& state_;
  const std::shared_ptr<SharedPort> shared_port_;
  const std::shared_ptr<SharedPort> dialer_;
  const Duration timeout_;
  const std::unique_ptr<Tls> tls_;
  std::uint16_t port_;

  std::array<Worker, kLanes> workers_;
  Tcp::acceptor acceptor_{workers_[0].io};
  boost::asio::steady_timer accept_timer_{workers_[0].io};
  std::atomic<std::size_t> unstarted_ = 0;  // inbound connections that their worker has not seen yet

  std::mutex mutex_;
  std::condition_variable flushed_;
  std::map<std::uint64_t, OutboundLink> outbound_;
  std::map<std::uint64_t, ConnectionPtr> inbound_;
  std::map<std::uint64_t, Unauthenticated> unauthenticated_;  // oldest first
  std::map<std::uint64_t, Sender> senders_;                   // by nonce
  std::uint64_t accepted_ = 0;
  bool stopped_ = false;
};

}  // namespace

Result<std::unique_ptr<IoThreads>> IoThreads::start(const TcpOptions& options, std::uint64_t nonce,
                                                    IoState& state) {
  try {
    return std::make_unique<AsioThreads>(options, nonce, state);
  } catch (const std::exception& error) {
    const std::string where =
        options.shared_port ? "" : fmt::format(" on {} port {}", options.host, options.port);
    return fail(Errc::io, fmt::format("cannot start the tcp backend{}: {}", where, error.what()));
  }
}

}  // namespace gossamer::tcp
