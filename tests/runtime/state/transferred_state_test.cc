#include "runtime/state/transferred_state.h"

#include <gtest/gtest.h>

#include <cmath>
#include <cstring>

namespace gossamer::transferred_state_test {
namespace {

using Names = std::vector<std::string>;

class TransferredState : public testing::Test {
 protected:
  TransferredState() {
    // More than one chunk, with the magnitudes that second moments can have.
    for (int i = 0; i < 300'001; ++i) values_.push_back(std::ldexp(1 + i % 997 / 997.0f, i % 120 - 100));
    add("essential", TensorRole::essential, 2000);
    add("trained", TensorRole::trained, 2000);
    add("first", TensorRole::momentum, 2001);
    add("small", TensorRole::momentum, 1024);
    add("second", TensorRole::moment, values_.size());
  }

  void add(std::string name, TensorRole role, std::size_t count) {
    state_.tensors.push_back({.name = name,
                              .dtype = "F32",
                              .shape = {count},
                              .bytes = std::as_bytes(std::span(values_).first(count)),
                              .role = role});
  }

  std::vector<float> values_;
  StateDict state_;
};

TEST_F(TransferredState, OnlyLargeMomentumIsOmitted) {
  omit_momentum(state_);
  EXPECT_EQ(state_.omitted, (Names{"first"}));
  EXPECT_EQ(state_.tensors.size(), 4u);
}

TEST_F(TransferredState, OutlineKeepsOnlyEssentialAndSmallTensors) {
  reduce_to_outline(state_);
  EXPECT_EQ(state_.omitted, (Names{"trained", "first", "second"}));
  EXPECT_EQ(state_.tensors.size(), 2u);
}

TEST_F(TransferredState, OnlyLargeMomentsAreRounded) {
  const RoundedMoments rounded = round_moments(state_, nullptr).value();
  EXPECT_EQ(rounded.names, (Names{"first", "second"}));
  EXPECT_EQ(state_.tensors.back().bytes.size(), 2 * values_.size());

  const SpillBuffer memory = widen_moments(state_, rounded.names).value();
  for (const StateTensor& tensor : state_.tensors) {
    std::vector<float> received(tensor.shape.front());
    ASSERT_EQ(tensor.dtype, "F32");
    ASSERT_EQ(tensor.bytes.size(), 4 * received.size());
    std::memcpy(received.data(), tensor.bytes.data(), tensor.bytes.size());
    const bool is_rounded = tensor.name == "first" || tensor.name == "second";
    for (std::size_t i = 0; i < received.size(); ++i)
      ASSERT_NEAR(received[i], values_[i], is_rounded ? values_[i] / 256 : 0) << tensor.name;
  }
}

TEST_F(TransferredState, RejectsNamesThatWereNotRounded) {
  EXPECT_FALSE(widen_moments(state_, {"missing"}).has_value());
  EXPECT_FALSE(widen_moments(state_, {"essential"}).has_value());
}

}  // namespace
}  // namespace gossamer::transferred_state_test
