#include "transports/ucx/ucx.h"

#include <fmt/format.h>

#include <filesystem>
#include <optional>
#include <string_view>
#include <utility>
#include <vector>

#include "base/dynamic_library.h"
#include "transports/common/core_fabric.h"
#include "transports/ucx/ucx_core.h"

namespace gossamer {
namespace ucx {
namespace {

// Adds the transports of one memory domain.
void add_transports(uct_component_h component, const char* domain, std::set<std::string>* transports) {
  uct_md_config_t* config = nullptr;
  if (api().uct_md_config_read(component, nullptr, nullptr, &config) != UCS_OK) return;
  uct_md_h md = nullptr;
  const ucs_status_t opened = api().uct_md_open(component, domain, config, &md);
  api().uct_config_release(config);
  if (opened != UCS_OK) return;
  uct_tl_resource_desc_t* resources = nullptr;
  unsigned count = 0;
  if (api().uct_md_query_tl_resources(md, &resources, &count) == UCS_OK) {
    for (unsigned i = 0; i < count; ++i)
      transports->insert(fmt::format("{} ({})", resources[i].tl_name, resources[i].dev_name));
    api().uct_release_tl_resource_list(resources);
  }
  api().uct_md_close(md);
}

// UCX silently skips a plugin that lacks one of its libraries, so only another attempt shows the cause.
// Returns no value if the plugin is not installed.
std::optional<Result<DynamicLibrary>> open_plugin(std::string_view name) {
  const auto file = std::filesystem::path(*load_ucx()).parent_path() / "ucx" / name;
  if (std::error_code error; !std::filesystem::exists(file, error)) return std::nullopt;
  return DynamicLibrary::open({file.string()});
}

bool supports_cuda(ucp_context_h context) {
  return (memory_types(context) & UCS_BIT(UCS_MEMORY_TYPE_CUDA)) != 0;
}

}  // namespace

std::uint64_t memory_types(ucp_context_h context) {
  ucp_context_attr_t attributes{};
  attributes.field_mask = UCP_ATTR_FIELD_MEMORY_TYPES;
  if (api().ucp_context_query(context, &attributes) != UCS_OK) return UCS_BIT(UCS_MEMORY_TYPE_HOST);
  return attributes.memory_types | UCS_BIT(UCS_MEMORY_TYPE_HOST);
}

std::string explain_missing_cuda(ucp_context_h context, const std::string& tls) {
  if (supports_cuda(context)) return {};
  const std::string what = "UCX " + ucx_version() + " does not support CUDA memory";
  if (ucx_supports_cuda("all"))
    return what + " with transports '" + tls +
           "' (allow cuda_copy and cuda_ipc in transport.ucx_tls or UCX_TLS)";
  if (const auto loaded = open_plugin("libuct_cuda.so.0")) {
    if (*loaded)
      return what + " on this host (its CUDA module finds no GPU; check nvidia-smi and UCX_MODULES)";
    return what + " on this host (its CUDA module cannot be loaded: " + loaded->error().message +
           "; add the directory of that library to LD_LIBRARY_PATH)";
  }
  return what +
         " on this host (install a UCX built --with-cuda, such as conda-forge's or the package ucx-cuda)";
}

bool can_unpack(const std::string& component, std::string_view key) {
  uct_component_h* components = nullptr;
  unsigned count = 0;
  if (api().uct_query_components(&components, &count) != UCS_OK) return false;
  const bool unpacked = std::any_of(components, components + count, [&](uct_component_h one) {
    uct_component_attr_t attributes{};
    attributes.field_mask = UCT_COMPONENT_ATTR_FIELD_NAME;
    uct_rkey_bundle_t bundle{};
    if (api().uct_component_query(one, &attributes) != UCS_OK || component != attributes.name ||
        api().uct_rkey_unpack(one, key.data(), &bundle) != UCS_OK)
      return false;
    (void)api().uct_rkey_release(one, &bundle);
    return true;
  });
  api().uct_release_component_list(components);
  return unpacked;
}

}  // namespace ucx

Result<std::unique_ptr<Fabric>> make_ucx(const UcxOptions& options) {
  const DeviceScope scope(options.device);
  GOSSAMER_TRY_ASSIGN(auto core, ucx::Core::make(options));
  return CoreFabric<ucx::Core>::make(std::move(core));
}

std::string ucx_version() { return load_ucx() ? ucx::api().ucp_get_version_string() : ""; }

UcxResources ucx_resources() {
  UcxResources resources;
  uct_component_h* components = nullptr;
  unsigned count = 0;
  if (!load_ucx() || ucx::api().uct_query_components(&components, &count) != UCS_OK) return resources;
  for (unsigned i = 0; i < count; ++i) {
    uct_component_attr_t attributes{};
    attributes.field_mask = UCT_COMPONENT_ATTR_FIELD_NAME;
    if (ucx::api().uct_component_query(components[i], &attributes) != UCS_OK) continue;
    if (std::string_view(attributes.name) == "ib") resources.has_verbs = true;
    attributes.field_mask = UCT_COMPONENT_ATTR_FIELD_MD_RESOURCE_COUNT;
    if (ucx::api().uct_component_query(components[i], &attributes) != UCS_OK ||
        attributes.md_resource_count == 0)
      continue;
    std::vector<uct_md_resource_desc_t> domains(attributes.md_resource_count);
    attributes.field_mask = UCT_COMPONENT_ATTR_FIELD_MD_RESOURCES;
    attributes.md_resources = domains.data();
    if (ucx::api().uct_component_query(components[i], &attributes) != UCS_OK) continue;
    for (const uct_md_resource_desc_t& domain : domains)
      ucx::add_transports(components[i], domain.md_name, &resources.transports);
  }
  ucx::api().uct_release_component_list(components);
  if (resources.has_verbs) return resources;
  if (const auto loaded = ucx::open_plugin("libuct_ib.so.0"); loaded && !*loaded)
    resources.verbs_error = loaded->error().message;
  return resources;
}

void load_ucx_plugins() {
  uct_component_h* components = nullptr;
  unsigned count = 0;
  if (load_ucx() && ucx::api().uct_query_components(&components, &count) == UCS_OK)
    ucx::api().uct_release_component_list(components);
}

bool ucx_supports_cuda(const std::string& tls) {
  if (!load_ucx()) return false;
  ucp_config_t* raw = nullptr;
  if (ucx::api().ucp_config_read(nullptr, nullptr, &raw) != UCS_OK) return false;
  const ucx::Config config(raw);
  if (!tls.empty() && ucx::api().ucp_config_modify(config.get(), "TLS", tls.c_str()) != UCS_OK) return false;
  ucp_params_t params{};
  params.field_mask = UCP_PARAM_FIELD_FEATURES;
  params.features = UCP_FEATURE_AM;
  ucp_context_h handle = nullptr;
  if (ucx::api().ucp_init_version(UCP_API_MAJOR, UCP_API_MINOR, &params, config.get(), &handle) != UCS_OK)
    return false;
  return ucx::supports_cuda(ucx::Context(handle).handle);
}

}  // namespace gossamer
