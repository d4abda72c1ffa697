// Device implementation of the sparse codecs.
//
// The number of elements above a threshold and the size of their encoded indices are computed on the device,
// so the host must synchronize before it can lay out the payload.
#include <algorithm>
#include <cmath>

#include "base/check.h"
#include "kernels/codecs.h"
#include "kernels/device/codec.h"
#include "kernels/device/positions_kernels.h"
#include "kernels/device/sparse_kernels.h"
#include "kernels/device/vector.h"
#include "kernels/positions.h"
#include "kernels/sparse_payload.h"

namespace gossamer::device {
namespace {

constexpr auto kBytesForm = static_cast<std::uint32_t>(PositionForm::bytes);

// Tables that describe the selected elements of every chunk to the kernels.
struct Selections {
  std::vector<Chunk> table;
  std::vector<SparseChunk> sparse;
  std::uint64_t count = 0, tiles = 0, parts = 0;

  Selections(const SparsePayload& format, const ChunkTable& chunks, const std::vector<std::uint64_t>& kept) {
    for (std::size_t c = 0; c < kept.size(); ++c) {
      const Chunk& chunk = chunks.chunks()[c];
      const std::size_t k = kept[c];
      sparse.push_back({.first = chunk.first,
                        .count = chunk.count,
                        .positions = format.drawn() ? 0 : bytes_of_positions(chunk.count, k),
                        .form = static_cast<std::uint32_t>(position_form(chunk.count, k))});
      table.push_back({.first = count,
                       .count = k,
                       .first_tile = tiles,
                       .first_part = parts,
                       .number = chunk.number,
                       .divisor = quantizer_for(format.values, k).divisor});
      count += k;
      tiles += tile_count(k);
      parts += ceil_div(k, kSumChunk);
    }
  }

  // Places the block of chunk c at byte offset `at` and returns its end offset.
  std::size_t place(const SparsePayload& format, std::size_t c, std::size_t at) {
    sparse[c].head = at;
    if (!format.drawn()) at += 16 + padded(sparse[c].positions, 8);
    table[c].scales = at;
    table[c].codes = at + format.scale_bytes(table[c].count);
    return at + format.value_bytes(table[c].count);
  }
  // Places all blocks consecutively and returns the payload size.
  std::size_t place(const SparsePayload& format) {
    std::size_t at = kCodecHeaderSize;
    for (std::size_t c = 0; c < table.size(); ++c) at = place(format, c, at);
    return at;
  }

 private:
  // Returns the size of the index data, excluding the padding byte of blocks with exactly 255 elements.
  static std::size_t bytes_of_positions(std::size_t n, std::size_t k) {
    switch (position_form(n, k)) {
      case PositionForm::bitmap: return ceil_div(n, 8);
      case PositionForm::bytes: return ceil_div(n, 256) + k;
      case PositionForm::words: return 4 * ceil_div(n, 65536) + 2 * k;
    }
    return 0;
  }
};

Rows take_rows(Scratch& all, std::uint64_t count) {
  return {all.take<Counts>(count), all.take<Counts>(ceil_div(count, kRowsPerGroup)), count};
}

// Device scratch memory for the selections.
struct SelectionArrays {
  SelectionArrays(Scratch& all, const Selections& selected, const std::vector<RandomKParams>& drawn)
      : indices(all.take<std::uint64_t>(selected.count)),
        values(all.take<float>(selected.count)),
        table(all.copy(selected.table)),
        chunks{table, static_cast<std::uint32_t>(selected.table.size()), selected.tiles, selected.parts},
        sparse(all.copy(selected.sparse)),
        draws(all.copy(drawn)) {}
  std::uint64_t* indices;
  float* values;
  Chunk* table;
  Chunks chunks;  // view of `table`
  SparseChunk* sparse;
  RandomKParams* draws;
};

// Result of a top-k or threshold search.
struct SearchResult {
  Chunks vector;
  const SelectState* states = nullptr;
  const std::uint32_t* bitmap = nullptr;
  Rows rows;
  std::vector<std::uint64_t> kept;  // number of selected elements per chunk
};

class SparseCodec final : public DeviceCodec {
 public:
  SparseCodec(const CompressionOptions& options, std::unique_ptr<Compressor> host)
      : DeviceCodec(std::move(host)), format_(options) {}

