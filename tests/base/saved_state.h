// A state archive in memory.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/check.h"
#include "base/state_archive.h"

namespace gossamer {

class SavedState {
 public:
  SavedState() = default;
  // Saves anything that has a method save(const StateWriter&).
  template <class Object>
  explicit SavedState(const Object& object) {
    object.save(writer_);
  }
  SavedState(const SavedState&) = delete;
  SavedState& operator=(const SavedState&) = delete;

  const StateWriter& writer() { return writer_; }
  // Valid until the next record is added.
  StateReader reader() const { return StateReader::open(bytes_.view()).value(); }
  std::string bytes() const { return bytes_.string(); }

  // Returns a reader for each proper prefix of the records.
  std::vector<StateReader> truncated() const {
    constexpr std::size_t kHeaderSize = 12;
    const std::span<const std::byte> all = bytes_.view();
    std::vector<StateReader> prefixes;
    for (Reader rest(all.subspan(kHeaderSize)); rest.left() > 0;) {
      prefixes.push_back(StateReader::open(all.first(all.size() - rest.left())).value());
      rest.text();  // the name
      rest.text();  // the data
    }
    GOSSAMER_CHECK(!prefixes.empty(), "nothing has been saved");
    return prefixes;
  }

 private:
  Writer bytes_;
  StateWriter writer_{bytes_};
};

// Returns the elements of the tensor `name`.
template <class T>
std::vector<T> saved_tensor(const StateReader& from, std::string_view name) {
  Reader data(from.bytes(name).value());
  std::vector<T> values(data.left() / sizeof(T));
  for (T& value : values) value = data.get<T>();
  return values;
}

}  // namespace gossamer
