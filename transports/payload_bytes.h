// A non-owning view of a payload in host or device memory.
//
// A view of host memory behaves like a std::span and converts to one. For device memory, data(), begin() and
// the conversion abort; use address() and device() to pass it to kernels or DeviceMemory::copy().
#pragma once

#include <concepts>
#include <cstddef>
#include <ranges>
#include <span>

#include "base/check.h"

namespace gossamer {

class DeviceMemory;

template <class Byte>  // std::byte, or const std::byte
class PayloadBytes {
 public:
  PayloadBytes() = default;
  // `device` must outlive this object. Pass null for host memory.
  PayloadBytes(Byte* address, std::size_t size, DeviceMemory* device)
      : address_(address), size_(size), device_(device) {}
  // Creates a view of host memory.
  template <class Range>
  requires(!requires(Range of) { of.device(); } && std::convertible_to<Range, std::span<Byte>>)
      PayloadBytes(Range&& host)
      : PayloadBytes(std::span<Byte>(host)) {}
  PayloadBytes(std::span<Byte> host) : PayloadBytes(host.data(), host.size(), nullptr) {}
  template <class Other>
  requires std::same_as<const Other, Byte> PayloadBytes(const PayloadBytes<Other>& other)
      : PayloadBytes(other.address(), other.size(), other.device()) {}

  std::size_t size() const { return size_; }
  bool empty() const { return size_ == 0; }
  DeviceMemory* device() const { return device_; }
  Byte* address() const { return address_; }  // host or device pointer
  // An unchecked span, for kernels that run on a Stream of the matching memory kind.
  std::span<Byte> range() const { return {address_, size_}; }
  PayloadBytes first(std::size_t count) const { return {address_, count, device_}; }
  PayloadBytes subspan(std::size_t offset) const { return {address_ + offset, size_ - offset, device_}; }
  PayloadBytes subspan(std::size_t offset, std::size_t count) const {
    return {address_ + offset, count, device_};
  }

  // REQUIRES: host memory.
  Byte* data() const {
    GOSSAMER_CHECK(device_ == nullptr,
                   "cannot access a device payload from the CPU; use DeviceMemory::copy()");
    return address_;
  }
  Byte* begin() const { return data(); }
  Byte* end() const { return data() + size_; }
  Byte& operator[](std::size_t i) const { return data()[i]; }

 private:
  Byte* address_ = nullptr;
  std::size_t size_ = 0;
  DeviceMemory* device_ = nullptr;
};

}  // namespace gossamer

// The view is non-owning, so its iterators stay valid after it is destroyed.
template <class Byte>
inline constexpr bool std::ranges::enable_borrowed_range<gossamer::PayloadBytes<Byte>> = true;
