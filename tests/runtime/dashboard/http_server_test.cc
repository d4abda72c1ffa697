// The server of the page, towards browsers and strangers.
#include "runtime/dashboard/http_server.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <sys/socket.h>

#include <atomic>
#include <boost/asio/connect.hpp>
#include <boost/asio/ip/tcp.hpp>
#include <boost/asio/read.hpp>
#include <boost/asio/write.hpp>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "runtime/dashboard/event_client.h"

namespace gossamer {
namespace {

using testing::HasSubstr;
using testing::StartsWith;
using Tcp = boost::asio::ip::tcp;
constexpr Duration kPatient = std::chrono::seconds(30);

class OnePage final : public HttpServer::Site {
 public:
  std::optional<HttpServer::Page> page(std::string_view path) override {
    if (path != "/secret") return std::nullopt;
    return HttpServer::Page{"text/plain", "what only friends know"};
  }
  Duration refresh(const Tell& tell) override {
    ++asked;
    tell("fixed", "two\nlines");
    tell("count", std::to_string(asked));
    return std::chrono::milliseconds(5);
  }
  std::atomic<int> asked = 0;
};

class Pages : public testing::Test {
 protected:
  void serve(const std::string& token = "") {
    auto server = HttpServer::start({.token = token}, site_);
    ASSERT_TRUE(server) << server.error().message;
    server_ = std::move(*server);
  }
  Tcp::socket connected() {
    Tcp::socket socket(io_);
    socket.connect({boost::asio::ip::address_v4::loopback(), server_->port()});
    return socket;
  }
  // The answer, until the server closes the connection.
  std::string ask(const std::string& request) {
    Tcp::socket socket = connected();
    boost::system::error_code error;
    boost::asio::write(socket, boost::asio::buffer(request), error);
    socket.shutdown(Tcp::socket::shutdown_send, error);
    std::string answer;
    boost::asio::read(socket, boost::asio::dynamic_buffer(answer), error);
    return answer;
  }
  static std::string get(const std::string& target, const std::string& host, const std::string& more = "") {
    return "GET " + target + " HTTP/1.1\r\nHost: " + host + "\r\nConnection: close\r\n" + more + "\r\n";
  }

