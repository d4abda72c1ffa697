// Checks that to_yaml() and parse_run_config() round-trip.
#include <gtest/gtest.h>

#include <type_traits>

#include "base/random.h"
#include "gossip/algorithms.h"
#include "runtime/config/presets.h"
#include "runtime/config/run_config.h"
#include "topologies/family.h"

namespace gossamer::round_trip_test {
namespace {

// Returns a config with random values.
RunConfig random_run(std::uint64_t seed) {
  Random random(seed, Purpose::test);
  const auto pick = [&](auto... values) {
    using T = std::common_type_t<decltype(values)...>;
    const T all[] = {values...};
    return all[random.below(sizeof...(values))];
  };
  const auto real = [&](double max) { return max * (1e-9 + random.uniform()); };
  RunConfig run;
  run.name = pick("a", "true", "x y", "7");
  run.algorithm = pick("all-reduce", "d-psgd", "choco-sgd");
  apply_preset(*find_algorithm(run.algorithm), run);
  const bool exact = run.algorithm == "all-reduce";
  run.topology =
      family_spec(exact ? "complete" : pick("ring", "random-ring", "torus"), 3 * (2 + random.below(4)));
  if (uses_seed(run.topology)) run.topology.seed = random.bits64();
  run.seeds = Seeds(random.bits64());
  if (random.below(2) == 0) run.seeds.batches = random.bits64();
  run.synchronization.mode = pick(Synchronization::sync, Synchronization::stale, Synchronization::async);
  run.synchronization.local_steps = static_cast<std::uint32_t>(1 + random.below(100));
  if (run.synchronization.mode == Synchronization::stale)
    run.synchronization.stale = static_cast<std::uint32_t>(1 + random.below(9));
  if (run.synchronization.mode == Synchronization::async)
    run.synchronization.max_skips = static_cast<std::uint32_t>(1 + random.below(20));
  CompressionOptions& c = run.compression;
  c.codec = pick(CodecId::none, CodecId::fp16, CodecId::bf16, CodecId::top_k, CodecId::random_k,
                 CodecId::sign, CodecId::qsgd, CodecId::fp8, CodecId::int8, CodecId::int4, CodecId::terngrad,
                 CodecId::natural, CodecId::threshold, CodecId::low_rank);
  if (c.codec != CodecId::none && c.codec != CodecId::bf16 && c.codec != CodecId::low_rank)
    c.scope = pick(Scope::tensor, Scope::model);
  if (c.codec == CodecId::top_k || c.codec == CodecId::random_k) c.ratio = real(0.9);
  if (c.codec == CodecId::threshold) c.threshold = real(0.9);
  if (c.codec == CodecId::low_rank) c.rank = static_cast<std::uint32_t>(1 + random.below(4));
  if (c.codec == CodecId::top_k || c.codec == CodecId::random_k || c.codec == CodecId::threshold)
    c.values = pick(CodecId::none, CodecId::int8, CodecId::fp16);
  if (c.codec == CodecId::qsgd) {
    c.levels = pick(1u, 7u, 127u);
    c.norm = pick(Norm::max, Norm::two);
  }
  if (c.codec == CodecId::qsgd || c.codec == CodecId::sign) c.one_scale = random.below(2) == 0;
  if (!exact && (c.codec == CodecId::qsgd || c.codec == CodecId::random_k || c.codec == CodecId::terngrad))
    c.unbiased = random.below(2) == 0;
  run.mixing.order = pick(MixingOrder::adapt_then_combine, MixingOrder::combine_then_adapt);
  if (run.algorithm == "d-psgd") run.mixing.options["hops"] = pick(1., 3.);
  if (run.algorithm == "choco-sgd") {
    run.mixing.options = {{"replica_dtype", pick("fp32", "bf16")}};
    if (random.below(2) == 0) run.mixing.options["step_size"] = real(0.9);
  }
  run.overlap = pick(Overlap::none, Overlap::delayed, Overlap::layerwise);
  if (run.overlap == Overlap::layerwise) run.bucket_mib = pick(0., 1e-3 + real(100));
  run.priority_scheduling = run.overlap == Overlap::layerwise && random.below(2) == 0;
  TrainerOptions& t = run.trainer;
  t.task.kind = pick("quadratic", "linear", "logistic", "mlp");
  if (t.task.kind == "quadratic") {
    t.task.dimension = 1 + random.below(1000);
    t.task.tensors = 1 + random.below(t.task.dimension);
    t.task.condition = 1 + real(1e6);
    t.task.noise = real(3);
    t.task.heterogeneity = real(3);
  } else {
    t.data.format = pick("idx", "csv", "libsvm");
    if (t.data.format == "idx") {
      t.data.images = "/data/a b: #.gz";
      t.data.labels = "/data/\"l\\\".gz";
    } else {
      t.data.file = "/data/x.csv";
      if (random.below(2) == 0) t.data.test_file = "/data/y.csv";
    }
    if (t.data.format == "csv") {
      t.data.label_column = pick("first", "last");
      t.data.header = random.below(2) == 0;
      t.data.separator = pick(",", ";", "tab", "#", ":");
    }
    if (t.data.format == "libsvm") t.data.features = random.below(1000);
    if (t.data.test_file.empty()) t.data.test_fraction = 0.01 + real(0.9), run.seeds.split = random.bits64();
    run.seeds.partition = random.bits64();
    t.partition.scheme = pick("iid", "by-label", "dirichlet");
    if (t.partition.scheme == "dirichlet") t.partition.alpha = real(10);
    if (t.partition.scheme == "by-label") t.partition.shards = 1 + random.below(9);
    t.data.scale = real(2);
    t.data.regression = random.below(2) == 0;
  }
  if (t.task.kind == "mlp") {
    run.seeds.model = random.bits64();
    t.task.hidden.clear();
    for (std::uint64_t i = random.below(4); i > 0; --i) t.task.hidden.push_back(1 + random.below(500));
  }
  t.optimizer.name = pick("sgd", "adamw");
  t.optimizer.learning_rate = real(1);
  t.optimizer.weight_decay = real(0.1);
  if (t.optimizer.name == "sgd") {
    t.optimizer.momentum = real(0.9);
    t.optimizer.nesterov = random.below(2) == 0;
  }
  t.schedule.kind = pick("constant", "step", "cosine");
  if (t.schedule.kind == "step") {
    t.schedule.milestones = {real(1), 1 + real(3), 5 + real(1)};
    t.schedule.factor = real(0.9);
  }
  t.batch_size = 1 + random.below(500);
  if (random.below(2) == 0) t.steps = 1 + random.below(1000);
  if (t.steps == 0) t.epochs = real(100);
  t.min_step_time = std::chrono::milliseconds(random.below(1000));
  if (random.below(2) == 0)
    t.straggler = {.peer = static_cast<PeerId>(random.below(2)), .factor = 1.5 + real(9)};
  run.transport.backend = pick("auto", "tcp", "ucx", "libfabric");
  run.control_port = static_cast<std::uint16_t>(pick(0, 7000));
  run.control_advertise = pick("", "example.org", "[::1]:7000");
  run.control_interface = pick("", "eth0", "10.0.0.0/8");
  run.transport.interface = run.control_interface;
  if (run.transport.backend == "ucx") run.transport.ucx_tls = pick("", "tcp,self", "^ib");
  if (run.transport.backend == "libfabric") run.transport.provider = pick("", "tcp", "verbs;ofi_rxm");
  run.timeouts.join = Duration(1 + static_cast<std::int64_t>(random.below(1'000'000'000'000)));
  run.timeouts.heartbeat_interval = Duration(1 + static_cast<std::int64_t>(random.below(1'000'000'000)));
  run.timeouts.heartbeat =
      3 * run.timeouts.heartbeat_interval + Duration(static_cast<std::int64_t>(random.below(1'000'000'000)));
  run.timeouts.stall = std::chrono::milliseconds(1 + random.below(100'000));
  run.report.interval_steps = random.below(50);
  run.report.evaluate_every_epochs = real(3);
  run.report.save_models = random.below(2) == 0;
  return run;
}

// Compares field by field, because comparing the YAML would miss fields that to_yaml() omits.
void expect_same(const RunConfig& a, const RunConfig& b) {
  EXPECT_EQ(a.name, b.name);
  EXPECT_EQ(a.algorithm, b.algorithm);
  EXPECT_TRUE(a.topology == b.topology);
  EXPECT_TRUE(a.seeds == b.seeds);
  EXPECT_EQ(a.synchronization.mode, b.synchronization.mode);
  EXPECT_EQ(a.synchronization.stale, b.synchronization.stale);
  EXPECT_EQ(a.synchronization.max_skips, b.synchronization.max_skips);
  EXPECT_EQ(a.synchronization.local_steps, b.synchronization.local_steps);
  EXPECT_EQ(a.compression.codec, b.compression.codec);
  EXPECT_EQ(a.compression.scope, b.compression.scope);
  EXPECT_EQ(a.compression.ratio, b.compression.ratio);
  EXPECT_EQ(a.compression.levels, b.compression.levels);
  EXPECT_EQ(a.compression.norm, b.compression.norm);
  EXPECT_EQ(a.compression.threshold, b.compression.threshold);
  EXPECT_EQ(a.compression.values, b.compression.values);
  EXPECT_EQ(a.compression.one_scale, b.compression.one_scale);
  EXPECT_EQ(a.compression.unbiased, b.compression.unbiased);
  EXPECT_EQ(a.mixing.options, b.mixing.options);
  EXPECT_EQ(a.mixing.order, b.mixing.order);
  EXPECT_EQ(a.overlap, b.overlap);
  EXPECT_EQ(a.bucket_mib, b.bucket_mib);
  EXPECT_EQ(a.priority_scheduling, b.priority_scheduling);
  const TrainerOptions &s = a.trainer, &t = b.trainer;
  EXPECT_EQ(s.task.kind, t.task.kind);
  EXPECT_EQ(s.task.hidden, t.task.hidden);
  EXPECT_EQ(s.task.dimension, t.task.dimension);
  EXPECT_EQ(s.task.tensors, t.task.tensors);
  EXPECT_EQ(s.task.condition, t.task.condition);
  EXPECT_EQ(s.task.heterogeneity, t.task.heterogeneity);
  EXPECT_EQ(s.task.noise, t.task.noise);
  EXPECT_EQ(s.data.format, t.data.format);
  EXPECT_EQ(s.data.images, t.data.images);
  EXPECT_EQ(s.data.labels, t.data.labels);
  EXPECT_EQ(s.data.file, t.data.file);
  EXPECT_EQ(s.data.test_file, t.data.test_file);
  EXPECT_EQ(s.data.test_fraction, t.data.test_fraction);
  EXPECT_EQ(s.data.scale, t.data.scale);
  EXPECT_EQ(s.data.regression, t.data.regression);
  EXPECT_EQ(s.data.label_column, t.data.label_column);
  EXPECT_EQ(s.data.header, t.data.header);
  EXPECT_EQ(s.data.separator, t.data.separator);
  EXPECT_EQ(s.data.features, t.data.features);
  EXPECT_EQ(s.partition.scheme, t.partition.scheme);
  EXPECT_EQ(s.partition.alpha, t.partition.alpha);
  EXPECT_EQ(s.partition.shards, t.partition.shards);
  EXPECT_EQ(s.optimizer.name, t.optimizer.name);
  EXPECT_EQ(s.optimizer.learning_rate, t.optimizer.learning_rate);
  EXPECT_EQ(s.optimizer.momentum, t.optimizer.momentum);
  EXPECT_EQ(s.optimizer.nesterov, t.optimizer.nesterov);
  EXPECT_EQ(s.optimizer.weight_decay, t.optimizer.weight_decay);
  EXPECT_EQ(s.schedule.kind, t.schedule.kind);
  EXPECT_EQ(s.schedule.milestones, t.schedule.milestones);
  EXPECT_EQ(s.schedule.factor, t.schedule.factor);
  EXPECT_EQ(s.batch_size, t.batch_size);
  EXPECT_EQ(s.epochs, t.epochs);
  EXPECT_EQ(s.steps, t.steps);
  EXPECT_EQ(s.min_step_time, t.min_step_time);
  EXPECT_EQ(s.straggler.peer, t.straggler.peer);
  EXPECT_EQ(s.straggler.factor, t.straggler.factor);
  EXPECT_EQ(a.control_port, b.control_port);
  EXPECT_EQ(a.control_advertise, b.control_advertise);
  EXPECT_EQ(a.transport.backend, b.transport.backend);
  EXPECT_EQ(a.transport.interface + a.control_interface, b.transport.interface + b.control_interface);
  EXPECT_EQ(a.transport.ucx_tls, b.transport.ucx_tls);
  EXPECT_EQ(a.transport.provider, b.transport.provider);
  EXPECT_EQ(a.timeouts.join, b.timeouts.join);
  EXPECT_EQ(a.timeouts.heartbeat_interval, b.timeouts.heartbeat_interval);
  EXPECT_EQ(a.timeouts.heartbeat, b.timeouts.heartbeat);
  EXPECT_EQ(a.timeouts.stall, b.timeouts.stall);
  EXPECT_EQ(a.report.interval_steps, b.report.interval_steps);
  EXPECT_EQ(a.report.evaluate_every_epochs, b.report.evaluate_every_epochs);
  EXPECT_EQ(a.report.save_models, b.report.save_models);
}

TEST(RunConfig, RoundTripsThroughYaml) {
  for (std::uint64_t seed = 0; seed < 300 && !testing::Test::HasFailure(); ++seed) {
    const RunConfig run = random_run(seed);
    const std::string text = to_yaml(run);
    const auto back = parse_run_config(text, "other/file.yaml", {.environment = Environment{}});
    ASSERT_TRUE(back) << back.error().message << "\nseed " << seed << "\n" << text;
    expect_same(run, *back);
    EXPECT_EQ(to_yaml(*back), text);
    if (testing::Test::HasFailure()) ADD_FAILURE() << "seed " << seed << "\n" << text;
  }
}

}  // namespace
}  // namespace gossamer::round_trip_test
