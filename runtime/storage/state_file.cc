#include "runtime/storage/state_file.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/mman.h>
#include <unistd.h>
#include <xxhash.h>

#include <algorithm>
#include <filesystem>

#include "base/file.h"
#include "kernels/buffer.h"

namespace gossamer {
namespace {

constexpr std::string_view kStatePrefix = "gossamer.state.";
constexpr const char* kMetadataTensor = "gossamer.training";
constexpr const char* kCountersTensor = "gossamer.counters";
constexpr const char* kAlgorithmTensor = "gossamer.exchange";
constexpr std::size_t kIoChunkSize = std::size_t{1} << 20;

// The size of the last tensor, the algorithm state, is known only after it is written. The header is
// therefore padded to a length that does not depend on it.
Result<std::string> padded_header(std::vector<TensorHeader> tensors, std::size_t algorithm_size) {
  tensors.push_back({kAlgorithmTensor, "U8", {std::size_t{1} << 62}});
  GOSSAMER_TRY_ASSIGN(const std::string longest, safetensors_header(tensors, {}));
  tensors.back().shape = {algorithm_size};
  return safetensors_header(tensors, {}, longest.size());
}

Result<std::vector<TensorHeader>> write_tensors(const StateDict& state, std::span<const std::byte> counters,
                                                Stream* device, Writer& to,
                                                const std::function<void(std::size_t)>& on_chunk = {}) {
  std::vector<StateTensor> tensors = state.tensors;
  for (StateTensor& tensor : tensors) {
    if (tensor_size(tensor.dtype, tensor.shape) != tensor.bytes.size())
      return fail(
          Errc::invalid_argument,
          fmt::format(
              "cannot save tensor '{}': dtype {} is unsupported, or the shape does not match its {} bytes",
              tensor.name, tensor.dtype, tensor.bytes.size()));
    if (tensor.memory != MemoryKind::host && device == nullptr)
      return fail(
          Errc::invalid_argument,
          fmt::format("cannot save GPU tensor '{}' from a host session; copy it to the host", tensor.name));
    if (!tensor.is_model) tensor.name.insert(0, kStatePrefix);
  }
  // The format has no padding, so wider types must come first to be aligned.
  std::ranges::stable_sort(tensors, std::greater(),
                           [](const StateTensor& tensor) { return *tensor_size(tensor.dtype, {}); });
  tensors.push_back({kMetadataTensor, "U8", {state.metadata.size()}, state.metadata});
  tensors.push_back({kCountersTensor, "U8", {counters.size()}, counters});

  std::vector<TensorHeader> headers;
  for (const StateTensor& tensor : tensors) headers.push_back({tensor.name, tensor.dtype, tensor.shape});
  GOSSAMER_TRY_ASSIGN(const std::string header, padded_header(headers, 0));
  to.bytes(std::as_bytes(std::span(header)));
  for (const StateTensor& tensor : tensors) {
    for (std::size_t offset = 0; offset < tensor.bytes.size(); offset += kIoChunkSize) {
      const auto chunk = tensor.bytes.subspan(offset, std::min(kIoChunkSize, tensor.bytes.size() - offset));
      if (on_chunk) on_chunk(chunk.size());
      to.bytes(OnHost<std::byte>(tensor.memory == MemoryKind::host ? nullptr : device, chunk).span());
    }
  }
  if (device) GOSSAMER_TRY(device->finish());
  return headers;
}

// Returns `entry` with the size and the hash of the file's contents.
Result<CheckpointFile> with_checksum(CheckpointFile entry, const FileDescriptor& file,
                                     const std::string& path) {
  const std::unique_ptr<XXH3_state_t, decltype(&XXH3_freeState)> hash(XXH3_createState(), XXH3_freeState);
  XXH3_64bits_reset(hash.get());
  const std::unique_ptr<char[]> chunk(new char[kIoChunkSize]);
  entry.size = 0;
  while (const ssize_t size =
             ::pread(file.number(), chunk.get(), kIoChunkSize, static_cast<off_t>(entry.size))) {
    if (size < 0 && errno == EINTR) continue;
    if (size < 0) return system_failure("cannot read", path, errno);
    XXH3_64bits_update(hash.get(), chunk.get(), static_cast<std::size_t>(size));
    entry.size += static_cast<std::size_t>(size);
  }
  entry.hash = XXH3_64bits_digest(hash.get());
  return entry;
}

}  // namespace

Result<> serialize_state(const StateDict& state, Stream* device, Writer& to) {
  GOSSAMER_TRY(write_tensors(state, {}, device, to));
  return {};
}

StateFileWriter::StateFileWriter(const std::string& root, std::uint64_t step, PeerId peer,
                                 std::size_t local_rank)
    : entry_{.peer = peer, .local_rank = static_cast<std::uint32_t>(local_rank)} {
  int retries = 10;
  for (int version = 1; status_ && !file_;) {
    std::error_code error;
    std::filesystem::create_directories(checkpoint_path(root, step), error);
    entry_.name = state_file_name(peer, local_rank, version);
    path_ = checkpoint_path(root, step, entry_.name);
    const std::string marker = checkpoint_path(root, step, incomplete_marker(peer));
    const FileDescriptor marked(::open(marker.c_str(), O_WRONLY | O_CREAT | O_CLOEXEC, 0666));
    const int descriptor = marked ? ::open(path_.c_str(), O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0666) : -1;
    if (descriptor >= 0) {
      file_ = FileDescriptor(descriptor);
    } else if (errno == EEXIST) {
      ++version;
    } else if (errno != ENOENT || retries-- == 0) {  // a faster peer may have pruned the empty directory
      if (error)
        status_ = system_failure("cannot create directory", checkpoint_path(root, step), error.value());
      else
        status_ = system_failure("cannot write", path_, errno);
    }
  }
}

Result<> StateFileWriter::write(const StateDict& state, std::span<const std::byte> counters, Stream* device,
                                const std::function<void(std::size_t)>& on_chunk) {
  Writer writer(*this);
  GOSSAMER_TRY_ASSIGN(tensors_, write_tensors(state, counters, device, writer, on_chunk));
  algorithm_offset_ = entry_.size;
  return {};
}

void StateFileWriter::append(std::span<const std::byte> bytes) {
  if (status_)
    status_ = write_all(file_.number(), {reinterpret_cast<const char*>(bytes.data()), bytes.size()}, path_);
  entry_.size += bytes.size();
}

Result<CheckpointFile> StateFileWriter::finish() {
  GOSSAMER_TRY(status_);
  GOSSAMER_TRY_ASSIGN(const std::string header, padded_header(tensors_, entry_.size - algorithm_offset_));
  if (::lseek(file_.number(), 0, SEEK_SET) != 0) return system_failure("cannot write", path_, errno);
  GOSSAMER_TRY(write_all(file_.number(), header, path_));
  if (::fsync(file_.number()) != 0) return system_failure("cannot write", path_, errno);
  auto entry = with_checksum(entry_, file_, path_);
  if (const int error = file_.close(); error != 0) return system_failure("cannot write", path_, error);
  return entry;
}

Result<StateFile> StateFile::open(const std::string& root, std::uint64_t step, const CheckpointFile& entry) {
  return open(checkpoint_path(root, step), entry);
}

Result<StateFile> StateFile::open(const std::string& directory, const CheckpointFile& entry) {
  const std::string path = directory + entry.name;
  const FileDescriptor descriptor(::open(path.c_str(), O_RDONLY | O_CLOEXEC));
  if (!descriptor) return system_failure("cannot read", path, errno);
  GOSSAMER_TRY_ASSIGN(const CheckpointFile actual, with_checksum(entry, descriptor, path));
  if (actual != entry)
    return fail(Errc::corrupt, fmt::format("{} is damaged: its checksum does not match the manifest", path));
  void* const data = ::mmap(nullptr, entry.size, PROT_READ, MAP_PRIVATE, descriptor.number(), 0);
  if (data == MAP_FAILED) return system_failure("cannot map", path, errno);
  auto file =
      parse({static_cast<const std::byte*>(data), entry.size},
            std::shared_ptr<void>(data, [size = entry.size](void* mapping) { ::munmap(mapping, size); }));
  if (!file) return fail(path, file.error());
  file->mapped_ = true;
  return file;
}

Result<StateFile> StateFile::parse(std::span<const std::byte> bytes, std::shared_ptr<const void> owner) {
  GOSSAMER_TRY_ASSIGN(Safetensors parsed,
                      parse_safetensors({reinterpret_cast<const char*>(bytes.data()), bytes.size()}));
  std::ranges::sort(parsed.tensors, {}, &Safetensors::Tensor::name);
  StateFile file;
  file.owner_ = std::move(owner);
  file.bytes_ = bytes;
  for (const Safetensors::Tensor& tensor : parsed.tensors) {
    const auto data = std::as_bytes(std::span(tensor.bytes));
    if (tensor.name == kMetadataTensor) {
      file.state_.metadata = data;
    } else if (tensor.name == kCountersTensor) {
      file.counters_ = data;
    } else if (tensor.name == kAlgorithmTensor) {
      file.algorithm_ = data;
    } else {
      const bool is_model = !tensor.name.starts_with(kStatePrefix);
      file.state_.tensors.push_back({tensor.name.substr(is_model ? 0 : kStatePrefix.size()), tensor.type,
                                     tensor.shape, data, MemoryKind::host, is_model});
    }
  }
  return file;
}

void StateFile::release_pages() const {
  if (mapped_) ::madvise(const_cast<std::byte*>(bytes_.data()), bytes_.size(), MADV_DONTNEED);
}

}  // namespace gossamer
