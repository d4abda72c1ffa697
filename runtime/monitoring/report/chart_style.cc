#include "runtime/monitoring/report/chart_style.h"

#include <algorithm>
#include <utility>

#include "base/text.h"
#include "runtime/monitoring/report/series.h"

namespace gossamer {
namespace {

// The results of training, which come first.
std::vector<ChartStyle> result_styles() {
  return {{kAveragedTestLossMetric, "Validation loss", "of the averaged model"},
          {"test_loss", "Validation loss", "of each peer's own model"},
          {kLossMetric, "Training loss", "mean of each interval"},
          {"accuracy", "Accuracy", "each peer's own model, on the test set", Unit::fraction},
          {kAveragedAccuracyMetric, "Accuracy of the averaged model", "on the test set", Unit::fraction}};
}

// What the runtime measures, which comes last.
std::vector<ChartStyle> runtime_styles() {
  return {{kConsensusMetric, "Consensus distance", "how far apart the peers' models are"},
          {"lr_scale", "Learning-rate multiplier", "applied to each peer's update"},
          {"agreement", "Agreement with DDP", "1 is the direction of its update"},
          {kBatchShareMetric, "Share of the batch", "relative to the mean of the peers"}};
}

bool has_style(const std::vector<ChartStyle>& styles, const std::string& metric) {
  return std::ranges::find(styles, metric, &ChartStyle::metric) != styles.end();
}

}  // namespace

ChartStyle chart_style(const std::string& metric) {
  constexpr std::size_t kMaxTitleLength = 60;
  constexpr std::string_view kAveragedPrefix = "averaged_";
  for (const std::vector<ChartStyle>& styles : {result_styles(), runtime_styles()})
    if (has_style(styles, metric)) return *std::ranges::find(styles, metric, &ChartStyle::metric);
  if (metric.starts_with(kAveragedPrefix))
    return {metric, clip(metric.substr(kAveragedPrefix.size()), kMaxTitleLength), "of the averaged model"};
  return {metric, clip(metric, kMaxTitleLength), "as logged"};
}

std::vector<ChartStyle> chart_styles(const std::set<std::string>& logged) {
  std::vector<ChartStyle> styles = result_styles();
  const std::vector<ChartStyle> last = runtime_styles();
  for (const std::string& name : logged)
    if (!has_style(styles, name) && !has_style(last, name)) styles.push_back(chart_style(name));
  styles.insert(styles.end(), last.begin(), last.end());
  std::erase_if(styles, [&](const ChartStyle& style) {
    return style.metric != kLossMetric && style.metric != kConsensusMetric && !logged.contains(style.metric);
  });
  return styles;
}

}  // namespace gossamer
