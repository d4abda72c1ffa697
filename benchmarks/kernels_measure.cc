#include "benchmarks/kernels_measure.h"

#include <fmt/format.h>

#include <algorithm>
#include <atomic>
#include <cmath>
#include <cstring>
#include <ctime>
#include <limits>
#include <memory>
#include <optional>

#include "base/memory.h"
#include "benchmarks/codec_cases.h"
#include "benchmarks/common.h"
#include "benchmarks/memory_limits.h"
#include "benchmarks/torch_reference.h"
#include "kernels/parallel.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

struct Time {
  double clock = 0;  // wall-clock seconds
  double cpu = 0;    // CPU seconds per thread
};

double now(clockid_t clock) {
  timespec at{};
  ::clock_gettime(clock, &at);
  return static_cast<double>(at.tv_sec) + 1e-9 * static_cast<double>(at.tv_nsec);
}

Result<Time> time_of(std::size_t threads, std::size_t times, const std::function<Result<>()>& work) {
  const double cpu = now(CLOCK_PROCESS_CPUTIME_ID), clock = now(CLOCK_MONOTONIC);
  for (std::size_t t = 0; t < times; ++t) GOSSAMER_TRY(work());
  return Time{(now(CLOCK_MONOTONIC) - clock) / static_cast<double>(times),
              (now(CLOCK_PROCESS_CPUTIME_ID) - cpu) / static_cast<double>(times * threads)};
}

// True if the measurement was not significantly preempted.
bool undisturbed(const Time& time) { return time.cpu >= 0.93 * time.clock; }

Result<> check(bool done) {
  return done ? Result<>() : fail(Errc::internal, "a benchmarked kernel returned a wrong result");
}

class HostBench {
 public:
  HostBench(const KernelBench& bench, std::size_t elements)
      : bench_(bench), n_(elements), payload_(KernelVectors::payload_capacity(elements)) {
    for (AlignedBuffer<float>& vector : memory_) vector = AlignedBuffer<float>(n_);
    for (std::size_t i = 0; i < 3; ++i) fill_normal(memory_[i].span(), i + 1);
    v_ = {memory_[0].span(), memory_[1].span(), memory_[2].span(),
          memory_[3].span(), memory_[4].span(), payload_.span()};
  }

  Result<> run(std::size_t threads, const std::function<void(const KernelRow&)>& row, TorchStatus* torch);

 private:
  bool selected(const std::string& name) const {
    return bench_.only.empty() || name.find(bench_.only) != std::string::npos;
  }
  // Calls pass(begin, count) for chunks of the vectors, on the stream's threads.
  template <class Pass>
  void for_each_chunk(Stream& stream, const Pass& pass) const {
    parallel_for(stream, n_, 16384,
                 [&](std::uint64_t begin, std::uint64_t end) { pass(begin, end - begin); });
  }
  void add_vectors(Stream& stream);
  Result<> select_by_sorting() const;
  Result<std::vector<bench::TorchTime>> measure_torch(Stream& stream, std::size_t threads,
                                                      TorchStatus* torch);
  Result<KernelRow> measure(const KernelCase& entry, Stream& stream, std::size_t threads);

  std::size_t kept() const { return std::max<std::size_t>(1, n_ / 100); }  // k of top-k

  const KernelBench& bench_;
  std::size_t n_;
  AlignedBuffer<float> memory_[5];
  AlignedBuffer<std::byte> payload_;
  KernelVectors v_;
  std::vector<KernelCase> cases_;
};

