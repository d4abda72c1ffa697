#include "runtime/config/trainer_options.h"

#include <fmt/format.h>

#include <cmath>
#include <cstdint>
#include <limits>

namespace gossamer {
namespace {

Failure out_of_range(std::string_view option, double value, std::string_view range) {
  return fail(Errc::invalid_argument, fmt::format("{} is {}; it must be {}", option, value, range));
}

}  // namespace

Result<> validate(const TaskOptions& o) {
  if (o.kind != "quadratic" && o.kind != "linear" && o.kind != "logistic" && o.kind != "mlp" &&
      o.kind != "pytorch")
    return fail(
        Errc::invalid_argument,
        fmt::format("unknown task '{}'; choose one of: quadratic, linear, logistic, mlp, pytorch", o.kind));
  constexpr std::size_t kWidthMax = 1 << 20;  // sanity limit
  for (const std::size_t width : o.hidden)
    if (width == 0 || width > kWidthMax)
      return fail(Errc::invalid_argument,
                  fmt::format("invalid hidden layer width {}; it must be in [1, {}]", width, kWidthMax));
  if (o.dimension == 0) return fail(Errc::invalid_argument, "dimension is 0; it must be at least 1");
  if (o.tensors == 0 || o.tensors > o.dimension)
    return fail(
        Errc::invalid_argument,
        fmt::format("tensors is {}; it must be between 1 and the dimension ({})", o.tensors, o.dimension));
  if (!(o.condition >= 1) || std::isinf(o.condition))
    return fail(Errc::invalid_argument,
                fmt::format("condition is {}; it must be finite and at least 1", o.condition));
  if (!(o.heterogeneity >= 0) || std::isinf(o.heterogeneity))
    return fail(Errc::invalid_argument,
                fmt::format("heterogeneity is {}; it must be finite and at least 0", o.heterogeneity));
  if (!(o.noise >= 0) || std::isinf(o.noise))
    return fail(Errc::invalid_argument,
                fmt::format("noise is {}; it must be finite and at least 0", o.noise));
  return {};
}

bool needs_data(const TaskOptions& options) { return options.kind != "quadratic"; }

Result<> validate(const DataOptions& o) {
  if (o.format.empty()) return {};
  if (o.format != "idx" && o.format != "csv" && o.format != "libsvm")
    return fail(Errc::invalid_argument,
                fmt::format("unknown data format '{}'; choose one of: idx, csv, libsvm", o.format));
  const bool idx = o.format == "idx";
  if (idx && (o.images.empty() || o.labels.empty()))
    return fail(Errc::invalid_argument, "data format idx needs two files: images and labels");
  if (idx && (!o.file.empty() || !o.test_file.empty()))
    return fail(
        Errc::invalid_argument,
        "data format idx reads images and labels (test_images and test_labels), not file or test_file");
  if (!idx && o.file.empty())
    return fail(Errc::invalid_argument, fmt::format("data format {} needs a file", o.format));
  if (!idx && !(o.images + o.labels + o.test_images + o.test_labels).empty())
    return fail(Errc::invalid_argument,
                fmt::format("data format {} reads file (and test_file); images and labels apply only to idx",
                            o.format));
  if (o.test_images.empty() != o.test_labels.empty())
    return fail(Errc::invalid_argument, "test_images and test_labels must be specified together");
  if (!(o.test_fraction > 0 && o.test_fraction < 1))
    return fail(Errc::invalid_argument,
                fmt::format("test_fraction is {}; it must be between 0 and 1", o.test_fraction));
  if (!(o.validation_fraction >= 0 && o.validation_fraction < 1))
    return fail(Errc::invalid_argument,
                fmt::format("validation_fraction is {}; it must be at least 0 and less than 1",
                            o.validation_fraction));
  if (!std::isfinite(o.scale))
    return fail(Errc::invalid_argument, fmt::format("scale is {}; it must be a finite number", o.scale));
  if (o.label_column != "first" && o.label_column != "last")
    return fail(Errc::invalid_argument,
                fmt::format("unknown label_column '{}'; choose one of: first, last", o.label_column));
  if (o.separator != "tab" &&
      (o.separator.size() != 1 || o.separator.find_first_of("+-.0123456789eE\r\n") == 0))
    return fail(Errc::invalid_argument,
                fmt::format("separator '{}' must be 'tab' or one character that cannot appear in a number",
                            o.separator));
  if (o.features > std::numeric_limits<std::uint32_t>::max())
    return fail(Errc::invalid_argument, "features must be below 2^32");
  return {};
}

Result<> validate(const PartitionOptions& o) {
  if (o.scheme != "iid" && o.scheme != "by-label" && o.scheme != "dirichlet" && o.scheme != "equal-dirichlet")
    return fail(
        Errc::invalid_argument,
        fmt::format("unknown partition scheme '{}'; choose one of: iid, by-label, dirichlet, equal-dirichlet",
                    o.scheme));
  if (!(o.alpha > 0) || std::isinf(o.alpha))
    return fail(Errc::invalid_argument, fmt::format("alpha is {}; it must be finite and above 0", o.alpha));
  if (o.shards == 0) return fail(Errc::invalid_argument, "shards is 0; every peer needs at least one");
  if (o.min_samples == 0)
    return fail(Errc::invalid_argument, "min_samples is 0; every peer needs at least one sample to train on");
  return {};
}

Result<> validate(const OptimizerOptions& o) {
  // Comparisons are written so that NaN fails them.
  if (o.name != "sgd" && o.name != "adamw")
    return fail(Errc::invalid_argument,
                fmt::format("unknown optimizer '{}'; choose one of: sgd, adamw", o.name));
  if (!(o.learning_rate > 0) || std::isinf(o.learning_rate))
    return out_of_range("learning_rate", o.learning_rate, "finite and above 0");
  if (!(o.weight_decay >= 0) || std::isinf(o.weight_decay))
    return out_of_range("weight_decay", o.weight_decay, "finite and at least 0");
  if (!(o.clip >= 0) || std::isinf(o.clip)) return out_of_range("clip", o.clip, "finite and at least 0");
  if (!(o.momentum >= 0 && o.momentum < 1)) return out_of_range("momentum", o.momentum, "in [0, 1)");
  if (o.name == "sgd") {
    if (o.nesterov && o.momentum == 0)
      return fail(Errc::invalid_argument,
                  "nesterov requires momentum; set momentum (for example, 0.9) or disable nesterov");
    return {};
  }
  if (o.momentum != 0 || o.nesterov)
    return fail(Errc::invalid_argument, "momentum and nesterov apply only to sgd; remove them for adamw");
  // The optimizer works in fp32, in which 1 - beta would keep too few digits for a larger beta.
  for (const double beta : {o.beta1, o.beta2})
    if (!(beta >= 0 && beta <= 0.99999)) return out_of_range("one of the betas", beta, "in [0, 0.99999]");
  // With an epsilon of 0, a weight without a gradient would become NaN.
  if (!std::isnormal(static_cast<float>(o.epsilon)) || o.epsilon < 0)
    return out_of_range("epsilon", o.epsilon, "between 1e-37 and 1e38");
  if (!(o.lr_scale >= 0) || std::isinf(o.lr_scale))
    return out_of_range("lr_scale", o.lr_scale, "finite and at least 0");
  return {};
}

Result<> validate(const ScheduleOptions& s) {
  if (s.kind != "constant" && s.kind != "step" && s.kind != "linear" && s.kind != "cosine")
    return fail(Errc::invalid_argument,
                fmt::format("unknown schedule '{}'; choose one of: constant, step, linear, cosine", s.kind));
  if (s.warmup_epochs > 0 && s.warmup_steps > 0)
    return fail(Errc::invalid_argument, "warmup_steps conflicts with warmup_epochs; keep one of them");
  if (!(s.factor > 0 && s.factor <= 1)) return out_of_range("factor", s.factor, "in (0, 1]");
  if (s.kind == "step" && s.milestones.empty())
    return fail(Errc::invalid_argument,
                "schedule 'step' requires milestones, the epochs at which the learning rate decays");
  for (std::size_t i = 0; i < s.milestones.size(); ++i)
    if (!(s.milestones[i] > (i == 0 ? 0 : s.milestones[i - 1])))
      return fail(Errc::invalid_argument,
                  fmt::format("milestone {} is {}; milestones must be positive and strictly increasing",
                              i + 1, s.milestones[i]));
  return {};
}

}  // namespace gossamer
