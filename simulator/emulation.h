// Lets a small model stand for a large one (`emulated_model` in a network file).
//
// The peers train and exchange the small model. They follow the BufferPlan of the large one, so they send as
// many messages and wait for as many acknowledgements. The network charges each payload the bytes of its
// large counterpart.
#pragma once

#include <cstddef>
#include <map>
#include <optional>

#include "base/layout.h"
#include "base/payload.h"
#include "base/result.h"
#include "runtime/config/options.h"
#include "simulator/network_options.h"

namespace gossamer::sim {

// Returns a model with the tensors of `trained`, but about `parameters` elements.
Layout emulated_layout(const Layout& trained, double parameters);

// Converts the sizes of payloads. Immutable.
class EmulatedPayloads {
 public:
  // Errors: those of compose_codec(). REQUIRES: run.emulated_model is emulated_layout(trained, parameters).
  static Result<EmulatedPayloads> create(const ExchangeOptions& run, const Topology& topology,
                                         const Layout& trained, double parameters);

  // Returns the bytes that the emulated model would send in place of this payload.
  double bytes(const PayloadHeader& header) const;

 private:
  // The chunks of the trained model are rounded to the codec's blocks, so their proportions differ from those
  // of the emulated model.
  struct ChunkSize {
    std::size_t trained;  // elements
    double emulated;      // elements, scaled down to the trained model
  };

  // Returns the elements that a payload would have without that rounding.
  double unrounded_elements(const PayloadHeader& header) const;

  // By PayloadHeader::bucket. Empty unless both models have the same buckets and chunks.
  std::map<std::uint32_t, ChunkSize> chunk_sizes_;
  double scale_ = 1;  // emulated elements per trained element
  CodecId codec_ = CodecId::none;
  double bytes_per_element_ = 0;  // that the emulated model sends with the codec, per trained element
  // Emulated bytes per encoded byte. Set if the size of a payload does not follow from its elements.
  std::optional<double> bytes_per_byte_;
  bool hides_codec_ = false;  // compressed payloads have the codec `none` in their header
  // The elements per slice of a direct all-reduce. A scaled-down chunk has too few blocks for equal slices.
  std::optional<double> slice_elements_;
};

// Fails with invalid_argument if `trained` has too few of the codec's blocks for the chunks of
// run.emulated_model, and that would noticeably change the step time on this network.
Result<> check_emulation(const ExchangeOptions& run, const Topology& topology, const Layout& trained,
                         const NetworkOptions& network);

}  // namespace gossamer::sim
