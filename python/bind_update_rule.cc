// Binds the learning-rate multiplier, damping, lookahead and the statistics for clipping.
#include "python/python_worker.h"
#include "runtime/statistics/async_all_reduce.h"

namespace gossamer {
namespace {

using Self = PythonWorker&;
using NormalizationFields = std::tuple<double, double, double, bool, bool>;
// The key, the size, whether it is a matrix, the number of sampled elements, and whether it is used.
using SampledTensors = std::vector<std::tuple<std::uint32_t, std::uint64_t, bool, std::size_t, bool>>;

// `values` has the sampled gradients of all tensors. If there are `steps`, their second moments follow.
std::vector<TensorSample> split_samples(const SampledTensors& tensors, std::span<const float> values,
                                        const std::vector<double>& steps) {
  const auto take = [&values](std::size_t count) {
    if (count > values.size()) throw nb::value_error("the sample has too few values");
    return std::exchange(values, values.subspan(count)).first(count);
  };
  std::vector<TensorSample> samples;
  for (const auto& [key, size, is_matrix, count, is_used] : tensors)
    samples.push_back({key, size, is_matrix, take(count), is_used});
  for (std::size_t i = 0; i < steps.size(); ++i) {
    samples.at(i).steps = static_cast<std::uint64_t>(steps[i]);
    samples[i].squares = take(samples[i].gradient.size());
  }
  return samples;
}

Normalization to_normalization(const NormalizationFields& fields) {
  return std::apply([](auto... field) { return Normalization{field...}; }, fields);
}

// The state provider calls save_lr_scale() and load_lr_scale() while another call is in progress.
void bind_lr_scale(nb::class_<PythonWorker>& type) {
  using Sample = nb::ndarray<const float, nb::ndim<1>, nb::c_contig, nb::device::cpu>;
  static constexpr auto estimator = [](Self self) -> auto& { return *self.state().lr_scale_estimator(); };
  type.def_prop_ro("fixed_lr_scale", [](Self self) {
    const double scale = self.config().trainer.optimizer.lr_scale;
    return scale > 0 ? std::optional(scale) : std::nullopt;
  });
  type.def_prop_ro("max_lr_scale", [](Self self) { return self.worker().max_lr_scale(); });
  type.def("multipliers", [](Self self, const std::vector<std::uint32_t>& keys,
                             const NormalizationFields& fields, double spike_share) {
    // The samples of the previous step are still on their way to the host.
    const Multipliers result = estimator(self).shadow().multipliers(
        keys, to_normalization(fields), self.worker().member_count(), 1, spike_share);
    return std::tuple(result.lr_scale, result.second_moment, result.residuals);
  });
  type.def("observe_update", [](Self self, const SampledTensors& tensors, const Sample& values,
                                const std::vector<double>& steps, const NormalizationFields& fields,
                                double lr_scale, double second_moment, bool averaged) {
    self.script();  // a call in progress may be using the estimator
    estimator(self).observe(split_samples(tensors, {values.data(), values.size()}, steps),
                            to_normalization(fields), {lr_scale, second_moment}, averaged);
  });
  type.def_prop_ro("agreement", [](Self self) { return estimator(self).shadow().agreement(); });
  type.def("take_agreement_warning", [](Self self) { return estimator(self).shadow().take_warning(); });
  type.def_prop_ro("usage", [](Self self) {
    nb::dict usage;
    for (const auto& [parameter, estimate] : estimator(self).usage().estimates())
      usage[nb::int_(parameter)] = nb::make_tuple(estimate.overlap, estimate.updates, estimate.due());
    return usage;
  });
  type.def("observe_usage", [](Self self, std::uint64_t step, const std::vector<std::uint32_t>& unused,
                               const std::vector<std::uint32_t>& updated) {
    self.script();
    const double limit = self.worker().max_lr_scale();
    estimator(self).usage().observe(step, unused, updated, limit * limit);
  });
  type.def_prop_ro("row_sample_size", [](Self) { return RowOverlap::kSampleSize; });
  type.def("observe_rows",
           [](Self self, std::uint32_t table, std::uint64_t step, const RowOverlap::Sample& rows) {
             self.script();
             estimator(self).usage().rows().observe(table, step, rows);
           });
  type.def_prop_ro("row_overlaps", [](Self self) {
    nb::dict overlaps;
    for (const auto& [table, estimate] : estimator(self).usage().rows().estimates())
      overlaps[nb::int_(table)] = nb::make_tuple(estimate.shared, estimate.correlation);
    return overlaps;
  });
  type.def("forget_lr_scale", [](Self self, std::uint32_t key) { estimator(self).shadow().forget(key); });
  type.def("save_lr_scale", [](Self self) {
    Writer writer;
    estimator(self).save(writer);
    return nb::bytes(writer.view().data(), writer.view().size());
  });
  type.def("load_lr_scale", [](Self self, const nb::bytes& state, bool own, bool keeps_shadow) {
    Reader reader(std::string_view(state.c_str(), state.size()));
    LrScaleEstimator loaded = LrScaleEstimator::load(reader, own);
    if (!reader.ok())
      raise_error(
          {Errc::corrupt, "the saved learning-rate multiplier is corrupt; resume from another checkpoint"});
    if (keeps_shadow) loaded.shadow() = std::move(estimator(self).shadow());
    estimator(self) = std::move(loaded);
  });
}

auto pieces_of(const BatchStatistics::Estimate& estimate) {
  std::vector<std::tuple<double, double, double>> pieces;
  for (const auto& [start, weight, offset] : estimate.pieces) pieces.emplace_back(start, weight, offset);
  return pieces;
}

// The state provider calls save_statistics() and load_statistics() while another call is in progress.
void bind_statistics(nb::class_<PythonWorker>& type) {
  using Values = nb::ndarray<const float, nb::ndim<1>, nb::c_contig, nb::device::cpu>;
  type.attr("SKETCH_SIZE") = BatchStatistics::kSketchSize;
  type.attr("MAX_PIECES") = BatchStatistics::kHistory;
  type.def("estimate_mean", [](Self self, const std::string& name) {
    return pieces_of(self.state().batch_statistics()->mean(name, sampling_members(self.session()).size()));
  });
  type.def("estimate_squared_norm", [](Self self, const std::string& name, std::uint32_t subset) {
    const std::size_t peers = sampling_members(self.session()).size();
    return pieces_of(self.state().batch_statistics()->squared_norm(name, peers, subset));
  });
  type.def("squared_norm_at", [](Self self, const std::string& name, std::uint32_t subset, double own) {
    const std::size_t peers = sampling_members(self.session()).size();
    return self.state().batch_statistics()->squared_norm(name, peers, subset).at(own);
  });
  type.def("observe_statistic", [](Self self, const std::string& name, const Values& values, bool averaged,
                                   std::uint32_t subset) {
    self.script();  // a call in progress may be using the statistics
    if (values.size() == 0) throw nb::value_error("expected a value, followed by its sketch");
    BatchStatistics& statistics = *self.state().batch_statistics();
    averaged ? statistics.observe_averaged(name, *values.data())
             : statistics.observe(name, *values.data(), {values.data() + 1, values.size() - 1}, subset);
  });
  type.def("spike_limit", [](Self self, const std::string& name, double max_norm, std::uint32_t subset) {
    return self.state().batch_statistics()->spike_limit(name, max_norm, subset);
  });
  type.def("offer_gradient", [](Self self, const std::string& name, const Values& values) {
    if (values.size() == 0) throw nb::value_error("expected a value, followed by its sketch");
    value_or_raise(
        self.worker().offer_gradient(name, *values.data(), {values.data() + 1, values.size() - 1}));
  });
  type.def("wait_for_squared_norm", [](Self self) {
    return self.call([host = self.script().host.get()](Worker& worker) {
      if (host) host->before_part(0);
      return worker.wait_for_squared_norm();
    });
  });
  type.def("enter_barrier", [](Self self) { value_or_raise(self.worker().enter_barrier()); });
  type.def("save_statistics", [](Self self) {
    Writer writer;
    self.state().batch_statistics()->save(writer);
    return nb::bytes(writer.view().data(), writer.view().size());
  });
  type.def("load_statistics", [](Self self, const nb::bytes& state, bool own) {
    Reader reader(std::string_view(state.c_str(), state.size()));
    BatchStatistics loaded = BatchStatistics::load(reader, own);
    if (!reader.ok())
      raise_error({Errc::corrupt, "the saved batch statistics are corrupt; resume from another checkpoint"});
    *self.state().batch_statistics() = std::move(loaded);
  });
}

}  // namespace

void bind_update_rule(nb::module_& module, nb::class_<PythonWorker>& type) {
  module.def(
      "choose_sample",
      [](std::size_t size, std::size_t tensors, std::size_t model_size, std::size_t process,
         std::size_t processes) {
        const SamplePositions positions = choose_sample(size, tensors, model_size, process, processes);
        return std::tuple(positions.first, positions.stride, positions.count);
      },
      "size"_a, "tensors"_a, "model_size"_a, "process"_a, "processes"_a,
      "Returns the first element, the stride and the count.");
  module.def("damped_columns", &damped_columns);
  bind_lr_scale(type);
  bind_statistics(type);
  type.def_prop_ro("sees_update", [](Self self) { return self.session().sees_update(); });
  type.def("begin_update",
           [](Self self, const std::vector<std::tuple<std::size_t, std::size_t, float>>& ranges) {
             std::vector<MomentumRange> momentum;
             for (const auto& [offset, count, value] : ranges) momentum.push_back({offset, count, value});
             self.call([&, host = self.script().host.get()](Worker& worker) {
               if (host && worker.session().looks_ahead()) host->before_update();
               return worker.begin_update(momentum);
             });
           });
  using UpdateFields = std::tuple<std::size_t, std::size_t, std::size_t, float, bool, float, float>;
  type.def("end_update", [](Self self, const std::vector<UpdateFields>& tensors, std::size_t first,
                            std::size_t size) {
    std::vector<TensorUpdate> updates;
    for (const UpdateFields& fields : tensors)
      updates.push_back(std::apply([](auto... field) { return TensorUpdate{field...}; }, fields));
    self.call([&](Worker& worker) { return worker.end_update(slice_updates(updates, first, size)); });
  });
}

}  // namespace gossamer