void HostBench::add_vectors(Stream& stream) {
  const auto add = [this](const std::string& name, double bytes,
                          std::function<Result<>()> run) -> KernelCase& {
    return cases_.emplace_back(KernelCase{.name = name, .bytes = bytes, .run = std::move(run)});
  };
  KernelCase& snapshot = add("snapshot copy", 8, [&]() -> Result<> {
    copy(stream, v_.x, v_.out);
    return {};
  });
  snapshot.baseline = "std::memcpy";
  snapshot.run_baseline = [&]() -> Result<> {
    std::memcpy(v_.out.data(), v_.x.data(), 4 * n_);
    return {};
  };
  // Upper bound for mixing: the same four memory streams without arithmetic.
  add("mixing roofline: 3 reads, 1 write", 16, [&]() -> Result<> {
    for_each_chunk(stream, [&](std::uint64_t at, std::uint64_t count) {
      bench::merge_memory(v_.x.data() + at, v_.y.data() + at, v_.z.data() + at, v_.out.data() + at, count);
    });
    return {};
  });
  KernelCase& mixing = add("mix of 3", 16, [&]() -> Result<> {
    const WeightedVector terms[] = {{0.5f, v_.x}, {0.25f, v_.y}, {0.25f, v_.z}};
    weighted_sum(stream, terms, v_.out);
    return {};
  });
  mixing.baseline = "scale and 2 axpy";
  mixing.baseline_threaded = true;
  mixing.run_baseline = [&]() -> Result<> {
    for_each_chunk(stream, [&](std::uint64_t at, std::uint64_t count) {
      for (std::uint64_t i = at; i < at + count; ++i) v_.out[i] = 0.5f * v_.x[i];
      axpy(0.25f, v_.y.subspan(at, count), v_.out.subspan(at, count));
      axpy(0.25f, v_.z.subspan(at, count), v_.out.subspan(at, count));
    });
    return {};
  };
  add("mix of 3 with update norm", 16, [&] {
    const WeightedVector others[] = {{0.25f, v_.y}, {0.25f, v_.z}};
    return check(mix(stream, others, v_.x, v_.out).has_value());
  });
  add("copy and norm", 8, [&] { return check(copy_and_norm(stream, v_.x, v_.out) > 0); });
  add("mix of 2 payloads minus local", 16, [&]() -> Result<> {
    GOSSAMER_TRY_ASSIGN(const auto none, make_compressor({.codec = CodecId::none}, bench_.kernels));
    const WeightedPayload payloads[] = {{std::as_bytes(v_.y), 0.25f}, {std::as_bytes(v_.z), 0.25f}};
    return none->decode(stream, payloads, Layout::flat(n_),
                        {.target = DecodeTo::difference, .out = v_.out, .local = v_.x});
  });
  add("distance", 8, [&] { return check(squared_distance(stream, v_.x, v_.y) > 0); }).read_bound = true;
}

// Top-k baseline using the standard library.
Result<> HostBench::select_by_sorting() const {
  for (std::size_t i = 0; i < n_; ++i) v_.scratch[i] = std::abs(v_.x[i]);
  const auto last = v_.scratch.begin() + static_cast<std::ptrdiff_t>(kept() - 1);
  std::nth_element(v_.scratch.begin(), last, v_.scratch.end(), std::greater<>());
  std::size_t found = 0;
  for (std::size_t i = 0; i < n_ && found < kept(); ++i)
    if (std::abs(v_.x[i]) >= *last) {
      v_.out[2 * found % n_] = static_cast<float>(i);
      v_.out[(2 * found + 1) % n_] = v_.x[i];
      ++found;
    }
  return check(found == kept());
}

// Measures PyTorch if any selected row has an equivalent operator. Errors: internal if torch.topk disagrees
// with Gossamer's top-k.
Result<std::vector<bench::TorchTime>> HostBench::measure_torch(Stream& stream, std::size_t threads,
                                                               TorchStatus* torch) {
  const auto names = {"encode top-k 1 %", "encode bf16", "encode int8", "encode qsgd 8 bits", "mix of 3"};
  if (!torch->skipped.empty() || std::ranges::none_of(names, [&](auto name) { return selected(name); }))
    return {};
  auto measured =
      bench::measure_torch({.python = bench_.torch, .x = v_.x, .kept = kept(), .threads = threads});
  if (!measured && measured.error().code == Errc::unsupported) {
    torch->skipped = measured.error().message;
    return {};
  }
  if (!measured) return fail("torch", measured.error());
  torch->version = measured->version;

  const Layout layout = Layout::flat(n_);
  GOSSAMER_TRY_ASSIGN(const auto top,
                      make_compressor({.codec = CodecId::top_k, .ratio = 0.01}, bench_.kernels));
  GOSSAMER_TRY_ASSIGN(const std::size_t used, top->encode(stream, v_.x, layout, 1, v_.payload));
  const WeightedPayload entry{v_.payload.first(used)};
  GOSSAMER_TRY(top->decode(stream, {&entry, 1}, layout, {.target = DecodeTo::assign, .out = v_.scratch}));
  float smallest = std::numeric_limits<float>::infinity();
  for (const float value : v_.scratch)
    if (value != 0) smallest = std::min(smallest, std::abs(value));
  if (smallest != measured->smallest_kept)
    return fail(
        Errc::internal,
        fmt::format(
            "top-k mismatch for k={}: the smallest selected magnitude is {}, but torch.topk returns {}",
            kept(), smallest, measured->smallest_kept));
  return std::move(measured->times);
}

