#include "runtime/control/net/protocol.h"

#include <random>

namespace gossamer::control {

std::uint64_t random_id() {
  std::random_device device;
  return (std::uint64_t{device()} << 32) | device() | 1;
}

std::string list_ranks(const std::vector<PeerId>& ranks) {
  constexpr std::size_t kMaxRanges = 12;
  std::vector<std::string> parts;
  std::size_t listed = 0;
  for (std::size_t i = 0; i < ranks.size() && parts.size() < kMaxRanges;) {
    std::size_t j = i;
    while (j + 1 < ranks.size() && ranks[j + 1] == ranks[j] + 1) ++j;
    if (j >= i + 2) {
      parts.push_back(std::to_string(ranks[i]) + "-" + std::to_string(ranks[j]));
    } else {
      j = i;
      parts.push_back(std::to_string(ranks[i]));
    }
    listed += j - i + 1;
    i = j + 1;
  }
  if (listed < ranks.size()) parts.push_back(std::to_string(ranks.size() - listed) + " more");
  std::string text;
  for (std::size_t i = 0; i < parts.size(); ++i) {
    const bool is_last = i + 1 == parts.size();
    if (i > 0) text += is_last ? " and " : ", ";
    text += parts[i];
  }
  return text;
}

}  // namespace gossamer::control
