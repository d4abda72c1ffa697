#include "base/text_file.h"

#include <algorithm>
#include <boost/locale/utf.hpp>
#include <string_view>

#include "base/file.h"

namespace gossamer {
namespace {

// The compiler vectorizes this loop.
bool is_ascii_text(std::string_view bytes) {
  signed char smallest = 1;
  for (const char c : bytes) smallest = std::min(smallest, static_cast<signed char>(c));
  return smallest > 0;
}

bool is_utf8_text(std::string_view bytes) {
  namespace utf = boost::locale::utf;
  if (is_ascii_text(bytes)) return true;
  const char* const end = bytes.data() + bytes.size();
  for (const char* next = bytes.data(); next != end;) {
    const utf::code_point character = utf::utf_traits<char>::decode(next, end);
    if (character == 0 || character == utf::illegal || character == utf::incomplete) return false;
  }
  return true;
}

void unify_line_ends(std::string& text) {
  std::size_t kept = std::min(text.find('\r'), text.size());
  for (std::size_t next = kept; next < text.size();) {  // text[next] is a carriage return
    if (text[++next] != '\n') text[kept++] = '\n';
    const std::size_t length = std::min(text.find('\r', next), text.size()) - next;
    std::char_traits<char>::move(text.data() + kept, text.data() + next, length);
    kept += length;
    next += length;
  }
  text.resize(kept);
}

}  // namespace

Result<std::string> decode_text(std::string bytes, const std::string& origin) {
  constexpr std::string_view kByteOrderMark = "\xEF\xBB\xBF";
  if (bytes.starts_with(kByteOrderMark)) bytes.erase(0, kByteOrderMark.size());
  if (!is_utf8_text(bytes))
    return fail(Errc::invalid_argument,
                origin +
                    ": not a text file in UTF-8; if it is in UTF-16 or another encoding, save it as UTF-8 "
                    "(in Excel: CSV UTF-8; in PowerShell: Out-File -Encoding utf8)");
  unify_line_ends(bytes);
  return bytes;
}

Result<std::string> read_text_file(const std::string& path, std::size_t max_bytes) {
  GOSSAMER_TRY_ASSIGN(std::string bytes, read_file(path, max_bytes));
  return decode_text(std::move(bytes), path);
}

}  // namespace gossamer
