#include "runtime/config/option_list.h"

#include <fmt/format.h>

#include <algorithm>
#include <set>

#include "kernels/quantizer.h"
#include "runtime/config/option_values.h"
#include "topologies/family.h"
#include "topologies/topology_file.h"

namespace gossamer {
namespace {

using namespace option_values;

constexpr CountRange kAtLeastOne{.min = 1};
constexpr CountRange kUpToMillion{.min = 1, .max = 1'000'000};
constexpr std::uint64_t kStepsMax = 1'000'000'000'000;
constexpr NumberRange kFraction{.min = 0, .max = 1};
constexpr NumberRange kShare{.min = 0, .max = 1, .exclusive_min = true};
constexpr NumberRange kDecay{.min = 0, .max = 1, .exclusive_max = true};
// A deadline of years is a mistake, and would overflow where deadlines are added up.
constexpr NumberRange kDeadline{.min = 0, .max = 31'536'000, .exclusive_min = true};

struct Options {
  std::vector<Option> all;

  void add(std::string key, OptionValue value, std::string_view help, Option::With with = {},
           std::string_view standard = {}) {
    all.push_back({std::move(key), std::move(value), help, with, standard});
  }
};

void add_run(RunConfig& run, Options& to) {
  Seeds& seeds = run.seeds;
  // Read before all others; the lines of the file that it names count as if they stood here.
  to.add(
      "base", {"path", {}, {}},
      "another run file, whose lines count where this one says nothing. A graph or codec here replaces the "
      "whole section, but for the number of peers",
      {}, "none");
  to.add("name", text(run.name, "text without /"), "names the output folder", {}, "the file's name");
  to.add("algorithm", algorithm(run.algorithm), "how models are mixed; brings a preset");
  to.add("seed",
         {"whole number", [&seeds](const YamlValue& value, const Paths&) { seeds = Seeds(value.count()); },
          [&seeds] { return fmt::format("{}", seeds.exchange); }},
         "sets all seeds of the run; the graph has its own, `topology.seed`");
  to.add("overlap", word(run.overlap),
         "`delayed` applies a correction one exchange late, so that communication hides behind computation; "
         "`layerwise` sends each part of the vector as soon as its gradient is final, while those of the "
         "layers below are still computed; `none` is easiest to reason about");
  to.add("bucket_mib", number_or_auto(run.bucket_mib, {.min = 0, .max = 65536, .exclusive_min = true}),
         "neighbouring tensors are sent together until a part has so many MiB (the largest layer, if it has "
         "more; at most 32 parts, all buffers are as large as the largest). Smaller parts leave earlier, "
         "larger ones have less overhead; `auto` [measures both](algorithms.md#merged-layers) in the first "
         "rounds",
         {"overlap", "layerwise"});
  to.add("priority_scheduling", flag(run.priority_scheduling),
         "waiting parts of the first layers leave before those of the others, and the next step [begins with "
         "the layers](algorithms.md#the-first-layers-first) whose exchange has ended",
         {"overlap", "layerwise"});
  const auto own = [&](std::string key, std::uint64_t& field, std::string_view help) {
    to.add(std::move(key), seed(field, seeds.exchange), help, {}, "`seed`");
  };
  own("seeds.split", seeds.split, "which samples are held out for the test");
  own("seeds.partition", seeds.partition, "which peer gets which samples");
  own("seeds.model", seeds.model, "the initial model");
  own("seeds.batches", seeds.batches, "the order of the samples; quadratic: the problem and its noise");
  own("seeds.exchange", seeds.exchange, "rounding of codecs, choice of partners");
  own("seeds.network", seeds.network, "`gossamer simulate`: delays and faults");
}

// The keys are read by read_topology(), as a whole.
void add_topology(Options& to) {
  const auto part = [&](std::string key, std::string_view type, std::string_view standard,
                        std::string_view help) {
    to.add(std::move(key), {std::string(type), {}, {}}, help, {}, standard);
  };
  part("topology.file", "path", "", "a topology file instead of the keys here");
  part("topology.family", "a family of [topologies](topologies.md)", "the preset's",
       "the graph, or schedule of graphs; the options of the family stand beside it");
  part("topology.peers", "whole number, or a list of peers", "the preset's",
       "how many take part; `--peers` wins over it");
  part("topology.name", "text", "the family's", "for people");
  part("topology.edges", "list", "", "a graph edge by edge");
  part("topology.graph", "mapping", "", "family or edges in a mapping of its own");
  part("topology.schedule", "list of graphs", "", "one after another, round by round");
  part("topology.weights", "word", "standard", "how W follows from the graph");
  part("topology.seed", "whole number", "1",
       "of random families; not the run's seed, so that the graph can be kept while the rest varies");
  part("topology.directed", "true, false", "false", "`edges`, ring, circulant: send one way only");
  part("topology.matcha", "number", "",
       "MATCHA: the share of the edges that is active in a round, above 0 and at most 1");
  constexpr std::string_view kTypes[] = {"true, false", "whole number", "number", "list of whole numbers"};
  std::set<std::string_view> known{"directed"};
  for (const Family& family : families())
    for (const FamilyOption& option : family.options)
      if (known.insert(option.key).second)
        part(fmt::format("topology.{}", option.key), kTypes[static_cast<std::size_t>(option.kind)], "",
             option.help);
}

void add_exchange(RunConfig& run, Options& to) {
  SynchronizationOptions& synchronization = run.synchronization;
  CompressionOptions& codec = run.compression;
  MixingOptions& mixing = run.mixing;
  constexpr CodecId kValues[] = {CodecId::none, CodecId::fp16, CodecId::bf16,   CodecId::fp8,
                                 CodecId::int8, CodecId::int4, CodecId::natural};
  std::vector<std::pair<std::string_view, CodecId>> values;
  for (const CodecId each : kValues) values.emplace_back(name(each), each);
  to.add("synchronization.mode", word(synchronization.mode),
         "`sync` waits for the neighbours of the round (never for all peers) and is reproducible to the bit; "
         "`stale` lets them lag; `async` waits for no peer, except for its own exchange when that is late by "
         "far (`max_skips`)");
  to.add(
      "synchronization.stale", count(synchronization.stale, kUpToMillion),
      "how many rounds a neighbour may lag. `d-psgd` takes smaller steps towards its neighbours the larger "
      "it is ([why](algorithms.md#what-all-of-them-share))",
      {"synchronization.mode", "stale"});
  to.add("synchronization.max_skips", count(synchronization.max_skips, kUpToMillion),
         "how many publications in a row may find the last exchange still open before the peer waits for it. "
         "Theory wants bounded staleness, and a peer that never waits on a slow network hardly mixes; eight "
         "steps hide most round trips",
         {"synchronization.mode", "async"});
  to.add("synchronization.backup_workers", count(synchronization.backup_workers, {.min = 0, .max = 1'000'000}),
         "a round waits for all of its neighbours but so many, and for one at least. What comes later is "
         "dropped, so a peer that is slow now and then slows no other "
         "([why](algorithms.md#backup-workers))");
  to.add(
      "synchronization.max_lag", count(synchronization.max_lag, {.min = 1, .max = 62}),
      "backup_workers: how many rounds a neighbour may lag before the peers that go on without it wait. Each "
      "neighbour's mailbox has room for so many models more");
  to.add("synchronization.local_steps", count(synchronization.local_steps, kUpToMillion),
         "optimizer steps between two rounds of gossip; more send less and drift further");
  to.add("synchronization.mixing_steps", count(synchronization.mixing_steps, kUpToMillion),
         "so many steps in a row end with a round, after `local_steps` - 1 that do not: I2 of PD-SGD and "
         "LD-SGD, whose I1 is `local_steps` - 1");
  to.add("synchronization.local_sgd_start_step", count(synchronization.local_sgd_start_step, {.min = 0, .max = kStepsMax}),
         "so many first steps all end with a round, whatever `local_steps` says (post-local SGD: until the "
         "learning rate falls for the first time)");
  to.add(
      "synchronization.average_every", count(synchronization.average_every, {.min = 0, .max = 1'000'000}),
      "every so many rounds, all peers average their models exactly, uncompressed, instead of mixing them "
      "with their neighbours' (Gossip-PGA); 0: never ([why](algorithms.md#local-steps-and-exact-averages))");

  to.add("compression.codec", word(codec.codec),
         "how a vector becomes bytes ([compression](compression.md))");
  to.add("compression.scope", word(codec.scope),
         "what is compressed by itself: with its own blocks, or its own budget of k",
         {"compression.codec",
          "fp16, fp8, int8, int4, qsgd, sign, terngrad, natural, top-k, threshold, random-k"});
  to.add("compression.ratio", number(codec.ratio, kShare), "the fraction that is kept",
         {"compression.codec", "top-k, random-k"});
  to.add("compression.warmup", count(run.ratio_warmup, {.min = 0, .max = 1'000'000}),
         "in the first so many rounds more is kept: a quarter, then 1/16, 1/64, 1/256 (Deep Gradient "
         "Compression does so for four epochs). Mailboxes are then as large as for a quarter",
         {"compression.codec", "top-k, random-k"});
  to.add("compression.threshold",
         number(codec.threshold, {.min = 0x1p-80, .max = 0x1p120}, "2^-80 to 2^120"),
         "the smallest magnitude that is sent", {"compression.codec", "threshold"});
  to.add("compression.values", word(codec.values, std::move(values)),
         "how the kept values are sent; none is float32",
         {"compression.codec", "top-k, threshold, random-k"});
  to.add("compression.rank", count(codec.rank, {.min = 1, .max = 4}),
         "columns of each factor of a matrix; bytes grow with it", {"compression.codec", "low-rank"});
  to.add("compression.power_iterations", count(codec.power_iterations, {.min = 0, .max = 8}),
         "how often factors are refined; each reads the vector twice, and more than 1 gains little",
         {"compression.codec", "low-rank"});
  to.add("compression.bits", bits(codec.levels),
         "bits of an element, its sign included; levels = 2^(bits-1) - 1", {"compression.codec", "qsgd"});
  to.add("compression.levels", levels(codec.levels), "instead of `bits`; sent in 2, 4 or 8 bits",
         {"compression.codec", "qsgd"}, "7");
  to.add("compression.norm", word(codec.norm),
         "whether levels divide the largest magnitude or the 2-norm (the QSGD paper's)",
         {"compression.codec", "qsgd"});
  to.add("compression.scales", word<bool>(codec.one_scale, {{"per-block", false}, {"single", true}}),
         "one scale for 256 elements, or for all of the scope, as in the papers; `single` costs a pass over "
         "the model",
         {"compression.codec", "qsgd, sign"});
  to.add("compression.unbiased", flag(codec.unbiased),
         "scale so that the mean is right; CHOCO wants contraction instead",
         {"compression.codec", "random-k, qsgd, terngrad"});

  to.add(
      "mixing.step_size", number_or_auto(mixing.step_size, kShare),
      "choco-sgd, deep-squeeze, beer, motef, ada-gossip: how far a peer moves towards its neighbours, gamma "
      "in "
      "the papers; `auto` "
      "takes it from the codec ([why](algorithms.md#the-step-size)). Too large a step diverges, often only "
      "after hundreds of rounds");
  to.add("mixing.order", word(mixing.order), "whether the optimizer's step comes before the round is mixed");
  to.add("mixing.weigh_by_samples", flag(mixing.weigh_by_samples), "peers with more data count more");
  to.add("mixing.replicas", word(mixing.replicas, {"auto", "per-edge", "aggregate"}),
         "choco-sgd: one replica per edge, or one sum, which needs a graph that never changes");
  to.add("mixing.verify_replicas", flag(mixing.verify_replicas),
         "choco-sgd: each payload carries the hash of its sender's replica (8 bytes), and a receiver whose "
         "replica differs ends with exit code 3; for tests, since it costs a pass over the model per edge");
  to.add(
      "mixing.momentum", number(mixing.momentum, kDecay),
      "qg-dsgdm: beta and mu; decentlam: beta; motef: 1 - lambda, the share of the old gradients in its "
      "running mean; all-gather: that of Deep Gradient Compression, which is corrected for what waits, and "
      "stops where elements are sent. Their optimizer is sgd without momentum");
  to.add("mixing.clip", number(mixing.clip, kNonNegative),
         "clipped-gossip: the distance between models beyond which a neighbour's pull no longer grows; about "
         "the honest peers' own spread");
  to.add("mixing.bound", number(mixing.bound, kPositive),
         "moniqua: the most by which the models of neighbours may differ in any element; a larger difference "
         "ends the run. Too large a bound costs precision: 8 bits resolve a hundredth of it");
  to.add("mixing.rank", count(mixing.rank, {.min = 1, .max = 64}),
         "power-gossip: columns of each product; bytes grow with it");
  to.add("mixing.power_iterations", count(mixing.power_iterations, {.min = 1, .max = 64}),
         "power-gossip: exchanges per round, each with the newest bases");

  to.add("outer.lr", number(run.outer.lr, {.min = 0, .max = 10, .exclusive_min = true}),
         "how much of the way that the model has moved between two rounds counts: the learning rate of the "
         "outer optimizer. DiLoCo and NoLoCo use 0.7, SlowMo 1");
  to.add("outer.momentum", number(run.outer.momentum, kDecay),
         "from round to round. DiLoCo uses 0.9, NoLoCo and SlowMo 0.5");
  to.add("outer.nesterov", flag(run.outer.nesterov), "needs momentum; DiLoCo and GASLoC use it");
  to.add("outer.pull", number(run.outer.pull, kShare),
         "how far a peer moves towards what its neighbours have sent; NoLoCo uses that of `outer.lr`");
}

void add_trainer(TrainerOptions& trainer, Options& to) {
  TaskOptions& task = trainer.task;
  DataOptions& data = trainer.data;
  PartitionOptions& partition = trainer.partition;
  OptimizerOptions& optimizer = trainer.optimizer;
  ScheduleOptions& schedule = trainer.schedule;
  // Options of the built-in training loop.
  constexpr Option::With kLoop{"trainer.task", "quadratic, linear, logistic, mlp", true};
  constexpr Option::With kQuadratic{"trainer.task", "quadratic"};
  constexpr Option::With kWithData{"trainer.task", "linear, logistic, mlp"};
  constexpr Option::With kIdx{"trainer.data.format", "idx"}, kCsv{"trainer.data.format", "csv"};
  constexpr Option::With kTable{"trainer.data.format", "csv, libsvm"};
  constexpr Option::With kSgd{"trainer.optimizer.name", "sgd"}, kAdamw{"trainer.optimizer.name", "adamw"};
  constexpr Option::With kStep{"trainer.schedule.kind", "step"};
  to.add("trainer.task", word(task.kind, {"quadratic", "linear", "logistic", "mlp", "own"}),
         "the model and its loss; `own`: those of a program that joins the run, as Python programs do");
  to.add("trainer.hidden", list(task.hidden, "list of widths"), "the hidden layers", {"trainer.task", "mlp"});
  to.add("trainer.init", word(task.init, {"he", "torch"}),
         "the first weights. `he`: normal with variance 2 / inputs for mlp, else 0; `torch`: uniform in "
         "+-1 / sqrt(inputs), as PyTorch's linear layers, to repeat what others have published",
         kWithData);
  to.add("trainer.l2", number(task.l2, kNonNegative), "l2/2 times the squared weights is added to the loss",
         kWithData);
  to.add("trainer.dimension", count(task.dimension, {.min = 1, .max = 1'000'000'000}), "length of x",
         kQuadratic);
  to.add("trainer.tensors", count(task.tensors, {.min = 1, .max = 10'000}),
         "into how many tensors x is cut", kQuadratic);
  to.add("trainer.condition", number(task.condition, {.min = 1}), "largest over smallest eigenvalue",
         kQuadratic);
  to.add("trainer.heterogeneity", number(task.heterogeneity, kNonNegative),
         "how far the peers' optima lie apart", kQuadratic);
  to.add("trainer.noise", number(task.noise, kNonNegative), "standard deviation of a sample's gradient",
         kQuadratic);
  to.add("trainer.steps_per_epoch", count(task.steps_per_epoch, kAtLeastOne), "what it calls an epoch",
         kQuadratic);
  to.add("trainer.batch_size", count(trainer.batch_size, {.min = 1, .max = 1'000'000'000}),
         "samples per step and peer", kLoop);
  to.add("trainer.steps", count(trainer.steps), "length of the run, in steps of each peer; 0: epochs count",
         kLoop);
  to.add("trainer.epochs", number(trainer.epochs, kPositive),
         "length of the run: passes over the training set by all peers together", {"trainer.steps", "0"});
  to.add("trainer.time", duration(trainer.time, {.min = 0, .max = 1e9}),
         "async: length of the run instead of steps or epochs, so that fast peers take more steps than slow "
         "ones; if `trainer.steps` is set, it stays the most that a peer takes",
         kLoop);
  to.add("trainer.adapt_every", count(trainer.adapt_every, {.min = 0, .max = kStepsMax}),
         "after every so many steps, `synchronization.local_steps` becomes its first value times sqrt(loss / first "
         "loss), with the mean loss of all peers since the last time (AdaComm); 0: it stays",
         kLoop);
  to.add(
      "trainer.catch_up", flag(trainer.catch_up),
      "with `synchronization.backup_workers`: a peer that lags by half of `max_lag` takes part in the next rounds "
      "without computing gradients, until it has caught up (Hop's skipped iterations). So a peer that is "
      "always "
      "slow slows no other either",
      kLoop);
  to.add("trainer.device", word(trainer.device, {"cpu", "cuda"}),
         "where models lie and gradients are computed; `cuda`: each peer takes a GPU of its machine "
         "([tasks and data](tasks-and-data.md#on-a-gpu))",
         kWithData);
  to.add("trainer.min_step_time", duration(trainer.min_step_time, {.min = 0, .max = 3600}),
         "a step takes at least so long (the peer sleeps for the rest): for experiments that need steps as "
         "long as those of a larger model",
         kLoop);

  to.add("trainer.data.format", word(data.format, {"idx", "csv", "libsvm"}),
         "that of the files, which may be gzipped", kWithData, "required");
  to.add("trainer.data.images", path(data.images), "the samples", kIdx, "required");
  to.add("trainer.data.labels", path(data.labels), "their labels", kIdx, "required");
  to.add("trainer.data.test_images", path(data.test_images), "a test set of its own", kIdx);
  to.add("trainer.data.test_labels", path(data.test_labels), "the labels of that test set", kIdx);
  to.add("trainer.data.file", path(data.file), "samples and labels", kTable, "required");
  to.add("trainer.data.test_file", path(data.test_file), "a test set of its own", kTable);
  to.add("trainer.data.test_fraction",
         number(data.test_fraction, {.min = 0, .max = 1, .exclusive_min = true, .exclusive_max = true}),
         "what is split off for the test where there is no test set of its own, class by class, shuffled by "
         "`seeds.split`",
         kWithData);
  to.add("trainer.data.validation_fraction",
         number(data.validation_fraction, {.min = 0, .max = 1, .exclusive_max = true}),
         "what is split off the training set, in the same way, to be tested on instead of the test set: for "
         "choosing settings",
         kWithData);
  to.add(
      "trainer.data.scale", number(data.scale),
      "every feature is multiplied by it; 0 divides by the largest absolute value (idx, csv) or leaves the "
      "features as they are (libsvm)",
      kWithData);
  to.add("trainer.data.regression", flag(data.regression), "labels are numbers to predict", kWithData);
  to.add("trainer.data.label_column", word(data.label_column, {"first", "last"}), "where the labels stand",
         kCsv);
  to.add("trainer.data.header", flag(data.header), "the first line names the columns", kCsv);
  to.add("trainer.data.separator", text(data.separator, "one character, or tab"), "between two columns", kCsv,
         ",");
  to.add("trainer.data.features", count(data.features, {.min = 0, .max = 0xffffffff}),
         "columns; 0 takes the largest index", {"trainer.data.format", "libsvm"});

  to.add("trainer.partition.scheme", word(partition.scheme, {"iid", "by-label", "dirichlet"}),
         "how samples are divided among peers", kLoop);
  to.add("trainer.partition.alpha", number(partition.alpha, kPositive), "small is skewed",
         {"trainer.partition.scheme", "dirichlet"});
  to.add("trainer.partition.shards", count(partition.shards, kAtLeastOne),
         "pieces of the label-sorted set per peer", {"trainer.partition.scheme", "by-label"});
  to.add("trainer.partition.min_samples", count(partition.min_samples, kAtLeastOne),
         "what every peer gets at least", kLoop);

  to.add("trainer.optimizer.name", word(optimizer.name, {"sgd", "adamw"}), "how gradients become steps",
         kLoop);
  to.add("trainer.optimizer.learning_rate", number(optimizer.learning_rate, kPositive),
         "the peak of the schedule", kLoop);
  to.add("trainer.optimizer.weight_decay", number(optimizer.weight_decay, kNonNegative),
         "sgd: added to the gradient; adamw: decoupled", kLoop);
  to.add("trainer.optimizer.clip", number(optimizer.clip, kNonNegative),
         "a longer gradient is shortened to this norm, before it is exchanged or used; if gradients are "
         "exchanged, to 1/sqrt(peers) of it, since their mean is shorter by about that; 0: none is",
         kLoop);
  to.add("trainer.optimizer.momentum", number(optimizer.momentum, kDecay), "heavy ball", kSgd);
  to.add("trainer.optimizer.nesterov", flag(optimizer.nesterov), "needs momentum", kSgd);
  to.add("trainer.optimizer.beta1", number(optimizer.beta1, kDecay), "momentum", kAdamw);
  to.add("trainer.optimizer.beta2", number(optimizer.beta2, kDecay), "memory of the squared gradients",
         kAdamw);
  to.add("trainer.optimizer.epsilon", number(optimizer.epsilon, kPositive), "keeps the divisor above 0",
         kAdamw);
  to.add("trainer.optimizer.lr_scale", number_or_auto(optimizer.lr_scale, kPositive),
         "steps are so many times as long, because a peer sees a smaller batch than the mean model does "
         "([why](algorithms.md#adam)); `auto`: the square root of the number of peers if models are mixed, "
         "1 if gradients are",
         kAdamw);

  to.add("trainer.schedule.kind", word(schedule.kind, {"constant", "step", "cosine"}),
         "the learning rate over time", kLoop);
  to.add("trainer.schedule.warmup_epochs", number(schedule.warmup_epochs, kNonNegative),
         "linear, from warmup_start times the peak", kLoop);
  to.add("trainer.schedule.warmup_start", number(schedule.warmup_start, kFraction),
         "where the warm-up begins, as a fraction of the peak", kLoop);
  to.add("trainer.schedule.milestones", list(schedule.milestones, "ascending epochs"),
         "where the rate is multiplied by `factor`", kStep, "required");
  to.add("trainer.schedule.factor", number(schedule.factor, kShare), "of each milestone", kStep);
  to.add("trainer.schedule.final_fraction", number(schedule.final_fraction, kFraction),
         "where it ends, as a fraction of the peak", {"trainer.schedule.kind", "cosine"});

  to.add("trainer.straggler.peer",
         of_slow_peer(count(trainer.straggler.peer, {.min = 0, .max = 0xffffffff}), trainer.straggler),
         "one peer whose steps take longer: a straggler, made to order", kLoop, "required in `straggler`");
  to.add("trainer.straggler.factor",
         of_slow_peer(number(trainer.straggler.factor, {.min = 1, .max = 1e6}), trainer.straggler),
         "how many times as long as they would", kLoop, "required in `straggler`");
}

void add_process(RunConfig& run, Options& to) {
  to.add("node.local_world_size", count(run.local_world_size, {.min = 1, .max = 64}),
         "how many processes of a host are one peer: inside they average, and between nodes each exchanges a "
         "slice ([nodes as peers](gpu.md#nodes-as-peers)). `topology.peers` then counts nodes",
         {"trainer.task", "quadratic, linear, logistic, mlp", true});
  TransportOptions& transport = run.transport;
  TimeoutOptions& timeouts = run.timeouts;
  MembershipOptions& membership = run.membership;
  constexpr Option::With kElastic{"membership.mode", "elastic"};
  to.add(
      "transport.backend", word(transport.backend, {"ucx", "libfabric", "loopback"}),
      "what carries the models ([transports](transports.md)); `loopback` joins threads of one process: for "
      "tests, and for machines without both");
  to.add("transport.interface", text(transport.interface, "interface, subnet or address"),
         "which network the data takes: `eth0`, `10.1.0.0/16`; also devices by the library's own names, "
         "`mlx5_0:1`",
         {}, "the fastest ([several networks](clusters.md#several-networks))");
  to.add("transport.ucx_tls", text(transport.ucx_tls), "UCX_TLS for this run, such as `tcp,self`",
         {"transport.backend", "ucx"}, "UCX's choice");
  to.add(
      "transport.provider", text(transport.provider),
      "which of its providers, such as `tcp`, `verbs;ofi_rxm`, `efa`, `cxi` (`gossamer doctor` lists them)",
      {"transport.backend", "libfabric"}, "libfabric's choice");
  to.add("transport.gpu_memory", word(transport.gpu_memory, {"auto", "direct", "staged"}),
         "payloads of models on a GPU: `direct`: the network card or the library reads them there; `staged`: "
         "they "
         "go through host memory; `auto`: direct if this machine can ([gpu](gpu.md))");
  to.add("transport.zero_copy", flag(transport.zero_copy),
         "on one machine large payloads stay in their sender's memory and are read there "
         "([lending](transports.md)); without it they are copied into mailboxes");
  to.add("transport.spin", duration(transport.spin, {.min = 0, .max = 60}),
         "how long a waiting peer polls, from the last arrival on, before it sleeps: `50us` where each peer "
         "has "
         "a core of its own and rounds are short; where peers share cores, polling keeps the awaited peer "
         "from "
         "its core ([waiting](transports.md)). Without effect with `overlap`");
  to.add("transport.checksum", flag(transport.checksum),
         "a checksum per payload; costs a full read at both ends, and RDMA fabrics have their own");

  to.add("control.interface", text(run.control_interface, "interface, subnet or address"),
         "which network the [control plane](control-plane.md) takes", {}, "that of the rendezvous");

  to.add("timeouts.join", duration(timeouts.join, kDeadline),
         "until every peer must have joined; a queue may start them one by one");
  to.add("timeouts.heartbeat_interval", duration(timeouts.heartbeat_interval, kDeadline), "between two heartbeats of a peer");
  to.add("timeouts.heartbeat", duration(timeouts.heartbeat, kDeadline),
         "a peer without heartbeat for so long counts as dead; at least three times the heartbeat");
  to.add(
      "timeouts.stall", duration(timeouts.stall, kDeadline),
      "if peers have waited for so long, the recorder says for which other; they go on waiting. If all wait "
      "for each other for 120 times as long, the run ends");
  to.add("timeouts.stop", duration(timeouts.stop, kDeadline),
         "until a peer that was asked to stop must have saved its checkpoint and ended; `gossamer run` then "
         "kills it. Slurm (`KillWait`) and Kubernetes have limits of their own, 30 s as well");

  to.add(
      "membership.mode", word(membership.mode),
      "`fixed`: a peer that dies ends the run (exit code 5). `elastic`: the others agree on a view without "
      "it and go on; started again, it returns "
      "([algorithms.md](algorithms.md#members-that-leave-and-come))");
  to.add("membership.restarts", count(membership.restarts, {.min = 0, .max = 1'000'000}),
         "how often `gossamer run` starts a peer again that died", kElastic);
  to.add("membership.restart_after", duration(membership.restart_after, {.min = 0, .max = 86'400}),
         "how long `gossamer run` waits before it does", kElastic);

  to.add("checkpoint.every", checkpoint_interval(run.checkpoint),
         "how often all peers save what `--resume` goes on with; also when the run is asked to stop, unless "
         "this is `never` ([checkpoints](checkpoints.md))");
  to.add("checkpoint.keep", count(run.checkpoint.keep, {.min = 1, .max = 1'000'000}),
         "how many of them stay, the newest");
  to.add(
      "report.interval_steps", count(run.report.interval_steps),
      "steps between two records of one peer; 0 makes it a hundredth of the run, and less at its beginning");
  to.add("report.evaluate_every_epochs", number(run.report.evaluate_every_epochs, kNonNegative),
         "test loss and accuracy of each peer's own model; 0 never");
  to.add("report.save_models", flag(run.report.save_models), "write the models at the end");
  to.add("report.watch", text(run.report.watch, "off, port, or address:port"),
         "where the recorder serves the page that shows the run while it trains ([watching](watching.md))",
         {}, "a free port of 127.0.0.1");
}

}  // namespace

std::vector<Option> options_of(RunConfig& run) {
  Options to;
  add_run(run, to);
  add_topology(to);
  add_exchange(run, to);
  add_trainer(run.trainer, to);
  add_process(run, to);
  return std::move(to.all);
}

const Option* ruled_out_by(const Option& option, const std::vector<Option>& all) {
  if (option.with.key.empty()) return nullptr;
  const auto owner =
      std::find_if(all.begin(), all.end(), [&](const Option& each) { return each.key == option.with.key; });
  if (const Option* above = ruled_out_by(*owner, all)) return above;
  const std::string value = owner->value.text();
  for (std::string_view rest = option.with.values; !rest.empty();) {
    const std::size_t end = std::min(rest.find(", "), rest.size());
    if (rest.substr(0, end) == value) return nullptr;
    rest.remove_prefix(std::min(end + 2, rest.size()));
  }
  return &*owner;
}

}  // namespace gossamer
