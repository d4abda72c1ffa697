#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>
#include <numeric>

#include "kernels/buffer.h"
#include "kernels/clipping.h"
#include "kernels/compressor.h"
#include "kernels/convert.h"
#include "kernels/damping.h"
#include "kernels/device/vector.h"
#include "kernels/edge_reference.h"
#include "kernels/factored_moments.h"
#include "kernels/gradient_sketch.h"
#include "kernels/low_rank.h"
#include "kernels/samples.h"
#include "kernels/vector.h"
#include "tests/kernels/device_cases.h"
#include "tests/kernels/edge_cases.h"
#include "tests/kernels/on_device.h"

namespace gossamer {
namespace {

std::string check_elementwise(DeviceStream& stream) {
  for (const std::size_t n : {0u, 1u, 3u, 255u, 256u, 257u, 1023u, 1024u, 1025u, 5000u})
    for (std::size_t terms = 0; terms <= 5; ++terms)
      for (const std::size_t shift : {0u, 1u})
        for (const bool in_place : {false, true}) {
          if (in_place && terms == 0) continue;
          std::vector<std::vector<float>> in;
          std::vector<OnDevice<float>> on_device;
          for (std::size_t t = 0; t < terms; ++t) in.push_back(edge_case_vector(n, t, t + 1));
          for (const auto& one : in) on_device.emplace_back(stream, one, shift);
          const OnDevice<float> separate(stream, std::vector<float>(n, 3.0f), shift);
          std::vector<float> out(n);
          std::vector<WeightedVector> host_terms, device_terms;
          for (std::size_t t = 0; t < terms; ++t) {
            host_terms.push_back({0.3f - 0.1f * static_cast<float>(t), in[t]});
            device_terms.push_back({host_terms[t].weight, on_device[t].span()});
          }
          weighted_sum(host_terms, out);
          weighted_sum(stream, device_terms, in_place ? on_device[0].span() : separate.span());
          if (auto found = difference("mix", in_place ? on_device[0].to_host() : separate.to_host(), out);
              !found.empty())
            return std::to_string(n) + " " + found;
        }
  const auto x = edge_case_vector(3000, 0, 1);
  auto y = edge_case_vector(3000, 0, 2);
  const OnDevice<float> x_device(stream, x, 1), y_device(stream, y, 1), z_device(stream, y, 0);
  axpy(stream, 0.3f, x_device.span(), y_device.span());
  scale(stream, -1.7f, y_device.span());
  copy(stream, y_device.span(), z_device.span());
  axpy(0.3f, x, y);
  scale(-1.7f, y);
  if (auto found = difference("axpy, scale", y_device.to_host(), y); !found.empty()) return found;
  if (auto found = difference("copy", z_device.to_host(), y); !found.empty()) return found;

  // Element-wise operations used by mixers.
  Stream host;
  auto z = y;
  for (const float a : {0.0f, 1.0f, -0.7f}) {
    add_difference(stream, a, 0.3f, x_device.span(), y_device.span(), z_device.span());
    add_difference(host, a, 0.3f, x, y, z);
    if (auto found = difference("add_difference", z_device.to_host(), z); !found.empty()) return found;
  }
  blend(stream, 0.9, x_device.span(), -1. / 3, z_device.span(), 7, z_device.span());
  blend(host, 0.9, x, -1. / 3, z, 7, z);
  if (auto found = difference("blend", z_device.to_host(), z); !found.empty()) return found;
  auto square = std::vector<float>(y.size(), 0.25f);
  const OnDevice<float> square_device(stream, square, 1);
  wrap_modulo(stream, 2, {}, y_device.span());
  wrap_modulo(host, 2, {}, y);
  wrap_modulo(stream, 0.3f, x_device.span(), y_device.span());
  wrap_modulo(host, 0.3f, x, y);
  if (auto found = difference("wrap_modulo", y_device.to_host(), y); !found.empty()) return found;
  clip_by_rms(stream, 0.9f, 3, 0.5f, square_device.span(), y_device.span());
  clip_by_rms(host, 0.9f, 3, 0.5f, square, y);
  if (auto found = difference("clip_by_rms", y_device.to_host(), y); !found.empty()) return found;
  if (auto found = difference("clip_by_rms, square", square_device.to_host(), square); !found.empty())
    return found;
  std::vector<double> wide(x.size());
  const OnDevice<double> wide_device(stream, wide, 1);
  widen(stream, {}, x_device.span(), wide_device.span());
  widen(stream, wide_device.span(), y_device.span(), wide_device.span());
  widen(host, {}, x, wide);
  widen(host, wide, y, wide);
  const std::vector<double> more(wide.size(), 0.1);
  const OnDevice<double> more_device(stream, more, 0);
  widen(stream, more_device.span(), {}, wide_device.span());
  widen(host, more, {}, wide);
  narrow(stream, 1. / 3, wide_device.span(), z_device.span()).value();
  narrow(host, 1. / 3, wide, z);
  if (auto found = difference("widen", z_device.to_host(), z); !found.empty()) return found;
  clear(stream, z_device.span());
  return difference("clear", z_device.to_host(), std::vector<float>(z.size()));
}

// Operations with a fused norm: full and partial blocks.
std::string check_fused_norms(DeviceStream& stream) {
  for (const std::size_t n : {0u, 1u, 31u, 33u, 127u, 128u, 129u, 4095u, 4096u, 4097u, 140001u}) {
    const std::string of = " for size " + std::to_string(n);
    const auto x = edge_case_vector(n, 0, 1, 0x1p60f);
    const OnDevice<float> separate(stream, std::vector<float>(n, 3.0f), 1);
    std::vector<float> to(n, 4.0f);
    Stream host;
    const OnDevice<float> from(stream, x, 1);
    if (must(copy_and_norm(stream, from.span(), separate.span())) != copy_and_norm(host, x, to))
      return "wrong norm from copy_and_norm" + of;
    if (auto found = difference("copy and norm", separate.to_host(), to); !found.empty()) return found + of;
    std::vector<double> wide(n);
    for (std::size_t i = 0; i < n; ++i)
      wide[i] = static_cast<double>(x[i]) * (1 + 1e-9 * static_cast<double>(i));
    const OnDevice<double> wide_device(stream, wide, 1);
    if (must(narrow(stream, -0.7, wide_device.span(), separate.span())) != narrow(host, -0.7, wide, to))
      return "wrong norm from narrow" + of;
    if (auto found = difference("narrow", separate.to_host(), to); !found.empty()) return found + of;

    double squares = 1;
    const OnDevice<double> device_squares(stream, {squares}, 0);
    add_correction(host, {x}, to, to, &squares);
    add_correction(host, {.wide = wide, .step = 0.3}, to, to, &squares);
    add_correction(stream, {from.span()}, separate.span(), separate.span(), device_squares.span().data());
    add_correction(stream, {.wide = wide_device.span(), .step = 0.3}, separate.span(), separate.span(),
                   device_squares.span().data());
    if (auto found = difference("add_correction", separate.to_host(), to); !found.empty()) return found + of;
    if (!(std::abs(device_squares.to_host()[0] / squares - 1) < 1e-12))
      return "wrong norm from add_correction" + of;
  }
  return {};
}

std::string check_reductions(DeviceStream& stream) {
  for (const std::size_t n : {0u, 1u, 31u, 33u, 4095u, 4096u, 4097u, 140001u}) {
    const auto x = edge_case_vector(n, 0, 1), y = edge_case_vector(n, 3, 2);
    const OnDevice<float> x_device(stream, x, n % 2), y_device(stream, y, 0);
    if (must(dot(stream, x_device.span(), y_device.span())) != dot(x, y))
      return "wrong dot product for size " + std::to_string(n);
    if (must(squared_norm(stream, x_device.span())) != squared_norm(x))
      return "wrong norm for size " + std::to_string(n);
    if (must(squared_distance(stream, x_device.span(), y_device.span())) != squared_distance(x, y))
      return "wrong distance for size " + std::to_string(n);
  }
  for (std::size_t at = 0; at < 700; at += at < 70 ? 1 : 61)
    for (const std::uint32_t bits :
         {0x7f800000u, 0xff800000u, 0x7fc00000u, 0xffc00001u, 0x7f800001u, 0x7f7fffffu}) {
      std::vector<float> x(700, 1.0f);
      std::memcpy(&x[at], &bits, 4);
      const OnDevice<float> on_device(stream, x, 0);
      if (must(all_finite(stream, on_device.span())) != (bits == 0x7f7fffffu))
        return "wrong all_finite result at index " + std::to_string(at);
    }
  return {};
}

// Runs the batched operations of kernels/low_rank.h on two matrices. The columns of the first are independent
// in trial 0, zero or dependent in trial 1, and non-finite in trial 2.
std::string check_power_iteration(DeviceStream& stream) {
  constexpr std::size_t kRank = 3;
  const std::vector<LowRankChunk> matrices = {
      {.first = 0, .count = 300 * 20, .rows = 300, .columns = 20, .at = 0, .right = 1000},
      {.first = 6000, .count = 7 * 90, .rows = 7, .columns = 90, .at = 900, .right = 1060}};
  Stream host;
  for (int trial = 0; trial < 3; ++trial) {
    const auto x = edge_case_vector(6630, 0, 1), y = edge_case_vector(6630, 0, 2);
    auto body = edge_case_vector(1330, 0, 3), sum = edge_case_vector(6630, 0, 4);
    for (std::size_t i = 0; i < 300; ++i) {
      if (trial == 1) body[300 + i] = 0;
      if (trial == 1) body[600 + i] = -2 * body[i];
    }
    if (trial == 2) body[7] = std::numeric_limits<float>::infinity();
    const OnDevice<float> x_device(stream, x, 0), y_device(stream, y, 0), body_device(stream, body, 0),
        sum_device(stream, sum, 0);
    const auto on_host = orthonormalize(host, matrices, kRank, Side::left, body);
    const auto on_device = orthonormalize(stream, matrices, kRank, Side::left, body_device.span());
    if (on_host.has_value() != (trial < 2) || on_device.has_value() != on_host.has_value())
      return "wrong detection of non-finite columns";
    if (!on_device) continue;
    if (*on_device != *on_host || on_host->front() != (trial == 1 ? 6u : 0u))
      return "wrong mask of zeroed columns";
    for (const Side side : {Side::right, Side::left}) {
      must(multiply(host, matrices, kRank, side, x, y, body));
      must(multiply(stream, matrices, kRank, side, x_device.span(), y_device.span(), body_device.span()));
      must(add_body(host, matrices, kRank, 0.3f, body, sum));
      must(add_body(stream, matrices, kRank, 0.3f, body_device.span(), sum_device.span()));
    }
    for (const auto& found :
         {difference("factors", body_device.to_host(), body), difference("sum", sum_device.to_host(), sum)})
      if (!found.empty()) return found;
  }
  return {};
}

// Optimizers and activations must match the host bitwise, and losses up to rounding.
std::string check_training_kernels(DeviceStream& stream) {
  using namespace device;
  constexpr std::uint32_t kRows = 45, kClasses = 7, kCount = kRows * kClasses, kSamples = 60;
  const auto random = [](std::uint64_t seed) { return edge_case_vector(kCount, 0, seed); };
  const std::vector<float> g = random(1), x = random(2), m = random(3);
  std::vector<float> v = random(4);
  for (float& one : v) one = std::fabs(one);
  std::string found;
  // Runs a step on copies of x, m and v in host and device memory.
  const auto compare = [&](const char* name, const auto& make) {
    std::vector<float> host[] = {x, m, v};
    const OnDevice<float> grads(stream, g, 1);
    const OnDevice<float> on_device[] = {{stream, x, 0}, {stream, m, 1}, {stream, v, 2}};
    const auto step = make(g.data(), host[0].data(), host[1].data(), host[2].data());
    for (std::uint64_t i = 0; i < kCount; ++i) step(i);
    const auto same = make(grads.span().data(), on_device[0].span().data(), on_device[1].span().data(),
                           on_device[2].span().data());
    stream.launch(Each<std::decay_t<decltype(same)>>{same, kCount});
    for (int i = 0; i < 3 && found.empty(); ++i) found = difference(name, on_device[i].to_host(), host[i]);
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
  compare("relu backward", [](const float* grad, float* model, float*, float*) {
    return ReluBackward{grad, model};
  });
  if (!found.empty()) return found;

  // Row r holds sample kSamples - 1 - r, whose label is its index modulo kClasses.
  std::vector<std::uint32_t> samples(kRows);
  std::vector<std::int32_t> labels(kSamples);
  std::vector<float> scores(kCount);
  for (std::uint32_t r = 0; r < kRows; ++r) samples[r] = kSamples - 1 - r;
  for (std::uint32_t s = 0; s < kSamples; ++s) labels[s] = static_cast<std::int32_t>(s % kClasses);
  for (std::uint32_t i = 0; i < kCount; ++i) scores[i] = std::sin(static_cast<float>(i)) * 9;
  const OnDevice<std::uint32_t> rows(stream, samples, 0);
  const OnDevice<std::int32_t> classes(stream, labels, 0);
  const OnDevice<float> from(stream, scores, 0), grads(stream, g, 0);
  auto losses = must(DeviceBuffer<RowLoss>::make(stream, kRows));
  for (const LossKind kind : {LossKind::softmax, LossKind::logistic}) {
    const std::uint32_t outputs = kind == LossKind::softmax ? kClasses : 1;
    stream.launch(ComputeLoss{kind, kRows, outputs, from.span().data(), rows.span().data(),
                              classes.span().data(), nullptr, 0.5f, grads.span().data(), losses.data()});
    std::vector<RowLoss> results(kRows);
    stream.download(losses.data(), results.data(), kRows * sizeof(RowLoss));
    const std::vector<float> on_device = grads.to_host();
    for (std::uint32_t r = 0; r < kRows; ++r) {
      float grad[kClasses];
      const float* const row = &scores[r * outputs];
      const std::int32_t label = labels[samples[r]];
      const RowLoss one = kind == LossKind::softmax ? softmax_row(outputs, row, label, 0.5f, grad)
                                                    : logistic_row(*row, label, 0.5f, grad);
      bool near = std::fabs(one.loss - results[r].loss) < 1e-5 && one.correct == results[r].correct;
      for (std::uint32_t c = 0; c < outputs; ++c)
        near = near && std::fabs(grad[c] - on_device[r * outputs + c]) < 1e-6f;
      if (!near) return "wrong loss in row " + std::to_string(r);
    }
  }
  return {};
}

// Gathers samples 2 and 0 of a dense and of a sparse matrix with 40 features.
std::string check_gather(DeviceStream& stream) {
  constexpr std::size_t kFeatures = 40;
  std::vector<float> dense(3 * kFeatures), values;
  std::vector<std::uint32_t> columns;
  std::vector<std::uint64_t> row_begin = {0};
  for (std::uint32_t i = 0; i < dense.size(); ++i) {
    if (i % 7 != 0) {
      values.push_back(dense[i] = static_cast<float>(i));
      columns.push_back(i % kFeatures);
    }
    if ((i + 1) % kFeatures == 0) row_begin.push_back(values.size());
  }
  std::vector<float> expected(dense.begin() + 2 * kFeatures, dense.end());
  expected.insert(expected.end(), dense.begin(), dense.begin() + kFeatures);
  const OnDevice<std::uint32_t> samples(stream, {2, 0}, 0), column(stream, columns, 0);
  const OnDevice<std::uint64_t> begin(stream, row_begin, 0);
  const OnDevice<float> x(stream, dense, 0), value(stream, values, 0);
  for (const bool sparse : {false, true}) {
    const OnDevice<float> rows(stream, std::vector<float>(expected.size(), -1), 1);
    stream.launch(device::GatherRows{samples.span().data(), 2, kFeatures, sparse ? nullptr : x.span().data(),
                                     begin.span().data(), column.span().data(), value.span().data(),
                                     rows.span().data()});
    if (auto found = difference("gathered rows", rows.to_host(), expected); !found.empty()) return found;
  }
  return {};
}

// Reads every 16-bit value. Writes those, the midpoints between them, and the neighbours of the midpoints.
std::string check_16_bit_vectors(DeviceStream& stream) {
  Stream host;
  for (const FloatType type : {FloatType::bf16, FloatType::fp16}) {
    std::vector<std::uint16_t> codes(1 << 16);
    std::iota(codes.begin(), codes.end(), 0);
    std::vector<float> x(codes.size());
    const OnDevice<std::uint16_t> codes_device(stream, codes, 1);
    const OnDevice<float> x_device(stream, x, 1);
    const VectorSegment on_host{codes.data(), 0, codes.size(), type},
        on_device{codes_device.span().data(), 0, codes.size(), type};
    const VectorView view({&on_host, 1}), device_view({&on_device, 1});
    read_view(host, view, x);
    read_view(stream, device_view, x_device.span());
    if (auto found = difference("read_view", x_device.to_host(), x); !found.empty()) return found;

    for (const std::size_t count : {0x7000u, 0xffffu})
      for (const VectorView vector : {device_view, VectorView(x_device.span())}) {
        std::uint32_t expected = 0;
        const OnDevice<std::uint32_t> largest(stream, {0}, 0);
        const VectorView on_host_range = view.subspan(1, count), device_range = vector.subspan(1, count);
        update_max_magnitudes(host, {&on_host_range, 1}, &expected);
        update_max_magnitudes(stream, {&device_range, 1}, largest.span().data());
        if (largest.to_host()[0] != expected) return "wrong largest magnitude";
      }

    for (const int nudge : {-2, -1, 0, 1}) {
      std::vector<float> y = x;
      for (std::size_t i = 0; nudge != -2 && i + 1 < x.size(); ++i)
        y[i] = float_of(float_bits(x[i] / 2 + x[i + 1] / 2) + static_cast<std::uint32_t>(nudge));
      const OnDevice<float> y_device(stream, y, 0);
      for (const auto counter : {std::optional<std::uint64_t>(), std::optional<std::uint64_t>(5)}) {
        write_view(host, y, view, counter);
        write_view(stream, y_device.span(), device_view, counter);
        if (auto found = difference("write_view", codes_device.to_host(), codes); !found.empty())
          return found;
      }
    }
  }
  return {};
}

// The segments fill several tables. They have all formats, some are null, and some span several warps.
std::string check_segment_tables(DeviceStream& stream) {
  constexpr std::size_t kSegments = 400;
  Stream host;
  // Each element has four bytes of room, whatever its format.
  const auto split = [](float* memory, std::size_t variant) {
    std::vector<VectorSegment> segments;
    for (std::size_t i = 0, offset = 0; i < kSegments; offset += segments.back().count, ++i) {
      const std::size_t k = variant ? kSegments - 1 - i : i, count = k % 190 == 7 ? 4500 : 1 + k % 37;
      segments.push_back({i % 50 == 3 ? nullptr : memory + offset, offset, count, FloatType(i % 3)});
    }
    return segments;
  };
  std::vector<float> values(20'000 + 37 * kSegments), from_memory(values.size()), to_memory(values.size());
  const auto from_segments = split(from_memory.data(), 0), to_segments = split(to_memory.data(), 1);
  const VectorView from(from_segments), to(to_segments);
  values.resize(from.size());
  for (std::size_t i = 0; i < values.size(); ++i) values[i] = std::sin(static_cast<float>(i));
  write_view(host, values, from);
  const OnDevice<float> from_device(stream, from_memory, 0), to_device(stream, to_memory, 0);
  const auto device_from = split(from_device.span().data(), 0), device_to = split(to_device.span().data(), 1);

  for (const float a : {0.f, 1.f, -0.3f}) {
    std::vector<float> sum(values.size());
    read_view(host, from, values);
    read_view(host, to, sum);
    for (std::size_t i = 0; i < sum.size(); ++i) sum[i] = a == 0 ? values[i] : a * sum[i] + values[i];
    write_view(host, sum, to, 0xffff'f000);
    update_view(stream, a, VectorView(device_from), VectorView(device_to), 0xffff'f000);
    if (auto found = difference("update_view", to_device.to_host(), to_memory); !found.empty()) return found;
  }

  add_and_copy(host, to, from, 0xffff'f000);
  add_and_copy(stream, VectorView(device_to), VectorView(device_from), 0xffff'f000);
  for (const auto& found : {difference("sum", to_device.to_host(), to_memory),
                            difference("copy", from_device.to_host(), from_memory)})
    if (!found.empty()) return found;
  write_view(host, values, from);
  stream.upload(from_memory.data(), from_device.span().data(), from_device.span().size_bytes());

  // The last factors overflow fp16, and then all formats.
  for (const float factor : {0.9f, 1e5f, 1e38f}) {
    std::vector<std::uint32_t> max_bits(1);
    const OnDevice<std::uint32_t> max_device(stream, max_bits, 0);
    ExtrapolatedRange ranges[] = {{0, 50, 0.5f}, {50, from.size() - 50, factor, max_bits.data()}};
    extrapolate(host, ranges, from, to);
    ranges[1].max_bits = max_device.span().data();
    extrapolate(stream, ranges, VectorView(device_from), VectorView(device_to));
    if (max_device.to_host() != max_bits) return "extrapolate: wrong magnitude";
    if (auto found = difference("extrapolate", to_device.to_host(), to_memory); !found.empty()) return found;
  }

  std::vector<VectorView> parts, device_parts;
  for (const VectorSegment& part : to_segments) {
    parts.push_back(from.subspan(part.offset, part.count));
    device_parts.push_back(VectorView(device_from).subspan(part.offset, part.count));
  }
  std::vector<std::uint32_t> expected(parts.size());
  const OnDevice<std::uint32_t> largest(stream, expected, 0);
  update_max_magnitudes(host, parts, expected.data());
  update_max_magnitudes(stream, device_parts, largest.span().data());
  return difference("largest magnitudes", largest.to_host(), expected);
}

// Runs one exchange over an edge. With a shift, nothing is aligned more than it must be.
std::string check_edge(DeviceStream& stream, const Layout& layout, std::size_t kind, std::size_t shift) {
  Stream host;
  const std::size_t n = layout.size();
  const auto vector = [&](std::uint64_t seed) { return edge_case_vector(n, kind, seed, 0x1p118f); };
  std::vector<float> start = vector(1), x = vector(2), y = vector(3), out(n);
  if (kind == 5 && n > 0) x[n / 2] = y[n / 2] = start[n / 2] = -std::numeric_limits<float>::max();
  std::vector<std::byte> reference(reference_size(layout), std::byte{0xa5}),
      own(must(make_compressor({.codec = CodecId::sign}))->capacity(layout), std::byte{0xa5});
  own.resize(must(encode_signs(host, layout, out, std::vector<std::byte>(reference.size()), own)));
  std::ranges::fill(own, std::byte{0xa5});
  std::vector<std::byte> theirs(own);
  const OnDevice<float> start_device(stream, start, shift), x_device(stream, x, shift),
      y_device(stream, y, 0), out_device(stream, out, shift);
  const OnDevice<std::byte> reference_device(stream, reference, 2 * shift), own_device(stream, own, shift);

  must(pack_reference(host, layout, start, reference));
  must(pack_reference(stream, layout, start_device.span(), reference_device.span()));
  must(unpack_reference(host, layout, reference, start));
  must(unpack_reference(stream, layout, reference_device.span(), start_device.span()));
  must(encode_signs(host, layout, y, reference, theirs));
  if (must(encode_signs(host, layout, x, reference, own)) !=
      must(encode_signs(stream, layout, x_device.span(), reference_device.span(), own_device.span())))
    return "wrong payload size";
  for (const auto& found : {difference("packed", reference_device.to_host(), reference),
                            difference("unpacked", start_device.to_host(), start),
                            difference("signs", own_device.to_host(), own)})
    if (!found.empty()) return found;
  if (kind == 5) return {};  // mixing could overflow

  double squares = 0;
  const OnDevice<double> squares_device(stream, {squares}, 0);
  const OnDevice<std::byte> theirs_device(stream, theirs, 3 * shift);
  must(mix_signs(host, layout, {own, theirs, 0.3f, reference, x, y, out, nullptr}));
  must(mix_signs(host, layout, {theirs, own, 0.5f, reference, x, {}, x, &squares}));
  must(mix_signs(stream, layout,
                 {own_device.span(), theirs_device.span(), 0.3f, reference_device.span(), x_device.span(),
                  y_device.span(), out_device.span(), nullptr}));
  must(mix_signs(stream, layout,
                 {theirs_device.span(),
                  own_device.span(),
                  0.5f,
                  reference_device.span(),
                  x_device.span(),
                  {},
                  x_device.span(),
                  squares_device.span().data()}));
  for (const auto& found :
       {difference("mixed reference", reference_device.to_host(), reference),
        difference("correction", out_device.to_host(), out), difference("model", x_device.to_host(), x)})
    if (!found.empty()) return found;
  return std::abs(squares_device.to_host()[0] - squares) <= 1e-12 * squares ? "" : "wrong norm";
}

// Runs enough exchanges to reach all gains. The updates of the first tile become too small for a history.
std::string check_edge_gains(DeviceStream& stream) {
  Stream host;
  const Layout layout = Layout::flat(600);
  std::vector<float> x(layout.size(), 1), y(x);
  std::vector<std::byte> reference(reference_size(layout)), own(reference), theirs(reference);
  must(pack_reference(host, layout, x, reference));
  const OnDevice<std::byte> reference_device(stream, reference, 0);
  for (int exchange = 0; exchange < 14; ++exchange) {
    for (std::size_t i = exchange < 3 ? 0 : 256; i < x.size(); ++i)
      x[i] += i % 50 == 0 && i >= 256 ? 0.3f : 0.001f * static_cast<float>(i % 13) - 0.005f;
    const OnDevice<float> x_device(stream, x, 0);
    own.resize(must(encode_signs(host, layout, x, reference, own)));
    theirs.resize(must(encode_signs(host, layout, y, reference, theirs)));
    must(mix_signs(host, layout, {own, theirs, 0.5f, reference, x, {}, x}));

    const OnDevice<std::byte> own_device(stream, theirs, 0), theirs_device(stream, theirs, 0);
    const std::span<float> model = x_device.span();
    must(encode_signs(stream, layout, model, reference_device.span(), own_device.span()));
    must(mix_signs(
        stream, layout,
        {own_device.span(), theirs_device.span(), 0.5f, reference_device.span(), model, {}, model}));
    for (const auto& found : {difference("signs", own_device.to_host(), own),
                              difference("reference", reference_device.to_host(), reference),
                              difference("model", x_device.to_host(), x)})
      if (!found.empty()) return found + " in exchange " + std::to_string(exchange);
  }
  return {};
}

// Runs rounds whose hops have no edge, several edges and repeated ones. Returns the bytes of all results.
std::vector<std::byte> run_held_rounds(Stream& stream, const Layout& layout, bool has_bf16,
                                       std::optional<std::uint64_t> in_place, double& norm) {
  const std::size_t n = layout.size();
  std::vector<std::byte> results;
  const auto record = [&](std::span<const std::byte> bytes) {
    const OnHost<std::byte> copy(&stream, bytes);
    results.insert(results.end(), copy.span().begin(), copy.span().end());
  };
  Buffer<float> values(&stream, n), memory(&stream, n);
  Buffer<double> squares(&stream, 1);
  const auto wave = [&](std::size_t frequency) {
    std::vector<float> x(n);
    for (std::size_t i = 0; i < n; ++i) x[i] = std::sin(static_cast<float>(i * frequency));
    from_host<float>(&stream, x, values.span());
    return values.span();
  };
  std::vector<VectorSegment> segments;
  for (const Tensor& tensor : layout.tensors())
    segments.push_back(
        {memory.span().data() + tensor.offset, tensor.offset, tensor.count, FloatType(segments.size() % 2)});
  const VectorView snapshot = has_bf16 ? VectorView(segments) : VectorView(memory.span());
  std::vector<Buffer<std::byte>> buffers;
  const auto allocate = [&] { return buffers.emplace_back(&stream, reference_size(layout)).span(); };
  const std::span<std::byte> references[] = {allocate(), allocate()}, mailbox = allocate();

  using Schedule = std::vector<std::vector<std::size_t>>;
  for (const Schedule& schedule :
       {Schedule{{0}, {1}}, Schedule{{0, 1}, {0}, {0, 1}}, Schedule{{}, {1}, {}}, Schedule(1)}) {
    write_view(stream, wave(1), snapshot);
    std::vector<HeldExchange> held;
    std::uint32_t hop = 0;
    for (; hop < schedule.size(); ++hop) {
      const std::vector<HeldExchange> earlier = held;
      for (const std::size_t edge : schedule[hop]) {
        const std::span<std::byte> own = allocate(), theirs = allocate();
        must(encode_hop(stream, layout, {snapshot, earlier, hop}, references[edge], own));
        const std::size_t size =
            must(encode_signs(stream, layout, wave(2 + edge), references[edge], mailbox));
        must(hold_signs(stream, layout, mailbox.first(size), theirs));
        held.push_back({own.data(), theirs.data(), references[edge].data(), 0.3f, hop});
      }
    }
    must(finish_round(stream, layout, {snapshot, held, hop - 1, in_place}, squares.span().data()));
    record(std::as_bytes(memory.span()));
  }
  for (const Buffer<std::byte>& buffer : buffers) record(buffer.span());
  norm = OnHost<double>(&stream, squares.span()).span()[0];
  must(stream.finish());
  return results;
}

std::string check_held_rounds(DeviceStream& stream, const Layout& layout) {
  Stream host;
  constexpr std::optional<std::uint64_t> kDelayed, kInPlace = 0x1'ffff'ff00;  // its low word wraps around
  for (const auto& [has_bf16, in_place] : {std::pair(false, kDelayed), {true, kDelayed}, {true, kInPlace}}) {
    double norm = 0, expected = 0;
    const std::string found =
        difference("held rounds", run_held_rounds(stream, layout, has_bf16, in_place, norm),
                   run_held_rounds(host, layout, has_bf16, in_place, expected));
    if (!found.empty()) return found;
    if (!(std::abs(norm - expected) <= 1e-12 * expected)) return "held rounds: wrong norm";
  }
  return {};
}

std::string check_edge_references(DeviceStream& stream) {
  Layout tensors;
  for (const std::size_t n : {1u, 0u, 7u, 32u, 33u, 300u, 64u, 65u, 256u, 255u, 2u, 1025u})
    tensors.add("t" + std::to_string(n), {n});
  for (const Layout& layout : {Layout(), Layout::flat(1), Layout::flat(512), tensors})
    for (std::size_t kind = 0; kind < kEdgeCaseKinds; ++kind)
      if (auto found = check_edge(stream, layout, kind, (kind + layout.size()) % 2); !found.empty())
        return found + " for size " + std::to_string(layout.size()) + " and kind " + std::to_string(kind);
  if (auto found = check_held_rounds(stream, tensors); !found.empty()) return found;
  return check_edge_gains(stream);
}

// Sums of small integers are exact, so the order of summation does not matter.
std::string check_sketch(DeviceStream& stream) {
  for (const std::size_t size : {0u, 1u, 129u, 256u, 257u, 20'011u}) {
    std::vector<float> x(size);
    for (std::size_t i = 0; i < size; ++i) x[i] = static_cast<float>(i * i % 1009 + 1);
    std::vector<double> expected(device::kSketchBuckets);
    const OnDevice<double> out(stream, expected, 0);
    const OnDevice<float> input(stream, x, 1);
    must(add_sketch(stream, input.span(), size, out.span()));
    sketch(x, size, expected);
    if (out.to_host() != expected) return "wrong sketch of " + std::to_string(size) + " elements";
  }
  return {};
}

// Returns the weights after each of some updates, followed by the states. The segments of both vectors end
// within rows, and at different places.
std::vector<float> damp_some_updates(Stream& stream, FloatType type) {
  std::vector<DampedMatrix> matrices = {{0, 3, 45, 1.5f, 0.99f, 0.9f},
                                        {135, 1, 70, 0.5f},
                                        {210, 260, 2, 1, 1, 0.9f},
                                        {730, 1, 4130, 1, 1, 2},
                                        {4860, 260, 1, 1.5f, 0.99f, 0.9f},
                                        {5120, 1, 2 * kSumChunk + 9, 1.25f, 0.99f},
                                        {5129 + 2 * kSumChunk, 20, 600, 1.5f, 0.99f, 0.9f}};
  constexpr std::size_t kSize = 17129 + 2 * kSumChunk;
  std::vector<Buffer<float>> states;
  for (const std::size_t i : {0u, 2u, 3u, 4u, 6u})
    matrices[i].state = states.emplace_back(initial_damping_state(stream, matrices[i])).span().data();
  for (const std::size_t i : {1u, 2u}) {
    matrices[i].share = 0.3f;
    matrices[i].displacement =
        states.emplace_back(&stream, matrices[i].rows * matrices[i].columns).span().data();
  }
  Buffer<float> memory(&stream, 2 * kSize), staging(&stream, kSize);
  const auto split = [&](std::size_t start, std::size_t at) {
    float* const data = memory.span().data() + start;
    return std::vector<VectorSegment>{{data, 0, at, type}, {data + at, at, kSize - at, type}};
  };
  const std::vector<VectorSegment> before = split(0, 50), x = split(kSize, 301);
  std::vector<float> values(kSize), results;
  const auto append = [&](const Buffer<float>& buffer) {
    const OnHost<float> copy(&stream, buffer.span());
    results.insert(results.end(), copy.span().begin(), copy.span().end());
  };
  DampingWorkspace workspace;
  for (std::size_t step = 0; step < 4; ++step) {
    for (const auto* vector : {&before, &x}) {
      for (std::size_t i = 0; i < kSize; ++i)
        values[i] = static_cast<float>(i * (i + step + (vector == &x)) % 13) / 7;
      from_host<float>(&stream, values, staging.span());
      write_view(stream, staging.span(), VectorView(*vector));
    }
    adjust_matrices(stream, matrices, VectorView(before), VectorView(x), step, workspace);
    read_view(stream, VectorView(x), staging.span());
    append(staging);
  }
  for (const Buffer<float>& state : states) append(state);
  must(stream.finish());
  return results;
}

std::string check_damping(DeviceStream& stream) {
  Stream host;
  for (const FloatType type : {FloatType::fp32, FloatType::bf16, FloatType::fp16})
    if (auto found = difference("damping", damp_some_updates(stream, type), damp_some_updates(host, type));
        !found.empty())
      return found;
  return {};
}

// Returns a corrected matrix, followed by its factors.
std::vector<float> correct_some_moments(Stream& stream, FloatType type, bool rescales) {
  constexpr std::size_t kRows = 5;
  constexpr std::size_t kColumns = 71;
  constexpr std::size_t kSize = kRows * kColumns;
  std::vector<float> values(kSize + kRows + kColumns);
  for (std::size_t i = 0; i < values.size(); ++i) values[i] = static_cast<float>(i * i % 13) / 7;
  for (std::size_t i = kSize; i < values.size(); ++i) values[i] -= 1;
  Buffer<float> staging(&stream, values.size());
  Buffer<float> memory(&stream, kSize);
  Buffer<float> scratch(&stream, kRows + kColumns);
  from_host<float>(&stream, values, staging.span());
  const VectorSegment segment[] = {{memory.span().data(), 0, kSize, type}};
  write_view(stream, staging.span().first(kSize), VectorView(segment));
  correct_moment_factors(stream, {segment[0].data, type, kRows, kColumns}, staging.span().subspan(kSize),
                         0.25f, rescales ? scratch.span() : std::span<float>());
  read_view(stream, VectorView(segment), staging.span().first(kSize));
  const OnHost<float> results(&stream, staging.span());
  must(stream.finish());
  return {results.span().begin(), results.span().end()};
}

std::string check_factored_moments(DeviceStream& stream) {
  Stream host;
  std::string found;
  for (const FloatType type : {FloatType::fp32, FloatType::bf16, FloatType::fp16})
    for (const bool rescales : {false, true})
      found += difference("moments", correct_some_moments(stream, type, rescales),
                          correct_some_moments(host, type, rescales));
  return found;
}

// The values are small integers, so the order of the sums does not matter. The parts leave gaps.
std::vector<float> sketch_some_gradients(Stream& stream) {
  constexpr std::size_t kCount = 1300, kSpacing = 1411, kParts = 3, kPartials = 2;
  std::vector<float> values(kCount);
  for (std::size_t i = 0; i < kCount; ++i) values[i] = static_cast<float>(i * i % 13) - 6;
  Buffer<float> staging(&stream, kCount), memory(&stream, kParts * kCount);
  from_host<float>(&stream, values, staging.span());
  std::vector<device::GradientPart> parts;
  for (const FloatType type : {FloatType::fp32, FloatType::bf16, FloatType::fp16}) {
    const VectorSegment segment[] = {{memory.span().data() + parts.size() * kCount, 0, kCount, type}};
    write_view(stream, staging.span(), VectorView(segment));
    parts.push_back({segment[0].data, parts.size() * kSpacing, kCount, static_cast<std::uint64_t>(type)});
  }
  Buffer<device::GradientPart> table(&stream, kParts);
  from_host<device::GradientPart>(&stream, parts, table.span());
  Buffer<float> partials(&stream, kPartials * kGradientSketchWidth);
  sketch_gradient(stream, table.span(), kParts * kSpacing, 5, partials.span());
  const OnHost<float> rows(&stream, partials.span());
  std::vector<float> sums(kGradientSketchWidth);
  for (std::size_t i = 0; i < partials.size(); ++i) sums[i % sums.size()] += rows.span()[i];
  must(stream.finish());
  return sums;
}

std::string check_gradient_sketch(DeviceStream& stream) {
  Stream host;
  return difference("gradient sketch", sketch_some_gradients(stream), sketch_some_gradients(host));
}

template <class T>
Buffer<T> buffer_of(Stream& stream, const std::vector<T>& values) {
  Buffer<T> buffer(&stream, values.size());
  from_host<T>(&stream, values, buffer.span());
  return buffer;
}

template <class T>
std::vector<T> values_of(Stream& stream, const Buffer<T>& buffer) {
  const OnHost<T> values(&stream, buffer.span());
  return {values.span().begin(), values.span().end()};
}

std::vector<float> first_integers(std::size_t count) {
  std::vector<float> values(count);
  std::iota(values.begin(), values.end(), 0.0f);
  return values;
}

std::string check_clipping(DeviceStream& stream) {
  device::ClippingPlan plan{.max_norm = 2, .spike_limit = 100, .spike_norm = 1};
  std::ranges::fill(plan.pieces, device::ClippingPlan::Piece{.start = 10, .weight = 0.25, .offset = 12});
  plan.pieces[0] = {.weight = 0.25};
  const auto plans = buffer_of<device::ClippingPlan>(stream, {plan});
  const std::vector<float> values = first_integers(200);  // bf16 holds them exactly
  const auto gradient = buffer_of(stream, values);
  const std::size_t offsets[] = {3, kSumChunk};
  const auto parts = buffer_of<device::GradientPart>(
      stream, {{gradient.span().data(), offsets[0], 200, 0}, {gradient.span().data(), offsets[1], 200, 0}});

  const float infinity = std::numeric_limits<float>::infinity();
  const std::pair<float, device::ClippingDecision> cases[] = {
      {4, {1, 1, 0}},
      {16, {4, static_cast<float>(2 / (4 + 1e-6)), 0}},
      {400, {std::sqrt(112.0f), static_cast<float>(1 / (20 + 1e-6)), 1}},
      {infinity, {infinity, 0, 0}}};
  for (const auto& [own, expected] : cases) {
    const auto squared_norm = buffer_of<float>(stream, {own});
    Buffer<device::ClippingDecision> decision(&stream, 1);
    Buffer<std::uint16_t> saved(&stream, kSumChunk + 300);
    decide_clipping(stream, plans.span().data(), squared_norm.span().data(), decision.span().data());
    save_spike(stream, decision.span().data(), parts.span(), saved.span());

    std::vector<std::uint16_t> codes(saved.size());
    for (const std::size_t offset : offsets)
      for (std::size_t i = 0; i < values.size(); ++i)
        codes[offset + i] = std::bit_cast<std::uint32_t>(expected.is_spike * values[i]) >> 16;
    const std::string found = difference("decision", values_of(stream, decision), std::vector{expected}) +
                              difference("saved spike", values_of(stream, saved), codes);
    if (!found.empty()) return found;
  }
  return {};
}

std::string check_scaling(DeviceStream& stream) {
  constexpr auto kBf16 = static_cast<std::uint64_t>(FloatType::bf16);
  const std::vector<float> values = first_integers(kSumChunk + 700);
  const std::vector<std::uint16_t> codes = {0x3f80, 0xc040, 0x7fc1};  // 1, -3 and a NaN
  for (const float by : {1.0f, 0.25f}) {
    const auto wide = buffer_of(stream, values);
    const auto narrow = buffer_of(stream, codes);
    const auto parts = buffer_of<device::GradientPart>(
        stream,
        {{wide.span().data(), 5, values.size(), 0}, {narrow.span().data(), 3 * kSumChunk - 1, 3, kBf16}});
    scale_gradient(stream, buffer_of<float>(stream, {by}).span().data(), parts.span(), 4 * kSumChunk);

    std::vector<float> scaled = values;
    for (float& value : scaled) value *= by;
    // Multiplying would give the NaN another payload.
    const auto scaled_codes = by == 1 ? codes : std::vector<std::uint16_t>{0x3e80, 0xbf40, 0x7fff};
    const std::string found = difference("fp32 gradient", values_of(stream, wide), scaled) +
                              difference("bf16 gradient", values_of(stream, narrow), scaled_codes);
    if (!found.empty()) return found;
  }
  return {};
}

std::string check_samples(DeviceStream& stream) {
  const auto values = buffer_of(stream, first_integers(200));
  Buffer<std::uint16_t> codes(&stream, 200);
  const VectorSegment segment[] = {{codes.span().data(), 0, 200, FloatType::bf16}};
  write_view(stream, values.span(), VectorView(segment));

  const auto bf16 = static_cast<std::uint64_t>(FloatType::bf16);
  const auto arrays = buffer_of<device::SampledArray>(
      stream,
      {{.data = values.span().data(), .first = 1, .stride = 2, .count = 70},
       {.offset = 70},
       {.data = codes.span().data(), .type = bf16, .first = 141, .stride = 2, .count = 9, .offset = 70}});
  Buffer<float> result(&stream, 79);
  read_samples(stream, arrays.span(), result.span());
  std::vector<float> expected = first_integers(79);
  for (float& value : expected) value = 2 * value + 1;
  return difference("strided samples", values_of(stream, result), expected);
}

}  // namespace

std::vector<DeviceCase> vector_cases() {
  return {{"mixes", check_elementwise},
          {"norms", check_fused_norms},
          {"sums", check_reductions},
          {"sketch", check_sketch},
          {"power iterations", check_power_iteration},
          {"16-bit vectors", check_16_bit_vectors},
          {"segment tables", check_segment_tables},
          {"edge references", check_edge_references},
          {"damping", check_damping},
          {"factored moments", check_factored_moments},
          {"gradient sketch", check_gradient_sketch},
          {"clipping", check_clipping},
          {"scaled gradients", check_scaling},
          {"strided samples", check_samples},
          {"gathers", check_gather},
          {"trains", check_training_kernels}};
}

}  // namespace gossamer
