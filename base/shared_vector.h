// A vector whose copies share their elements until one of them is edited.
//
// Different copies may be used by different threads, as long as none of them calls edit().
#pragma once

#include <cstddef>
#include <memory>
#include <utility>
#include <vector>

namespace gossamer {

template <class T>
class SharedVector {
 public:
  SharedVector() = default;
  SharedVector(std::vector<T> elements) : elements_(std::make_shared<std::vector<T>>(std::move(elements))) {}
  // There is no move, which would leave a vector without storage.
  SharedVector(const SharedVector&) = default;
  SharedVector& operator=(const SharedVector&) = default;

  std::size_t size() const { return elements_->size(); }
  bool empty() const { return elements_->empty(); }
  const T& operator[](std::size_t index) const { return (*elements_)[index]; }
  const T& at(std::size_t index) const { return elements_->at(index); }
  const T& front() const { return elements_->front(); }
  const T* begin() const { return elements_->data(); }
  const T* end() const { return begin() + size(); }
  const std::vector<T>& elements() const { return *elements_; }

  // Gives this copy its own elements, if it shares them. Earlier references then belong to the other copies.
  std::vector<T>& edit() {
    if (elements_.use_count() > 1) elements_ = std::make_shared<std::vector<T>>(*elements_);
    return *elements_;
  }

 private:
  std::shared_ptr<std::vector<T>> elements_ = std::make_shared<std::vector<T>>();
};

}  // namespace gossamer
