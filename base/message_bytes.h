// The memory of messages that may hold tensors, which should be copied as little as possible.
#pragma once

#include <cstddef>
#include <new>
#include <string>
#include <string_view>
#include <vector>

#include "base/memory.h"

namespace gossamer {

// From this size in bytes on, MessageBytes are aligned like the memory of a tensor.
inline constexpr std::size_t kLargeMessageSize = std::size_t{64} << 10;

template <class T>
struct MessageAllocator {
  using value_type = T;

  MessageAllocator() = default;
  template <class Other>
  explicit MessageAllocator(const MessageAllocator<Other>& /*other*/) {}

  T* allocate(std::size_t count) {
    void* const data = ::operator new(count * sizeof(T), alignment(count));
    prefer_huge_pages(data, count * sizeof(T));
    return static_cast<T*>(data);
  }
  void deallocate(T* data, std::size_t count) { ::operator delete(data, alignment(count)); }
  bool operator==(const MessageAllocator&) const = default;

 private:
  static std::align_val_t alignment(std::size_t count) {
    if (count * sizeof(T) < kLargeMessageSize) return std::align_val_t{alignof(std::max_align_t)};
    return std::align_val_t{AlignedBuffer<T>::kAlignment};
  }
};

// A whole message. Its receiver can keep the tensors where they are.
using MessageBytes = std::basic_string<char, std::char_traits<char>, MessageAllocator<char>>;

// A message as the concatenation of memory that the caller lends. Nothing reads it after the call has
// returned, whether or not that has failed.
using MessagePieces = std::vector<std::string_view>;

inline std::size_t size_of(const MessagePieces& pieces) {
  std::size_t size = 0;
  for (const std::string_view piece : pieces) size += piece.size();
  return size;
}

inline MessageBytes join_pieces(const MessagePieces& pieces) {
  MessageBytes message;
  message.reserve(size_of(pieces));
  for (const std::string_view piece : pieces) message.append(piece);
  return message;
}

}  // namespace gossamer
