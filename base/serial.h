// Little-endian binary serialization for payload headers and streamed tensors. All lengths are 64-bit.
// Control messages use base/message.h instead, and checkpoints use base/state_archive.h.
//
// Reader is bounds-checked and its errors are sticky: after a failed read, ok() is false and later reads
// return zero or empty values. Check ok() once, after the last read and before using any value.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <string>
#include <string_view>
#include <type_traits>
#include <utility>
#include <vector>

namespace gossamer {

// Copies bytes into a string.
inline std::string string_of(std::span<const std::byte> bytes) {
  return {reinterpret_cast<const char*>(bytes.data()), bytes.size()};
}

// Receives the output of a streaming Writer.
class ByteSink {
 public:
  virtual ~ByteSink() = default;
  virtual void append(std::span<const std::byte> bytes) = 0;
};

class Writer {
 public:
  Writer() = default;
  // Forwards all bytes to `sink` instead of buffering them, so view() stays empty.
  explicit Writer(ByteSink& sink) : sink_(&sink) {}
  // Reuses the capacity of `memory` and discards its contents. This avoids reallocation and page faults.
  explicit Writer(std::vector<std::byte>&& memory) : bytes_(std::move(memory)) { bytes_.clear(); }

  template <class T>
  requires std::is_arithmetic_v<T> || std::is_enum_v<T>
  void put(T value) { bytes(std::as_bytes(std::span(&value, 1))); }
  void bytes(std::span<const std::byte> from) {
    if (sink_) return sink_->append(from);
    bytes_.insert(bytes_.end(), from.begin(), from.end());
  }
  // Writes the number of elements (u64), then the elements.
  template <class T>
  requires std::is_trivially_copyable_v<T>
  void array(std::span<const T> from) {
    put<std::uint64_t>(from.size());
    bytes(std::as_bytes(from));
  }
  void text(std::string_view from) { array(std::span(from.data(), from.size())); }

  std::span<const std::byte> view() const { return bytes_; }
  std::string string() const { return string_of(bytes_); }
  std::vector<std::byte> take() { return std::move(bytes_); }

 private:
  std::vector<std::byte> bytes_;
  ByteSink* sink_ = nullptr;
};

class Reader {
 public:
  explicit Reader(std::span<const std::byte> from) : rest_(from) {}
  explicit Reader(std::string_view from) : rest_(std::as_bytes(std::span(from.data(), from.size()))) {}

  template <class T>
  requires std::is_arithmetic_v<T> || std::is_enum_v<T> T get() {
    T value{};
    if (const auto from = bytes(sizeof value); from.size() == sizeof value)
      std::memcpy(&value, from.data(), sizeof value);
    return value;
  }
  // Returns the next `size` bytes. Fails and returns an empty span if fewer remain.
  std::span<const std::byte> bytes(std::size_t size) {
    if (size > rest_.size()) {
      fail();
      return {};
    }
    const auto head = rest_.first(size);
    rest_ = rest_.subspan(size);
    return head;
  }
  // Reads an array written by Writer::array; its length must equal that of `to`.
  template <class T>
  requires std::is_trivially_copyable_v<T>
  void array(std::span<T> to) {
    if (get<std::uint64_t>() != to.size()) return fail();
    if (const auto from = bytes(to.size_bytes()); from.size() == to.size_bytes() && !from.empty())
      std::memcpy(to.data(), from.data(), from.size());
  }
  // Likewise for any length. A corrupt one allocates no more than the size of the input.
  template <class T>
  std::vector<T> vector() {
    const auto size = Reader(*this).get<std::uint64_t>();
    std::vector<T> values(size <= left() / sizeof(T) ? size : 0);
    array(std::span(values));
    return values;
  }
  std::string text() {
    const auto size = get<std::uint64_t>();
    return string_of(bytes(size));
  }

  // Marks the input as invalid.
  void fail() {
    ok_ = false;
    rest_ = {};
  }

  bool ok() const { return ok_; }
  std::size_t left() const { return rest_.size(); }

 private:
  std::span<const std::byte> rest_;
  bool ok_ = true;
};

}  // namespace gossamer