Result<KernelRow> HostBench::measure(const KernelCase& entry, Stream& stream, std::size_t threads) {
  const std::function<Result<>()> limit_copy = [&]() -> Result<> {
    for_each_chunk(stream, [&](std::uint64_t at, std::uint64_t count) {
      bench::copy_memory(v_.x.data() + at, v_.out.data() + at, count);
    });
    return {};
  };
  const std::function<Result<>()> limit_read = [&]() -> Result<> {
    std::atomic<unsigned> found = 0;
    for_each_chunk(stream, [&](std::uint64_t at, std::uint64_t count) {
      found |= bench::read_memory(v_.x.data() + at, count);
    });
    return check(found != 0);
  };
  if (entry.prepare) {
    GOSSAMER_TRY(entry.prepare());
    std::ranges::fill(v_.out, 0.0f);
  }
  GOSSAMER_TRY(entry.run());  // warm-up
  KernelRow result{.name = entry.name, .elements = n_, .threads = threads, .bytes = entry.bytes_of(n_)};
  result.limit = entry.read_bound ? "read" : "copy";
  result.baseline = entry.baseline;
  const double limit_bytes = (entry.read_bound ? 4.0 : 8.0) * static_cast<double>(n_);
  // Repeat small vectors to amortize the cost of reading the clock.
  const std::size_t times = std::max<std::size_t>(1, 4'000'000 / n_);
  std::vector<std::pair<Time, Time>> pairs, clean;  // limit, kernel
  for (std::size_t r = 0; r < 8 * bench_.repetitions && clean.size() < bench_.repetitions; ++r) {
    GOSSAMER_TRY_ASSIGN(const Time limit,
                        time_of(threads, times, entry.read_bound ? limit_read : limit_copy));
    GOSSAMER_TRY_ASSIGN(const Time kernel, time_of(threads, times, entry.run));
    (undisturbed(limit) && undisturbed(kernel) ? clean : pairs).emplace_back(limit, kernel);
  }
  result.busy = clean.size() < std::min<std::size_t>(3, bench_.repetitions);
  std::vector<double> seconds, limits;
  for (const auto& [limit, kernel] : result.busy ? pairs : clean) {
    seconds.push_back(result.busy ? kernel.cpu : kernel.clock);
    limits.push_back(result.busy ? limit.cpu : limit.clock);
  }
  result.set_times(seconds, limits, limit_bytes);
  if (!entry.run_baseline) return result;
  // Divide the CPU time by the thread count only if the baseline is multithreaded.
  std::vector<double> baseline_times;
  for (std::size_t r = 0; r < 3; ++r) {
    GOSSAMER_TRY_ASSIGN(const Time time,
                        time_of(entry.baseline_threaded ? threads : 1, 1, entry.run_baseline));
    baseline_times.push_back(time.cpu);
  }
  result.baseline_seconds = bench::median(baseline_times);
  result.speedup = result.baseline_seconds / result.seconds;
  return result;
}

Result<> HostBench::run(std::size_t threads, const std::function<void(const KernelRow&)>& row,
                        TorchStatus* torch) {
  const std::unique_ptr<Stream> stream =
      threads == 1 ? std::make_unique<Stream>() : std::make_unique<ThreadedStream>(threads);
  cases_.clear();
  add_vectors(*stream);
  for (const NamedCodec& named : measured_codecs()) {
    GOSSAMER_TRY_ASSIGN(auto codec, make_compressor(named.options, bench_.kernels));
    add_codec_cases(named.name, std::move(codec), named.options, *stream, v_, &cases_);
    if (named.options.codec != CodecId::top_k) continue;
    KernelCase& encode = *std::ranges::find(cases_, std::string("encode ") + named.name, &KernelCase::name);
    encode.baseline = "copy, std::nth_element, collect";
    encode.run_baseline = [this] { return select_by_sorting(); };
  }
  GOSSAMER_TRY_ASSIGN(const auto torch_times, measure_torch(*stream, threads, torch));
  for (const KernelCase& entry : cases_) {
    if (!selected(entry.name)) continue;
    GOSSAMER_TRY_ASSIGN(KernelRow result, measure(entry, *stream, threads));
    row(result);
    for (const bench::TorchTime& time : torch_times) {
      if (time.row != entry.name) continue;
      result.baseline = time.what;
      result.baseline_seconds = time.seconds;
      result.speedup = time.seconds / result.seconds;
      row(result);
    }
  }
  return {};
}

}  // namespace

Result<TorchStatus> measure_kernels(const KernelBench& bench,
                                    const std::function<void(const KernelRow&)>& row) {
  TorchStatus torch;
  if (bench.torch.empty()) torch.skipped = "disabled by --torch";
  for (const std::size_t elements : bench.elements) {
    HostBench entry(bench, elements);
    for (const std::size_t threads : bench.threads) GOSSAMER_TRY(entry.run(threads, row, &torch));
  }
  return torch;
}

}  // namespace gossamer
