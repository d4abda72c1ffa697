#include "runtime/monitoring/dashboard/watch.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <sys/stat.h>

#include <algorithm>
#include <charconv>
#include <filesystem>
#include <span>
#include <utility>

#include "base/clock.h"
#include "base/file.h"
#include "base/json.h"
#include "runtime/control/key.h"
#include "runtime/control/net/addresses.h"
#include "runtime/monitoring/collector/status_reports.h"
#include "runtime/monitoring/dashboard/http_server.h"
#include "runtime/monitoring/dashboard/live_run.h"
#include "runtime/monitoring/dashboard/live_text.h"

namespace gossamer {
namespace {

constexpr Duration kRefreshEvery = std::chrono::seconds(1);
constexpr std::size_t kTokenBytes = 16;
constexpr double kAnnounceAfterSeconds = 2;  // shorter runs do not log the URL

// Parses "8080", "127.0.0.1:8080" or "eth0:8080". An empty setting selects a free loopback port.
Result<HttpServer::Options> options_of(const std::string& setting) {
  HttpServer::Options options;
  if (setting.empty()) return options;
  std::string port = setting;
  if (setting.find(':') != std::string::npos) {
    GOSSAMER_TRY_ASSIGN(const control::HostPort given, control::parse_host_port(setting));
    GOSSAMER_TRY_ASSIGN(const control::ListenAddress listening, control::resolve_listen_address(given.host));
    options.address = listening.bind.to_string();
    port = std::to_string(given.port);
  }
  const auto [end, error] = std::from_chars(port.data(), port.data() + port.size(), options.port);
  if (error != std::errc() || end != port.data() + port.size())
    return fail(Errc::invalid_argument,
                fmt::format("{} is not a valid port; use off, 8080 or 127.0.0.1:8080", setting));
  return options;
}

// Only this user may read the file, because it contains the token.
Result<> write_dashboard_address(const std::string& directory, const DashboardAddress& dashboard) {
  const std::string path = directory + "/" + kWatchFile;
  const nlohmann::ordered_json object = {
      {"host", dashboard.host}, {"address", dashboard.address}, {"token", dashboard.token}};
  return write_file_atomically(path, [&](int descriptor) {
    (void)::fchmod(descriptor, S_IRUSR | S_IWUSR);  // a file system without permissions has its own rules
    return write_all(descriptor, object.dump() + "\n", path);
  });
}

// Serves the dashboard of one run.
class Dashboard final : public RunObserver, private HttpServer::Site {
 public:
  Dashboard(const RunInfo& info, Log& log)
      : run_(info), log_(log), directory_(info.out), aggregator_(info.aggregator) {
    endpoint_.host = info.hosts[aggregator_];
  }
  ~Dashboard() override {
    server_.reset();  // its thread uses the other members
    std::error_code ignored;
    if (!directory_.empty() && wrote_address_)
      std::filesystem::remove(directory_ + "/" + kWatchFile, ignored);
  }

  Result<> serve(HttpServer::Options options) {
    GOSSAMER_TRY_ASSIGN(endpoint_.token, random_key());
    endpoint_.token.resize(2 * kTokenBytes);
    const std::uint16_t wanted = options.port;
    // Reuse the previous URL, so that open browser tabs reconnect after an aggregator change or a resume.
    if (const auto before = read_dashboard_address(directory_); before && before->host == endpoint_.host) {
      if (before->token.size() == endpoint_.token.size()) endpoint_.token = before->token;
      if (const auto endpoint = control::parse_host_port(before->address); endpoint && wanted == 0)
        options.port = endpoint->port;
    }
    options.tokens = {endpoint_.token};
    if (auto token = dashboard_token()) options.tokens.push_back(*std::move(token));
    auto server = HttpServer::start(options, *this);
    if (!server && server.error().code == Errc::address_in_use) {
      options.port = 0;
      server = HttpServer::start(options, *this);
    }
    if (!server) return Failure(server.error());
    server_ = std::move(*server);
    endpoint_.address = server_->address();
    if (const control::IpAddress bound = boost::asio::ip::make_address(options.address);
        bound.is_unspecified())
      endpoint_.address = control::format_host_port(control::primary_address().to_string(), server_->port());
    if (wanted != 0 && wanted != server_->port())
      log_.warn("port {} is in use; serving the dashboard at {} instead", wanted, endpoint_.address);
    if (directory_.empty()) return {};
    const auto written = write_dashboard_address(directory_, endpoint_);
    wrote_address_ = written.has_value();
    return written;
  }

