// Lets messages call the peers by the names that a topology file gives them.
//
// Most code knows only ranks, and writes "peer 2" or "peers 0, 2 and 3". So do the messages that arrive from
// other peers. Whatever shows such a text to the user passes it through PeerNames::apply(): the log, the
// errors of each front end, the incidents and the report.
//
// All methods are thread-safe.
#pragma once

#include <cstddef>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/result.h"

namespace gossamer {

class PeerNames {
 public:
  PeerNames() = default;
  // `names` is indexed by rank. A peer whose name is empty or missing keeps its rank.
  explicit PeerNames(std::vector<std::string> names) : names_(std::move(names)) {}

  const std::vector<std::string>& all() const { return names_; }

  // Returns the name of a peer, or "" if it has none.
  std::string name(std::size_t rank) const { return rank < names_.size() ? names_[rank] : ""; }

  // Returns what follows the word "peer": the name, or else the rank. Control characters are escaped, and a
  // name that begins with a digit is quoted, so that it cannot be mistaken for a rank.
  std::string label(std::size_t rank) const;

  // Replaces the rank after the word "peer", and the list of ranks after "peers". Applying it again changes
  // nothing.
  std::string apply(std::string_view message) const;

  // The same for the message of an error. A value is returned as it is.
  template <class T>
  Result<T> apply(Result<T> result) const {
    if (!result) result.error().message = apply(result.error().message);
    return result;
  }

 private:
  std::vector<std::string> names_;
};

}  // namespace gossamer
