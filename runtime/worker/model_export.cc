#include "runtime/worker/model_export.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>

#include "base/file.h"
#include "base/serial.h"
#include "runtime/monitoring/collector/output_dir.h"

namespace gossamer {
namespace {

// A peer's progress with the final model. Any other text is the reason why it has failed.
constexpr std::string_view kUntried = "untried", kSaved = "saved";

constexpr const char* kOriginFile = ".model-origin";

// Local rank 0's requests to the other processes.
enum class ExportRequest : std::uint8_t { read_tensor, end };

std::string export_request(ExportRequest request, std::uint64_t number, std::string_view text = {}) {
  Writer writer;
  writer.put(request);
  writer.put(number);
  writer.text(text);
  return writer.string();
}

}  // namespace

ModelExport::ModelExport(const RunConfig& config, Group& peers, const LocalGroup& group,
                         std::string directory, TensorSource model, Log& log)
    : peers_(peers), group_(group), directory_(std::move(directory)), model_(std::move(model)), log_(log) {
  model_.metadata.insert({{"algorithm", config.algorithm}, {"run", config.name}});
  if (!group.sharded || !group.is_leader()) return;
  model_.read = [&group, read = std::move(model_.read)](std::size_t index) {
    return group.all_gather(export_request(ExportRequest::read_tensor, index)).and_then([&](const auto&) {
      return read(index);
    });
  };
}

// Runs `work` on local rank 0, while the other processes serve its requests.
Result<> ModelExport::on_leader(const std::function<Result<>()>& work) {
  if (group_.is_leader()) {
    const Result<> status = directory_.empty() ? Result<>() : work();
    const Error error = status ? Error{Errc::ok} : status.error();
    GOSSAMER_TRY(group_.all_gather(
        export_request(ExportRequest::end, static_cast<std::uint64_t>(error.code), error.message)));
    return status;
  }
  for (;;) {
    GOSSAMER_TRY_ASSIGN(const std::string message, group_.from_leader(""));
    Reader reader(message);
    const auto request = reader.get<ExportRequest>();
    const auto number = reader.get<std::uint64_t>();
    if (!reader.ok() || (request == ExportRequest::read_tensor && number >= model_.tensors.size()))
      return fail(Errc::invalid_argument,
                  "the processes of this node must finish together, with the same model");
    if (request == ExportRequest::end)
      return number == 0 ? Result<>() : fail(static_cast<Errc>(number), reader.text());
    GOSSAMER_TRY(model_.read(number));
  }
}

Result<> ModelExport::write(const std::string& file) {
  GOSSAMER_TRY(make_output_directory(directory_));
  return write_safetensors(directory_ + "/" + file, model_);
}

Result<> ModelExport::save_local() {
  return on_leader([this] {
    if (const auto saved = write(model_file_name(peers_.rank())); !saved)
      log_.warn("cannot save the local model: {}", saved.error().message);
    return Result<>();
  });
}

// On a full disk, the final model takes priority over the local models.
Result<> ModelExport::write_final() {
  const Result<> saved = write(kModelFile);
  if (saved || saved.error().code != Errc::io) return saved;
  bool removed = false;
  std::error_code ignored;
  for (PeerId peer = 0; peer < peers_.size(); ++peer)
    removed |= std::filesystem::remove(directory_ + "/" + model_file_name(peer), ignored);
  if (!removed) return saved;
  log_.warn("{}; removed the local models to make room", saved.error().message);
  return write(kModelFile);
}

Result<> ModelExport::keep_or_write_final() {
  const std::string model = directory_ + "/" + kModelFile, record = directory_ + "/" + kOriginFile;
  std::error_code ignored;
  if (is_rerun_ && !origin_.empty() && read_file(record).value_or("") == origin_ &&
      std::filesystem::exists(model, ignored)) {
    log_.warn("keeping {} of the job that finished this run; remove the file to write it again", model);
    return {};
  }
  std::filesystem::remove(record, ignored);
  GOSSAMER_TRY(write_final());
  // Without the record, the next job only writes the model again.
  if (!origin_.empty()) (void)write_file_atomically(record, std::string_view(origin_)).has_value();
  return {};
}

Result<> ModelExport::find_writer() {
  std::string progress(kUntried);
  const auto try_to_write = [&] {
    const Result<> saved = keep_or_write_final();
    progress = saved ? std::string(kSaved) : fmt::format("peer {}: {}", peers_.rank(), saved.error().message);
  };
  const auto not_saved = [](const std::string& reason) {
    return fail(Errc::io, "the final model could not be saved: " + reason);
  };
  // Nobody writes in the first round. A peer that dies while it writes, for example for lack of memory, must
  // not interrupt the others while they still receive the final model.
  for (std::optional<PeerId> writer;;) {
    if (writer == peers_.rank()) try_to_write();
    const auto peers = peers_.all_gather(progress);
    if (!peers) {
      connection_ = Failure(peers.error());
      if (progress == kUntried) try_to_write();
      return progress == kSaved ? Result<>() : not_saved(progress);
    }
    if (std::ranges::count(*peers, kSaved) > 0) {
      if (progress != kUntried && progress != kSaved) log_.warn("{}", progress);
      if (progress == kSaved && peers_.aggregator() != peers_.rank())
        log_.warn("the final model is in {} on {}", directory_, peers_.host(peers_.rank()));
      return {};
    }
    writer = writer ? static_cast<PeerId>(std::ranges::find(*peers, kUntried) - peers->begin())
                    : peers_.aggregator().value_or(0);
    if (writer == peers->size()) return not_saved(progress);
  }
}

Result<> ModelExport::save_final(std::string origin, bool is_rerun) {
  origin_ = std::move(origin);
  is_rerun_ = is_rerun;
  return on_leader([this] { return find_writer(); });
}

}  // namespace gossamer
