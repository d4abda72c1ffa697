// `gossamer watch`: shows a running job in the terminal, from the event stream of its dashboard.
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <poll.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <filesystem>
#include <memory>
#include <nlohmann/json.hpp>
#include <numeric>
#include <set>
#include <thread>

#include "base/clock.h"
#include "base/file.h"
#include "base/text.h"
#include "cli/commands.h"
#include "runtime/control/net/addresses.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/monitoring/dashboard/event_client.h"
#include "runtime/monitoring/dashboard/watch.h"
#include "runtime/monitoring/metrics/summary.h"
#include "runtime/monitoring/report/status_line.h"
#include "runtime/monitoring/report/table.h"

namespace gossamer {
namespace {

using Json = nlohmann::json;

// Long enough for the peers to detect a dead metrics aggregator and replace it.
constexpr Duration kTimeout = std::chrono::seconds(30);
constexpr std::size_t kEventsShown = 4;
constexpr std::size_t kTransfersShown = 4;

double number(const Json& object, const char* key) {
  const Json& value = object.at(key);
  return value.is_number() ? value.get<double>() : kUnknown;
}

// `labels` has the name or the rank of each peer.
std::string joined(const Json& peers, const Json& labels, std::size_t limit) {
  std::vector<std::string> names;
  for (const Json& peer : peers) names.push_back(labels.at(peer.get<std::size_t>()));
  const bool more = names.size() > limit;
  names.resize(std::min(names.size(), limit));
  return fmt::format("{}{}", fmt::join(names, ", "), more ? ", ..." : "");
}

// Renders a one-line bar chart. Uses a log scale if the values span more than a factor of 50.
std::string sparkline(const std::vector<double>& values) {
  constexpr std::string_view kBlocks[] = {"▁", "▂", "▃", "▄", "▅", "▆", "▇", "█"};
  if (values.empty()) return "";
  const auto [low, high] = std::minmax_element(values.begin(), values.end());
  const bool log = *low > 0 && *high > 50 * *low;
  const auto height = [&](double value) { return log ? std::log(value) : value; };
  const double span = height(*high) - height(*low);
  std::string line;
  for (const double value : values) {
    long level = 0;
    if (span > 0) level = std::lround(7 * (height(value) - height(*low)) / span);
    line += kBlocks[level];
  }
  return line;
}

// Formats the result of a successful run.
std::string format_result(std::string text, double loss, double accuracy, const std::string& report) {
  if (!std::isnan(loss)) text += ", loss " + format_number(loss);
  if (!std::isnan(accuracy)) text += ", accuracy " + format_percent(accuracy);
  if (!report.empty()) text += "\nreport: " + report;
  return text;
}

// The state of a run, built from the dashboard's event stream.
class RunState {
 public:
  void take(const ServerEvent& event) {
    if (event.name == "run") run_ = Json::parse(event.data);
    if (event.name == "log") log_ = Json::parse(event.data);
    if (event.name == "now") now_ = Json::parse(event.data);
  }
  bool known() const { return !run_.is_null() && !now_.is_null(); }
  bool ended() const { return known() && !now_.at("end").get<std::string>().empty(); }
  bool succeeded() const { return now_.contains("result"); }

  std::string end() const {
    const std::string text = now_.at("end");
    if (!succeeded()) return "the run ended early: " + text;
    const Json& result = now_.at("result");
    return format_result(text, number(result, "loss"), number(result, "accuracy"), result.at("report"));
  }

  Status status() const {
    return {.step = static_cast<std::uint64_t>(number(now_, "step")),
            .steps = run_.at("steps"),
            .loss = number(now_, "loss"),
            .accuracy = number(now_, "accuracy"),
            .consensus_distance = number(now_, "consensus_distance"),
            .elapsed_s = number(now_, "seconds"),
            .phase = escape_controls(now_.at("phase").get<std::string>(), ""),
            .step_s = number(now_, "step_s"),
            .left_s = number(now_, "seconds_left"),
            .activity = escape_controls(now_.at("activity").get<std::string>(), "")};
  }

  // Returns the log lines added since the previous call.
  std::vector<std::string> new_log_lines() {
    std::vector<std::string> lines;
    for (const Json& event : log_)
      if (const std::string line = line_of(event); printed_.insert(line).second) lines.push_back(line);
    return lines;
  }

  // Renders at most `height` lines of at most `width` characters. `page` is the dashboard URL.
  std::vector<std::string> screen(const std::string& page, std::size_t width, std::size_t height) const;

