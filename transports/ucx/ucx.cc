#include "transports/ucx/ucx.h"

#include <utility>

#include "transports/common/core_fabric.h"
#include "transports/ucx/ucx_core.h"

namespace gossamer {
namespace ucx {
namespace {

bool supports_cuda(ucp_context_h context) {
  ucp_context_attr_t attributes{};
  attributes.field_mask = UCP_ATTR_FIELD_MEMORY_TYPES;
  return ucp_context_query(context, &attributes) == UCS_OK &&
         (attributes.memory_types & UCS_BIT(UCS_MEMORY_TYPE_CUDA)) != 0;
}

}  // namespace

Result<> check_cuda_support(ucp_context_h context, const std::string& tls) {
  if (supports_cuda(context)) return {};
  const std::string what = "UCX " + ucx_version() + " does not support CUDA memory";
  if (ucx_supports_cuda("all"))
    return fail(Errc::unsupported,
                what + " with transports '" + tls +
                    "': add cuda_copy (and cuda_ipc for GPUs on one host) to transport.ucx_tls or UCX_TLS");
  return fail(Errc::unsupported, what +
                                     " on this host: install a UCX configured --with-cuda (package ucx-cuda in some distributions) and check the driver with nvidia-smi, or set transport.gpu_memory to staged");
}

}  // namespace ucx

Result<std::unique_ptr<Fabric>> make_ucx(const UcxOptions& options) {
  GOSSAMER_TRY_ASSIGN(auto core, ucx::Core::make(options));
  return CoreFabric<ucx::Core>::make(std::move(core));
}

std::string ucx_version() { return ucp_get_version_string(); }

bool ucx_supports_cuda(const std::string& tls) {
  ucx::silence_log();
  ucp_config_t* raw = nullptr;
  if (ucp_config_read(nullptr, nullptr, &raw) != UCS_OK) return false;
  const ucx::Config config(raw);
  if (!tls.empty() && ucp_config_modify(config.get(), "TLS", tls.c_str()) != UCS_OK) return false;
  ucp_params_t params{};
  params.field_mask = UCP_PARAM_FIELD_FEATURES;
  params.features = UCP_FEATURE_AM;
  ucp_context_h handle = nullptr;
  if (ucp_init(&params, config.get(), &handle) != UCS_OK) return false;
  return ucx::supports_cuda(ucx::Context(handle).handle);
}

}  // namespace gossamer
