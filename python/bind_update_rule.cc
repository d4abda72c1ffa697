// Binds _core.UpdateRule and _core.UpdateStatistics, with the values that they take and return.
#include "kernels/clipping.h"
#include "kernels/device/stream.h"
#include "kernels/gradient_sketch.h"
#include "kernels/samples.h"
#include "python/python_worker.h"
#include "runtime/worker/update/update_rule.h"
#include "runtime/worker/update/worker_update_host.h"

namespace gossamer {
namespace {

using HostFloats = nb::ndarray<nb::array_api, const float, nb::ndim<1>, nb::c_contig, nb::device::cpu>;
using TensorIndices = std::vector<std::uint32_t>;
using ParameterGroups = std::vector<ParameterGroup>;
using AddressRange = std::pair<std::uintptr_t, std::size_t>;  // the address and the number of elements
using TypedRange = std::tuple<std::uintptr_t, std::size_t, unsigned>;  // the same, and a FloatType

// Does not copy the array, because a GPU may still be writing it. Releasing it takes the GIL if necessary.
HostValues share_values(const HostFloats& array) {
  return {{array.data(), array.size()}, std::make_shared<const HostFloats>(array)};
}

HostValues share_statistic(const HostFloats& array) {
  if (array.size() == 0) throw nb::value_error("expected a value, followed by its sketch");
  return share_values(array);
}

template <class T>
std::span<T> span_at(const AddressRange& range) {
  return {reinterpret_cast<T*>(range.first), range.second};
}

ClippingOptions clipping_options_for(ScriptHost* host) {
  if (!host) return {};
  return {.before_offer = [host] { host->before_part(0); }};
}

// The rule refers to the Worker, which close() destroys, so each access first checks with the owner.
class PythonUpdateRule {
 public:
  PythonUpdateRule(PythonWorker& owner, std::vector<ParameterTensor> tensors)
      : owner_(owner),
        host_(owner.worker()),
        rule_(host_, *owner.state().update_statistics(), std::move(tensors),
              clipping_options_for(owner.simulated_host())) {}

  UpdateRule& rule() {
    owner_.worker();
    return rule_;
  }

  void sketch(const AddressRange& parts, std::uint64_t size, std::uint32_t seed, const AddressRange& sums) {
    launch([&](Stream& stream) {
      sketch_gradient(stream, span_at<const device::GradientPart>(parts), size, seed, span_at<float>(sums));
    });
  }

  void decide(std::uintptr_t plan, std::uintptr_t squared_norm, std::uintptr_t decision) {
    launch([&](Stream& stream) {
      decide_clipping(stream, reinterpret_cast<const device::ClippingPlan*>(plan),
                      reinterpret_cast<const float*>(squared_norm),
                      reinterpret_cast<device::ClippingDecision*>(decision));
    });
  }

  void save(std::uintptr_t decision, const AddressRange& parts, const AddressRange& saved) {
    launch([&](Stream& stream) {
      save_spike(stream, reinterpret_cast<const device::ClippingDecision*>(decision),
                 span_at<const device::GradientPart>(parts), span_at<std::uint16_t>(saved));
    });
  }

  void scale(std::uintptr_t factor, const AddressRange& parts, std::uint64_t size) {
    launch([&](Stream& stream) {
      GOSSAMER_CHECK(stream.kind() != MemoryKind::host, "scale_gradient() needs a GPU");
      scale_gradient(static_cast<DeviceStream&>(stream), reinterpret_cast<const float*>(factor),
                     span_at<const device::GradientPart>(parts), size);
    });
  }

  Clipping settle(const std::string& name, double max_norm, const HostFloats& sketch,
                  const std::tuple<float, float, float>& decision) {
    const HostValues values = share_statistic(sketch);
    const auto [norm, factor, is_spike] = decision;
    const device::ClippingDecision decided{norm, factor, is_spike};
    return owner_.call([&](Worker&) { return rule_.batch().settle(name, max_norm, values.span, decided); });
  }

  void sample(const AddressRange& arrays, const AddressRange& result, bool on_host) {
    const auto read = [&](Stream& stream) {
      read_samples(stream, span_at<const device::SampledArray>(arrays), span_at<float>(result));
    };
    if (!on_host) return launch(read);
    Stream host;
    read(host);
  }

