#include "base/shell.h"

namespace gossamer {

std::string shell_quote(std::string_view word) {
  std::string text = "'";
  for (const char letter : word) {
    if (letter == '\'')
      text += "'\\''";  // ends the quotation, adds an escaped quote, and begins another
    else
      text += letter;
  }
  return text + "'";
}

}  // namespace gossamer
