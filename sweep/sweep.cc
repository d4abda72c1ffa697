#include "sweep/sweep.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstdio>
#include <filesystem>
#include <thread>

#include "base/file.h"
#include "runtime/monitor/output_dir.h"
#include "base/text.h"
#include "sweep/cells.h"
#include "sweep/pace.h"
#include "sweep/page.h"
#include "sweep/presentation.h"
#include "sweep/results.h"
#include "sweep/sweep_file.h"
#include "sweep/trials.h"
#include "sweep/tuning.h"

namespace gossamer::sweep {
namespace {

void say(const std::string& line) { fmt::print(stderr, "gossamer: {}\n", line); }

std::size_t jobs_for(const SweepFile& file, const std::vector<Cell>& cells, std::size_t wanted) {
  if (wanted > 0) return wanted;
  const std::size_t cores = std::max(1u, std::thread::hardware_concurrency());
  if (file.simulated) return cores;
  std::size_t peers = 1;  // each is a process
  for (const Cell& cell : cells) peers = std::max(peers, cell.run.topology.peers);
  return std::max<std::size_t>(1, cores / peers);
}

// The first cell of each combination that is refused, with the reason.
std::string rejections(const SweepFile& file, const std::vector<Cell>& cells) {
  std::string text;
  for (std::size_t i = 0; i < cells.size(); i += file.seeds.count)
    if (!cells[i].rejected.empty())
      text += fmt::format("refused: {}: {}\n", words_for(file, cells[i].at), cells[i].rejected);
  return text;
}

std::vector<std::string> own_settings(const std::vector<Cell>& cells) {
  std::vector<std::string> sentences;
  for (const Cell& cell : cells) {
    const std::string sentence =
        cell.own + ", so its results do not follow that axis; tables mark them with †";
    if (!cell.own.empty() && std::ranges::find(sentences, sentence) == sentences.end())
      sentences.push_back(sentence);
  }
  return sentences;
}

std::vector<Trial> trials_of(const std::vector<CellTrial>& cells) {
  std::vector<Trial> trials;
  for (const CellTrial& cell : cells) trials.push_back(cell.trial);
  return trials;
}

// What would run, for how long.
Result<std::string> plan(const std::vector<Cell>& cells, const std::vector<Trial>& tuning,
                         const std::vector<Trial>& runs, Trials& trials, std::size_t jobs) {
  GOSSAMER_TRY_ASSIGN(const std::vector<const Trial*> tuning_left, trials.missing(tuning));
  GOSSAMER_TRY_ASSIGN(const std::vector<const Trial*> runs_left, trials.missing(runs));
  std::vector<Trial> all = tuning;
  all.insert(all.end(), runs.begin(), runs.end());
  GOSSAMER_TRY_ASSIGN(const double estimate, trials.estimate(all));
  return fmt::format(
      "{} cells, {} refused; {}{} runs to do, {}{} at a time", cells.size(), cells.size() - runs.size(),
      tuning_left.empty() ? "" : fmt::format("{} trials to tune and ", tuning_left.size()), runs_left.size(),
      std::isfinite(estimate) ? fmt::format("about {} with ", format_duration(estimate)) : "", jobs);
}

Result<> write_tables(const SweepFile& file, const std::string& out, const std::vector<CellResult>& results,
                      const std::vector<Summary>& rows) {
  GOSSAMER_TRY(write_file_atomically(out + "/results.csv", std::string_view(results_csv(file, results))));
  GOSSAMER_TRY(write_file_atomically(out + "/results.jsonl", std::string_view(results_jsonl(file, results))));
  return write_file_atomically(out + "/summary.csv", std::string_view(summary_csv(file, rows)));
}

// A program of the user's that tells nothing of its training.
bool tells_no_loss(const CellResult& cell) {
  return !cell.points.empty() && std::ranges::all_of(cell.points, [](const TrialPoint& point) {
    return !std::isfinite(point.train_loss) && !std::isfinite(point.loss);
  });
}

}  // namespace

Result<std::string> run_sweep(const SweepRequest& request) {
  GOSSAMER_TRY_ASSIGN(SweepFile file, load_sweep_file(request.file));
  if (!request.base.empty()) file.base = request.base;
  GOSSAMER_TRY_ASSIGN(std::vector<Cell> cells, make_cells(file));
  const std::string out = request.out.empty() ? "out/" + file.name : request.out;
  std::error_code ignored;
  GOSSAMER_TRY_ASSIGN(const DirectoryLock lock, DirectoryLock::take(out));
  if (!std::filesystem::exists(out + "/trials", ignored)) GOSSAMER_TRY(prepare_output(lock, request.force));
  GOSSAMER_TRY(make_output_directory(out + "/trials"));
  const std::size_t jobs = jobs_for(file, cells, request.jobs);
  Trials trials(out + "/trials", jobs, say);
  Tuning tuning(file, cells);
  GOSSAMER_TRY_ASSIGN(const bool tuned, tuning.known(trials));
  if (tuned) tuning.apply(cells);
  // Otherwise the runs are not known yet, but take as long as these.
  GOSSAMER_TRY_ASSIGN(std::vector<CellTrial> prepared, prepare(file, cells, trials, false));
  GOSSAMER_TRY_ASSIGN(const std::string planned,
                      plan(cells, tuning.first(), trials_of(prepared), trials, jobs));
  if (request.dry_run) {
    std::string text = planned + "\n" + rejections(file, cells);
    for (const auto& sentences : {own_settings(cells), tuning.untried()})
      for (const std::string& sentence : sentences) text += "warning: " + sentence + "\n";
    return text;
  }
  say(planned);
  for (const std::string& sentence : tuning.untried()) say("warning: " + sentence);

  if (!tuned) {
    GOSSAMER_TRY(tuning.run(trials));
    tuning.apply(cells);
  }
  if (tunes(file)) GOSSAMER_TRY(write_file_atomically(out + "/tuning.csv", std::string_view(tuning.csv())));
  GOSSAMER_TRY_ASSIGN(prepared, prepare(file, cells, trials, true));
  GOSSAMER_TRY(trials.run(trials_of(prepared)));

  std::vector<CellResult> results;
  auto next = prepared.begin();
  for (const Cell& cell : cells) {
    results.push_back(
        {.at = cell.at, .seed = cell.seed, .tuned = cell.tuned, .missing = cell.rejected, .own = cell.own});
    if (!cell.rejected.empty()) continue;
    TrialResult result = result_of(*next++, trials);
    results.back().points = std::move(result.points);
    results.back().missing = std::move(result.failed);
  }
  mark_unused_axes(file, results);
  const std::vector<Summary> rows = summarize(file, results);
  GOSSAMER_TRY(write_tables(file, out, results, rows));
  GOSSAMER_TRY_ASSIGN(const std::string said, write_presentation(file, out, results, rows));
  if (!said.empty()) say(said);
  std::vector<std::string> warnings = tuning.warnings();
  for (auto sentences : {own_settings(cells), tuning.untried()})
    for (std::string& sentence : sentences) warnings.push_back(std::move(sentence));
  if (!file.command.empty() && std::ranges::any_of(results, tells_no_loss))
    warnings.emplace_back(
        "the program reports no loss; let it call gossip.log(loss=loss) in each step, and give join() a "
        "function "
        "`evaluate` for the result (docs/python.md, Results)");
  GOSSAMER_TRY(write_file_atomically(out + "/report.html",
                                     std::string_view(sweep_page(file, results, rows, warnings))));
  std::string text = summary_text(file, rows, has_classes(results));
  for (const std::string& warning : warnings) text += "\nwarning: " + warning;
  return fmt::format("{}\nresults in {}, for people in {}/report.html\n", text, out, out);
}

}  // namespace gossamer::sweep