  boost::asio::io_context io_;
  OnePage site_;
  std::unique_ptr<HttpServer> server_;
};

TEST_F(Pages, AnswersThisMachine) {
  serve();
  for (const std::string host : {"127.0.0.1", "127.0.0.1:8080", "localhost:1", "[::1]:9"})
    EXPECT_THAT(ask(get("/secret?x=1", host)), HasSubstr("what only friends know")) << host;
  EXPECT_THAT(ask(get("/", "localhost")), StartsWith("HTTP/1.1 404"));
}

// A site of another name that leads to 127.0.0.1 could read the answer with its scripts.
TEST_F(Pages, AnswersNoOtherSite) {
  serve();
  for (const std::string host : {"evil.example", "127.0.0.1.evil.example", "localhost.evil.example:80",
                                 "10.0.0.1", "", "[::2]", "0.0.0.0"})
    for (const std::string path : {"/secret", "/events", "/"}) {
      const std::string answer = ask(get(path, host));
      EXPECT_THAT(answer, StartsWith("HTTP/1.1 403")) << host;
      EXPECT_EQ(answer.find("friends"), std::string::npos) << host;
    }
  EXPECT_EQ(site_.asked, 0);
}

TEST_F(Pages, WithATokenTellsNothingWithoutIt) {
  serve("0123456789abcdef");
  for (const std::string query :
       {"", "?token=", "?token=0", "?token=0123456789abcdeF", "?token=0123456789abcdef0",
        "?token=0123456789abcdef0123456789abcdef", "?nottoken=0123456789abcdef", "?&&&="})
    for (const std::string path : {"/secret", "/events", "/nothing"})
      EXPECT_THAT(ask(get(path + query, "localhost")), StartsWith("HTTP/1.1 401")) << path << query;
  EXPECT_THAT(ask(get("/secret", "localhost", "Authorization: Bearer \r\n")), StartsWith("HTTP/1.1 401"));
  EXPECT_THAT(ask(get("/secret", "localhost", "Authorization: Basic 0123456789abcdef\r\n")),
              StartsWith("HTTP/1.1 401"));
  EXPECT_THAT(ask(get("/secret?a=b&token=0123456789abcdef", "n1")), HasSubstr("friends"));
  EXPECT_THAT(ask(get("/secret", "n1", "Authorization: Bearer 0123456789abcdef\r\n")), HasSubstr("friends"));
}

TEST_F(Pages, OddRequestsEndTheirOwnConnectionOnly) {
  serve();
  for (const std::string& request :
       {std::string(100'000, 'x'), std::string("\0\r\n\r\n", 5), std::string("GET\r\n\r\n"), std::string(),
        "GET /" + std::string(50'000, 'a') + " HTTP/1.1\r\n\r\n",
        std::string("POST /secret HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99999999999\r\n\r\nabc"),
        std::string("GET /secret HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n")})
    ask(request);
  EXPECT_THAT(ask(get("/secret", "localhost")), HasSubstr("friends"));
}

TEST_F(Pages, IdleConnectionsAreLimited) {
  serve();
  std::vector<Tcp::socket> idle;
  for (int i = 0; i < 200; ++i) idle.push_back(connected());
  // Those above the limit are closed at once; the others have ten seconds for a request.
  const auto begin = std::chrono::steady_clock::now();
  for (std::size_t i = 100; i < idle.size(); ++i) {
    char byte = 0;
    boost::system::error_code error;
    idle[i].read_some(boost::asio::buffer(&byte, 1), error);
    EXPECT_TRUE(error);
  }
  EXPECT_LT(std::chrono::steady_clock::now() - begin, std::chrono::seconds(8));
  idle.clear();
  EXPECT_THAT(ask(get("/secret", "localhost")), HasSubstr("friends"));
}

TEST_F(Pages, EventsComeInOrderAndTheNewestAtTheEnd) {
  serve();
  auto client = EventClient::open(server_->address(), "", kPatient);
  ASSERT_TRUE(client) << client.error().message;
  auto first = client->next(kPatient);
  ASSERT_TRUE(first && *first);
  EXPECT_EQ((*first)->name, "fixed");
  EXPECT_EQ((*first)->data, "two\nlines");
  int last = 0;
  for (int i = 0; i < 20; ++i) {
    const auto event = client->next(kPatient);
    ASSERT_TRUE(event && *event);
    EXPECT_EQ((*event)->name, "count") << "a text that stays the same is told once";
    EXPECT_GT(std::stoi((*event)->data), last);
    last = std::stoi((*event)->data);
  }
  server_.reset();
  for (;;) {
    const auto event = client->next(kPatient);
    if (!event) break;
    if (*event) last = std::stoi((*event)->data);
  }
  EXPECT_EQ(last, site_.asked) << "the last news are not lost";
}

TEST_F(Pages, NoOneWatchesAndNothingIsAsked) {
  serve();
  { const auto client = EventClient::open(server_->address(), "", kPatient); }
  const int before = site_.asked;
  std::this_thread::sleep_for(std::chrono::milliseconds(200));
  EXPECT_LE(site_.asked, before + 2);
}

// Its payload fills the socket, because the test does not read.
TEST_F(Pages, APageThatDoesNotReadKeepsNoneWaiting) {
  serve();
  Tcp::socket slow = connected();
  boost::asio::write(slow, boost::asio::buffer(get("/events", "localhost")));
  auto client = EventClient::open(server_->address(), "", kPatient);
  ASSERT_TRUE(client);
  for (int i = 0; i < 5; ++i) ASSERT_TRUE(client->next(kPatient));
  const auto begin = std::chrono::steady_clock::now();
  server_.reset();
  EXPECT_LT(std::chrono::steady_clock::now() - begin, std::chrono::seconds(10));
}

TEST(HttpServerOptions, AnAddressThatOthersReachNeedsAToken) {
  EXPECT_TRUE(HttpServer::check({.address = "127.0.0.1"}));
  EXPECT_TRUE(HttpServer::check({.address = "::1"}));
  EXPECT_TRUE(HttpServer::check({.address = "0.0.0.0", .token = "x"}));
  for (const std::string address : {"0.0.0.0", "::", "10.0.0.1", "nonsense", ""})
    EXPECT_FALSE(HttpServer::check({.address = address})) << address;
}

}  // namespace
}  // namespace gossamer
