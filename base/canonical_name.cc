#include "base/canonical_name.h"

#include <utf8proc.h>

#include <algorithm>
#include <array>
#include <cstdlib>
#include <memory>

namespace gossamer {
namespace {

// The last two are the spaces of zero width.
constexpr std::array<std::string_view, 6> kWhiteSpace = {" ", "\t", "\n", "\r", "\u200B", "\uFEFF"};

std::string_view without_white_space(std::string_view text) {
  for (std::size_t before = 0; before != text.size();) {
    before = text.size();
    for (const std::string_view space : kWhiteSpace) {
      if (text.starts_with(space)) text.remove_prefix(space.size());
      if (text.ends_with(space)) text.remove_suffix(space.size());
    }
  }
  return text;
}

utf8proc_int32_t with_plain_space(utf8proc_int32_t character, void* /*unused*/) {
  constexpr std::array kSeparators = {UTF8PROC_CATEGORY_ZS, UTF8PROC_CATEGORY_ZL, UTF8PROC_CATEGORY_ZP};
  return std::ranges::contains(kSeparators, utf8proc_category(character)) ? ' ' : character;
}

std::string normalized_name(std::string_view name, utf8proc_option_t form) {
  utf8proc_uint8_t* bytes = nullptr;
  const utf8proc_ssize_t length =
      utf8proc_map_custom(reinterpret_cast<const utf8proc_uint8_t*>(name.data()), std::ssize(name), &bytes,
                          form, with_plain_space, nullptr);
  const std::unique_ptr<utf8proc_uint8_t, void (*)(void*)> owner(bytes, std::free);
  if (length < 0) return std::string(name);
  const std::string_view composed(reinterpret_cast<const char*>(bytes), static_cast<std::size_t>(length));
  return std::string(without_white_space(composed));
}

}  // namespace

std::string canonical_name(std::string_view name) { return normalized_name(name, UTF8PROC_COMPOSE); }

std::string name_key(std::string_view name) {
  return normalized_name(name, static_cast<utf8proc_option_t>(UTF8PROC_COMPOSE | UTF8PROC_COMPAT));
}

}  // namespace gossamer
