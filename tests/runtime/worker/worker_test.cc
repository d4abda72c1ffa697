// Tests the Worker as a training script uses it, with one thread per peer.
#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <climits>
#include <cmath>
#include <cstring>
#include <filesystem>
#include <set>
#include <thread>

#include "base/reserved_port.h"
#include "runtime/checkpoint/checkpointer.h"
#include "runtime/monitoring/metrics/jsonl.h"
#include "runtime/worker/worker.h"
#include "tests/base/temp_dir.h"
#include "transports/loopback.h"

namespace gossamer::worker_test {
namespace {

using testing::Each;
using testing::HasSubstr;

// SGD with momentum towards a target that depends on the rank, plus two half-precision buffers.
struct Script final : TrainingState {
  Vector model() override { return std::span(weights); }

  Result<StateDict> save(bool with_parameters) override {
    StateDict state{{{"momentum", "F32", {momentum.size()}, std::as_bytes(std::span(momentum))},
                     {"bf16", "BF16", {}, std::as_bytes(std::span(&bf16, 1)), MemoryKind::host, true},
                     {"fp16", "F16", {}, std::as_bytes(std::span(&fp16, 1)), MemoryKind::host, true}},
                    std::as_bytes(std::span(note))};
    if (with_parameters)
      state.tensors.push_back(
          {"weights", "F32", {weights.size()}, std::as_bytes(std::span(weights)), MemoryKind::host, true});
    return state;
  }

  Result<> load(const StateDict& state, StateSource) override {
    const std::map<std::string, void*> targets = {
        {"weights", weights.data()}, {"momentum", momentum.data()}, {"bf16", &bf16}, {"fp16", &fp16}};
    for (const StateTensor& tensor : state.tensors)
      std::memcpy(targets.at(tensor.name), tensor.bytes.data(), tensor.bytes.size());
    note = string_of(state.metadata);
    return {};
  }

  Result<> train(Worker& worker, int steps, float lr = 0.1f) {
    for (std::vector<float> gradient(momentum.size()); steps > 0; --steps) {
      GOSSAMER_TRY_ASSIGN(const bool proceed, worker.between_steps());
      if (!proceed) return {};
      for (std::size_t i = 0; i < gradient.size(); ++i)
        gradient[i] = weights[i] - static_cast<float>(rank + i);
      GOSSAMER_TRY(worker.session().gradient(std::span(gradient), lr));
      for (std::size_t i = 0; i < gradient.size(); ++i)
        weights[i] -= lr * (momentum[i] = momentum[i] / 2 + gradient[i]);
      GOSSAMER_TRY(worker.step(lr, 1));
    }
    return {};
  }

  PeerId rank = 0;
  std::vector<float> weights, momentum = std::vector<float>(8);
  std::uint16_t bf16 = 0, fp16 = 0;
  std::string note;
  bool finished = false;
};

class WorkerTest : public testing::Test {
 protected:
  using Body = std::function<Result<>(Worker&, Script&)>;
  static constexpr const char* kRestart = "restart";  // a body that fails with this message is started again

  // Returns each peer's error message, which is empty on success.
  std::vector<std::string> run(const std::string& yaml, std::size_t peers, const Body& body) {
    auto config = parse_run_config(yaml, "test", {.peers = peers, .external_loop = true});
    if (!config) return {config.error().message};
    config->transport.backend = "loopback";
    const ReservedPort port = reserve_port().value();
    const auto hub = std::make_shared<LoopbackHub>();
    const auto run_peer = [&](PeerId rank) {
      const SteadyClock clock;
      Log log = Log::silent();
      Script script;
      script.rank = rank;
      script.weights.resize(size_);
      const auto created = Worker::create(
          *config,
          {.session = {.rank = rank, .rendezvous = fmt::format("127.0.0.1:{}", port.number), .hub = hub},
           .layout = Layout::flat(size_),
           .reporter = {.out = output_dir_}},
          clock, log);
      Worker& worker = *created.value();
      Result<> status = worker.join();
      if (status) status = worker.start(script);
      if (status) status = body(worker, script);
      if (status && !worker.checkpoints().stopping() && !script.finished)
        status = worker.finish({.combines = false}).transform([](FinalModel) {});
      if (status) status = worker.leave();
      if (!status) worker.abort(status.error());
      return status ? "" : status.error().message;
    };
    std::vector<std::string> errors(peers, kRestart);
    std::vector<std::thread> threads;
    for (PeerId rank = 0; rank < peers; ++rank)
      threads.emplace_back([&, rank] {
        while (errors[rank] == kRestart) errors[rank] = run_peer(rank);
      });
    for (std::thread& thread : threads) thread.join();
    return errors;
  }

