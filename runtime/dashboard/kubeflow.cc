#include "runtime/dashboard/kubeflow.h"

#include <fmt/chrono.h>
#include <fmt/format.h>

#include <algorithm>
#include <boost/asio/io_context.hpp>
#include <boost/asio/ip/tcp.hpp>
#include <boost/asio/ssl.hpp>
#include <boost/beast/core.hpp>
#include <boost/beast/http.hpp>
#include <boost/beast/ssl.hpp>
#include <cmath>
#include <condition_variable>
#include <ctime>
#include <mutex>
#include <nlohmann/json.hpp>
#include <optional>
#include <thread>
#include <utility>

#include "base/file.h"
#include "base/thread.h"

namespace gossamer {
namespace {

constexpr auto kEvery = std::chrono::seconds(5);  // the server asks for no more
constexpr auto kDeadline = std::chrono::seconds(5);
constexpr auto kLastMessage = std::chrono::seconds(2);  // for the last message, when the run has ended

struct StatusServer {
  std::string host, port, path;
};

// https://host[:port]/path
std::optional<StatusServer> parse_url(std::string_view url) {
  constexpr std::string_view kScheme = "https://";
  if (!url.starts_with(kScheme)) return std::nullopt;
  url.remove_prefix(kScheme.size());
  const std::size_t slash = std::min(url.find('/'), url.size());
  const std::string_view place = url.substr(0, slash);
  const std::size_t colon = place.rfind(':') == std::string_view::npos ? place.size() : place.rfind(':');
  if (colon == 0) return std::nullopt;
  return StatusServer{std::string(place.substr(0, colon)),
                      colon == place.size() ? "443" : std::string(place.substr(colon + 1)),
                      slash == url.size() ? "/" : std::string(url.substr(slash))};
}

// Empty if the server has taken the message, else why not.
std::string post(const StatusServer& server, const std::string& certificates, const std::string& token,
                 const std::string& body, Duration deadline) {
  namespace beast = boost::beast;
  namespace ssl = boost::asio::ssl;
  using boost::system::error_code;
  error_code error;
  ssl::context tls(ssl::context::tls_client);
  if (certificates.empty())
    tls.set_default_verify_paths(error);
  else
    tls.load_verify_file(certificates, error);
  if (error) return fmt::format("cannot read {}: {}", certificates, error.message());
  tls.set_verify_mode(ssl::verify_peer, error);

  boost::asio::io_context io(1);
  boost::asio::ip::tcp::resolver resolver(io);
  beast::ssl_stream<beast::tcp_stream> stream(io, tls);
  stream.set_verify_callback(ssl::host_name_verification(server.host), error);
  SSL_set_tlsext_host_name(stream.native_handle(), server.host.c_str());
  beast::http::request<beast::http::string_body> request(beast::http::verb::post, server.path, 11);
  request.set(beast::http::field::host, server.host);
  request.set(beast::http::field::authorization, "Bearer " + token);
  request.set(beast::http::field::content_type, "application/json");
  request.body() = body;
  request.prepare_payload();
  beast::flat_buffer buffer;
  beast::http::response<beast::http::string_body> response;

  // Each step begins the next one.
  std::string said = "no answer";
  const auto good = [&said](error_code failed) {
    if (failed) said = failed.message();
    return !failed;
  };
  resolver.async_resolve(server.host, server.port, [&](error_code resolved, const auto& places) {
    if (!good(resolved)) return;
    beast::get_lowest_layer(stream).async_connect(places, [&](error_code connected, const auto&) {
      if (!good(connected)) return;
      stream.async_handshake(ssl::stream_base::client, [&](error_code shaken) {
        if (!good(shaken)) return;
        beast::http::async_write(stream, request, [&](error_code written, std::size_t) {
          if (!good(written)) return;
          beast::http::async_read(stream, buffer, response, [&](error_code read, std::size_t) {
            if (!good(read)) return;
            const auto status = response.result_int();
            said = status / 100 == 2 ? "" : fmt::format("{} {}", status, response.body().substr(0, 200));
          });
        });
      });
    });
  });
  io.run_for(deadline);
  return said;
}

class KubeflowProgress final : public RunObserver {
 public:
  KubeflowProgress(StatusServer server, std::string certificates, std::string token_file,
                   const RunInfo& facts, Log& log)
      : server_(std::move(server)),
        certificates_(std::move(certificates)),
        token_file_(std::move(token_file)),
        steps_(facts.steps),
        aggregator_(facts.aggregator),
        log_(log) {
    thread_ = start_background_thread([this] { run(); });
  }

  ~KubeflowProgress() override {
    change([this] { ended_ = true; });
    thread_.join();
  }