 private:
  static std::string line_of(const Json& event) {
    return fmt::format("{:>12}  {}", format_duration(std::round(number(event, "seconds"))),
                       escape_controls(event.at("text").get<std::string>()));
  }
  std::string format_state(const Json& peer) const {
    const std::string state = peer.at("state");
    if (state == "training") return peer.at("phase");
    if (state == "waiting")
      return fmt::format("waiting {:.0f} s for {}", number(peer, "waiting_s"),
                         peer.at("waiting_for").empty()
                             ? "other peers"
                             : joined(peer.at("waiting_for"), run_.at("labels"), 3));
    if (state == "silent") return fmt::format("no report for {:.0f} s", number(peer, "heard_s"));
    return state;
  }

  std::vector<std::string> header_lines(const std::string& page, std::size_t width) const;
  std::vector<std::size_t> peers_to_show(std::size_t max_rows) const;
  std::vector<std::string> peer_table_lines(std::size_t max_rows) const;
  std::vector<std::string> recent_event_lines() const;

  // The latest event of each name.
  Json run_;                  // the facts that do not change
  Json now_;                  // the progress of the run and of each peer
  Json log_ = Json::array();  // the incidents
  std::set<std::string> printed_;
};

// The lines above the table, which describe the run as a whole.
std::vector<std::string> RunState::header_lines(const std::string& page, std::size_t width) const {
  Status figures = status();
  figures.activity.clear();  // the transfers get lines of their own
  std::vector<std::string> lines = {
      fmt::format("{}: {} on {}, {} peer{}", run_.at("name").get<std::string>(),
                  run_.at("algorithm").get<std::string>(), run_.at("topology").get<std::string>(),
                  run_.at("peers").dump(), run_.at("peers") == 1 ? "" : "s"),
      page, format_status(figures, width)};
  std::vector<double> losses;
  for (const Json& loss : now_.at("losses")) losses.push_back(loss);
  if (losses.size() > 1) lines.push_back("loss " + sparkline(losses));
  if (const std::string stalled = now_.at("stalled"); !stalled.empty()) lines.push_back(stalled);
  const Json& peers = now_.at("peers");
  const auto label = [this](std::size_t peer) { return run_.at("labels").at(peer).get<std::string>(); };
  if (const Json& aggregator = peers.at(run_.at("recorder").get<std::size_t>());
      aggregator.at("state") == "silent")
    lines.push_back(fmt::format("peer {} (metrics aggregator) has been in the same step for {:.0f} s",
                                label(run_.at("recorder")), number(aggregator, "heard_s")));
  std::size_t transfers = 0;
  for (std::size_t peer = 0; peer < peers.size() && transfers < kTransfersShown; ++peer) {
    const std::string activity = peers[peer].at("activity");
    if (activity.empty()) continue;
    lines.push_back(fmt::format("peer {} is {}", label(peer), activity));
    ++transfers;
  }
  return lines;
}

// If not all peers fit, those that need attention come first.
std::vector<std::size_t> RunState::peers_to_show(std::size_t max_rows) const {
  static constexpr std::string_view kOrder[] = {"gone",    "silent",   "waiting", "joining",
                                                "unheard", "training", "stopped", "finished"};
  const Json& peers = now_.at("peers");
  std::vector<std::size_t> shown(peers.size());
  std::iota(shown.begin(), shown.end(), std::size_t{0});
  if (shown.size() <= max_rows) return shown;
  std::ranges::stable_sort(shown, {}, [&](std::size_t peer) {
    const std::string state = peers[peer].at("state");
    return std::ranges::find(kOrder, state) - std::begin(kOrder);
  });
  shown.resize(max_rows);
  return shown;
}

std::vector<std::string> RunState::peer_table_lines(std::size_t max_rows) const {
  const Json& peers = now_.at("peers");
  std::vector<std::vector<std::string>> rows;
  for (const std::size_t peer : peers_to_show(max_rows)) {
    const Json& one = peers[peer];
    rows.push_back({std::to_string(peer), one.at("name"), format_state(one), one.at("step").dump(),
                    format_number(number(one, "loss")), format_duration(number(one, "step_s")),
                    format_percent(number(one, "waiting_share")),
                    format_bytes(number(one, "bytes_per_s")) + "/s",
                    format_bytes(number(one, "bytes_sent"))});
  }
  std::vector<std::string> lines = split_lines(text_table(
      {"peer", "name", "state", "step", "loss", "step time", "waiting", "send rate", "sent"}, rows));
  if (rows.size() < peers.size()) lines.push_back(fmt::format("and {} more", peers.size() - rows.size()));
  return lines;
}

// Begins with a blank line, unless there are no events.
std::vector<std::string> RunState::recent_event_lines() const {
  if (log_.empty()) return {};
  std::vector<std::string> lines = {""};
  const std::size_t first = log_.size() - std::min(log_.size(), kEventsShown);
  for (std::size_t i = first; i < log_.size(); ++i) lines.push_back(line_of(log_[i]));
  return lines;
}

std::vector<std::string> RunState::screen(const std::string& page, std::size_t width,
                                          std::size_t height) const {
  std::vector<std::string> lines = header_lines(page, width);
  lines.emplace_back();
  const std::vector<std::string> events = recent_event_lines();

  constexpr std::size_t kTableLinesWithoutPeer = 3;  // the heading, its rule, and "and N more"
  const std::size_t taken = lines.size() + kTableLinesWithoutPeer + events.size();
  const std::vector<std::string> table = peer_table_lines(height > taken ? height - taken : 1);
  lines.insert(lines.end(), table.begin(), table.end());
  lines.insert(lines.end(), events.begin(), events.end());

  lines.resize(std::min(lines.size(), height));
  for (std::string& line : lines) {
    // Names and errors are untrusted, so keep escape sequences away from the terminal.
    std::ranges::replace_if(
        line, [](char c) { return static_cast<unsigned char>(c) < 0x20 || c == 0x7f; }, '?');
    line = clip(line, width);
  }
  return lines;
}

// Redraws the display in place.
class Screen {
 public:
  void show(const RunState& run, const std::string& page) {
    winsize size = {};
    const bool is_known =
        ::ioctl(STDOUT_FILENO, TIOCGWINSZ, &size) == 0 && size.ws_col > 0 && size.ws_row > 0;
    if (!is_known) size = {.ws_row = 24, .ws_col = 80};
    // Using the last column or row would make the terminal wrap or scroll.
    const std::vector<std::string> lines = run.screen(page, size.ws_col - 1, size.ws_row - 1);
    // The escape sequences move the cursor up (A), and erase the rest of a line (K) and of the screen (J).
    std::string text = shown_ > 0 ? fmt::format("\x1b[{}A\r", shown_) : "";
    for (const std::string& line : lines) text += line + "\x1b[K\n";
    fmt::print("{}\x1b[J", text);
    std::fflush(stdout);
    shown_ = lines.size();
  }