  void observe_update(const ScaledUpdate& update, const HostFloats& values,
                      const std::optional<HostFloats>& steps, TensorIndices unused_keys) {
    UpdateSamples samples{.values = share_values(values), .unused_keys = std::move(unused_keys)};
    if (steps) samples.steps = share_values(*steps);
    value_or_raise(rule().observe(update, std::move(samples)));
  }

  std::optional<MomentWork> take_moment_work(const ScaledUpdate& update) {
    MomentWork work = value_or_raise(rule().take_moment_work(update));
    if (work.tensors.empty()) return std::nullopt;
    return work;
  }

  void run_moment_work(const MomentWork& work, const std::vector<TypedRange>& moments,
                       const AddressRange& workspace) {
    std::vector<VectorSegment> segments;
    for (const auto& [address, count, type] : moments)
      segments.push_back({reinterpret_cast<void*>(address), 0, count, static_cast<FloatType>(type)});
    launch([&](Stream& stream) { work.run(stream, segments, span_at<float>(workspace)); });
  }

  void begin_update(const ParameterGroups& groups) {
    ScriptHost* const host = owner_.simulated_host();
    owner_.call([&](Worker& worker) {
      if (host && worker.session().looks_ahead()) host->before_update();
      return rule_.begin_update(groups);
    });
  }

  void end_update(const ParameterGroups& groups, const std::vector<ScaledUpdate>& scaled) {
    owner_.call([&](Worker&) { return rule_.end_update(groups, scaled); });
  }

 private:
  // On a GPU, the kernels that `run` launches go to the stream of the script.
  void launch(const std::function<void(Stream&)>& run) {
    owner_.call([&](Worker& worker) -> Result<> {
      if (auto* const gpu = static_cast<DeviceStream*>(worker.device())) {
        gpu->divert(owner_.state().model().stream, [&] { run(*gpu); });
        return gpu->reached(0).transform([](bool) {});  // reports a failed launch without waiting
      }
      Stream host;
      run(host);
      return {};
    });
  }

  PythonWorker& owner_;
  WorkerUpdateHost host_;
  UpdateRule rule_;
};

struct PythonUpdateStatistics {
  PythonWorker& owner;

