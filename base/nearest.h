// "Did you mean" suggestions for misspelled names.
#pragma once

#include <cstddef>
#include <span>
#include <string>
#include <string_view>

namespace gossamer {

// Returns the Damerau-Levenshtein distance (insertions, deletions, substitutions and adjacent
// transpositions). Ignores case and treats `-`, `_` and space as equal.
std::size_t edit_distance(std::string_view a, std::string_view b);

// Returns the first candidate with the smallest edit distance, or an empty string if none is close enough.
std::string nearest(std::string_view word, std::span<const std::string_view> candidates);
std::string nearest(std::string_view word, std::span<const std::string> candidates);

// Returns a hint to append to an error about an unknown name: "did you mean `x`?", or "known: a, b, c" if no
// candidate is close.
std::string suggestion(std::string_view word, std::span<const std::string> candidates);

}  // namespace gossamer
