#include "trainer/averaged_buffers.h"

#include <algorithm>
#include <cmath>
#include <string>
#include <utility>
#include <vector>

#include "runtime/session/session.h"

namespace gossamer {
namespace {

// The bytes of all buffers, one after the other.
std::vector<std::byte> read_buffers(Task& task) {
  std::vector<std::byte> bytes;
  for (const UntrainedTensor& tensor : task.untrained_tensors())
    if (tensor.kind != UntrainedTensor::Kind::frozen) bytes.append_range(tensor.bytes);
  return bytes;
}

void write_buffers(std::span<const std::byte> bytes, Task& task) {
  for (const UntrainedTensor& tensor : task.untrained_tensors()) {
    if (tensor.kind == UntrainedTensor::Kind::frozen) continue;
    std::ranges::copy(bytes.first(tensor.bytes.size()), tensor.bytes.begin());
    bytes = bytes.subspan(tensor.bytes.size());
  }
}

std::span<float> floats_of(const UntrainedTensor& tensor) {
  return {reinterpret_cast<float*>(tensor.bytes.data()), tensor.bytes.size() / sizeof(float)};
}

// Returns two terms for each element of the `averaged` buffers: its value and 1 if it is finite, and
// otherwise zeros.
std::vector<float> terms_of_mean(Task& task, std::span<const std::size_t> averaged) {
  const std::vector<UntrainedTensor> tensors = task.untrained_tensors();
  std::vector<float> terms;
  for (const std::size_t index : averaged) {
    for (const float value : floats_of(tensors.at(index))) {
      terms.push_back(std::isfinite(value) ? value : 0);
      terms.push_back(std::isfinite(value) ? 1 : 0);
    }
  }
  return terms;
}

// Takes the sums of those terms over the peers, or their means.
void write_means(std::span<const double> sums, std::span<const std::size_t> averaged, Task& task) {
  const std::vector<UntrainedTensor> tensors = task.untrained_tensors();
  for (const std::size_t index : averaged) {
    for (float& value : floats_of(tensors.at(index))) {
      if (sums[1] > 0) value = static_cast<float>(sums[0] / sums[1]);
      sums = sums.subspan(2);
    }
  }
}

// Collective.
Result<PeerId> lowest_member(Group& group) {
  GOSSAMER_TRY_ASSIGN(const auto answers, group.all_gather("present", /*omits_repeats=*/true));
  return static_cast<PeerId>(std::ranges::find(answers, "present") - answers.begin());
}

// Collective. Returns the bytes of `root`, or those of the lowest member if `root` has failed.
Result<std::vector<std::byte>> fetch_bytes(Group& group, PeerId root, const std::vector<std::byte>& own) {
  for (;;) {
    std::vector<std::byte> bytes = own;
    const Result<> status = group.broadcast(bytes, root);
    if (status) return bytes;
    if (status.error().code != Errc::not_found) return Failure(status.error());
    GOSSAMER_TRY_ASSIGN(root, lowest_member(group));
  }
}

}  // namespace

std::string names_of_copied_buffers(Task& task) {
  const std::vector<std::size_t> averaged = task.averaged_buffers();
  const std::vector<UntrainedTensor> tensors = task.untrained_tensors();
  std::string names;
  for (std::size_t index = 0; index < tensors.size(); ++index) {
    const UntrainedTensor& tensor = tensors[index];
    const bool is_float_buffer = tensor.kind != UntrainedTensor::Kind::frozen && tensor.dtype == "F32";
    if (is_float_buffer && !std::ranges::contains(averaged, index)) names += tensor.name + '\n';
  }
  return names;
}

void average_buffers(std::span<Task* const> peers, Task& result) {
  write_buffers(read_buffers(*peers.front()), result);
  const std::vector<std::size_t> averaged = result.averaged_buffers();
  if (averaged.empty()) return;
  std::vector<double> sums;
  for (Task* const peer : peers) {
    const std::vector<float> terms = terms_of_mean(*peer, averaged);
    sums.resize(terms.size());
    for (std::size_t i = 0; i < terms.size(); ++i) sums[i] += terms[i];
  }
  write_means(sums, averaged, result);
}

Result<> average_buffers(ExchangeSession& session, std::optional<PeerId> source, Task& own) {
  const std::vector<std::byte> local = read_buffers(own);
  if (local.empty()) return {};
  GOSSAMER_TRY_ASSIGN(const std::vector<std::byte> first,
                      fetch_bytes(session.group(), source.value_or(0), local));
  write_buffers(first, own);
  if (source) return {};
  const std::vector<std::size_t> averaged = own.averaged_buffers();
  GOSSAMER_TRY(own.status());

  write_buffers(local, own);
  std::vector<float> terms = terms_of_mean(own, averaged);
  if (!terms.empty()) GOSSAMER_TRY(session.average_on_host(terms, std::nullopt));
  write_buffers(first, own);
  write_means(std::vector<double>(terms.begin(), terms.end()), averaged, own);
  return {};
}

}  // namespace gossamer
