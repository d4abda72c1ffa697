// The shared page in which local peers announce their rings to a fabric; see shm_transport.h.
#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <vector>

namespace gossamer {

// Zero-initialized and untrusted: any process of the same user may write to it at any time.
struct RegistryLayout {
  static constexpr std::size_t kCapacity = 500;

  alignas(64) std::atomic<std::uint32_t> bell;  // a ring was announced since the last take_all()
  alignas(64) std::array<std::atomic<std::uint64_t>, kCapacity> entries;

  static std::uint64_t process(std::uint64_t word) { return word >> 32; }
  static std::uint64_t descriptor(std::uint64_t word) { return word & 0xffffffff; }

  // Called by a sender to announce its ring. Returns false if the registry is full.
  bool announce(std::uint64_t process, std::uint64_t descriptor) {
    const std::uint64_t word = process << 32 | descriptor;
    for (std::atomic<std::uint64_t>& entry : entries) {
      std::uint64_t free = 0;
      if (!entry.compare_exchange_strong(free, word)) continue;
      bell.store(1);
      return true;
    }
    return false;
  }

  // Called by the owner of the page.
  bool has_announcements() const { return bell.load() != 0; }
  std::vector<std::uint64_t> take_all() {
    std::vector<std::uint64_t> words;
    bell.store(0);
    for (std::atomic<std::uint64_t>& entry : entries)
      if (entry.load() != 0) words.push_back(entry.exchange(0));
    return words;
  }
};

}  // namespace gossamer
