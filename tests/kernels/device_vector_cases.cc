#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>

#include "kernels/device/vector.h"
#include "kernels/low_rank.h"
#include "kernels/vector.h"
#include "tests/kernels/awkward.h"
#include "tests/kernels/device_cases.h"
#include "tests/kernels/on_device.h"

namespace gossamer {
namespace {

std::string mixes_alike(DeviceStream& stream) {
  for (const std::size_t n : {0u, 1u, 3u, 255u, 256u, 257u, 1023u, 1024u, 1025u, 5000u})
    for (std::size_t terms = 0; terms <= 5; ++terms)
      for (const std::size_t shift : {0u, 1u})
        for (const bool in_place : {false, true}) {
          if (in_place && terms == 0) continue;
          std::vector<std::vector<float>> in;
          std::vector<OnDevice<float>> there;
          for (std::size_t t = 0; t < terms; ++t) in.push_back(awkward_vector(n, t, t + 1));
          for (const auto& one : in) there.emplace_back(stream, one, shift);
          const OnDevice<float> apart(stream, std::vector<float>(n, 3.0f), shift);
          std::vector<float> out(n);
          std::vector<WeightedVector> here_terms, there_terms;
          for (std::size_t t = 0; t < terms; ++t) {
            here_terms.push_back({0.3f - 0.1f * static_cast<float>(t), in[t]});
            there_terms.push_back({here_terms[t].weight, there[t].span()});
          }
          weighted_sum(here_terms, out);
          weighted_sum(stream, there_terms, in_place ? there[0].span() : apart.span());
          if (auto found = difference("mix", in_place ? there[0].back() : apart.back(), out); !found.empty())
            return std::to_string(n) + " " + found;
        }
  const auto x = awkward_vector(3000, 0, 1);
  auto y = awkward_vector(3000, 0, 2);
  const OnDevice<float> x_there(stream, x, 1), y_there(stream, y, 1), z_there(stream, y, 0);
  axpy(stream, 0.3f, x_there.span(), y_there.span());
  scale(stream, -1.7f, y_there.span());
  copy(stream, y_there.span(), z_there.span());
  axpy(0.3f, x, y);
  scale(-1.7f, y);
  if (auto found = difference("axpy, scale", y_there.back(), y); !found.empty()) return found;
  if (auto found = difference("copy", z_there.back(), y); !found.empty()) return found;

  // The elementwise passes of mixers.
  Stream here;
  auto z = y;
  for (const float a : {0.0f, 1.0f, -0.7f}) {
    add_difference(stream, a, 0.3f, x_there.span(), y_there.span(), z_there.span());
    add_difference(here, a, 0.3f, x, y, z);
    if (auto found = difference("add_difference", z_there.back(), z); !found.empty()) return found;
  }
  blend(stream, 0.9, x_there.span(), -1. / 3, z_there.span(), 7, z_there.span());
  blend(here, 0.9, x, -1. / 3, z, 7, z);
  if (auto found = difference("blend", z_there.back(), z); !found.empty()) return found;
  auto square = std::vector<float>(y.size(), 0.25f);
  const OnDevice<float> square_there(stream, square, 1);
  wrap_modulo(stream, 2, {}, y_there.span());
  wrap_modulo(here, 2, {}, y);
  wrap_modulo(stream, 0.3f, x_there.span(), y_there.span());
  wrap_modulo(here, 0.3f, x, y);
  if (auto found = difference("move_by_periods", y_there.back(), y); !found.empty()) return found;
  clip_by_rms(stream, 0.9f, 3, 0.5f, square_there.span(), y_there.span());
  clip_by_rms(here, 0.9f, 3, 0.5f, square, y);
  if (auto found = difference("limit_by_mean", y_there.back(), y); !found.empty()) return found;
  if (auto found = difference("limit_by_mean, square", square_there.back(), square); !found.empty())
    return found;
  std::vector<double> wide(x.size());
  const OnDevice<double> wide_there(stream, wide, 1);
  widen(stream, {}, x_there.span(), wide_there.span());
  widen(stream, wide_there.span(), y_there.span(), wide_there.span());
  widen(here, {}, x, wide);
  widen(here, wide, y, wide);
  narrow(stream, 1. / 3, wide_there.span(), z_there.span()).value();
  narrow(here, 1. / 3, wide, z);
  if (auto found = difference("widen", z_there.back(), z); !found.empty()) return found;
  clear(stream, z_there.span());
  return difference("clear", z_there.back(), std::vector<float>(z.size()));
}

// Passes that write and sum: several parts and their remainders, in place and elsewhere, and NaN.
std::string norms_alike(DeviceStream& stream) {
  for (const std::size_t n : {0u, 1u, 31u, 33u, 127u, 128u, 129u, 4095u, 4096u, 4097u, 140001u})
    for (const std::size_t others : {0u, 1u, 2u, 5u}) {
      if (others > 2 && n > 5000) continue;
      const std::string of = " of " + std::to_string(n) + ", " + std::to_string(others);
      const auto x = awkward_vector(n, others, 1, 0x1p60f);
      const OnDevice<float> x_there(stream, x, n % 2), apart(stream, std::vector<float>(n, 3.0f), 1);
      std::vector<float> to(n, 4.0f);
      std::vector<std::vector<float>> in;
      std::vector<OnDevice<float>> there;
      std::vector<WeightedVector> here_terms, there_terms;
      for (std::size_t t = 0; t < others; ++t) in.push_back(awkward_vector(n, others, t + 2, 0x1p60f));
      for (std::size_t t = 0; t < others; ++t) {
        there.emplace_back(stream, in[t], t % 2);
        here_terms.push_back({0.3f - 0.2f * static_cast<float>(t), in[t]});
        there_terms.push_back({here_terms[t].weight, there[t].span()});
      }
      Stream here;
      const auto moved = mix(here, here_terms, x, to);
      if (!moved || must(mix(stream, there_terms, x_there.span(), apart.span())) != moved)
        return "the norm of a mix" + of;
      if (auto found = difference("mix and norm", apart.back(), to); !found.empty()) return found + of;
      if (must(mix(stream, there_terms, x_there.span(), x_there.span())) != moved)
        return "the norm of a mix in place" + of;
      if (auto found = difference("mix in place", x_there.back(), to); !found.empty()) return found + of;
      if (n > 0 && others > 0) {
        auto bad = in.back();
        bad[n / 2] = others == 1 ? std::nanf("") : HUGE_VALF;
        const OnDevice<float> bad_there(stream, bad, 0);
        there_terms.back().x = bad_there.span();
        if (must(mix(stream, there_terms, x_there.span(), apart.span())))
          return "a mix with what is no number" + of;
      }
      if (others != 0) continue;
      const OnDevice<float> from(stream, x, 1);
      if (must(copy_and_norm(stream, from.span(), apart.span())) != copy_and_norm(here, x, to))
        return "the norm of a copy" + of;
      if (auto found = difference("copy and norm", apart.back(), to); !found.empty()) return found + of;
      std::vector<double> wide(n);
      for (std::size_t i = 0; i < n; ++i)
        wide[i] = static_cast<double>(x[i]) * (1 + 1e-9 * static_cast<double>(i));
      const OnDevice<double> wide_there(stream, wide, 1);
      if (must(narrow(stream, -0.7, wide_there.span(), apart.span())) != narrow(here, -0.7, wide, to))
        return "the norm of what was narrowed" + of;
      if (auto found = difference("narrow", apart.back(), to); !found.empty()) return found + of;
    }
  return {};
}

std::string sums_alike(DeviceStream& stream) {
  for (const std::size_t n : {0u, 1u, 31u, 33u, 4095u, 4096u, 4097u, 140001u}) {
    const auto x = awkward_vector(n, 0, 1), y = awkward_vector(n, 3, 2);
    const OnDevice<float> x_there(stream, x, n % 2), y_there(stream, y, 0);
    if (must(dot(stream, x_there.span(), y_there.span())) != dot(x, y)) return "dot of " + std::to_string(n);
    if (must(squared_norm(stream, x_there.span())) != squared_norm(x)) return "norm of " + std::to_string(n);
    if (must(squared_distance(stream, x_there.span(), y_there.span())) != squared_distance(x, y))
      return "distance of " + std::to_string(n);
  }
  for (std::size_t at = 0; at < 700; at += at < 70 ? 1 : 61)
    for (const std::uint32_t bits :
         {0x7f800000u, 0xff800000u, 0x7fc00000u, 0xffc00001u, 0x7f800001u, 0x7f7fffffu}) {
      std::vector<float> x(700, 1.0f);
      std::memcpy(&x[at], &bits, 4);
      const OnDevice<float> there(stream, x, 0);
      if (must(all_finite(stream, there.span())) != (bits == 0x7f7fffffu))
        return "a NaN at " + std::to_string(at);
    }
  return {};
}

// The steps of kernels/low_rank.h on two matrices.  In turn, the columns of the first are independent,
// dependent with one of them zero, and not finite.
std::string iterates_alike(DeviceStream& stream) {
  constexpr std::size_t kRank = 3;
  const std::vector<LowRankChunk> matrices = {
      {.first = 0, .count = 300 * 20, .rows = 300, .columns = 20, .at = 0, .right = 1000},
      {.first = 6000, .count = 7 * 90, .rows = 7, .columns = 90, .at = 900, .right = 1060}};
  Stream host;
  for (int turn = 0; turn < 3; ++turn) {
    const auto x = awkward_vector(6630, 0, 1), y = awkward_vector(6630, 0, 2);
    auto body = awkward_vector(1330, 0, 3), sum = awkward_vector(6630, 0, 4);
    for (std::size_t i = 0; i < 300; ++i) {
      if (turn == 1) body[300 + i] = 0;
      if (turn == 1) body[600 + i] = -2 * body[i];
    }
    if (turn == 2) body[7] = std::numeric_limits<float>::infinity();
    const OnDevice<float> x_there(stream, x, 0), y_there(stream, y, 0), body_there(stream, body, 0),
        sum_there(stream, sum, 0);
    const auto on_host = orthonormalise(host, matrices, kRank, Side::left, body);
    const auto there = orthonormalise(stream, matrices, kRank, Side::left, body_there.span());
    if (on_host.has_value() != (turn < 2) || there.has_value() != on_host.has_value())
      return "a column that is not finite is not found";
    if (!there) continue;
    if (*there != *on_host || on_host->front() != (turn == 1 ? 6u : 0u)) return "other columns vanish";
    for (const Side side : {Side::right, Side::left}) {
      must(multiply(host, matrices, kRank, side, x, y, body));
      must(multiply(stream, matrices, kRank, side, x_there.span(), y_there.span(), body_there.span()));
      must(add_body(host, matrices, kRank, 0.3f, body, sum));
      must(add_body(stream, matrices, kRank, 0.3f, body_there.span(), sum_there.span()));
    }
    for (const auto& found :
         {difference("factors", body_there.back(), body), difference("sum", sum_there.back(), sum)})
      if (!found.empty()) return found;
  }
  return {};
}

// What training does besides matrix products: the optimizers' steps and the activations have the host's bits,
// and the losses agree within rounding.
std::string trains_alike(DeviceStream& stream) {
  using namespace device;
  constexpr std::uint32_t kRows = 45, kClasses = 7, kCount = kRows * kClasses, kSamples = 60;
  const auto random = [](std::uint64_t seed) { return awkward_vector(kCount, 0, seed); };
  const std::vector<float> g = random(1), x = random(2), m = random(3);
  std::vector<float> v = random(4);
  for (float& one : v) one = std::fabs(one);
  std::string found;
  // Runs a step on copies of x, m and v in host and device memory.
  const auto compare = [&](const char* name, const auto& make) {
    std::vector<float> here[] = {x, m, v};
    const OnDevice<float> slopes(stream, g, 1);
    const OnDevice<float> there[] = {{stream, x, 0}, {stream, m, 1}, {stream, v, 2}};
    const auto step = make(g.data(), here[0].data(), here[1].data(), here[2].data());
    for (std::uint64_t i = 0; i < kCount; ++i) step(i);
    const auto same =
        make(slopes.span().data(), there[0].span().data(), there[1].span().data(), there[2].span().data());
    stream.launch(Each<std::decay_t<decltype(same)>>{same, kCount});
    for (int i = 0; i < 3 && found.empty(); ++i) found = difference(name, there[i].back(), here[i]);
  };
  for (const bool nesterov : {false, true})
    compare("sgd", [&](const float* grad, float* model, float* buffer, float*) {
      return SgdStep{0.1f, 0.01f, 0.9f, nesterov, grad, model, buffer};
    });
  compare("adamw", [](const float* grad, float* model, float* mean, float* square) {
    return AdamwStep{0.9f, 0.99f, 1e-8f, 0.999f, 0.01f, 3, grad, model, mean, square};
  });
  compare("bias", [](const float* grad, float* model, float*, float*) {
    return AddBias{grad, kClasses, true, model};
  });
  compare("slopes", [](const float* grad, float* model, float*, float*) { return ReluBackward{grad, model}; });
  if (!found.empty()) return found;

  // Row r holds sample kSamples - 1 - r, whose label is its number modulo kClasses.
  std::vector<std::uint32_t> samples(kRows);
  std::vector<std::int32_t> labels(kSamples);
  std::vector<float> scores(kCount);
  for (std::uint32_t r = 0; r < kRows; ++r) samples[r] = kSamples - 1 - r;
  for (std::uint32_t s = 0; s < kSamples; ++s) labels[s] = static_cast<std::int32_t>(s % kClasses);
  for (std::uint32_t i = 0; i < kCount; ++i) scores[i] = std::sin(static_cast<float>(i)) * 9;
  const OnDevice<std::uint32_t> rows(stream, samples, 0);
  const OnDevice<std::int32_t> classes(stream, labels, 0);
  const OnDevice<float> from(stream, scores, 0), slopes(stream, g, 0);
  auto losses = must(DeviceBuffer<RowLoss>::make(stream, kRows));
  for (const LossKind kind : {LossKind::softmax, LossKind::logistic}) {
    const std::uint32_t outputs = kind == LossKind::softmax ? kClasses : 1;
    stream.launch(LoseRows{kind, kRows, outputs, from.span().data(), rows.span().data(),
                           classes.span().data(), nullptr, 0.5f, slopes.span().data(), losses.data()});
    std::vector<RowLoss> results(kRows);
    stream.download(losses.data(), results.data(), kRows * sizeof(RowLoss));
    const std::vector<float> there = slopes.back();
    for (std::uint32_t r = 0; r < kRows; ++r) {
      float grad[kClasses];
      const float* const row = &scores[r * outputs];
      const std::int32_t label = labels[samples[r]];
      const RowLoss one = kind == LossKind::softmax ? softmax_row(outputs, row, label, 0.5f, grad)
                                                    : logistic_row(*row, label, 0.5f, grad);
      bool near = std::fabs(one.loss - results[r].loss) < 1e-5 && one.right == results[r].right;
      for (std::uint32_t c = 0; c < outputs; ++c)
        near = near && std::fabs(grad[c] - there[r * outputs + c]) < 1e-6f;
      if (!near) return "loss of row " + std::to_string(r);
    }
  }
  return {};
}

}  // namespace

std::vector<DeviceCase> vector_cases() {
  return {{"mixes", mixes_alike},
          {"norms", norms_alike},
          {"sums", sums_alike},
          {"power iterations", iterates_alike},
          {"trains", trains_alike}};
}

}  // namespace gossamer
