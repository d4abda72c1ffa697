#include "runtime/worker/averaging/model_export.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>

#include "base/file.h"
#include "base/input_limits.h"
#include "runtime/coordination/messages.h"
#include "runtime/monitoring/collector/output_dir.h"

namespace gossamer {
namespace {

using ExportProgress = wire::ModelExportProgress;

constexpr const char* kOriginFile = ".model-origin";

// Returns the lowest rank that has reported `state`.
std::optional<PeerId> first_exporter_in(const std::vector<worker_messages::Received>& reports,
                                        ExportProgress::State state) {
  for (const auto& [peer, message] : reports)
    if (message.export_progress().state() == state) return peer;
  return std::nullopt;
}

}  // namespace

ModelExport::ModelExport(const RunConfig& config, Group& peers, const LocalGroup& group,
                         std::string directory, TensorSource model, Log& log)
    : peers_(peers), group_(group), directory_(std::move(directory)), model_(std::move(model)), log_(log) {
  model_.metadata.insert({{"algorithm", config.algorithm}, {"run", config.name}});
  if (!group.sharded || !group.is_leader()) return;
  model_.read = [&group, read = std::move(model_.read)](std::size_t index) {
    wire::WorkerMessage request;
    request.mutable_export_request()->set_tensor(index);
    return worker_messages::from_leader(group, request).and_then([&](const auto&) { return read(index); });
  };
}

// Runs `work` on local rank 0, and returns its result in all processes.
Result<> ModelExport::on_leader(const std::function<Result<>()>& work) {
  if (!group_.is_leader()) return serve_leader();
  Result<> status;
  if (!directory_.empty()) status = work();
  wire::WorkerMessage message;
  wire::ModelExportRequest& request = *message.mutable_export_request();
  request.set_done(true);
  if (!status) {
    request.set_error_code(static_cast<std::uint32_t>(status.error().code));
    request.set_error_message(status.error().message);
  }
  GOSSAMER_TRY(worker_messages::from_leader(group_, message));
  return status;
}

// Reads the tensors that local rank 0 asks for, until it is done.
Result<> ModelExport::serve_leader() {
  const Error mismatch{Errc::invalid_argument,
                       "the processes of this node must finish together, with the same model"};
  for (;;) {
    GOSSAMER_TRY_ASSIGN(const std::string bytes, group_.from_leader(""));
    const auto message = worker_messages::parse(bytes, wire::WorkerMessage::kExportRequest);
    if (!message) return Failure(mismatch);
    const wire::ModelExportRequest& request = message->export_request();
    if (request.done()) {
      const auto code = static_cast<Errc>(request.error_code());
      if (code == Errc::ok) return {};
      return fail(code, request.error_message());
    }
    if (request.tensor() >= model_.tensors.size()) return Failure(mismatch);
    GOSSAMER_TRY(model_.read(request.tensor()));
  }
}

Result<> ModelExport::write(const std::string& file) {
  GOSSAMER_TRY(make_output_directory(directory_));
  std::uint64_t total = 0;
  for (const TensorHeader& tensor : model_.tensors)
    total += tensor_size(tensor.dtype, tensor.shape).value_or(0);
  TransferTracker::Scope transfer(peers_.transfer_tracker(), "writing the model", total);
  const auto read = [&](std::size_t index) {
    const Result<std::span<const std::byte>> bytes = model_.read(index);
    if (bytes) transfer.begin_local_part(bytes->size());
    return bytes;
  };
  return write_safetensors(directory_ + "/" + file, {model_.tensors, read, model_.metadata});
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
    if (std::filesystem::remove(directory_ + "/" + model_file_name(peer), ignored)) removed = true;
  if (!removed) return saved;
  log_.warn("{}; removed the local models to make room", saved.error().message);
  return write(kModelFile);
}

Result<> ModelExport::keep_or_write_final() {
  const std::string model = directory_ + "/" + kModelFile;
  const std::string record = directory_ + "/" + kOriginFile;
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

// In each round, one peer tries to write the final model, and then all report their progress.
Result<> ModelExport::find_writer() {
  ExportProgress::State state = ExportProgress::UNTRIED;
  std::string problem;  // why this peer has failed
  const auto try_to_write = [&] {
    const Result<> saved = keep_or_write_final();
    state = saved ? ExportProgress::SAVED : ExportProgress::FAILED;
    if (!saved) problem = fmt::format("peer {}: {}", peers_.rank(), saved.error().message);
  };

  // Nobody writes in the first round. A peer that dies while it writes, for example for lack of memory, must
  // not interrupt the others while they still receive the final model.
  std::optional<PeerId> writer;
  do {
    if (writer == peers_.rank()) try_to_write();
    wire::WorkerMessage own;
    own.mutable_export_progress()->set_state(state);
    const auto reports = worker_messages::gather_distinct(peers_, own);
    if (!reports) {
      connection_ = Failure(reports.error());
      if (state == ExportProgress::UNTRIED) try_to_write();
      if (state == ExportProgress::SAVED) return {};
      break;
    }
    if (first_exporter_in(*reports, ExportProgress::SAVED).has_value()) {
      if (state == ExportProgress::SAVED && peers_.aggregator() != peers_.rank())
        log_.warn("the final model is in {} on {}", directory_, peers_.host(peers_.rank()));
      if (state == ExportProgress::UNTRIED && has_foreign_members()) try_to_write();
      if (state == ExportProgress::FAILED) log_.warn("{}", problem);
      return {};
    }
    if (writer.has_value())
      writer = first_exporter_in(*reports, ExportProgress::UNTRIED);
    else
      writer = peers_.aggregator().value_or(0);
  } while (writer.has_value());
  return fail(Errc::io, "the final model could not be saved: " + problem);
}

Result<> ModelExport::save_final(std::string origin, bool is_rerun) {
  origin_ = std::move(origin);
  is_rerun_ = is_rerun;
  return on_leader([this] { return find_writer(); });
}

}  // namespace gossamer
