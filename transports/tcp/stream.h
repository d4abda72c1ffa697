// A TCP connection with optional encryption, used by the TCP backend and the control plane.
//
// Encryption uses TLS 1.3 with a pre-shared key and no certificates. Authentication is mutual, and a client
// with the wrong key receives only an alert. Ephemeral session keys provide forward secrecy.
//
// EOF is not authenticated: an attacker who controls the network can close a connection.
#pragma once

#include <boost/asio/ip/tcp.hpp>
#include <boost/asio/ssl/context.hpp>
#include <boost/asio/ssl/error.hpp>
#include <boost/asio/ssl/stream.hpp>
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

// Meets the requirements of Asio's AsyncReadStream and AsyncWriteStream.
class Stream {
 public:
  using Socket = boost::asio::ip::tcp::socket;
  using Encrypted = boost::asio::ssl::stream<Socket&>;
  using executor_type = Socket::executor_type;

  explicit Stream(Socket socket) : socket_(std::move(socket)) {}
  Stream(const Stream&) = delete;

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
    if (encrypted_)
      encrypted_->async_read_some(buffers, std::forward<Done>(done));
    else
      socket_.async_read_some(buffers, std::forward<Done>(done));
  }
  template <class Buffers, class Done>
  void async_write_some(const Buffers& buffers, Done&& done) {
    if (encrypted_)
      encrypted_->async_write_some(buffers, std::forward<Done>(done));
    else
      socket_.async_write_some(buffers, std::forward<Done>(done));
  }

 private:
  bool used_key();

  Socket socket_;
  std::optional<Encrypted> encrypted_;
};

}  // namespace gossamer::tcp
