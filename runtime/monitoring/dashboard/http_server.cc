#include "runtime/monitoring/dashboard/http_server.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/prctl.h>

#include <algorithm>
#include <boost/asio/ip/tcp.hpp>
#include <boost/asio/post.hpp>
#include <boost/asio/steady_timer.hpp>
#include <boost/beast/core.hpp>
#include <boost/beast/http.hpp>
#include <map>
#include <set>
#include <thread>
#include <utility>

#include "base/thread.h"
#include "runtime/control/net/addresses.h"

namespace gossamer {
namespace {

namespace asio = boost::asio;
namespace beast = boost::beast;
namespace http = beast::http;
using Tcp = asio::ip::tcp;
using boost::system::error_code;

constexpr std::size_t kMaxHttpHeaderBytes = 8192;
constexpr std::size_t kMaxConnections = 64;
constexpr auto kRequestTimeout = std::chrono::seconds(10);  // also the keep-alive timeout
constexpr auto kWriteTimeout = std::chrono::seconds(30);    // per event or response
constexpr auto kShutdownTimeout = std::chrono::seconds(1);

// The running time depends only on the lengths.
bool constant_time_equal(std::string_view a, std::string_view b) {
  unsigned different = a.size() != b.size();
  for (std::size_t i = 0; i < a.size(); ++i)
    different |=
        static_cast<unsigned char>(a[i]) ^ static_cast<unsigned char>(b[b.empty() ? 0 : i % b.size()]);
  return different == 0;
}

// Extracts the `token` parameter from a query string such as "a=1&token=2".
std::string_view token_of(std::string_view query) {
  while (!query.empty()) {
    const std::string_view one = query.substr(0, query.find('&'));
    if (one.starts_with("token=")) return one.substr(6);
    query.remove_prefix(std::min(one.size() + 1, query.size()));
  }
  return {};
}

}  // namespace

class HttpServer::Impl {
 public:
  Impl(Options options, Site& site)
      : options_(std::move(options)), site_(site), io_(1), acceptor_(io_), retry_(io_), timer_(io_) {}

  Result<> listen();
  void run();
  void accept();
  void close();

  void publish(std::string_view event, std::string text);
  void refresh();

  struct Published {
    std::string text;
    std::shared_ptr<const std::string> frame;  // `text` in event-stream format
    std::uint64_t version = 0;
  };

  Options options_;
  Site& site_;
  asio::io_context io_;
  Tcp::acceptor acceptor_;
  asio::steady_timer retry_;  // delays accept() after an error
  asio::steady_timer timer_;
  std::string address_;
  std::uint16_t port_ = 0;
  std::thread thread_;
  bool closing_ = false;
  std::map<std::string, Published, std::less<>> published_;
  std::uint64_t version_ = 0;
  std::set<std::shared_ptr<Connection>> connections_;
  std::size_t streams_ = 0;  // connections subscribed to /events
};

// Owned by Impl::connections_ until it is closed.
class HttpServer::Connection : public std::enable_shared_from_this<Connection> {
 public:
  Connection(Impl& server, Tcp::socket socket) : server_(server), stream_(std::move(socket)) {}

  // At the connection limit, the smallest is closed: the one that has been idle longest, and subscribers
  // last.
  auto priority() const { return std::pair(streams_, idle_since_); }

  void read() {
    idle_since_ = std::chrono::steady_clock::now();
    parser_.emplace();
    parser_->header_limit(kMaxHttpHeaderBytes);
    stream_.expires_after(kRequestTimeout);
    http::async_read_header(stream_, buffer_, *parser_,
                            [self = shared_from_this()](error_code error, std::size_t) {
                              if (error)
                                self->close();
                              else
                                self->handle_request();
                            });
  }

  // Sends the events that this client has not seen, in publication order.
  void push() {
    if (!streams_ || writing_) return;
    const Impl::Published* next = nullptr;
    for (const auto& [event, published] : server_.published_)
      if (published.version > seen_ && (next == nullptr || published.version < next->version))
        next = &published;
    if (next != nullptr) {
      seen_ = next->version;
      write(next->frame);
    } else if (server_.closing_) {
      close();
    }
  }

