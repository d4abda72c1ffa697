#include "runtime/group/data_plane/model_guard.h"

#include "runtime/group/data_plane/stream_guard.h"

namespace gossamer {

Result<> ModelGuard::check(Vector model) {
  GOSSAMER_TRY(data_.check_vector(model, layout_.size()));
  const StreamGuard stream(data_, model, "check_model");
  data_.set_model(model.view());
  return data_.check_update(model.view(), 0, /*wait=*/true);
}

Result<> ModelGuard::accept(Vector model) {
  GOSSAMER_TRY(data_.check_vector(model, layout_.size()));
  const StreamGuard stream(data_, model, "accept_model");
  return data_.accept_model(model.view(), position_.step > 0);
}

Result<> ModelGuard::name_cause(Result<> status) {
  if (status) return status;
  const auto guard = data_.lock();
  return data_.update_guard().name_cause(std::move(status));
}

void ModelGuard::save_scales(const StateWriter& to) {
  const auto guard = data_.lock();
  data_.update_guard().save(to);
}

Result<> ModelGuard::load_scales(const StateReader& from) {
  const auto guard = data_.lock();
  return data_.update_guard().load(from);
}

}  // namespace gossamer
