// Loads UCX at run time; see load_ucx() for the search order. Internal.
#pragma once

#include <ucp/api/ucp.h>
#include <uct/api/uct.h>

#include <string>

namespace gossamer::ucx {

#define GOSSAMER_UCX_FUNCTIONS(FUNCTION)   \
  FUNCTION(ucp_am_send_nbx)                \
  FUNCTION(ucp_cleanup)                    \
  FUNCTION(ucp_config_modify)              \
  FUNCTION(ucp_config_print)               \
  FUNCTION(ucp_config_read)                \
  FUNCTION(ucp_config_release)             \
  FUNCTION(ucp_context_print_info)         \
  FUNCTION(ucp_context_query)              \
  FUNCTION(ucp_ep_close_nbx)               \
  FUNCTION(ucp_ep_create)                  \
  FUNCTION(ucp_ep_flush_nbx)               \
  FUNCTION(ucp_ep_print_info)              \
  FUNCTION(ucp_ep_rkey_unpack)             \
  FUNCTION(ucp_get_version_string)         \
  FUNCTION(ucp_init_version)               \
  FUNCTION(ucp_mem_map)                    \
  FUNCTION(ucp_mem_unmap)                  \
  FUNCTION(ucp_put_nbx)                    \
  FUNCTION(ucp_request_check_status)       \
  FUNCTION(ucp_request_free)               \
  FUNCTION(ucp_rkey_buffer_release)        \
  FUNCTION(ucp_rkey_destroy)               \
  FUNCTION(ucp_rkey_pack)                  \
  FUNCTION(ucp_worker_arm)                 \
  FUNCTION(ucp_worker_create)              \
  FUNCTION(ucp_worker_destroy)             \
  FUNCTION(ucp_worker_get_address)         \
  FUNCTION(ucp_worker_get_efd)             \
  FUNCTION(ucp_worker_progress)            \
  FUNCTION(ucp_worker_query)               \
  FUNCTION(ucp_worker_release_address)     \
  FUNCTION(ucp_worker_set_am_recv_handler) \
  FUNCTION(ucs_status_string)              \
  FUNCTION(uct_component_query)            \
  FUNCTION(uct_config_release)             \
  FUNCTION(uct_md_close)                   \
  FUNCTION(uct_md_config_read)             \
  FUNCTION(uct_md_open)                    \
  FUNCTION(uct_md_query_tl_resources)      \
  FUNCTION(uct_query_components)           \
  FUNCTION(uct_release_component_list)     \
  FUNCTION(uct_release_tl_resource_list)   \
  FUNCTION(uct_rkey_release)               \
  FUNCTION(uct_rkey_unpack)

struct Api {
#define GOSSAMER_DECLARE(name) decltype(&::name) name = nullptr;
  GOSSAMER_UCX_FUNCTIONS(GOSSAMER_DECLARE)
#undef GOSSAMER_DECLARE
};

// REQUIRES: load_ucx() has succeeded.
const Api& api();

// Returns the errors and warnings that UCX has logged since clear_errors(), up to the last three. They name
// the cause of a failure, whereas status codes rarely do. Thread-safe.
std::string recent_errors();
void clear_errors();

}  // namespace gossamer::ucx
