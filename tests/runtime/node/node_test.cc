// Tests multi-GPU peers with one process per emulated device and a strict fake NCCL.
#include <dlfcn.h>
#include <gtest/gtest.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <cmath>
#include <csignal>
#include <cstdlib>
#include <functional>
#include <string>
#include <vector>

#include "base/file_descriptor.h"
#include "base/reserved_port.h"
#include "kernels/buffer.h"
#include "kernels/cuda/cuda.h"
#include "kernels/vector.h"
#include "runtime/node/nccl.h"
#include "runtime/node/node_group.h"
#include "runtime/session/session.h"
#include "tests/base/timeout_scale.h"
#include "tests/cuda/fake_cuda.h"
#include "tests/runtime/session/sessions.h"

namespace gossamer {
namespace {

// The output of a child process: an error message or result data.
struct ProcessOutput {
  std::string text;
  int signal = 0;
};
using Body = std::function<std::string(std::size_t process)>;

// Runs `body` in child processes, which are killed after `seconds_max`.
std::vector<ProcessOutput> run_processes(std::size_t count, const Body& body, unsigned seconds_max = 60) {
  std::vector<pid_t> processes;
  std::vector<FileDescriptor> pipes;
  for (std::size_t process = 0; process < count; ++process) {
    int ends[2];
    EXPECT_EQ(::pipe(ends), 0);
    processes.push_back(::fork());
    if (processes.back() == 0) {
      ::prctl(PR_SET_PDEATHSIG, SIGKILL);
      ::alarm(static_cast<unsigned>(seconds_max * kTimeoutScale));
      const std::string text = body(process);
      ::_exit(::write(ends[1], text.data(), text.size()) == static_cast<ssize_t>(text.size()) ? 0 : 1);
    }
    ::close(ends[1]);
    pipes.emplace_back(ends[0]);
  }
  std::vector<ProcessOutput> all(count);
  for (std::size_t process = 0; process < count; ++process) {
    std::array<char, 4096> chunk;
    for (ssize_t size = 0; (size = ::read(pipes[process].number(), chunk.data(), chunk.size())) > 0;)
      all[process].text.append(chunk.data(), static_cast<std::size_t>(size));
    int status = 0;
    ::waitpid(processes[process], &status, 0);
    if (WIFSIGNALED(status)) all[process].signal = WTERMSIG(status);
  }
  return all;
}

std::string unique_name() {
  static int tests = 0;
  return "gossamer-test-" + std::to_string(::getpid()) + "-" + std::to_string(++tests);
}

// Loads NCCL in advance, as PyTorch does.
void load_fake_nccl() {
  void* const library = ::dlopen("libnccl.so.2", RTLD_NOW | RTLD_LOCAL);
  GOSSAMER_CHECK(library != nullptr, "the fake NCCL is not built: ninja tests/runtime/node/libnccl.so.2");
  GOSSAMER_CHECK(::dlsym(library, "fake_cuda_owns") != nullptr,
                 "this is the real NCCL; set LD_LIBRARY_PATH as tests/runtime/node/meson.build does");
}

// One process of a node, with a vector on its device.
struct Member {
  std::unique_ptr<NodeMembers> members;
  std::unique_ptr<NodeGroup> group;
  const std::unique_ptr<DeviceStream> owned_stream = make_cuda_stream(0).value();
  DeviceStream& stream = *owned_stream;
  void* handle = nullptr;  // the CUDA handle of `stream`