  void must_run(const std::string& yaml, std::size_t peers, const Body& body) {
    EXPECT_THAT(run(yaml, peers, body), Each("")) << yaml;
  }

  std::string root(const Script& script) const {
    return dir_ / (local_disks_ ? std::to_string(script.rank) : "shared");
  }

  // Saves three peers at step 7 into `saved_`, and their weights 9 steps later into `continued_`.
  // Removes any earlier run.
  void save(const std::string& yaml) {
    for (const char* disk : {"shared", "0", "1", "2"}) std::filesystem::remove_all(dir_ / disk);
    must_run(yaml, 3, [&](Worker& worker, Script& script) -> Result<> {
      GOSSAMER_TRY(script.train(worker, 7));
      script.bf16 = std::array<std::uint16_t, 3>{0x3f80, 0x4000, 0x40c0}[script.rank];  // 1, 2, 6
      script.fp16 = std::array<std::uint16_t, 3>{0x3c00, 0x4000, 0x4600}[script.rank];
      script.note = "epoch 3";
      GOSSAMER_TRY(worker.save_checkpoint(root(script), 2));
      saved_[script.rank] = script;
      GOSSAMER_TRY(script.train(worker, 9));
      continued_[script.rank] = script.weights;
      return {};
    });
  }

  // With a learning rate of 0, stale algorithm state would move the model away from the average.
  void expect_averaged(const std::string& yaml, std::size_t peers, const std::vector<PeerId>& sources) {
    std::vector<float> mean(size_);
    for (const PeerId source : sources)
      for (std::size_t i = 0; i < size_; ++i)
        mean[i] += saved_[source].weights[i] / static_cast<float>(sources.size());
    must_run(yaml, peers, [&](Worker& worker, Script& script) -> Result<> {
      GOSSAMER_TRY_ASSIGN(const StateSource source, worker.checkpoints().resume(root(script)));
      EXPECT_EQ(source, StateSource::averaged);
      EXPECT_EQ(worker.steps(), 7u);
      EXPECT_EQ(script.note, "epoch 3");
      EXPECT_TRUE(std::ranges::any_of(sources,
                                      [&](PeerId peer) { return saved_[peer].momentum == script.momentum; }));
      if (sources.size() == 3) {
        EXPECT_EQ(script.bf16, 0x4040);  // 3, the mean of 1, 2 and 6
        EXPECT_EQ(script.fp16, 0x4200);
      }
      GOSSAMER_TRY(script.train(worker, 20, 0));
      EXPECT_THAT(script.weights, testing::Pointwise(testing::FloatNear(1e-4f), mean)) << yaml;
      return {};
    });
  }

