// A TCP connection with optional encryption, used by the TCP backend and the control plane.
//
// Encryption uses TLS 1.3 with a pre-shared key and no certificates. Authentication is mutual, and a client
// with the wrong key receives only an alert. Ephemeral session keys provide forward secrecy.
//
// EOF is not authenticated: an attacker who controls the network can close a connection.
#pragma once

#include <boost/asio/ip/tcp.hpp>
#include <boost/asio/post.hpp>
#include <boost/asio/ssl/context.hpp>
#include <boost/asio/ssl/error.hpp>
#include <boost/asio/ssl/stream.hpp>
#include <boost/asio/streambuf.hpp>
#include <boost/asio/write.hpp>
#include <optional>
#include <string>
#include <utility>

namespace gossamer::tcp {

// The TLS context shared by all connections of a peer. It must outlive their handshakes.
class Tls {
 public:
  // Throws boost::system::system_error if OpenSSL cannot be configured.
  explicit Tls(std::string key);
  boost::asio::ssl::context& context() { return context_; }

 private:
  const std::string key_;
  boost::asio::ssl::context context_;
};

// The layer below TLS, which combines records into larger writes and reads. A record holds at most 16 KiB,
// and each write costs a pass through the network stack and wakes the receiver. TCP_CORK would avoid the
// copy, but is slower under BBR's pacing.
class RecordBatcher {
 public:
  using Socket = boost::asio::ip::tcp::socket;
  using executor_type = Socket::executor_type;
  using lowest_layer_type = Socket::lowest_layer_type;

  explicit RecordBatcher(Socket& socket) : socket_(socket) {}

  executor_type get_executor() { return socket_.get_executor(); }
  lowest_layer_type& lowest_layer() { return socket_.lowest_layer(); }

  // Records may be held back only while `more` is true.
  void expect_more(bool more) { more_ = more; }
  // Enables large reads. A connection that only carries small messages never allocates their buffer.
  void read_ahead() { reads_ahead_ = true; }

  template <class Buffers, class Done>
  void async_read_some(const Buffers& buffers, Done&& done) {
    namespace asio = boost::asio;
    // TLS asks for zero bytes only to have its handler posted.
    if (!reads_ahead_ || asio::buffer_size(buffers) == 0)
      return socket_.async_read_some(buffers, std::forward<Done>(done));
    auto finish = [this, buffers, done = std::forward<Done>(done)](boost::system::error_code error = {},
                                                                   std::size_t received = 0) mutable {
      input_.commit(received);
      const std::size_t size = asio::buffer_copy(buffers, input_.data());
      input_.consume(size);
      done(error, size);
    };
    if (input_.size() > 0) return asio::post(get_executor(), std::move(finish));
    socket_.async_read_some(input_.prepare(kReadSize), std::move(finish));
  }

  template <class Buffers, class Done>
  void async_write_some(const Buffers& buffers, Done&& done) {
    namespace asio = boost::asio;
    if (!more_ && batch_.size() == 0) return socket_.async_write_some(buffers, std::forward<Done>(done));
    const std::size_t size = asio::buffer_copy(batch_.prepare(asio::buffer_size(buffers)), buffers);
    batch_.commit(size);
    auto finish = [size, done = std::forward<Done>(done)](boost::system::error_code error = {},
                                                          std::size_t = 0) mutable { done(error, size); };
    if (more_ && batch_.size() < kBatchSize) return asio::post(get_executor(), std::move(finish));
    asio::async_write(
        socket_, batch_, [](auto error, std::size_t) { return error ? 0 : 2 * kBatchSize; },
        std::move(finish));
  }

 private:
  static constexpr std::size_t kBatchSize = 128 << 10;
  static constexpr std::size_t kReadSize = 256 << 10;

  Socket& socket_;
  boost::asio::streambuf batch_;
  boost::asio::streambuf input_;
  bool more_ = false;
  bool reads_ahead_ = false;
};

// Meets the requirements of Asio's AsyncReadStream and AsyncWriteStream. Write with
// boost::asio::async_write(), because the data of a partial write may not be sent until the rest follows.
class SocketStream {
 public:
  using Socket = boost::asio::ip::tcp::socket;
  using Encrypted = boost::asio::ssl::stream<RecordBatcher>;
  using executor_type = Socket::executor_type;

  explicit SocketStream(Socket socket) : socket_(std::move(socket)) {}
  SocketStream(const SocketStream&) = delete;

  Socket& socket() { return socket_; }
  executor_type get_executor() { return socket_.get_executor(); }
  bool encrypted() const { return encrypted_.has_value(); }

  // Also ends the connection if a forked child, such as a data loader worker, has inherited the socket.
  void close() {
    boost::system::error_code ignored;
    socket_.shutdown(Socket::shutdown_both, ignored);
    socket_.close(ignored);
  }

  // Performs the handshake and calls done(error). key_mismatch(error) is true if the remote side has a
  // different key or none.
  template <class Done>
  void encrypt(Tls& tls, Encrypted::handshake_type side, Done done) {
    encrypted_.emplace(socket_, tls.context());
    // A server could ignore the key and present a certificate. The empty trust store rejects it.
    if (side == Encrypted::client) encrypted_->set_verify_mode(boost::asio::ssl::verify_peer);
    encrypted_->async_handshake(side,
                                [this, done = std::move(done)](boost::system::error_code error) mutable {
                                  if (!error && !used_key())
                                    error = boost::asio::ssl::error::unexpected_result;
                                  done(error);
                                });
  }
  static bool key_mismatch(const boost::system::error_code& error) {
    return error.category() == boost::asio::error::get_ssl_category() ||
           error == boost::asio::ssl::error::unexpected_result;
  }
  // Returns true if the remote side has finished sending.
  static bool is_eof(const boost::system::error_code& error) {
    return error == boost::asio::error::eof || error == boost::asio::ssl::error::stream_truncated;
  }

  template <class Buffers, class Done>
  void async_read_some(const Buffers& buffers, Done&& done) {
    if (!encrypted_) return socket_.async_read_some(buffers, std::forward<Done>(done));
    if (boost::asio::buffer_size(buffers) > 4 * SSL3_RT_MAX_PLAIN_LENGTH)
      encrypted_->next_layer().read_ahead();
    encrypted_->async_read_some(buffers, std::forward<Done>(done));
  }
  template <class Buffers, class Done>
  void async_write_some(const Buffers& buffers, Done&& done) {
    if (!encrypted_) return socket_.async_write_some(buffers, std::forward<Done>(done));
    encrypted_->next_layer().expect_more(boost::asio::buffer_size(buffers) > SSL3_RT_MAX_PLAIN_LENGTH);
    encrypted_->async_write_some(buffers, std::forward<Done>(done));
  }

 private:
  bool used_key();

  Socket socket_;
  std::optional<Encrypted> encrypted_;
};

}  // namespace gossamer::tcp
