// One connection of a TCP fabric. The connecting side sends puts, and both sides send keepalives. Internal.
//
// Use a Connection only on the thread of its executor().
#pragma once

#include <boost/asio/steady_timer.hpp>
#include <deque>
#include <functional>

#include "transports/tcp/frame_parser.h"
#include "transports/tcp/io_threads.h"
#include "transports/tcp/stream.h"

namespace gossamer::tcp {

class Connection : public std::enable_shared_from_this<Connection> {
 public:
  struct Callbacks {
    // Inbound only: the first hello has arrived, and the connection waits for read(). It holds the result for
    // as long as it could write to the target of a put.
    std::function<std::shared_ptr<const void>(const wire::Header&)> identified;
    std::function<void(const std::string& reason)> closed;
  };

  struct Remote {
    boost::asio::ip::tcp::endpoint endpoint;
    std::uint64_t nonce = 0;
    SharedPort* dialer = nullptr;  // opens the socket if there is a request
    std::optional<SharedPort::Request> request;
  };

  // `nonce` identifies the local fabric. The connection is unencrypted if `tls` is null. It closes after
  // `timeout` without input.
  Connection(SocketStream::Socket socket, Tls* tls, std::uint64_t nonce, Duration timeout, IoState& state,
             Callbacks callbacks);

  // Thread-safe.
  const SocketStream::executor_type& executor() const { return executor_; }

  // Call one of these first. `number` and `lane` are sent in the hello.
  void connect(const Remote& remote, std::uint64_t number, std::uint64_t lane);
  void accept();

  // Continues to receive after Callbacks::identified.
  void read();
  void send(OutgoingMessage message);
  // Sends the queued messages, and closes once the other side has read them.
  void finish();
  // Closes immediately. Queued messages complete with peer_gone.
  void close(const std::string& reason);

 private:
  static constexpr unsigned kTicksPerTimeout = 4;
  static constexpr std::size_t kUnsentBytesMin = 16 << 10;

  // The dialer's thread may finish after the connection has closed and its executor has been destroyed.
  struct Dialling {
    std::mutex mutex;
    std::weak_ptr<Connection> connection;  // reset by close()
  };

  void dial(const Remote& remote);
  void on_dialled(Result<FileDescriptor> socket, const boost::asio::ip::address& expected);
  void on_connected(boost::system::error_code error);
  // Sends keepalives, and closes the connection after kTicksPerTimeout ticks without input. Counting ticks
  // instead of time prevents a spurious timeout after this process was suspended.
  void schedule_tick();
  bool failed(const boost::system::error_code& error);
  void handshake(SocketStream::Encrypted::handshake_type side);
  void prepare_header(const OutgoingMessage& message);
  void write();
  void limit_unsent_bytes(std::size_t frame_size);
  void complete_front(Errc status);

  const SocketStream::executor_type executor_;
  SocketStream stream_;
  boost::asio::steady_timer timer_;
  const Duration tick_interval_;
  Tls* const tls_;
  IoState& state_;
  const Callbacks callbacks_;
  std::shared_ptr<const void> admission_;
  std::shared_ptr<Dialling> dialling_;
  FrameParser parser_;
  unsigned char preamble_ = SharedPort::kPreamble;
  unsigned silent_ticks_ = 0;
  std::size_t largest_frame_ = 0;  // bytes of the body

  std::deque<OutgoingMessage> queue_;
  wire::Header header_;  // of the frame that is being written
  bool established_ = false;
  bool writing_ = false;
  bool finishing_ = false;
  bool closed_ = false;
};

}  // namespace gossamer::tcp