  static Result<std::unique_ptr<Member>> join(const std::string& name, std::size_t rank, std::size_t size) {
    load_fake_nccl();
    auto member = std::make_unique<Member>();
    member->stream.call([&](void* cuda_stream) {
      member->handle = cuda_stream;
      return Result<>();
    });
    GOSSAMER_TRY_ASSIGN(member->members, NodeMembers::join({.name = name, .rank = rank, .size = size}));
    GOSSAMER_TRY_ASSIGN(member->group, make_nccl_group(*member->members, 0));
    return member;
  }
  std::vector<float> read(std::span<const float> vector) {
    std::vector<float> values(vector.size());
    stream.download(vector.data(), values.data(), vector.size_bytes());
    (void)stream.finish();
    return values;
  }
  void write(std::span<const float> values, std::span<float> vector) {
    stream.upload(values.data(), vector.data(), values.size_bytes());
  }
  // Waits for the other processes before exiting.
  void leave() { (void)members->all_gather(""); }
};

// Runs `body` in each of the `size` processes of one node.
std::vector<ProcessOutput> on_a_node(
    const std::function<Result<std::string>(Member&, std::size_t rank)>& body, std::size_t size = 4) {
  const std::string name = unique_name();
  return run_processes(size, [&](std::size_t rank) -> std::string {
    auto member = Member::join(name, rank, size);
    if (!member) return member.error().message;
    const auto outputs = body(**member, rank);
    return outputs ? *outputs : outputs.error().message;
  });
}

class NodeOfLength : public ::testing::TestWithParam<std::size_t> {};
INSTANTIATE_TEST_SUITE_P(EqualAndUnequalSlices, NodeOfLength, ::testing::Values(40'960, 40'000));

TEST_P(NodeOfLength, AveragesGathersAndBroadcasts) {
  const std::size_t floats = GetParam();
  const auto outputs = on_a_node([=](Member& member, std::size_t rank) -> Result<std::string> {
    Buffer<float> vector(&member.stream, floats);
    std::vector<float> values(floats);
    const auto fill = [&] {
      for (std::size_t i = 0; i < floats; ++i) values[i] = static_cast<float>(rank * floats + i);
      member.write(values, vector.span());
    };
    const auto wrong = [&](const char* what, const auto& expected) {
      const auto found = member.read(vector.span());
      for (std::size_t i = 0; i < floats; ++i)
        if (found[i] != static_cast<float>(expected(i)))
          return std::string(what) + ": " + std::to_string(found[i]) + " at " + std::to_string(i) + "\n";
      return std::string();
    };
    std::string text;
    fill();
    GOSSAMER_TRY(member.group->average(vector.span(), member.handle));
    text += wrong("average",
                  [&](std::size_t i) { return 1.5 * static_cast<double>(floats) + static_cast<double>(i); });
    fill();
    GOSSAMER_TRY(member.group->gather(vector.span(), member.handle));
    text += wrong("gather", [&](std::size_t i) { return i / slice_size(floats, 4) * floats + i; });
    fill();
    GOSSAMER_TRY(member.group->share(vector.span(), member.handle));
    text += wrong("share", [](std::size_t i) { return i; });
    GOSSAMER_TRY(member.group->check());
    member.leave();
    return text;
  });
  for (std::size_t rank = 0; rank < outputs.size(); ++rank) {
    EXPECT_EQ(outputs[rank].text, "") << "process " << rank;
    EXPECT_EQ(outputs[rank].signal, 0) << "process " << rank;
  }
}

TEST(Node, KilledProcessUnblocksOthers) {
  const auto outputs = on_a_node([](Member& member, std::size_t rank) -> Result<std::string> {
    Buffer<float> vector(&member.stream, 1000);
    GOSSAMER_TRY(member.group->average(vector.span(), member.handle));
    GOSSAMER_TRY(member.stream.finish());
    if (rank == 2) ::raise(SIGKILL);
    GOSSAMER_TRY(member.group->average(vector.span(), member.handle));
    GOSSAMER_TRY(member.stream.finish());  // waits for process 2
    GOSSAMER_TRY(member.group->check());
    return "the failure was not detected";
  });

  EXPECT_EQ(outputs[2].signal, SIGKILL);
  for (const std::size_t rank : {0, 1, 3})
    EXPECT_TRUE(outputs[rank].text.starts_with("process 2 of this node (pid "))
        << rank << ": " << outputs[rank].text;
}

TEST(Node, MismatchedOperationsFailEverywhere) {
  const auto outputs = on_a_node([](Member& member, std::size_t rank) -> Result<std::string> {
    Buffer<float> vector(&member.stream, 1000);
    GOSSAMER_TRY(rank == 1 ? member.group->gather(vector.span(), member.handle)
                           : member.group->average(vector.span(), member.handle));
    GOSSAMER_TRY(member.stream.finish());
    const auto good = member.group->check();
    const auto again = member.group->average(vector.span(), member.handle);
    member.leave();
    if (again) return "the group is still usable";
    return good ? "no error" : good.error().message;
  });
  for (const ProcessOutput& each : outputs)
    EXPECT_NE(each.text.find("invalid usage"), std::string::npos) << each.text;
}

// The fake checks its pointers, as NCCL does with NCCL_CHECK_POINTERS=1.
TEST(Node, ReportsArgumentsThatNcclRejects) {
  const auto outputs = on_a_node([](Member& member, std::size_t) -> Result<std::string> {
    std::vector<float> vector(1000);
    const auto done = member.group->gather(vector, member.handle);
    member.leave();
    return done ? "no error" : done.error().message;
  });
  for (const ProcessOutput& each : outputs)
    EXPECT_NE(each.text.find("invalid argument"), std::string::npos) << each.text;
}

TEST(Node, RejectsMixedNcclVersions) {
  const std::string name = unique_name();
  const auto outputs = run_processes(3, [&](std::size_t rank) -> std::string {
    if (rank == 1) ::setenv("FAKE_NCCL_VERSION", "22105", 1);
    const auto member = Member::join(name, rank, 3);
    return member ? "joined" : member.error().message;
  });
  for (const ProcessOutput& each : outputs)
    EXPECT_EQ(
        each.text,
        "process 1 of this node has NCCL 2.21.5, and process 0 has 2.28.9; install the same version for all");
}

TEST(Node, ExplainsMissingOrOldNccl) {
  const auto absent = nccl::open("libno-nccl.so.2");
  ASSERT_FALSE(absent);
  EXPECT_EQ(absent.error().code, Errc::unsupported);
  EXPECT_NE(absent.error().message.find("libno-nccl.so.2"), std::string::npos) << absent.error().message;
  EXPECT_NE(absent.error().message.find("pip install"), std::string::npos) << absent.error().message;
  ::setenv("FAKE_NCCL_VERSION", "21005", 1);
  const auto old = nccl::open("libnccl.so.2");
  ::unsetenv("FAKE_NCCL_VERSION");
  ASSERT_FALSE(old);
  EXPECT_NE(old.error().message.find("NCCL 2.10.5 is too old"), std::string::npos) << old.error().message;
}

TEST(Node, ReportsMissingProcesses) {
  const std::string name = unique_name();
  const auto outputs = run_processes(2, [&](std::size_t rank) -> std::string {
    const auto members =
        NodeMembers::join({.name = name, .rank = rank, .size = 3, .timeout = std::chrono::milliseconds(300)});
    return members ? "met" : members.error().message;
  });
  EXPECT_EQ(outputs[0].text.find("1 of the 3 processes of this node did not join within 0.3 s"), 0)
      << outputs[0].text;
}

// Two nodes of two processes must mix with kron(W, P), where W mixes the nodes and P averages within a node.
TEST(Node, MatchesKroneckerMixing) {
  constexpr std::size_t kFloats = 2048, kSlice = kFloats / 2, kSteps = 8;
  constexpr float kRate = 0.25f, kWeight = 0.3f;
  const auto goal = [](std::size_t process, std::size_t i) {
    return std::sin(static_cast<float>(process + 1) * static_cast<float>(i + 1));
  };
  const std::string name = unique_name();
  const std::array<Result<ReservedPort>, 2> ports = {reserve_port(), reserve_port()};
  ASSERT_TRUE(ports[0] && ports[1]);
  const auto train = [&](std::size_t process) -> Result<std::string> {
    const std::size_t node = process / 2, rank = process % 2;
    GOSSAMER_TRY_ASSIGN(const auto member, Member::join(name + (node ? "-b" : "-a"), rank, 2));
    SessionOptions options;
    options.exchange.algorithm = "d-psgd";
    options.exchange.topology = {.peers = 2,
                                 .schedule = {{.edges = {{0, 1, static_cast<double>(kWeight)}}}},
                                 .weights = WeightRule::given};
    options.rank = static_cast<PeerId>(node);
    options.rendezvous = "127.0.0.1:" + std::to_string(ports[rank]->number);
    options.device = 0;
    GOSSAMER_TRY_ASSIGN(const auto session, ExchangeSession::join(options, Layout::flat(kSlice)));
    DeviceStream& stream = member->stream;
    Buffer<float> model(&stream, kFloats), gradient(&stream, kFloats), target(&stream, kFloats);
    std::vector<float> values(kFloats);
    for (std::size_t i = 0; i < kFloats; ++i) values[i] = goal(process, i);
    member->write(values, target.span());
    const std::span<float> slice = model.span().subspan(rank * kSlice, kSlice);
    testing_support::ModelAt state(Vector(slice.data(), slice.size(), MemoryKind::cuda, member->handle));
    GOSSAMER_TRY(session->start(state));
    for (std::size_t step = 0; step < kSteps; ++step) {
      add_difference(stream, 0, 1, model.span(), target.span(), gradient.span());
      GOSSAMER_TRY(member->group->average(gradient.span(), member->handle));
      axpy(stream, -kRate, gradient.span(), model.span());
      GOSSAMER_TRY(session->exchange(state.where, kRate));
      GOSSAMER_TRY(member->group->gather(model.span(), member->handle));
    }
    const auto found = member->read(model.span());
    GOSSAMER_TRY(member->group->check());
    GOSSAMER_TRY(session->finish(state.where, kRate));
    GOSSAMER_TRY(session->leave());
    member->leave();
    return std::string(reinterpret_cast<const char*>(found.data()), found.size() * sizeof(float));
  };
  const auto outputs = run_processes(4, [&](std::size_t process) {
    const auto result = train(process);
    return result ? *result : result.error().message;
  });

  std::vector<std::vector<float>> models(4, std::vector<float>(kFloats)), next = models;
  for (std::size_t step = 0; step < kSteps; ++step) {
    for (std::size_t p = 0; p < 4; ++p)
      for (std::size_t i = 0; i < kFloats; ++i) models[p][i] -= kRate * (models[p][i] - goal(p, i));
    for (std::size_t p = 0; p < 4; ++p)
      for (std::size_t i = 0; i < kFloats; ++i) {
        next[p][i] = 0;
        for (std::size_t q = 0; q < 4; ++q)
          next[p][i] += (p / 2 == q / 2 ? 1 - kWeight : kWeight) / 2 * models[q][i];
      }
    std::swap(models, next);
  }
  EXPECT_NE(models[0], models[2]) << "the nodes have equal models, so this test cannot fail";
  for (std::size_t p = 0; p < 4; ++p) {
    ASSERT_EQ(outputs[p].text.size(), kFloats * sizeof(float)) << "process " << p << ": " << outputs[p].text;
    const auto* const found = reinterpret_cast<const float*>(outputs[p].text.data());
    for (std::size_t i = 0; i < kFloats; ++i)
      ASSERT_NEAR(found[i], models[p][i], 1e-5) << "process " << p << " at " << i;
  }
}

}  // namespace
}  // namespace gossamer