  const test::TempDir dir_;
  std::size_t size_ = 8;
  bool local_disks_ = false;
  std::string output_dir_;
  std::array<Script, 3> saved_;
  std::array<std::vector<float>, 3> continued_;
};

const std::string kChoco = "algorithm: choco-sgd\n";
const std::string kDiloco =
    "algorithm: d-psgd\nsynchronization: {local_steps: 3, average_every: 1}\n"
    "outer: {lr: 0.7, momentum: 0.9, nesterov: true}\n";
const std::string kElastic = "algorithm: d-psgd\nmembership: {mode: elastic}\n";

TEST_F(WorkerTest, ResumesBitwise) {
  for (const std::string& yaml : {kChoco, kDiloco, kChoco + "overlap: delayed"}) {
    save(yaml);
    must_run(yaml, 3, [&](Worker& worker, Script& script) -> Result<> {
      GOSSAMER_TRY_ASSIGN(const StateSource source, worker.checkpoints().resume(root(script)));
      EXPECT_EQ(source, StateSource::exact);
      GOSSAMER_TRY(script.train(worker, 9));
      EXPECT_EQ(script.weights, continued_[script.rank]);
      return {};
    });
  }
}

TEST_F(WorkerTest, SavingOverAnotherRunIsRefusedEveryTime) {
  save(kChoco);
  must_run(kChoco, 3, [&](Worker& worker, Script& script) -> Result<> {
    for (int attempt = 0; attempt < 2; ++attempt) {
      GOSSAMER_TRY(script.train(worker, 1));
      EXPECT_FALSE(worker.save_checkpoint(root(script), 1));
    }
    return {};
  });
  EXPECT_EQ(list_checkpoints(dir_ / "shared").manifests.at(0).step, 7u);
}

TEST_F(WorkerTest, ChangedConfigResumesFromAverage) {
  save(kChoco);
  expect_averaged(kChoco + "topology: {family: path}", 3, {0, 1, 2});
  expect_averaged(kChoco + "compression: {codec: sign}", 3, {0, 1, 2});
  expect_averaged(kChoco, 5, {0, 1, 2});
  save(kDiloco);
  expect_averaged(kDiloco, 2, {0, 1, 2});
}

TEST_F(WorkerTest, ResumesFromAnySurvivingDisk) {
  local_disks_ = true;
  save(kChoco);
  std::filesystem::remove_all(dir_ / "0");
  expect_averaged(kChoco, 3, {1, 2});
  std::filesystem::remove_all(dir_ / "1");
  expect_averaged(kChoco, 3, {2});
}

TEST_F(WorkerTest, UnusableCheckpointIsAnError) {
  const Body resume = [&](Worker& worker, Script& script) -> Result<> {
    GOSSAMER_TRY_ASSIGN(const StateSource source, worker.checkpoints().resume(root(script)));
    EXPECT_EQ(source, StateSource::none);
    return {};
  };
  must_run(kChoco, 3, resume);
  save(kChoco);
  for (int peer = 0; peer < 3; ++peer)
    test::put(dir_ / fmt::format("shared/7/peer-{}.safetensors", peer), "garbage");
  EXPECT_THAT(run(kChoco, 3, resume), Each(HasSubstr("none is usable")));
  test::put(dir_ / "shared/7/manifest.json", "{");
  EXPECT_THAT(run(kChoco, 3, resume), Each(HasSubstr("manifest.json is damaged")));
}

TEST_F(WorkerTest, MissingManifestIsAnErrorUnlessTheSaveWasInterrupted) {
  const Body resume = [&](Worker& worker, Script& script) {
    return worker.checkpoints().resume(root(script)).transform([](StateSource) {});
  };
  StateFileWriter(dir_ / "shared", 3, 0, 0).append({});
  must_run(kChoco, 3, resume);
  save(kChoco);
  std::filesystem::remove(dir_ / "shared/7/manifest.json");
  EXPECT_THAT(run(kChoco, 3, resume), Each(HasSubstr("7/ is missing")));
}

TEST_F(WorkerTest, IdentitySurvivesRestartsAndRejectsForeignDisk) {
  local_disks_ = true;
  const auto run_on = [&](const std::string& disk) {
    return list_checkpoints(dir_ / disk).manifests.at(0).run;
  };
  const Body resume = [&](Worker& worker, Script& script) -> Result<> {
    GOSSAMER_TRY(worker.checkpoints().claim(root(script)));
    GOSSAMER_TRY(worker.checkpoints().resume(root(script)));
    GOSSAMER_TRY(script.train(worker, 1));
    return worker.save_checkpoint(root(script), 2);
  };
  for (const std::string& yaml : {kChoco, kElastic}) {
    for (const char* disk : {"0", "1", "2", "other"}) std::filesystem::remove_all(dir_ / disk);
    save(yaml);
    std::filesystem::rename(dir_ / "2", dir_ / "other");
    save(yaml);  // a new run
    const std::string identity = run_on("2");
    EXPECT_NE(identity, run_on("other"));
    must_run(yaml, 3, resume);
    for (const char* disk : {"0", "1", "2"}) EXPECT_EQ(run_on(disk), identity);

    for (const char* disk : {"0", "1", "2"}) std::filesystem::remove_all(dir_ / disk);
    must_run(yaml, 3, resume);
    std::filesystem::remove_all(dir_ / "2");
    std::filesystem::rename(dir_ / "other", dir_ / "2");
    const std::vector<std::string> errors = run(yaml, 3, resume);
    EXPECT_THAT(errors, testing::Contains(HasSubstr("has files of different runs")));
    EXPECT_THAT(errors, Each(testing::Not("")));
  }
}

TEST_F(WorkerTest, RunIsRecognizedBeforeItsFirstCheckpoint) {
  save(kChoco);
  local_disks_ = true;
  const Body crash = [&](Worker& worker, Script& script) -> Result<> {
    GOSSAMER_TRY(worker.checkpoints().claim(root(script)));
    GOSSAMER_TRY(worker.checkpoints().resume(root(script)));
    GOSSAMER_TRY(script.train(worker, 3));
    return fail(Errc::internal, "crash");
  };
  EXPECT_THAT(run(kChoco, 3, crash), Each(HasSubstr("crash")));
  // A peer that learns of another one's crash before its own has saved.
  for (const char* disk : {"0", "1"}) prune_checkpoints(dir_ / disk, 0, UINT64_MAX);
  std::filesystem::remove_all(dir_ / "2");
  std::filesystem::rename(dir_ / "shared", dir_ / "2");
  EXPECT_THAT(run(kChoco, 3, crash), Each(HasSubstr("has only the file run-id")));
}

TEST_F(WorkerTest, StartingFromAnotherRunCreatesNewIdentity) {
  const Body fork = [&](Worker& worker, Script& script) -> Result<> {
    GOSSAMER_TRY(worker.checkpoints().start_from(root(script)));
    EXPECT_EQ(worker.steps(), 0u);
    for (std::size_t i = 0; i < size_; ++i)
      EXPECT_NEAR(script.weights[i], (saved_[0].weights[i] + saved_[1].weights[i] + saved_[2].weights[i]) / 3,
                  1e-6);
    return worker.save_checkpoint(dir_ / "fork", 1);
  };
  EXPECT_THAT(run(kChoco, 3, fork), Each(HasSubstr("has no checkpoint to start from")));
  save(kChoco);
  must_run(kChoco, 3, fork);
  EXPECT_NE(list_checkpoints(dir_ / "fork").manifests.at(0).run,
            list_checkpoints(dir_ / "shared").manifests.at(0).run);
}

TEST_F(WorkerTest, OnlyAForcedRestartContinuesWithoutPeerWhoseDiskFails) {
  local_disks_ = true;
  const auto train = [&](bool crashes) -> Body {
    return [&, crashes](Worker& worker, Script& script) -> Result<> {
      GOSSAMER_TRY(worker.checkpoints().claim(root(script)));
      GOSSAMER_TRY(worker.checkpoints().resume(root(script)));
      EXPECT_EQ(worker.steps(), crashes ? 0u : 3u);
      GOSSAMER_TRY(script.train(worker, 3));
      return worker.save_checkpoint(root(script), 1);
    };
  };
  must_run(kElastic, 3, train(true));
  for (PeerId peer = 0; peer < 3; ++peer)  // as if all had been killed
    ASSERT_TRUE(write_member_list(dir_ / std::to_string(peer), peer, {UINT64_MAX / 2, 0, {0, 1, 2}}));
  std::filesystem::create_directory(dir_ / "0/.lock");
  const auto refuses = HasSubstr("set membership.force_restart");
  EXPECT_THAT(run(kElastic, 3, train(false)),
              testing::ElementsAre(HasSubstr("checkpoint directory"), refuses, refuses));
  EXPECT_THAT(run("algorithm: d-psgd\nmembership: {mode: elastic, force_restart: true}\n", 3, train(false)),
              testing::ElementsAre(HasSubstr("checkpoint directory"), "", ""));
}

TEST_F(WorkerTest, EmergencyCheckpointsArePruned) {
  for (int failure = 0; failure < 4; ++failure)
    run(kElastic, 1, [&](Worker& worker, Script& script) -> Result<> {
      GOSSAMER_TRY(worker.checkpoints().claim(root(script)));
      GOSSAMER_TRY(worker.checkpoints().resume(root(script)));
      GOSSAMER_TRY(script.train(worker, 20));
      return fail(Errc::evicted, "evicted");
    });
  EXPECT_THAT(list_checkpoints(dir_ / "shared").manifests,
              testing::ElementsAre(testing::Field(&Manifest::step, 80), testing::Field(&Manifest::step, 60)));
}

TEST_F(WorkerTest, UnevenRunKeepsSavingAfterFirstPeerFinishes) {
  for (const PeerId shortest : {0, 2}) {
    std::filesystem::remove_all(dir_ / "shared");
    must_run(kChoco + "checkpoint: {every: 4 steps}", 3, [&](Worker& worker, Script& script) -> Result<> {
      GOSSAMER_TRY(worker.checkpoints().claim(root(script)));
      return script.train(worker, script.rank == shortest ? 6 : 14);
    });
    std::vector<std::uint64_t> steps;
    for (const Manifest& saved : list_checkpoints(dir_ / "shared").manifests) {
      EXPECT_EQ(saved.find(shortest, 0), nullptr);
      steps.push_back(saved.step);
    }
    EXPECT_THAT(steps, testing::ElementsAre(12, 12, 8, 8));
  }
}

TEST_F(WorkerTest, SkippedCheckpointIsReportedAsMismatch) {
  const auto errors = run(kChoco + "checkpoint: {every: 4 steps}\ntimeouts: {stall: 100 ms}", 2,
                          [&](Worker& worker, Script& script) -> Result<> {
                            GOSSAMER_TRY(worker.checkpoints().claim(root(script)));
                            GOSSAMER_TRY(script.train(worker, 4 + static_cast<int>(script.rank)));
                            return worker.session().group().barrier();
                          });
  EXPECT_THAT(errors, Each(HasSubstr("same collective calls")));
}

TEST_F(WorkerTest, ErrorOfAnotherPeerIsEscaped) {
  const auto errors = run(kChoco, 2, [](Worker& worker, Script& script) -> Result<> {
    if (script.rank == 1) return fail(Errc::internal, "bad sample \x1b[2J");
    return script.train(worker, INT_MAX);
  });
  EXPECT_THAT(errors[0], HasSubstr("bad sample \\x1b[2J"));
}

TEST_F(WorkerTest, FailedWriteIsReportedAndTrainingContinues) {
  local_disks_ = true;
  test::put(dir_ / "1", "a file where the directory should be");
  must_run(kChoco, 3, [&](Worker& worker, Script& script) -> Result<> {
    GOSSAMER_TRY(worker.save_checkpoint(root(script), 1));
    GOSSAMER_TRY_ASSIGN(const CheckpointStatus status, worker.checkpoints().wait());
    EXPECT_THAT(status.error, HasSubstr("peer 1: cannot create directory"));
    EXPECT_TRUE(list_checkpoints(root(script)).empty());
    return script.train(worker, 2);
  });
}

TEST_F(WorkerTest, StopRequestSavesAllPeersAtOneStep) {
  must_run(kChoco, 3, [&](Worker& worker, Script& script) -> Result<> {
    GOSSAMER_TRY(worker.checkpoints().claim(root(script)));
    GOSSAMER_TRY(script.train(worker, 5));
    if (script.rank == 2) worker.request_stop();
    GOSSAMER_TRY(script.train(worker, INT_MAX));
    EXPECT_EQ(list_checkpoints(root(script)).manifests.at(0).step, worker.steps());
    return {};
  });
}

TEST_F(WorkerTest, SavesOncePerIntervalWithEitherMembership) {
  for (const std::string& yaml : {kChoco, kElastic}) {
    std::filesystem::remove_all(dir_ / "shared");
    must_run(yaml + "checkpoint: {every: 4 steps, keep: 9}", 2,
             [&](Worker& worker, Script& script) -> Result<> {
               GOSSAMER_TRY(worker.checkpoints().claim(root(script)));
               GOSSAMER_TRY(script.train(worker, 4));
               if (script.rank == 1)
                 GOSSAMER_TRY(worker.between_steps());  // a repeated call must not save again
               return script.train(worker, 7);
             });
    std::set<std::uint64_t> steps;
    for (const Manifest& saved : list_checkpoints(dir_ / "shared").manifests) steps.insert(saved.step);
    EXPECT_THAT(steps, testing::ElementsAre(4, 8)) << yaml;
  }
}

TEST_F(WorkerTest, PlainLoopRejectsSettingsThatNeedTheBoundary) {
  const Body step = [](Worker& worker, Script&) { return worker.step(0, 1); };
  must_run(kChoco, 1, step);
  must_run(kChoco + "checkpoint: {every: never}", 1, step);
  EXPECT_THAT(run(kChoco + "checkpoint: {every: 5 steps}", 1, step),
              Each(HasSubstr("checkpoint.every takes")));
  EXPECT_THAT(run(kElastic, 1, step), Each(HasSubstr("call between_steps()")));
}

TEST_F(WorkerTest, StateOfRejoinIsLoadedBetweenSteps) {
  std::atomic<bool> recovered = false;
  must_run(kElastic, 3, [&](Worker& worker, Script& script) -> Result<> {
    script.note = script.rank == 2 ? "own" : "member";
    GOSSAMER_TRY(script.train(worker, 5));
    if (script.rank == 2) {
      GOSSAMER_TRY(worker.between_steps());
      script.weights[0] = NAN;
      GOSSAMER_TRY(worker.step(0.1, 1));
      EXPECT_TRUE(std::isfinite(script.weights[0]));
      EXPECT_EQ(script.note, "own");
      GOSSAMER_TRY(worker.between_steps());
      EXPECT_EQ(script.note, "member");
      recovered = true;
    }
    while (!recovered) GOSSAMER_TRY(script.train(worker, 1));
    return {};
  });
}

TEST_F(WorkerTest, FinalModelIsTheMeanOrTheMostAdvancedReplica) {
  size_ = 300'000;  // two chunks
  for (const bool replicas : {false, true})
    must_run(replicas ? "algorithm: all-reduce" : "algorithm: d-psgd", 3,
             [&](Worker& worker, Script& script) -> Result<> {
               script.momentum.resize(size_);
               if (replicas) GOSSAMER_TRY(script.train(worker, script.rank == 1 ? 2 : 1, 0));
               const float own = std::array{1.f, 2.f, 6.f}[script.rank], expected = replicas ? 2 : 3;
               const auto overwrite = [&] {
                 std::ranges::fill(script.weights, own);
                 return Result<>();
               };
               GOSSAMER_TRY_ASSIGN(const FinalModel result, worker.finish({.after_rounds = overwrite}));
               EXPECT_THAT(script.weights, Each(expected));
               EXPECT_EQ(result.source, replicas ? std::optional<PeerId>(1) : std::nullopt);
               EXPECT_NEAR(result.distance, std::abs(own - expected) * std::sqrt(300'000.), 1e-6);
               script.finished = true;
               return {};
             });
}

TEST_F(WorkerTest, ElasticRunSavesAndResumes) {
  save(kElastic);
  expect_averaged(kElastic, 4, {0, 1, 2});
}

TEST_F(WorkerTest, RejoiningPeerReceivesStateAndStepOfResumedRun) {
  save(kElastic);
  const std::string note(5 << 20, 'n');  // spans two messages
  std::atomic<bool> rejoined = false;
  must_run(kElastic, 3, [&](Worker& worker, Script& script) -> Result<> {
    GOSSAMER_TRY_ASSIGN(const StateSource source, worker.checkpoints().resume(root(script)));
    if (source == StateSource::peer) {
      EXPECT_TRUE(script.note == note);
      EXPECT_EQ(worker.steps(), 7 + worker.session().stats().next_round);
      rejoined = true;
    }
    script.note = note;
    while (!rejoined) {
      GOSSAMER_TRY(script.train(worker, 1));
      if (script.rank == 2) return fail(Errc::internal, kRestart);
    }
    return {};
  });
}

TEST_F(WorkerTest, DetectsDivergedReplicas) {
  must_run("algorithm: all-reduce", 3, [](Worker& worker, Script& script) {
    return script.train(worker, 5 + static_cast<int>(script.rank));
  });
  const auto errors = run("algorithm: all-reduce", 3, [](Worker& worker, Script& script) -> Result<> {
    GOSSAMER_TRY(script.train(worker, 3));
    GOSSAMER_TRY(script.train(worker, 1, script.rank == 2 ? 0 : 0.1f));  // one peer skips an update
    return script.train(worker, 100'000);
  });
  EXPECT_THAT(errors, Each(HasSubstr("peers 0 and 2 have diverged by step 4")));
}

TEST_F(WorkerTest, LogsNamedScalars) {
  output_dir_ = dir_.path();
  must_run(kChoco + "report: {interval_steps: 1}", 2, [](Worker& worker, Script& script) {
    for (const double value : {1., 2.}) worker.log("grad \"norm\"", value);
    return script.train(worker, 4);  // only write_results() waits for the last record
  });
  const auto records = read_records(dir_ / record_file_name(1)).value();
  EXPECT_THAT(records.at(0).scalars, testing::ElementsAre(testing::Pair("grad \"norm\"", 1.5)));
  EXPECT_TRUE(records.at(1).scalars.empty());
}

using LargeState = WorkerTest;

TEST_F(LargeState, ResumesMoreThan4GibOfAlgorithmState) {
  size_ = 360'000'000;  // CHOCO-SGD keeps 12 bytes per element
  const std::string yaml = kChoco + "topology: {family: complete}";
  must_run(yaml, 1, [&](Worker& worker, Script& script) {
    script.weights.back() = 5;
    return worker.save_checkpoint(root(script), 1);
  });
  EXPECT_GT(std::filesystem::file_size(dir_ / "shared/0/peer-0.safetensors"),
            size_ * sizeof(float) + (std::uint64_t{1} << 32));
  must_run(yaml, 1, [&](Worker& worker, Script& script) -> Result<> {
    GOSSAMER_TRY_ASSIGN(const StateSource source, worker.checkpoints().resume(root(script)));
    EXPECT_EQ(source, StateSource::exact);
    EXPECT_EQ(script.weights.back(), 5);
    return {};
  });
}

}  // namespace

}  // namespace gossamer::worker_test