 private:
  Result<std::size_t> encode_vector(Stream& stream, const EncodeInput& input, const Layout& layout,
                                    std::uint64_t seed, std::span<std::byte> encoded) const override;
  Result<std::size_t> encode_with_feedback(DeviceStream& stream, const EncodeInput& input,
                                           const Layout& layout, std::uint64_t seed,
                                           std::span<std::byte> encoded) const;
  Result<> decode_payloads(Stream& stream, std::span<const WeightedPayload> payloads, const Layout& layout,
                           const DecodeInto& into) const override;

  SelectState initial_state(const Chunk& chunk) const;
  Result<SearchResult> search(DeviceStream& stream, const Vector& v, const ChunkTable& chunks) const;
  std::vector<RandomKParams> random_k_params(const ChunkTable& chunks, std::uint64_t seed) const;
  Result<std::vector<Selections>> read_block_headers(DeviceStream& stream,
                                                     std::span<const WeightedPayload> payloads,
                                                     const Layout& layout, const ChunkTable& chunks,
                                                     Chunks* vector, std::vector<std::uint64_t>* seeds) const;

  // Returns the work item that decodes a payload's values.
  DecodeWork decode_values(const std::byte* payload, const Chunks& chosen, float* values,
                           Status* status) const {
    return {.quantizer = format_.values.quantizer,
            .into = {.target = DecodeTo::assign, .out = values, .payloads = 1, .weights = {1}},
            .from = {payload},
            .chunks = chosen,
            .status = status};
  }

