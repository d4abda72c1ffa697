#include "runtime/dashboard/watch.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <openssl/hmac.h>

#include <algorithm>
#include <array>
#include <charconv>
#include <filesystem>
#include <span>
#include <utility>

#include "base/clock.h"
#include "base/file.h"
#include "runtime/control/addresses.h"
#include "runtime/control/key.h"
#include "runtime/metrics/json.h"
#include "runtime/monitor/status_reports.h"
#include "runtime/dashboard/http_server.h"
#include "runtime/dashboard/kubeflow.h"
#include "runtime/dashboard/live_page.h"
#include "runtime/dashboard/live_run.h"
#include "runtime/dashboard/live_text.h"

namespace gossamer {
namespace {

constexpr Duration kRefreshEvery = std::chrono::seconds(1);
constexpr double kWorthALine = 2;  // seconds that a run has lasted

// "8080", "127.0.0.1:8080", "eth0:8080"; empty: any free port of the loopback interface.
Result<HttpServer::Options> options_of(const std::string& setting) {
  HttpServer::Options options;
  if (setting.empty()) return options;
  std::string port = setting;
  if (setting.find(':') != std::string::npos) {
    GOSSAMER_TRY_ASSIGN(const control::HostPort given, control::parse_host_port(setting));
    GOSSAMER_TRY_ASSIGN(const control::Listening listening, control::resolve_listening(given.host));
    options.address = listening.bind.to_string();
    port = std::to_string(given.port);
    if (!listening.loopback_only) {
      GOSSAMER_TRY_ASSIGN(options.token, dashboard_token());
    }
  }
  const auto [end, error] = std::from_chars(port.data(), port.data() + port.size(), options.port);
  if (error != std::errc() || end != port.data() + port.size())
    return fail(Errc::invalid_argument,
                fmt::format("{} is no port; write off, 8080 or 127.0.0.1:8080", setting));
  GOSSAMER_TRY(HttpServer::check(options));
  return options;
}

// The page of one run.
class RunPage final : public RunObserver, private HttpServer::Site {
 public:
  RunPage(const RunInfo& facts, Log& log)
      : run_(facts), log_(log), directory_(facts.out), aggregator_(facts.aggregator) {
    place_.host = facts.hosts[aggregator_];
  }
  ~RunPage() override {
    server_.reset();  // its thread uses all the rest
    std::error_code ignored;
    if (!directory_.empty() && told_place_) std::filesystem::remove(directory_ + "/" + kWatchFile, ignored);
  }

  Result<> serve(HttpServer::Options options) {
    place_.loopback = options.token.empty();
    const std::uint16_t wanted = options.port;
    // Pages that are open then find the next recorder of an elastic run, or the run that goes on.
    if (const auto before = read_dashboard_address(directory_); wanted == 0 && before && before->host == place_.host)
      if (const auto place = control::parse_host_port(before->address)) options.port = place->port;
    auto server = HttpServer::start(options, *this);
    if (!server && server.error().code == Errc::address_in_use) {  // by another run, perhaps
      options.port = 0;
      server = HttpServer::start(options, *this);
    }
    if (!server) return Failure(server.error());
    server_ = std::move(*server);
    place_.address = server_->address();
    if (const control::IpAddress bound = boost::asio::ip::make_address(options.address);
        bound.is_unspecified())
      place_.address = control::format_host_port(control::primary_address().to_string(), server_->port());
    if (wanted != 0 && wanted != server_->port())
      log_.warn("port {} is taken, so this run can be watched at {}", wanted, place_.address);
    if (directory_.empty()) return {};
    const nlohmann::ordered_json place = {{"host", place_.host}, {"address", place_.address}};
    const auto written =
        write_file_atomically(directory_ + "/" + kWatchFile, std::string_view(place.dump() + "\n"));
    told_place_ = written.has_value();
    return written;
  }

  // RunObserver, on the thread that trains
  void status_report(PeerId peer, const StatusReport& status_report) override {
    if (peer == aggregator_ && status_report.seconds >= kWorthALine && !std::exchange(announced_, true)) {
      // The log may be read by others, so it does not have the token.
      place_.loopback ? log_.info("watch this run at http://{}/", place_.address)
                      : log_.info("watch this run: gossamer watch {}", place_.address);
    }
    later([=, this](Time now) { run_.status_report(peer, status_report, now); });
  }
  void interval(const Status& mean) override {
    later([=, this](Time now) { run_.interval(mean, now); });
  }
  void event(const Event& event) override {
    later([=, this](Time now) {
      run_.event(event, now);
      run_text_.clear();  // it names the hosts
    });
  }
  void stall(const std::string& text, bool over) override {
    later([=, this](Time now) { run_.stall(text, over, now); });
  }
  void ended(const RunSummary& summary) override {
    later([=, this](Time now) { run_.ended(summary, now); });
  }
  void failed(const std::string& why) override {
    later([=, this](Time now) { run_.failed(why, now); });
  }

