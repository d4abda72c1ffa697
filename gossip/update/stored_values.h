// Converts the values that several messages of update_state.proto have in common.
//
// Include this header only from source files, because the generated code is slow to compile.
#pragma once

#include <span>
#include <vector>

#include "gossip/update/reducible.h"
#include "gossip/update/shadow_optimizer.h"
#include "gossip/update/update_state.pb.h"

namespace gossamer {

template <class T>
void save_list(std::span<const T> values, google::protobuf::RepeatedField<T>& to) {
  to.Assign(values.begin(), values.end());
}

template <class T>
std::vector<T> load_list(const google::protobuf::RepeatedField<T>& from) {
  return std::vector<T>(from.begin(), from.end());
}

using StoredPendingMessages = google::protobuf::RepeatedPtrField<stored::PendingMessage>;

inline void save_pending(const PendingMessages& pending, StoredPendingMessages& to) {
  for (const auto& [step, message] : pending) {
    stored::PendingMessage& saved = *to.Add();
    saved.set_step(step);
    saved.set_encoded(message);
  }
}

inline PendingMessages load_pending(const StoredPendingMessages& from) {
  PendingMessages pending;
  for (const stored::PendingMessage& saved : from) pending[saved.step()] = saved.encoded();
  return pending;
}

inline void save_normalization(const Normalization& normalization, stored::NormalizationState& to) {
  to.set_momentum(normalization.momentum);
  to.set_second_moment(normalization.second_moment);
  to.set_epsilon(normalization.epsilon);
  to.set_factored(normalization.factored);
  to.set_adam(normalization.adam);
}

inline Normalization load_normalization(const stored::NormalizationState& from) {
  return {.momentum = from.momentum(),
          .second_moment = from.second_moment(),
          .epsilon = from.epsilon(),
          .factored = from.factored(),
          .adam = from.adam()};
}

}  // namespace gossamer