  void status_report(PeerId peer, const StatusReport& status_report) override {
    if (peer != aggregator_) return;
    change([&] {
      told_.step = status_report.step;
      told_.elapsed_s = status_report.seconds;
      if (!std::isnan(status_report.loss)) told_.loss = status_report.loss;
    });
  }
  void interval(const Status& mean) override {
    change([&] {
      told_.loss = mean.loss;
      if (!std::isnan(mean.accuracy)) told_.accuracy = mean.accuracy;
      told_.consensus_distance = mean.consensus_distance;
    });
  }
  void event(const Event&) override {}
  void stall(const std::string&, bool) override {}
  void ended(const RunSummary& summary) override {
    change([&] {
      done_ = true;
      told_.loss = summary.mean_model_loss;
      told_.accuracy = summary.mean_model_accuracy;
      told_.consensus_distance = summary.consensus_distance;
    });
  }
  void failed(const std::string&) override {}

 private:
  template <class Change>
  void change(Change what) {
    {
      const std::lock_guard lock(mutex_);
      what();
      changed_ = true;
    }
    wake_.notify_one();
  }

  // REQUIRES: mutex_ is locked.
  std::string body() const {
    nlohmann::json metrics = nlohmann::json::array();
    const auto add = [&](const char* name, double value) {
      if (std::isfinite(value)) metrics.push_back({{"name", name}, {"value", fmt::format("{:.6g}", value)}});
    };
    add("loss", told_.loss);
    add("accuracy", told_.accuracy);
    add("consensus_distance", told_.consensus_distance);
    nlohmann::json status = {
        {"metrics", metrics},
        {"lastUpdatedTime", fmt::format("{:%Y-%m-%dT%H:%M:%SZ}", fmt::gmtime(std::time(nullptr)))}};
    const double part = done_ ? 1
                        : steps_ > 0
                            ? std::min(1.0, static_cast<double>(told_.step) / static_cast<double>(steps_))
                            : kUnknown;
    // 100 % is said of a run whose results are written.
    if (!std::isnan(part))
      status["progressPercentage"] = done_ ? 100 : std::min(99, static_cast<int>(100 * part));
    if (part > 0)
      status["estimatedRemainingSeconds"] =
          static_cast<std::int32_t>(std::min(told_.elapsed_s * (1 - part) / part, 2e9));
    return nlohmann::json{{"trainerStatus", status}}.dump();
  }

  void run() {
    auto next = std::chrono::steady_clock::now();
    std::unique_lock lock(mutex_);
    for (;;) {
      wake_.wait(lock, [this] { return changed_ || ended_; });
      wake_.wait_until(lock, next, [this] { return ended_; });
      const bool last = ended_;
      changed_ = false;
      if (last && !done_) return;  // the run has failed, which Kubeflow sees by itself
      const std::string text = body();
      lock.unlock();
      next = std::chrono::steady_clock::now() + kEvery;
      // It is replaced from time to time.
      const auto token = read_file(token_file_, 65536);
      const std::string problem =
          token ? post(server_, certificates_, token->substr(0, token->find_last_not_of(" \r\n") + 1), text,
                       last ? kLastMessage : kDeadline)
                : token.error().message;
      if (!problem.empty() && !std::exchange(warned_, true))
        log_.warn("Kubeflow does not take the progress of this run: {}", problem);
      log_.debug("progress for Kubeflow: {}", problem.empty() ? text : problem);
      if (last) return;
      lock.lock();
    }
  }

  const StatusServer server_;
  const std::string certificates_, token_file_;
  const std::uint64_t steps_;
  const PeerId aggregator_;
  Log& log_;
  std::mutex mutex_;
  std::condition_variable wake_;
  Status told_;
  bool changed_ = false, done_ = false, ended_ = false;
  bool warned_ = false;  // used by the thread alone
  std::thread thread_;
};

}  // namespace

std::unique_ptr<RunObserver> kubeflow_progress(const RunInfo& facts, const Environment& environment,
                                               Log& log) {
  const std::string url(value_of(environment, "KUBEFLOW_TRAINER_SERVER_URL"));
  if (url.empty()) return nullptr;
  auto server = parse_url(url);
  if (!server) {
    log.warn(
        "Kubeflow does not get the progress of this run: {} is no address of the form https://host:port/path",
        url);
    return nullptr;
  }
  return std::make_unique<KubeflowProgress>(
      std::move(*server), std::string(value_of(environment, "KUBEFLOW_TRAINER_SERVER_CA_CERT")),
      std::string(value_of(environment, "KUBEFLOW_TRAINER_SERVER_TOKEN")), facts, log);
}

}  // namespace gossamer