  // RunObserver, called on the training thread
  void status_report(PeerId peer, const StatusReport& status_report) override {
    if (peer == aggregator_ && status_report.seconds >= kAnnounceAfterSeconds &&
        !std::exchange(announced_, true))
      log_.info("watch this run at {}", endpoint_.url());
    post_update([=, this](Time now) {
      const std::uint64_t steps = run_.info().steps;
      run_.status_report(peer, status_report, now);
      if (run_.info().steps != steps) run_text_.clear();  // a script names its total when its loop begins
    });
  }
  void interval(const Status& mean) override {
    post_update([=, this](Time now) { run_.interval(mean, now); });
  }
  void records(const std::vector<IntervalRecord>& records) override {
    post_update([=, this](Time) { run_.records(records); });
  }
  void event(const Event& event) override {
    post_update([=, this](Time) {
      run_.event(event);
      run_text_.clear();  // the list of hosts may have changed
    });
  }
  void graph(const Topology& graph) override {
    post_update([layout = lay_out_graph(graph), this](Time) {
      run_.set_graph(layout);
      run_text_.clear();
    });
  }
  void incident(const Incident& incident) override {
    post_update([=, this](Time) { run_.incident(incident); });
  }
  void ended(const RunSummary& summary) override {
    post_update([=, this](Time now) { run_.ended(summary, now); });
  }
  void failed(const std::string& reason) override {
    post_update([=, this](Time now) { run_.failed(reason, now); });
  }

 private:
  template <class Work>
  void post_update(Work work) {
    server_->post([work = std::move(work), now = clock_.now()] { work(now); });
  }

  // Site, called on the server thread
  std::optional<HttpServer::Page> page(std::string_view path) override {
    const Time now = clock_.now();
    if (path == "/") return HttpServer::Page{"text/html", dashboard_html()};
    if (path == "/metrics") return HttpServer::Page{"text/plain; version=0.0.4", metrics_text(run_, now)};
    if (path == "/state")
      return HttpServer::Page{"application/json",
                              fmt::format("{{\"run\":{},\"now\":{},\"events\":{}}}\n", run_text(),
                                          state_json(run_, now), events_json(run_))};
    return std::nullopt;
  }
  Duration refresh(const Publish& publish) override {
    publish("run", run_text());
    publish("log", events_json(run_));
    if (std::exchange(charts_version_, run_.samples_version()) != run_.samples_version())
      publish("charts", charts_html(run_));
    publish("now", state_json(run_, clock_.now()));  // last, because clients disconnect at the end of the run
    return std::max(kRefreshEvery, status_report_interval(run_.info().hosts.size()) / 2);
  }
  const std::string& run_text() {
    if (run_text_.empty()) run_text_ = run_json(run_);
    return run_text_;
  }

  SteadyClock clock_;
  LiveRun run_;
  Log& log_;
  std::string directory_;
  PeerId aggregator_;
  DashboardAddress endpoint_;
  bool wrote_address_ = false;
  bool announced_ = false;
  std::string run_text_;
  std::uint64_t charts_version_ = 0;  // LiveRun::samples_version() of the published charts
  std::unique_ptr<HttpServer> server_;
};

}  // namespace

// The token appears in URLs, so it is an HMAC that does not reveal the key.
Result<std::string> dashboard_token() {
  GOSSAMER_TRY_ASSIGN(const Key key, load_key());
  const auto hash = hmac(key.secret, "gossamer page");
  return fmt::format("{:02x}", fmt::join(std::span(hash).first(kTokenBytes), ""));
}

Result<DashboardAddress> read_dashboard_address(const std::string& directory) {
  if (directory.empty()) return fail(Errc::not_found, "the run has no output directory");
  const std::string path = directory + "/" + kWatchFile;
  GOSSAMER_TRY_ASSIGN(const std::string text, read_file(path, 4096));
  DashboardAddress endpoint;
  const auto object = parse_json_object(text);
  if (!object) return fail(path, object.error());
  ObjectReader reader(*object);
  reader("host", endpoint.host);
  reader("address", endpoint.address);
  reader("token", endpoint.token);
  if (const auto done = reader.done(); !done) return fail(path, done.error());
  GOSSAMER_TRY_ASSIGN(const control::HostPort at, control::parse_host_port(endpoint.address));
  boost::system::error_code error;
  endpoint.loopback = control::is_loopback(boost::asio::ip::make_address(at.host, error));
  return endpoint;
}

Result<> check_dashboard_setting(const std::string& setting) {
  if (setting == "off") return {};
  const auto options = options_of(setting);
  if (!options) return fail("report.watch", options.error());
  return {};
}

MakeObservers dashboard_observers(const std::string& setting, Log& log) {
  return [setting, &log](const RunInfo& info) {
    std::vector<std::unique_ptr<RunObserver>> observers;
    if (setting == "off") return observers;
    const auto options = options_of(setting);
    auto page = std::make_unique<Dashboard>(info, log);
    if (const auto served = options ? page->serve(*options) : Failure(options.error()); !served)
      log.warn("cannot start the dashboard: {}", served.error().message);
    else
      observers.push_back(std::move(page));
    return observers;
  };
}

}  // namespace gossamer
