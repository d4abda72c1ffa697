#include "base/peer_names.h"

#include <algorithm>
#include <charconv>
#include <optional>

#include "base/text.h"

namespace gossamer {
namespace {

bool is_digit_character(char letter) { return letter >= '0' && letter <= '9'; }

// Includes the characters of flags and keys, such as --peers and max_peers.
bool is_part_of_word(char letter) { return is_alphanumeric_or({&letter, 1}, "_-"); }

bool consume_prefix(std::string_view& text, std::string_view prefix) {
  if (!text.starts_with(prefix)) return false;
  text.remove_prefix(prefix.size());
  return true;
}

// Removes a rank from the start of `text`. Leaves it unchanged if it starts with anything else, including the
// count at the end of a shortened list, as in "peers 1, 2 and 60 others".
std::optional<std::size_t> consume_rank(std::string_view& text) {
  std::size_t rank = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), rank);
  if (error != std::errc()) return std::nullopt;
  const std::string_view rest = text.substr(static_cast<std::size_t>(end - text.data()));
  const bool is_fraction = rest.size() > 1 && rest[0] == '.' && is_digit_character(rest[1]);
  const bool is_longer_word = !rest.empty() && is_alphanumeric_or(rest.substr(0, 1), "_");
  const bool is_count = rest.starts_with(" other") || rest.starts_with(" more");
  if (is_fraction || is_longer_word || is_count) return std::nullopt;
  text = rest;
  return rank;
}

// Moves the ranks that follow the first one of a list from `text` to `out`, and labels them.
void label_further_ranks(const PeerNames& names, std::string_view& text, std::string& out) {
  constexpr std::string_view kSeparators[] = {", ", " and ", " to ", "-"};
  for (;;) {
    std::string_view rest = text;
    const auto separator = std::ranges::find_if(
        kSeparators, [&](std::string_view candidate) { return consume_prefix(rest, candidate); });
    if (separator == std::end(kSeparators)) return;
    const std::optional<std::size_t> rank = consume_rank(rest);
    if (!rank) return;
    out += *separator == "-" ? " to " : *separator;  // names may contain hyphens
    out += names.label(*rank);
    text = rest;
  }
}

}  // namespace

std::string PeerNames::label(std::size_t rank) const {
  const std::string text = escape_controls(name(rank), /*kept=*/"");
  if (text.empty()) return std::to_string(rank);
  return is_digit_character(text.front()) ? '"' + text + '"' : text;
}

std::string PeerNames::apply(std::string_view message) const {
  if (std::ranges::all_of(names_, &std::string::empty)) return std::string(message);
  std::string out;
  while (!message.empty()) {
    const bool starts_word = out.empty() || !is_part_of_word(out.back());
    std::string_view rest = message;
    const bool is_list = starts_word && consume_prefix(rest, "peers ");
    const bool is_reference = is_list || (starts_word && consume_prefix(rest, "peer "));
    const std::optional<std::size_t> rank = is_reference ? consume_rank(rest) : std::nullopt;
    if (!rank) {
      out += message.front();
      message.remove_prefix(1);
      continue;
    }
    out += (is_list ? "peers " : "peer ") + label(*rank);
    message = rest;
    if (is_list) label_further_ranks(*this, message, out);
  }
  return out;
}

}  // namespace gossamer