  UpdateStatistics& checked() const {
    owner.script();  // a call in progress may be using them
    return unchecked();
  }
  // For saving and loading, which the worker requests in the middle of its own calls.
  UpdateStatistics& unchecked() const { return *owner.state().update_statistics(); }
  ParameterUsage& usage() const { return checked().lr_scale().usage(); }
};

void bind_optimizer_descriptions(nb::module_& module) {
  nb::class_<ParameterTensor>(module, "ParameterTensor", "A parameter. See gossip/update/parameter_groups.h.")
      .def(nb::init<std::size_t, std::vector<std::size_t>, std::size_t>(), "offset"_a, "shape"_a,
           "full_size"_a);
  nb::class_<ParameterGroup>(
      module, "ParameterGroup",
      "Parameters with the same hyperparameters. See gossip/update/parameter_groups.h.")
      .def(nb::init<TensorIndices, float, bool, bool, bool, bool, std::optional<float>, bool,
                    std::optional<double>, TensorIndices>(),
           "tensors"_a, "momentum"_a, "nesterov"_a = false, "adaptive"_a = false,
           "normalizes_momentum"_a = false, "persistent"_a = true, "decay"_a = nb::none(),
           "accepts_split"_a = false, "lr"_a = nb::none(), "frozen"_a = TensorIndices());
  nb::class_<Normalization>(module, "Normalization",
                            "How an optimizer normalizes its updates. See gossip/update/shadow_optimizer.h.")
      .def(nb::init<double, double, double, bool, bool>(), "momentum"_a, "second_moment"_a, "epsilon"_a,
           "factored"_a, "adam"_a);
}

void bind_rule_results(nb::module_& module) {
  nb::class_<ScaledUpdate>(module, "ScaledUpdate", "The settings for one update of an adaptive optimizer.")
      .def_ro("tensors", &ScaledUpdate::tensors, "The indices of the parameters.")
      .def_ro("needs_samples", &ScaledUpdate::needs_samples, "Whether ``observe_update()`` must follow.")
      .def_prop_ro(
          "lr_scale", [](const ScaledUpdate& update) { return update.multipliers.lr_scale; },
          "Multiplies the learning rate and epsilon, but not the weight decay.")
      .def_prop_ro(
          "beta2",
          [](const ScaledUpdate& update) -> std::optional<double> {
            if (!update.replaces_beta2()) return std::nullopt;
            return update.multipliers.second_moment;
          },
          "Replaces Adam's beta2, unless it is None.")
      .def_prop_ro(
          "usual_beta2",
          [](const ScaledUpdate& update) -> std::optional<double> {
            if (!update.replaces_beta2()) return std::nullopt;
            return update.multipliers.usual_second_moment;
          },
          "What ``beta2`` would be if the gradient were no spike.");
  nb::class_<MomentumSplit>(module, "MomentumSplit",
                            "An optimizer's settings. See gossip/update/fragment_rule.h.")
      .def_ro("inner", &MomentumSplit::inner, "Replaces the momentum or Adam's beta1.")
      .def_ro("gradient_weight", &MomentumSplit::gradient_weight, "Of the gradient in SGD's buffer.");
  nb::class_<MomentWork>(module, "MomentWork", "Work on second moments. See gossip/update/moment_sharing.h.")
      .def_ro("tensors", &MomentWork::tensors, "The indices of the parameters whose second moments it needs.")
      .def_ro("result_size", &MomentWork::result_size, "The number of results at the start of the workspace.")
      .def_prop_ro(
          "workspace",
          [](const MomentWork& work) {
            return nb::bytes(work.workspace.data(), work.workspace.size() * sizeof(float));
          },
          "The initial contents of the workspace, as float32.");
  nb::class_<UpdateReport>(module, "UpdateReport", "Describes a step in which an adaptive optimizer has run.")
      .def_ro("lr_scale", &UpdateReport::lr_scale, "The largest multiplier of any group.")
      .def_ro("agreement", &UpdateReport::agreement, "The cosine between the peers' mean update and DDP's.")
      .def_ro("warning", &UpdateReport::warning, "A message for the user, which appears only once.");

  nb::class_<StatisticCall>(module, "StatisticCall",
                            "A request for a statistic. See runtime/worker/update/combined_batch.h.")
      .def_ro("is_exact", &StatisticCall::is_exact, "Whether the result needs no estimate.")
      .def_ro("needs_value", &StatisticCall::needs_value, "Whether ``observe_statistic()`` records anything.")
      .def_prop_ro(
          "name", [](const StatisticCall& call) { return call.observation.name; },
          "Identifies the call within its step.")
      .def_prop_ro(
          "pieces",
          [](const StatisticCall& call) {
            std::vector<std::tuple<double, double, double>> pieces;
            for (const auto& [start, weight, offset] : call.estimate.pieces)
              pieces.emplace_back(start, weight, offset);
            return pieces;
          },
          "The estimate as a piecewise linear function of this peer's value: starts, weights and offsets.");
  nb::class_<ClippingCall, StatisticCall>(module, "ClippingCall", "A request for a gradient's squared norm.")
      .def_ro("max_norm", &ClippingCall::max_norm, "Infinite if the call only measures the norm.")
      .def_ro("watches_spikes", &ClippingCall::watches_spikes, "Whether ``settle_clipping()`` must follow.")
      .def_ro("may_settle_late", &ClippingCall::may_settle_late, "Whether that may be in the next step.")
      .def_ro("spike_limit", &ClippingCall::spike_limit, "A larger squared norm is a spike.")
      .def(
          "plan",
          [](const ClippingCall& call, double spike_norm) {
            const device::ClippingPlan plan = call.plan(spike_norm);
            return nb::bytearray(&plan, sizeof(plan));
          },
          "spike_norm"_a, "Returns the float64 values for ``decide_clipping()``.");
  nb::class_<Clipping>(module, "Clipping", "The result of ``UpdateRule.settle_clipping()``.")
      .def_ro("norm", &Clipping::norm, "That of the peers' mean gradient.")
      .def_ro("factor", &Clipping::factor, "Multiplies this peer's gradient.")
      .def_ro("spike_share", &Clipping::spike_share, "For ``add_spike()``, or None without a spike.");
}

void bind_combined_batch(nb::class_<PythonUpdateRule>& type) {
  using Rule = PythonUpdateRule;
  type.attr("SKETCH_SIZE") = BatchStatistics::kSketchSize;
  type.attr("MAX_PIECES") = BatchStatistics::kHistory;
  type.def_prop_ro(
      "has_exact_gradients", [](Rule& self) { return self.rule().batch().is_exact(); },
      "Whether the gradients of this step cover the batches of all peers.");
  type.def(
      "begin_clipping",
      [](Rule& self, const TensorIndices& tensors, double max_norm, bool evaluating) {
        return self.rule().batch().begin_clipping(tensors, max_norm, evaluating);
      },
      "tensors"_a, "max_norm"_a, "evaluating"_a,
      "Begins to clip the gradients of these trainable parameters.");
  type.def(
      "clipped_norms",
      [](Rule& self, const TensorIndices& tensors) { return self.rule().batch().clipped_norms(tensors); },
      "tensors"_a, "Returns this peer's and the mean's squared norms in recent calls that clipped them.");
  type.def("sketch_gradient", &Rule::sketch, "parts"_a, "size"_a, "seed"_a, "sums"_a,
           "See kernels/gradient_sketch.h. The arrays are given by address and length.");
  type.def("decide_clipping", &Rule::decide, "plan"_a, "squared_norm"_a, "decision"_a,
           "See kernels/clipping.h. The arguments are addresses.");
  type.def("save_spike", &Rule::save, "decision"_a, "parts"_a, "saved"_a,
           "See kernels/clipping.h. The arrays are given by address and length.");
  type.def("scale_gradient", &Rule::scale, "factor"_a, "parts"_a, "size"_a,
           "See kernels/clipping.h. Requires a GPU. The arrays are given by address and length.");
  type.def("settle_clipping", &Rule::settle, "name"_a, "max_norm"_a, "sketch"_a.noconvert(), "decision"_a,
           "Offers a gradient's sketch to the other peers. Waits for theirs if it is a spike.");
  type.def(
      "decline_clipping",
      [](Rule& self, const std::string& name) { value_or_raise(self.rule().batch().decline(name)); },
      "name"_a, "Tells the peers that settle that call in this step not to wait for this one.");
  type.def(
      "begin_mean",
      [](Rule& self, const std::string& name, bool evaluating) {
        return value_or_raise(self.rule().batch().begin_mean(name, evaluating));
      },
      "name"_a, "evaluating"_a, "Begins to average a number over the peers.");
  type.def(
      "observe_statistic",
      [](Rule& self, const StatisticCall& call, const HostFloats& values) {
        self.rule().batch().observe(call, share_statistic(values));
      },
      "call"_a, "values"_a.noconvert(),
      "Records this peer's values for later estimates. The array is read at the end of the next step.");
  type.def(
      "enter_barrier", [](Rule& self) { value_or_raise(self.rule().batch().enter_barrier()); },
      "Call it before anything within a step that all peers do, and that may wait for another process.");
}

void bind_multipliers(nb::class_<PythonUpdateRule>& type) {
  using Rule = PythonUpdateRule;
  type.def_prop_ro(
      "fixed_lr_scale", [](Rule& self) { return self.rule().fixed_lr_scale(); },
      "The setting ``lr_scale``, or None for ``auto``.");
  type.def_prop_ro(
      "nominal_lr_scale", [](Rule& self) { return self.rule().nominal_lr_scale(); },
      "That setting, or else the multiplier that pure noise needs.");
  type.def_prop_ro(
      "weighs_updates", [](Rule& self) { return self.rule().weighs_updates(); },
      "Whether ``scale()`` depends on the peer's share. If not, it changes nothing at a ``nominal_lr_scale`` "
      "of 1.");
  type.def_prop_ro(
      "gradient_weight", [](Rule& self) { return self.rule().gradient_weight(); },
      "With ``weighs_updates``, this peer's micro-batches over the mean of all peers. Otherwise 1.");
  type.def_prop_ro(
      "measures_local_gradients", [](Rule& self) { return self.rule().measures_local_gradients(); },
      "Whether this step's multipliers are measured from gradients that differ between the peers.");
  type.def_prop_ro(
      "sample_positions",
      [](Rule& self) {
        std::vector<std::tuple<std::size_t, std::size_t, std::size_t>> positions;
        for (const auto& [first, stride, count] : self.rule().parameters().sample_positions())
          positions.emplace_back(first, stride, count);
        return positions;
      },
      "For each parameter, the first element, the stride and the size of its sample.");
  type.def("read_samples", &Rule::sample, "arrays"_a, "result"_a, "on_host"_a,
           "See kernels/samples.h. The arrays are given by address and length.");
  type.def(
      "scale",
      [](Rule& self, TensorIndices tensors, TensorIndices keys, const Normalization& normalization) {
        return self.rule().scale(std::move(tensors), std::move(keys), normalization);
      },
      "tensors"_a, "keys"_a, "normalization"_a, "Returns the settings for an update of these parameters.");
  type.def("observe_update", &Rule::observe_update, "update"_a, "values"_a.noconvert(),
           "steps"_a.noconvert().none(), "unused_keys"_a,
           "Takes the samples of an update. The arrays are read at the end of the next step.");
  type.def(
      "report", [](Rule& self) { return self.rule().report(); },
      "Call it after each step. If that has called ``scale()``, adds to the metrics and returns the values.");
}

void bind_moment_sharing(nb::class_<PythonUpdateRule>& type) {
  using Rule = PythonUpdateRule;
  type.def("take_moment_work", &Rule::take_moment_work, "update"_a,
           "Returns what to do with Adam's second moments after an update, or None.");
  type.def("run_moment_work", &Rule::run_moment_work, "work"_a, "moments"_a, "workspace"_a,
           "Does that in place. The arrays are given by address and length, and the moments also by type.");
  type.def(
      "observe_moments",
      [](Rule& self, const MomentWork& work, const HostFloats& results) {
        self.rule().observe_moments(work, share_values(results));
      },
      "work"_a, "results"_a.noconvert(), "Takes the results. The array is read at the end of the next step.");
}

void bind_damping(nb::class_<PythonUpdateRule>& type) {
  using Rule = PythonUpdateRule;
  type.def_prop_ro(
      "sees_update", [](Rule& self) { return self.rule().sees_update(); },
      "Whether the algorithm uses ``begin_update()`` and ``end_update()`` in this step.");
  type.def(
      "has_effect_on",
      [](Rule& self, const ParameterGroups& groups) {
        return self.rule().parameters().has_effect_on(groups);
      },
      "groups"_a, "Returns whether updates by these groups would be predicted, damped or scaled at all.");
  type.def_prop_ro(
      "fragments", [](Rule& self) { return self.rule().fragments(); },
      "The number of fragments of which this step exchanges one.");
  type.def(
      "momentum_split",
      [](Rule& self, float momentum, bool is_normalized) {
        return self.rule().momentum_split(momentum, is_normalized);
      },
      "momentum"_a, "is_normalized"_a, "Returns what replaces the script's momentum in this step, or None.");
  type.def("begin_update", &Rule::begin_update, "groups"_a,
           "Copies the model before its update. With lookahead, it first applies the previous exchange.");
  type.def("end_update", &Rule::end_update, "groups"_a, "scaled"_a,
           "Damps one optimizer's update in place, and gives each tensor its own multiplier.");
}

void bind_statistics_state(nb::class_<PythonUpdateStatistics>& type) {
  using Statistics = PythonUpdateStatistics;
  type.def(
      "end_updates", [](Statistics& self) { self.checked().end_updates(); },
      "Reads the previous step's arrays of ``UpdateRule.observe_update()``.");
  type.def(
      "end_step", [](Statistics& self) { self.checked().end_step(); },
      "Reads the previous step's arrays of ``UpdateRule.observe_statistic()``.");
  type.def(
      "add_spike",
      [](Statistics& self, const TensorIndices& tensors, double share) {
        self.checked().add_spike(tensors, share);
      },
      "tensors"_a, "share"_a, "Adapts this step's multipliers for these parameters to a spike.");
  type.def(
      "forget", [](Statistics& self, std::uint32_t key) { self.checked().lr_scale().shadow().forget(key); },
      "key"_a, "Discards the multiplier of a parameter.");
  type.def(
      "save",
      [](Statistics& self) {
        Writer writer;
        self.unchecked().save(StateWriter(writer));
        return to_bytes(writer.string());
      },
      "Returns the whole state. All arrays must be complete.");
  type.def(
      "load",
      [](Statistics& self, const nb::bytes& state, bool own) {
        const StateReader reader =
            value_or_raise(StateReader::open(std::string_view(state.c_str(), state.size())));
        value_or_raise(self.unchecked().load(reader, own));
      },
      "state"_a, "own"_a, "Restores ``save()``. Unless ``own`` is set, the state is another peer's.");
  type.def(
      "save_for_node",
      [](Statistics& self) {
        Writer writer;
        self.checked().save_for_node(StateWriter(writer));
        return to_bytes(writer.string());
      },
      "Returns what a process of the same node needs if it has missed this step's update.");
  type.def(
      "load_from_node",
      [](Statistics& self, const nb::bytes& state) {
        const StateReader reader =
            value_or_raise(StateReader::open(std::string_view(state.c_str(), state.size())));
        value_or_raise(self.checked().load_from_node(reader));
      },
      "state"_a, "Takes another process's ``save_for_node()``.");
}

void bind_norm_samples(nb::class_<PythonUpdateRule>& type) {
  using Rule = PythonUpdateRule;
  type.def_static(
      "choose_sample",
      [](std::size_t size, std::size_t tensors, std::size_t model_size) {
        if (tensors == 0) throw nb::value_error("expected a model with at least one tensor");
        const auto [first, stride, count] = choose_sample(size, tensors, model_size);
        return std::tuple(first, stride, count);
      },
      "size"_a, "tensors"_a, "model_size"_a, "Like ``sample_positions``, but not divided within a node.");
  type.def_prop_ro(
      "peers", [](Rule& self) { return self.rule().batch().peers(); }, "The current number of members.");
}

void bind_sample_means(nb::class_<PythonUpdateStatistics>& type) {
  using Statistics = PythonUpdateStatistics;
  type.def(
      "offer_samples",
      [](Statistics& self, const HostFloats& values) {
        self.checked().sample_means().offer({values.data(), values.size()});
      },
      "values"_a.noconvert(), "Begins to average a vector over the peers. See gossip/update/sample_means.h.");
  type.def(
      "take_sample_means",
      [](Statistics& self) {
        const auto bytes_of = [](const std::vector<float>& values) {
          return nb::bytes(values.data(), values.size() * sizeof(float));
        };
        std::vector<std::tuple<nb::bytes, nb::bytes, std::size_t>> results;
        for (const auto& [own, mean, peers] : self.checked().sample_means().take_results())
          results.emplace_back(bytes_of(own), bytes_of(mean), peers);
        return results;
      },
      "For each average that has arrived: this peer's values and the mean, as float32, and the peers.");
}

void bind_parameter_usage(nb::class_<PythonUpdateStatistics>& type) {
  using Statistics = PythonUpdateStatistics;
  type.attr("ROW_SAMPLE_SIZE") = RowOverlap::kSampleSize;
  type.def_prop_ro(
      "usage",
      [](Statistics& self) {
        std::map<std::uint32_t, std::tuple<double, double, bool>> usage;
        for (const auto& [key, estimate] : self.usage().estimates())
          usage[key] = {estimate.overlap, estimate.updates, estimate.due()};
        return usage;
      },
      "By key: the overlap, DDP's updates and whether one is due. See gossip/update/parameter_usage.h.");
  type.def(
      "observe_usage",
      [](Statistics& self, std::uint64_t step, const TensorIndices& unused, const TensorIndices& updated,
         double peers) { self.usage().observe(step, unused, updated, peers); },
      "step"_a, "unused"_a, "updated"_a, "peers"_a,
      "Records the keys without a gradient in a step, and those among them that got a due update.");
  type.def_prop_ro(
      "row_overlaps",
      [](Statistics& self) {
        std::map<std::uint32_t, std::pair<double, double>> overlaps;
        for (const auto& [key, estimate] : self.usage().rows().estimates())
          overlaps[key] = {estimate.shared, estimate.correlation};
        return overlaps;
      },
      "By key: how often the peers share a row, and their correlation. See gossip/update/row_overlap.h.");
  type.def(
      "observe_rows",
      [](Statistics& self, std::uint32_t key, std::uint64_t step, const RowOverlap::Sample& rows) {
        self.usage().rows().observe(key, step, rows);
      },
      "key"_a, "step"_a, "rows"_a, "Records a sample of the rows in a sparse gradient.");
}

}  // namespace

void bind_update_rule(nb::module_& module) {
  bind_optimizer_descriptions(module);
  bind_rule_results(module);

  nb::class_<PythonUpdateRule> rule(
      module, "UpdateRule",
      "Clipping, multipliers, damping and lookahead. See runtime/worker/update/update_rule.h.");
  rule.def(nb::init<PythonWorker&, std::vector<ParameterTensor>>(), "worker"_a, "tensors"_a,
           nb::keep_alive<1, 2>());
  bind_combined_batch(rule);
  bind_multipliers(rule);
  bind_norm_samples(rule);
  bind_moment_sharing(rule);
  bind_damping(rule);

  auto statistics = bind_worker_part<PythonUpdateStatistics>(
      module, "UpdateStatistics", "What the rule remembers. See gossip/update/update_statistics.h.");
  bind_statistics_state(statistics);
  bind_sample_means(statistics);
  bind_parameter_usage(statistics);
}

}  // namespace gossamer
