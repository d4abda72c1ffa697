// Converts the settings that the messages of session_state.proto contain.
//
// Include this header only from source files, because the generated code is slow to compile.
#pragma once

#include <vector>

#include "runtime/group/data_plane/config_fields.h"
#include "runtime/group/data_plane/session_state.pb.h"

namespace gossamer {

using StoredSettings = google::protobuf::RepeatedPtrField<stored::Setting>;

inline void save_settings(const std::vector<ConfigField>& fields, StoredSettings& to) {
  for (const ConfigField& field : fields) {
    stored::Setting& setting = *to.Add();
    setting.set_name(field.name);
    setting.set_value(field.value);
  }
}

inline SavedSettings load_settings(const StoredSettings& from) {
  SavedSettings settings;
  for (const stored::Setting& setting : from) settings[setting.name()] = setting.value();
  return settings;
}

}  // namespace gossamer
