// Tests for the dashboard's HTTP server, including access control.
#include "runtime/monitoring/dashboard/http_server.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <sys/socket.h>

#include <atomic>
#include <boost/asio/connect.hpp>
#include <boost/asio/ip/tcp.hpp>
#include <boost/asio/read.hpp>
#include <boost/asio/write.hpp>
#include <memory>
#include <span>
#include <string>
#include <thread>
#include <vector>

#include "runtime/monitoring/dashboard/event_client.h"

namespace gossamer::http_server_test {
namespace {

using testing::HasSubstr;
using testing::StartsWith;
using Tcp = boost::asio::ip::tcp;
constexpr Duration kTestTimeout = std::chrono::seconds(30);
constexpr const char* kToken = "right";

class FakeSite final : public HttpServer::Site {
 public:
  std::optional<HttpServer::Page> page(std::string_view path) override {
    if (path != "/secret") return std::nullopt;
    return HttpServer::Page{"text/plain", "confidential content"};
  }
  Duration refresh(const Publish& publish) override {
    ++refreshes;
    publish("fixed", "two\nlines");
    publish("count", std::to_string(refreshes));
    return std::chrono::milliseconds(5);
  }
  std::atomic<int> refreshes = 0;
};

class HttpServerTest : public testing::Test {
 protected:
  void serve(const std::vector<std::string>& tokens = {kToken}) {
    auto server = HttpServer::start({.tokens = tokens}, site_);
    ASSERT_TRUE(server) << server.error().message;
    server_ = std::move(*server);
  }
  Tcp::socket connected() {
    Tcp::socket socket(io_);
    socket.connect({boost::asio::ip::address_v4::loopback(), server_->port()});
    return socket;
  }
  // Sends a raw request and reads the response until EOF.
  std::string fetch(const std::string& request) {
    Tcp::socket socket = connected();
    boost::system::error_code error;
    boost::asio::write(socket, boost::asio::buffer(request), error);
    socket.shutdown(Tcp::socket::shutdown_send, error);
    std::string response;
    boost::asio::read(socket, boost::asio::dynamic_buffer(response), error);
    return response;
  }
  static std::string get(const std::string& target, const std::string& host,
                         const std::string& more = "Authorization: Bearer right\r\n") {
    return "GET " + target + " HTTP/1.1\r\nHost: " + host + "\r\nConnection: close\r\n" + more + "\r\n";
  }

