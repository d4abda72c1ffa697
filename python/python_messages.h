// Passes messages between Python and the runtime without copying their tensors.
#pragma once

#include <nanobind/typing.h>

#include <cstdint>
#include <memory>
#include <utility>
#include <vector>

#include "base/message_bytes.h"
#include "python/binding.h"

namespace gossamer {

// The pieces of a message to send: bytes, and arrays of any type. They keep their memory alive.
using PythonPieces = std::vector<nb::ndarray<nb::ro, nb::c_contig, nb::device::cpu>>;

using PythonMessage = nb::any;  // see to_python()

inline MessagePieces views_of(const PythonPieces& pieces) {
  MessagePieces views;
  for (const auto& piece : pieces) views.emplace_back(static_cast<const char*>(piece.data()), piece.nbytes());
  return views;
}

// Returns bytes for a small message. A large one becomes a writable NumPy array that takes over its memory.
inline PythonMessage to_python(MessageBytes message) {
  if (message.size() < kLargeMessageSize) return nb::borrow<PythonMessage>(to_bytes(message));
  auto owned = std::make_unique<MessageBytes>(std::move(message));
  const nb::capsule owner(owned.get(),
                          [](void* bytes) noexcept { delete static_cast<MessageBytes*>(bytes); });
  MessageBytes& bytes = *owned.release();
  const nb::ndarray<nb::numpy, std::uint8_t, nb::ndim<1>> array(bytes.data(), {bytes.size()}, owner);
  return nb::borrow<PythonMessage>(nb::cast(array));
}

}  // namespace gossamer