 private:
  std::size_t shown_ = 0;
};

// Takes the place of a Screen in a file or pipe, where it appends only what is new.
class Transcript {
 public:
  void show(RunState& run, const std::string& page, Time now) {
    if (page != printed_page_) fmt::print("{}\n", page);
    printed_page_ = page;
    for (const std::string& line : run.new_log_lines()) fmt::print("{}\n", line);
    status_.update(run.status(), now);
    std::fflush(stdout);
  }

 private:
  StatusLine status_{StatusLine::Mode::lines, [](std::string_view text) { fmt::print("{}", text); }, {}};
  std::string printed_page_;
};

// Whether the reader of stdout has exited, as in `gossamer watch | head`.
bool stdout_closed() {
  pollfd output{STDOUT_FILENO, 0, 0};
  return ::poll(&output, 1, 0) == 1 && (output.revents & POLLERR) != 0;
}

// Returns the result of the finished run in `directory`, or "" if there is none.
Result<std::string> finished_result(const std::string& directory) {
  std::error_code ignored;
  const std::string path = directory + "/" + kSummaryFile;
  const auto written = std::filesystem::last_write_time(path, ignored);
  // A resumed run has both files, so compare their times. A missing file has the minimum time.
  if (written <= std::filesystem::last_write_time(directory + "/" + kWatchFile, ignored)) return "";
  GOSSAMER_TRY_ASSIGN(const RunSummary summary, read_summary(path));
  return format_result("the run finished after " + format_duration(summary.wall_s), summary.mean_model_loss,
                       summary.mean_model_accuracy, directory + "/report.html");
}

// Parses the URL that a run logs, or HOST:PORT, which has no token.
DashboardAddress parse_dashboard_url(std::string_view url) {
  constexpr std::string_view kScheme = "http://";
  constexpr std::string_view kQuery = "?token=";
  if (url.starts_with(kScheme)) url.remove_prefix(kScheme.size());
  DashboardAddress dashboard;
  dashboard.address = url.substr(0, url.find_first_of("/?"));
  if (const std::size_t query = url.find(kQuery); query != url.npos)
    dashboard.token = url.substr(query + kQuery.size());
  return dashboard;
}

// Returns the current dashboard of `target`.
Result<DashboardAddress> dashboard_of(const std::string& target) {
  std::error_code ignored;
  if (!std::filesystem::is_directory(target, ignored)) {
    if (target.find(':') != std::string::npos) return parse_dashboard_url(target);
    return fail(Errc::not_found,
                fmt::format("directory {} does not exist; specify an output directory or HOST:PORT", target));
  }
  const auto dashboard = read_dashboard_address(target);
  if (!dashboard && dashboard.error().code == Errc::io) return dashboard;  // as for another user's run
  if (const auto runs = find_output_dirs(target);
      !dashboard && !is_in_use(target) && runs && runs->front() == target)
    return fail(
        Errc::peer_gone,
        fmt::format("the run in {0} ended early; `gossamer report {0}` shows the partial results", target));
  if (!dashboard)
    return fail(Errc::not_found, fmt::format("no active run with a dashboard found in {}", target));
  if (!dashboard->loopback || dashboard->host == control::machine_name()) return dashboard;
  if (!is_in_use(target))
    return fail(Errc::peer_gone, fmt::format("the run in {} terminated unexpectedly; its dashboard was on {}",
                                             target, dashboard->host));
  const std::string port = dashboard->address.substr(dashboard->address.rfind(':') + 1);
  return fail(
      Errc::unsupported,
      fmt::format(
          "the dashboard only listens on localhost of {0}; run this command there, or use an ssh tunnel:\n"
          "  ssh -N -L {1}:{2} {0} & gossamer watch 'http://127.0.0.1:{1}/?token={3}'",
          dashboard->host, port, dashboard->address, dashboard->token));
}

// Calls read_events(). If the dashboard asks for a token and `dashboard` has none, sets it to the user's.
Result<> follow(DashboardAddress& dashboard, const std::function<bool(const ServerEvent&)>& handle) {
  auto read = read_events(dashboard.address, dashboard.token, kTimeout, handle);
  const auto was_rejected = [&] { return !read && read.error().code == Errc::version; };
  if (const auto token = dashboard_token(); was_rejected() && dashboard.token.empty() && token) {
    dashboard.token = *token;
    read = read_events(dashboard.address, dashboard.token, kTimeout, handle);
  }
  if (!was_rejected()) return read;
  return fail(
      Errc::version,
      fmt::format("{} rejected the access token; specify the run's output directory, or the URL in its log",
                  dashboard.address));
}

// Explains why the dashboard of `target` has never answered.
Error explain_missing_dashboard(const std::string& target, const Error& cause) {
  if (std::error_code ignored; !std::filesystem::is_directory(target, ignored))
    return {Errc::not_found,
            fmt::format("no run found: {}; if it has finished, specify its output directory", cause.message)};
  return {Errc::peer_gone, fmt::format("the run in {} terminated unexpectedly: {}", target, cause.message)};
}

// Follows the run in the output directory or at the address `target` to its end, and returns the exit code.
Result<int> watch(const std::string& target) {
  const bool terminal = ::isatty(STDOUT_FILENO) == 1;
  const SteadyClock clock;
  Screen screen;
  Transcript transcript;
  RunState run;
  Time last_event = clock.now();
  bool was_refused = false;
  for (;;) {
    GOSSAMER_TRY_ASSIGN(const std::string end, finished_result(target));
    if (!end.empty()) {
      fmt::print("{}\n", end);
      return 0;
    }
    GOSSAMER_TRY_ASSIGN(DashboardAddress dashboard, dashboard_of(target));
    const Result<> client = follow(dashboard, [&](const ServerEvent& event) {
      if (stdout_closed()) return false;
      last_event = clock.now();
      run.take(event);
      if (!run.known() || event.name != "now") return true;
      if (terminal)
        screen.show(run, dashboard.url());
      else
        transcript.show(run, dashboard.url(), clock.now());
      return !run.ended();
    });
    if (!client && client.error().code != Errc::peer_gone) return Failure(client.error());
    if (stdout_closed()) return 0;
    if (run.ended()) {
      fmt::print("{}\n", run.end());
      return run.succeeded() ? 0 : exit_code(Errc::peer_gone);
    }
    // Retry: the run may have just finished, or another peer may take over as metrics aggregator.
    if (!run.known() && !client) {
      if (was_refused) return Failure(explain_missing_dashboard(target, client.error()));
      was_refused = true;
    }
    if (clock.now() - last_event > kTimeout)
      return fail(Errc::peer_gone, client ? "the dashboard stopped responding" : client.error().message);
    std::this_thread::sleep_for(std::chrono::milliseconds(500));
  }
}

}  // namespace

Command watch_command() {
  const auto target = std::make_shared<std::string>();
  return {.name = "watch",
          .help = "Monitor a running job in the terminal",
          .arguments = {{"RUN", target.get(),
                         "Output directory of the run, or URL or HOST:PORT of its dashboard", "", true}},
          .run = [target] {
            const auto code = watch(*target);
            return code ? *code : reject("gossamer watch", code.error());
          }};
}

}  // namespace gossamer