  void close() {
    if (streams_) --server_.streams_;
    streams_ = false;
    error_code ignored;
    stream_.socket().shutdown(Tcp::socket::shutdown_both, ignored);
    stream_.close();
    server_.connections_.erase(shared_from_this());
    if (server_.closing_ && server_.streams_ == 0) server_.io_.stop();
  }

 private:
  using Request = http::request<http::empty_body>;

  void handle_request() {
    const Request& request = parser_->get();
    const std::string_view target(request.target().data(), request.target().size());
    const std::size_t question = std::min(target.find('?'), target.size());
    const std::string_view path = target.substr(0, question);
    if (request.method() != http::verb::get)
      return reply(http::status::method_not_allowed, {"text/plain", "only GET is supported\n"});
    if (!permitted(request, target.substr(std::min(question + 1, target.size())))) return;
    if (path == "/events") return stream();
    std::optional<Page> page = server_.site_.page(path);
    if (page) return reply(http::status::ok, std::move(*page));
    reply(http::status::not_found, {"text/plain", "page not found\n"});
  }

  bool permitted(const Request& request, std::string_view query) {
    const auto authorization = request[http::field::authorization];
    std::string_view bearer(authorization.data(), authorization.size());
    bearer.remove_prefix(bearer.starts_with("Bearer ") ? 7 : bearer.size());
    for (const std::string& token : server_.options_.tokens)
      if (constant_time_equal(bearer, token) || constant_time_equal(token_of(query), token)) return true;
    reply(http::status::unauthorized,
          {"text/plain", "missing or wrong token; the run's log and `gossamer watch` show the full URL\n"});
    return false;
  }

  void reply(http::status status, Page page) {
    // Request bodies are never read, so the connection is reusable only after a GET without one.
    const bool keep_alive = status == http::status::ok && parser_->get().keep_alive() &&
                            !parser_->chunked() && parser_->content_length().value_or(0) == 0;
    response_ = http::response<http::string_body>(status, 11);
    response_.set(http::field::content_type, page.type + "; charset=utf-8");
    response_.set(http::field::cache_control, "no-store");
    response_.set("X-Content-Type-Options", "nosniff");
    response_.set("Referrer-Policy", "no-referrer");  // the URL may contain the token
    response_.keep_alive(keep_alive);
    response_.body() = std::move(page.text);
    response_.prepare_payload();
    stream_.expires_after(kWriteTimeout);
    http::async_write(stream_, response_,
                      [self = shared_from_this(), keep_alive](error_code error, std::size_t) {
                        if (error || !keep_alive)
                          self->close();
                        else
                          self->read();
                      });
  }

  void stream() {
    static const auto header = std::make_shared<const std::string>(
        "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nCache-Control: no-store\r\n"
        "X-Accel-Buffering: no\r\nConnection: close\r\n\r\n");
    streams_ = true;
    ++server_.streams_;
    // Subscribers send nothing more, so this read completes when the client disconnects.
    stream_.expires_never();
    stream_.async_read_some(asio::buffer(discard_), [self = shared_from_this()](error_code, std::size_t) {
      if (self->streams_) self->close();
    });
    write(header);
    server_.refresh();
  }

  void write(std::shared_ptr<const std::string> text) {
    writing_ = true;
    stream_.expires_after(kWriteTimeout);
    const auto bytes = asio::buffer(*text);
    asio::async_write(stream_, bytes,
                      [self = shared_from_this(), text = std::move(text)](error_code error, std::size_t) {
                        self->writing_ = false;
                        if (!self->streams_) return;
                        if (error)
                          self->close();
                        else
                          self->push();
                      });
  }