 private:
  template <class Work>
  void later(Work work) {
    server_->post([work = std::move(work), now = clock_.now()] { work(now); });
  }

  // Site, on the server's thread
  std::optional<HttpServer::Page> page(std::string_view path) override {
    const Time now = clock_.now();
    if (path == "/") return HttpServer::Page{"text/html", live_page()};
    if (path == "/metrics") return HttpServer::Page{"text/plain; version=0.0.4", metrics_text(run_, now)};
    if (path == "/state")
      return HttpServer::Page{"application/json",
                              fmt::format("{{\"run\":{},\"now\":{},\"events\":{}}}\n", run_text(),
                                          state_json(run_, now), events_json(run_))};
    return std::nullopt;
  }
  Duration refresh(const Tell& tell) override {
    tell("run", run_text());
    tell("log", events_json(run_));
    if (std::exchange(drawn_, run_.drawing()) != run_.drawing()) tell("charts", charts_html(run_));
    tell("now",
         state_json(run_, clock_.now()));  // the last one: if the run has ended, the page stops listening
    return std::max(kRefreshEvery, status_report_interval(run_.facts().hosts.size()) / 2);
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
  DashboardAddress place_;
  bool told_place_ = false, announced_ = false;
  std::string run_text_;
  std::uint64_t drawn_ = 0;  // LiveRun::drawing() of the charts that were told
  std::unique_ptr<HttpServer> server_;
};

}  // namespace

// Addresses show the token, so it does not reveal the key.
Result<std::string> dashboard_token() {
  GOSSAMER_TRY_ASSIGN(const Key key, load_key());
  constexpr std::string_view kPurpose = "gossamer page";
  std::array<unsigned char, EVP_MAX_MD_SIZE> hash{};
  if (::HMAC(::EVP_sha256(), key.secret.data(), static_cast<int>(key.secret.size()),
             reinterpret_cast<const unsigned char*>(kPurpose.data()), kPurpose.size(), hash.data(),
             nullptr) == nullptr)
    return fail(Errc::unsupported, "OpenSSL has no SHA-256");
  return fmt::format("{:02x}", fmt::join(std::span(hash).first(16), ""));
}

Result<DashboardAddress> read_dashboard_address(const std::string& directory) {
  if (directory.empty()) return fail(Errc::not_found, "the run has no folder");
  const std::string path = directory + "/" + kWatchFile;
  GOSSAMER_TRY_ASSIGN(const std::string text, read_file(path, 4096));
  DashboardAddress place;
  const auto object = parse_json_object(text);
  if (!object) return fail(path, object.error());
  ObjectReader reader(*object);
  reader("host", place.host);
  reader("address", place.address);
  if (const auto done = reader.done(); !done) return fail(path, done.error());
  GOSSAMER_TRY_ASSIGN(const control::HostPort at, control::parse_host_port(place.address));
  boost::system::error_code error;
  place.loopback = control::is_loopback(boost::asio::ip::make_address(at.host, error));
  return place;
}

Result<> check_dashboard_setting(const std::string& setting) {
  if (setting == "off") return {};
  const auto options = options_of(setting);
  if (!options) return fail("report.watch", options.error());
  return {};
}

MakeObservers dashboard_observers(const std::string& setting, Log& log) {
  return [setting, &log](const RunInfo& facts) {
    std::vector<std::unique_ptr<RunObserver>> observers;
    if (auto progress = kubeflow_progress(facts, process_environment(), log))
      observers.push_back(std::move(progress));
    if (setting == "off") return observers;
    const auto options = options_of(setting);
    auto page = std::make_unique<RunPage>(facts, log);
    if (const auto served = options ? page->serve(*options) : Failure(options.error()); !served)
      log.warn("this run cannot be watched: {}", served.error().message);
    else
      observers.push_back(std::move(page));
    return observers;
  };
}

}  // namespace gossamer