  boost::asio::io_context io_;
  FakeSite site_;
  std::unique_ptr<HttpServer> server_;
};

TEST_F(HttpServerTest, AcceptsEachToken) {
  serve({"first", "second"});
  for (const std::string token : {"first", "second"}) {
    EXPECT_THAT(fetch(get("/secret?token=" + token, "localhost", "")), HasSubstr("confidential content"));
    EXPECT_THAT(fetch(get("/?token=" + token, "localhost", "")), StartsWith("HTTP/1.1 404"));
  }
}

TEST_F(HttpServerTest, ServesNothingWithoutTokens) {
  serve({});
  for (const std::string path : {"/secret", "/events", "/?token="})
    EXPECT_THAT(fetch(get(path, "localhost", "")), StartsWith("HTTP/1.1 401")) << path;
  EXPECT_EQ(site_.refreshes, 0);
}

TEST_F(HttpServerTest, RequiresToken) {
  serve({"0123456789abcdef"});
  for (const std::string query :
       {"", "?token=", "?token=0", "?token=0123456789abcdeF", "?token=0123456789abcdef0",
        "?token=0123456789abcdef0123456789abcdef", "?nottoken=0123456789abcdef", "?&&&="})
    for (const std::string path : {"/secret", "/events", "/nothing"})
      EXPECT_THAT(fetch(get(path + query, "localhost", "")), StartsWith("HTTP/1.1 401")) << path << query;
  EXPECT_THAT(fetch(get("/secret", "localhost", "Authorization: Bearer \r\n")), StartsWith("HTTP/1.1 401"));
  EXPECT_THAT(fetch(get("/secret", "localhost", "Authorization: Basic 0123456789abcdef\r\n")),
              StartsWith("HTTP/1.1 401"));
  EXPECT_THAT(fetch(get("/secret?a=b&token=0123456789abcdef", "n1", "")), HasSubstr("confidential"));
  EXPECT_THAT(fetch(get("/secret", "n1", "Authorization: Bearer 0123456789abcdef\r\n")),
              HasSubstr("confidential"));
}

TEST_F(HttpServerTest, SurvivesMalformedRequests) {
  serve();
  for (const std::string& request :
       {std::string(100'000, 'x'), std::string("\0\r\n\r\n", 5), std::string("GET\r\n\r\n"), std::string(),
        "GET /" + std::string(50'000, 'a') + " HTTP/1.1\r\n\r\n",
        std::string("POST /secret HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99999999999\r\n\r\nabc"),
        std::string("GET /secret HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n")})
    fetch(request);
  EXPECT_THAT(fetch(get("/secret", "localhost")), HasSubstr("confidential"));
}

TEST_F(HttpServerTest, ClosesOldestIdleConnectionAtLimit) {
  serve();
  std::vector<Tcp::socket> idle;
  for (int i = 0; i < 200; ++i) idle.push_back(connected());
  EXPECT_THAT(fetch(get("/secret", "localhost")), HasSubstr("confidential"));
  for (std::size_t i = 0; i < 100; ++i) {
    char byte = 0;
    boost::system::error_code error;
    idle[i].read_some(boost::asio::buffer(&byte, 1), error);
    EXPECT_TRUE(error);
  }
  boost::asio::write(idle.back(), boost::asio::buffer(get("/secret", "localhost")));
  std::string response;
  boost::system::error_code eof;
  boost::asio::read(idle.back(), boost::asio::dynamic_buffer(response), eof);
  EXPECT_THAT(response, HasSubstr("confidential"));
  idle.clear();
  EXPECT_THAT(fetch(get("/secret", "localhost")), HasSubstr("confidential"));
}

TEST_F(HttpServerTest, DeliversEventsInOrder) {
  serve();
  std::vector<ServerEvent> events;
  const auto read = read_events(server_->address(), kToken, kTestTimeout, [&](const ServerEvent& event) {
    events.push_back(event);
    if (events.size() == 21) server_.reset();
    return true;
  });
  ASSERT_TRUE(read) << read.error().message;
  ASSERT_GE(events.size(), 21u);
  EXPECT_EQ(events[0].name, "fixed");
  EXPECT_EQ(events[0].data, "two\nlines");
  int last = 0;
  for (const ServerEvent& event : std::span(events).subspan(1)) {
    EXPECT_EQ(event.name, "count") << "unchanged data must be sent only once";
    EXPECT_GT(std::stoi(event.data), last);
    last = std::stoi(event.data);
  }
  EXPECT_EQ(last, site_.refreshes) << "the final event must be delivered";
}

TEST_F(HttpServerTest, StopsRefreshingWithoutSubscribers) {
  serve();
  ASSERT_TRUE(
      read_events(server_->address(), kToken, kTestTimeout, [](const ServerEvent&) { return false; }));
  fetch(get("/secret", "localhost"));  // by now the server has seen the disconnect
  const int before = site_.refreshes;
  std::this_thread::sleep_for(std::chrono::milliseconds(200));
  EXPECT_LE(site_.refreshes, before + 2);
}

TEST_F(HttpServerTest, SlowClientDoesNotBlockOthers) {
  serve();
  Tcp::socket slow = connected();
  boost::asio::write(slow, boost::asio::buffer(get("/events", "localhost")));
  int events = 0;
  ASSERT_TRUE(read_events(server_->address(), kToken, kTestTimeout,
                          [&](const ServerEvent&) { return ++events < 5; }));
  EXPECT_EQ(events, 5);
  server_.reset();  // must not wait for the slow client
}

TEST_F(HttpServerTest, RejectsMalformedAddress) {
  for (const std::string address : {"nonsense", ""})
    EXPECT_FALSE(HttpServer::start({.address = address, .tokens = {kToken}}, site_)) << address;
}

}  // namespace
}  // namespace gossamer::http_server_test