  Impl& server_;
  beast::tcp_stream stream_;
  beast::flat_buffer buffer_{2 * kMaxHttpHeaderBytes};
  std::optional<http::request_parser<http::empty_body>> parser_;
  http::response<http::string_body> response_;
  bool streams_ = false;
  bool writing_ = false;
  std::chrono::steady_clock::time_point idle_since_;
  char discard_[64];
  std::uint64_t seen_ = 0;  // version of the last event sent
};

Result<> HttpServer::Impl::listen() {
  const std::string where = control::format_host_port(options_.address, options_.port);
  error_code error;
  const Tcp::endpoint endpoint(asio::ip::make_address(options_.address, error), options_.port);
  if (error)
    return fail(Errc::invalid_argument, fmt::format("{} is not a valid IP address", options_.address));
  acceptor_.open(endpoint.protocol(), error);
  if (!error) acceptor_.set_option(asio::socket_base::reuse_address(true), error);
  if (!error) acceptor_.bind(endpoint, error);
  if (!error) acceptor_.listen(asio::socket_base::max_listen_connections, error);
  if (error)
    return fail(error == asio::error::address_in_use ? Errc::address_in_use : Errc::io,
                fmt::format("cannot listen on {}: {}", where, error.message()));
  ::fcntl(acceptor_.native_handle(), F_SETFD, FD_CLOEXEC);
  port_ = acceptor_.local_endpoint(error).port();
  address_ = control::format_host_port(options_.address, port_);
  accept();
  return {};
}

void HttpServer::Impl::accept() {
  acceptor_.async_accept([this](error_code error, Tcp::socket socket) {
    if (error == asio::error::operation_aborted || closing_) return;
    if (error) {  // probably out of file descriptors
      retry_.expires_after(std::chrono::seconds(1));
      return retry_.async_wait([this](error_code) { accept(); });
    }
    ::fcntl(socket.native_handle(), F_SETFD, FD_CLOEXEC);
    if (connections_.size() == kMaxConnections)
      std::ranges::min(connections_, {}, &Connection::priority)->close();
    (*connections_.insert(std::make_shared<Connection>(*this, std::move(socket))).first)->read();
    accept();
  });
}

// Polls the Site periodically while there are subscribers.
void HttpServer::Impl::refresh() {
  if (streams_ == 0) return;
  const Duration delay =
      site_.refresh([this](std::string_view event, std::string text) { publish(event, std::move(text)); });
  if (closing_) return;
  timer_.expires_after(delay);
  timer_.async_wait([this](error_code error) {
    if (!error) refresh();
  });
}

void HttpServer::Impl::publish(std::string_view event, std::string text) {
  const auto found = published_.find(event);
  Published& published = found == published_.end() ? published_[std::string(event)] : found->second;
  if (published.version > 0 && published.text == text) return;
  std::string frame = fmt::format("event: {}\n", event);
  for (std::string_view rest = text; !rest.empty();) {
    const std::size_t end = std::min(rest.find('\n'), rest.size());
    frame += "data: ";
    frame += rest.substr(0, end);
    frame += '\n';
    rest.remove_prefix(std::min(end + 1, rest.size()));
  }
  published = {std::move(text), std::make_shared<const std::string>(frame + "\n"), ++version_};
  for (const auto& connection : std::set(connections_)) connection->push();
}

void HttpServer::Impl::run() {
  ::prctl(PR_SET_NAME, "gossamer-page");
  io_.run();
}

void HttpServer::Impl::close() {
  error_code ignored;
  // Forked DataLoader workers would keep the port open, which the next aggregator needs.
  ::shutdown(acceptor_.native_handle(), SHUT_RDWR);
  acceptor_.close(ignored);
  refresh();
  closing_ = true;
  timer_.expires_after(kShutdownTimeout);
  timer_.async_wait([this](error_code) { io_.stop(); });
  for (const auto& connection : std::set(connections_)) connection->push();
  if (streams_ == 0) io_.stop();
}

HttpServer::HttpServer(std::unique_ptr<Impl> impl) : impl_(std::move(impl)) {}

Result<std::unique_ptr<HttpServer>> HttpServer::start(Options options, Site& site) {
  auto impl = std::make_unique<Impl>(std::move(options), site);
  GOSSAMER_TRY(impl->listen());
  impl->thread_ = start_background_thread([server = impl.get()] { server->run(); });
  return std::unique_ptr<HttpServer>(new HttpServer(std::move(impl)));
}

HttpServer::~HttpServer() {
  post([this] { impl_->close(); });
  impl_->thread_.join();
}

std::string HttpServer::address() const { return impl_->address_; }
std::uint16_t HttpServer::port() const { return impl_->port_; }
void HttpServer::post(std::function<void()> work) { asio::post(impl_->io_, std::move(work)); }

}  // namespace gossamer