  const SparsePayload format_;
};

// Returns a chunk's initial selection state. Sampling is worthwhile only if the chunk is large, and much
// larger than the sample.
SelectState SparseCodec::initial_state(const Chunk& chunk) const {
  if (format_.options.codec == CodecId::threshold) {
    const std::uint32_t min_bits = float_bits(static_cast<float>(format_.options.threshold));
    return {.min_bits = min_bits, .cutoff = min_bits, .equal = ~std::uint64_t{0}};
  }
  const std::size_t k = keep_count(format_.options.ratio, chunk.count);
  SelectState state{
      .keep = k, .counted = k < chunk.count ? 1u : 0u, .equal = k < chunk.count ? 0 : ~std::uint64_t{0}};
  const double share = static_cast<double>(k) / static_cast<double>(chunk.count);
  if (chunk.count < (1 << 16) || share > 0.9 || 64 / share > static_cast<double>(chunk.count) / 16)
    return state;
  const std::size_t sample_size = std::max<std::size_t>(std::min<std::size_t>(65536, chunk.count / 16),
                                                        static_cast<std::size_t>(64 / share));
  state.sampled = sample_size / kRun;
  state.stride = chunk.count / state.sampled;
  const double expected = share * static_cast<double>(state.sampled * kRun);
  state.sample_rank = std::min<std::uint64_t>(
      state.sampled * kRun, static_cast<std::uint64_t>(expected + 4 * std::sqrt(expected)) + 1);
  return state;
}

// Runs top-k or threshold selection (kernels/device/select_kernels.h).
Result<SearchResult> SparseCodec::search(DeviceStream& stream, const Vector& v,
                                         const ChunkTable& chunks) const {
  std::vector<SelectState> states;
  std::vector<std::uint32_t> sampled;  // indices of the sampled chunks
  std::uint64_t runs = 0;
  bool counted = false;
  for (const Chunk& chunk : chunks.chunks()) {
    SelectState& state = states.emplace_back(initial_state(chunk));
    runs = std::max(runs, state.sampled);
    counted = counted || state.counted != 0;
    if (state.sampled == 0) continue;
    state.sample = static_cast<std::uint32_t>(sampled.size());
    sampled.push_back(static_cast<std::uint32_t>(states.size() - 1));
  }
  const auto count = static_cast<std::uint32_t>(states.size()),
             sampled_count = static_cast<std::uint32_t>(sampled.size());
  struct Arrays {
    SelectState* states;
    Chunk* table;
    std::uint32_t* sampled;
    std::uint64_t* sample_bins;
    std::uint64_t* digit_bins;
    std::uint32_t* bitmap;
    Counts* sums;
    Rows rows;
  };
  GOSSAMER_TRY_ASSIGN(const Arrays arrays, Scratch::arrays(stream, [&](Scratch& all) {
                        return Arrays{.states = all.copy(states),
                                      .table = all.copy(chunks.chunks()),
                                      .sampled = all.copy(sampled),
                                      .sample_bins = all.zeros<std::uint64_t>(sampled_count * kSampleBins),
                                      .digit_bins = all.take<std::uint64_t>(count * kDigitBins),
                                      .bitmap = all.take<std::uint32_t>(chunks.parts() * kWordsPerRow),
                                      .sums = all.take<Counts>(count),
                                      .rows = take_rows(all, chunks.parts())};
                      }));
  const Chunks vector = on_device(chunks, arrays.table);
  if (sampled_count > 0) {
    stream.launch(Sample{v, vector, arrays.states, runs, arrays.sample_bins, arrays.sampled, sampled_count});
    stream.launch(SetThreshold{arrays.sample_bins, arrays.sampled, sampled_count, arrays.states});
  }
  stream.launch(MakeBitmap{v, vector, false, arrays.bitmap, arrays.states});
  if (sampled_count > 0) stream.launch(MakeBitmap{v, vector, true, arrays.bitmap, arrays.states});
  if (counted) {
    stream.launch(PrepareDigits{arrays.states, count});
    for (unsigned round = 0; round < 3; ++round) {
      stream.clear(arrays.digit_bins, count * kDigitBins * sizeof(std::uint64_t));
      stream.launch(CountDigits{v, vector, round, arrays.bitmap, arrays.states, arrays.digit_bins});
      stream.launch(PickDigit{round, arrays.digit_bins, arrays.states, count});
    }
  }
  stream.launch(CountRows{v, vector, arrays.bitmap, arrays.states, arrays.rows.rows});
  stream.launch(SumGroups{arrays.rows});
  SearchResult found{vector, arrays.states, arrays.bitmap, arrays.rows, {}};
  if (format_.options.codec == CodecId::top_k) {
    for (const SelectState& state : states) found.kept.push_back(state.keep);
    return found;
  }
  // Read back the number of elements that reach the threshold.
  stream.launch(SumRows{vector, arrays.rows, arrays.sums});
  std::vector<Counts> sums(count);
  stream.download(arrays.sums, sums.data(), sums.size() * sizeof(Counts));
  GOSSAMER_TRY(stream.finish());
  for (const Counts& sum : sums) found.kept.push_back(sum.a + sum.b);
  return found;
}

std::vector<RandomKParams> SparseCodec::random_k_params(const ChunkTable& chunks, std::uint64_t seed) const {
  std::vector<RandomKParams> all;
  if (!format_.drawn()) return all;
  for (const Chunk& chunk : chunks.chunks()) {
    const Groups groups = groups_of(format_.options.ratio, chunk.count);
    all.push_back({Strata(draw_key(seed), chunk.number, groups.count, groups.drawn), groups.size,
                   static_cast<float>(format_.options.unbiased ? 1 / groups.share() : 1)});
  }
  return all;
}

Result<std::size_t> SparseCodec::encode_with_feedback(DeviceStream& stream, const EncodeInput& input,
                                                      const Layout& layout, std::uint64_t seed,
                                                      std::span<std::byte> encoded) const {
  // The residual changes only once the sum is accepted. random-k would check only the selected elements.
  const std::span<float> sum = input.reconstructed;
  copy(stream, input.x, sum);
  axpy(stream, 1, input.memory, sum);
  if (format_.drawn()) {
    GOSSAMER_TRY_ASSIGN(const bool finite, all_finite(stream, sum));
    if (!finite) return non_finite_feedback(name());
  }
  GOSSAMER_TRY_ASSIGN(const std::size_t used, encode(stream, sum, layout, seed, encoded));
  copy(stream, sum, input.memory);
  const WeightedPayload one{encoded.first(used)};
  GOSSAMER_TRY(decode(stream, {&one, 1}, layout, {.target = DecodeTo::assign, .out = input.reconstructed}));
  axpy(stream, -1, input.reconstructed, input.memory);
  GOSSAMER_TRY(stream.finish());
  return used;
}

Result<std::size_t> SparseCodec::encode_vector(Stream& base_stream, const EncodeInput& input,
                                               const Layout& layout, std::uint64_t seed,
                                               std::span<std::byte> encoded) const {
  DeviceStream& stream = stream_of(base_stream);
  if (input.source == EncodeOf::feedback) return encode_with_feedback(stream, input, layout, seed, encoded);
  GOSSAMER_CHECK(encoded.size() >= capacity(layout), "the output buffer is smaller than capacity()");
  const ChunkTable chunks = format_.table(layout);
  const Vector v{input.source, input.x.data(), input.memory.data()};
  const bool updates = input.source == EncodeOf::difference;

  // Select the elements and compute the size of their encoded indices.
  SearchResult found;
  if (format_.drawn()) {
    for (const Chunk& chunk : chunks.chunks())
      found.kept.push_back(groups_of(format_.options.ratio, chunk.count).values());
  } else {
    GOSSAMER_TRY_ASSIGN(found, search(stream, v, chunks));
  }
  Selections selections(format_, chunks, found.kept);
  const std::vector<RandomKParams> draws = random_k_params(chunks, seed);
  struct Arrays {
    Status* status;
    SelectionArrays selected;
    Rows extras;
    Counts* sums;
    float* sent;
  };
  const auto make = [&](Scratch& all) {
    return Arrays{.status = all.zeros<Status>(1),
                  .selected = SelectionArrays(all, selections, draws),
                  .extras = take_rows(all, selections.parts),
                  .sums = all.take<Counts>(selections.table.size()),
                  .sent = all.take<float>(updates ? selections.count : 0)};
  };
  GOSSAMER_TRY_ASSIGN(const Arrays arrays, Scratch::arrays(stream, make, 1));
  const SelectionArrays& selected = arrays.selected;
  if (format_.drawn()) {
    stream.launch(Draw{v, selected.chunks, selected.sparse, selected.draws, selected.indices, selected.values,
                       arrays.status});
  } else {
    stream.launch(WriteKept{v, found.vector, found.rows, found.bitmap, found.states, selected.table,
                            selected.indices, selected.values, arrays.status});
    if (std::any_of(selections.sparse.begin(), selections.sparse.end(),
                    [](const SparseChunk& one) { return one.form == kBytesForm; })) {
      stream.launch(CountExtraZeros{selected.chunks, selected.sparse, selected.indices, arrays.extras.rows});
      stream.launch(SumGroups{arrays.extras});
      stream.launch(SumRows{selected.chunks, arrays.extras, arrays.sums});
      std::vector<Counts> extras(selections.table.size());
      stream.download(arrays.sums, extras.data(), extras.size() * sizeof(Counts));
      GOSSAMER_TRY_ASSIGN(const Status status, status_of(stream, arrays.status));
      if (status.rejected != 0) return diagnose_input(stream, input, layout, seed);
      for (std::size_t c = 0; c < extras.size(); ++c) selections.sparse[c].positions += extras[c].a;
    }
  }

  // Write the payload.
  const std::size_t used = selections.place(format_);
  CodecHeader head = format_.header(layout, chunks);
  head.used = used;
  head.seed = format_.drawn() ? seed : 0;
  stream.clear(encoded.data(), used);
  stream.upload(&head, encoded.data(), sizeof head);
  upload(stream, selections.table, selected.table);
  upload(stream, selections.sparse, selected.sparse);
  if (!format_.drawn()) {
    stream.launch(WriteBlockHeaders{selected.chunks, selected.sparse, encoded.data()});
    stream.launch(
        WritePositions{selected.chunks, selected.sparse, arrays.extras, selected.indices, encoded.data()});
  }
  stream.launch(EncodeWork{.quantizer = format_.values.quantizer,
                           .v = {.x = selected.values},
                           .payload = encoded.data(),
                           .chunks = selected.chunks,
                           .key = draw_key(seed),
                           .status = arrays.status});
  if (updates) {
    stream.launch(decode_values(encoded.data(), selected.chunks, arrays.sent, arrays.status));
    stream.launch(Scatter{.chunks = selected.chunks,
                          .sparse = selected.sparse,
                          .indices = selected.indices,
                          .values = arrays.sent,
                          .out = input.memory.data(),
                          .status = arrays.status});
  }
  GOSSAMER_TRY_ASSIGN(const Status status, status_of(stream, arrays.status));
  if (status.rejected != 0) return diagnose_input(stream, input, layout, seed);
  return used;
}

// Lays out the blocks of a payload from their headers. Returns false if the headers are inconsistent with the
// payload size, using the same rules as the host codec.
bool place_from_headers(const SparsePayload& format, const std::vector<BlockHeader>& block_headers,
                        std::size_t size, Selections* selections) {
  std::size_t at = kCodecHeaderSize;
  for (std::size_t c = 0; c < block_headers.size(); ++c) {
    SparseChunk& one = selections->sparse[c];  // `positions` initially holds the minimum size
    const std::uint64_t positions = block_headers[c].positions;
    if (size - at < 16 || block_headers[c].head != at) return false;
    const std::size_t left = size - at - 16;
    if (one.form == kBytesForm ? positions < ceil_div(one.count, 256) : positions != one.positions)
      return false;
    if (positions > left || padded(positions, 8) > left) return false;
    if (format.value_bytes(block_headers[c].k) > left - padded(positions, 8)) return false;
    one.positions = positions;
    at = selections->place(format, c, at);
  }
  return at == size;
}

// Reads the payload and block headers of all payloads, and stores the device-side chunk table in `vector`.
// Returns an empty list if any payload is invalid.
Result<std::vector<Selections>> SparseCodec::read_block_headers(DeviceStream& stream,
                                                                std::span<const WeightedPayload> payloads,
                                                                const Layout& layout,
                                                                const ChunkTable& chunks, Chunks* vector,
                                                                std::vector<std::uint64_t>* seeds) const {
  const std::size_t chunk_count = chunks.chunks().size(), max_bytes = capacity(layout);
  for (const WeightedPayload& payload : payloads)
    if (payload.encoded.size() < kCodecHeaderSize || payload.encoded.size() > max_bytes)
      return std::vector<Selections>();
  std::vector<CodecHeader> heads(payloads.size());
  std::vector<std::vector<BlockHeader>> block_headers(payloads.size(), std::vector<BlockHeader>(chunk_count));
  struct Arrays {
    Chunk* table;
    BlockHeader* block_headers;
  };
  GOSSAMER_TRY_ASSIGN(
      const Arrays arrays, Scratch::arrays(stream, [&](Scratch& all) {
        return Arrays{all.copy(chunks.chunks()), all.zeros<BlockHeader>(chunk_count * payloads.size())};
      }));
  *vector = on_device(chunks, arrays.table);
  for (std::size_t p = 0; p < payloads.size(); ++p) {
    const std::span<const std::byte> bytes = payloads[p].encoded;
    stream.download(bytes.data(), &heads[p], sizeof heads[p]);
    if (format_.drawn()) continue;
    BlockHeader* const device_ptr = arrays.block_headers + p * chunk_count;
    stream.launch(
        ReadBlockHeaders{bytes.data(), bytes.size(), format_.values.quantizer.code, *vector, device_ptr});
    stream.download(device_ptr, block_headers[p].data(), chunk_count * sizeof(BlockHeader));
  }
  GOSSAMER_TRY(stream.finish());

  std::vector<Selections> all;
  for (std::size_t p = 0; p < payloads.size(); ++p) {
    const std::size_t size = payloads[p].encoded.size();
    if (!check_header(name(), heads[p], size, format_.header(layout, chunks)))
      return std::vector<Selections>();
    std::vector<std::uint64_t> keeps(chunk_count);
    for (std::size_t c = 0; c < chunk_count; ++c) {
      const std::size_t count = chunks.chunks()[c].count;
      keeps[c] = format_.drawn() ? groups_of(format_.options.ratio, count).values() : block_headers[p][c].k;
      const bool top = format_.options.codec == CodecId::top_k;
      if (!format_.drawn() && (top ? keeps[c] != keep_count(format_.options.ratio, count) : keeps[c] > count))
        return std::vector<Selections>();
    }
    Selections& one = all.emplace_back(format_, chunks, keeps);
    if (format_.drawn() ? one.place(format_) != size
                        : !place_from_headers(format_, block_headers[p], size, &one))
      return std::vector<Selections>();
    seeds->push_back(heads[p].seed);
  }
  return all;
}

Result<> SparseCodec::decode_payloads(Stream& base_stream, std::span<const WeightedPayload> payloads,
                                      const Layout& layout, const DecodeInto& into) const {
  DeviceStream& stream = stream_of(base_stream);
  const std::size_t n = layout.size();
  const ChunkTable chunks = format_.table(layout);
  Chunks vector;
  std::vector<std::uint64_t> seeds;
  GOSSAMER_TRY_ASSIGN(const std::vector<Selections> selections,
                      read_block_headers(stream, payloads, layout, chunks, &vector, &seeds));
  if (selections.size() != payloads.size()) return diagnose_payloads(stream, payloads, layout);

  // Validate all payloads before modifying the output.
  struct Arrays {
    Status* status;
    float* q;  // dense expansion of one payload
    std::vector<SelectionArrays> selected;
    Rows written, elements;
  };
  const auto make = [&](Scratch& all) {
    Arrays arrays{.status = all.zeros<Status>(1),
                  .q = all.take<float>(into.target == DecodeTo::difference ? n : 0),
                  .selected = {},
                  .written = take_rows(all, chunks.parts()),
                  .elements = take_rows(all, chunks.parts())};
    for (std::size_t p = 0; p < payloads.size(); ++p)
      arrays.selected.emplace_back(all, selections[p], random_k_params(chunks, seeds[p]));
    return arrays;
  };
  GOSSAMER_TRY_ASSIGN(const Arrays arrays, Scratch::arrays(stream, make, 1));
  for (std::size_t p = 0; p < payloads.size(); ++p) {
    const std::byte* const bytes = payloads[p].encoded.data();
    const SelectionArrays& selected = arrays.selected[p];
    if (format_.drawn()) {
      stream.launch(Draw{.chunks = selected.chunks,
                         .sparse = selected.sparse,
                         .random_k_params = selected.draws,
                         .indices = selected.indices,
                         .status = arrays.status});
    } else {
      const Positions from{vector, selected.sparse, selected.table, bytes, arrays.status};
      stream.launch(CountPositions{from, {}, false, arrays.written.rows});
      stream.launch(SumGroups{arrays.written});
      stream.launch(CountPositions{from, arrays.written, true, arrays.elements.rows});
      stream.launch(SumGroups{arrays.elements});
      stream.launch(CheckPositions{from, arrays.elements, arrays.written});
      stream.launch(ReadPositions{from, arrays.elements, arrays.written, selected.indices});
    }
    stream.launch(CheckValues{selected.chunks, format_.values.quantizer.code, bytes, arrays.status});
  }
  GOSSAMER_TRY_ASSIGN(const Status status, status_of(stream, arrays.status));
  if (status.rejected != 0) return diagnose_payloads(stream, payloads, layout);

  if (into.target == DecodeTo::assign || into.target == DecodeTo::difference)
    stream.clear(into.out.data(), into.out.size_bytes());
  for (std::size_t p = 0; p < payloads.size(); ++p) {
    const SelectionArrays& selected = arrays.selected[p];
    const float weight = payloads[p].weight;
    stream.launch(decode_values(payloads[p].encoded.data(), selected.chunks, selected.values, arrays.status));
    Scatter scatter{.chunks = selected.chunks,
                    .sparse = selected.sparse,
                    .indices = selected.indices,
                    .values = selected.values,
                    .out = into.out.data(),
                    .status = arrays.status};
    switch (into.target) {
      case DecodeTo::add:
      case DecodeTo::assign: scatter.weight = weight; break;
      case DecodeTo::wide:
        scatter.target = ScatterTo::wide;
        scatter.wide = into.wide.data();
        scatter.wide_weight = into.wide_weight;
        break;
      case DecodeTo::replica: break;
      case DecodeTo::difference:
        stream.clear(arrays.q, n * sizeof(float));
        scatter.target = ScatterTo::put;
        scatter.out = arrays.q;
        break;
    }
    stream.launch(scatter);
    if (into.target == DecodeTo::replica)
      stream.launch(AddDistance{into.sum.data(), into.out.data(), into.local.data(), weight, n});
    if (into.target == DecodeTo::difference)
      stream.launch(AddDistance{into.out.data(), arrays.q, into.local.data(), weight, n});
  }
  return stream.finish();
}

}  // namespace

std::unique_ptr<Compressor> make_sparse_codec(const CompressionOptions& options,
                                              std::unique_ptr<Compressor> host) {
  return std::make_unique<SparseCodec>(options, std::move(host));
}

}  // namespace gossamer::device
