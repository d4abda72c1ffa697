// Presents two `tcp` domains on the loopback interface as the adapters of an `efa` or `cxi` provider, and
// applies the rules of fi_efa(7) to them. Like a real one, it appears in every query whose hints it meets.
// All other providers are passed through. Device memory must be host memory.
#include "tests/transports/libfabric/fake_efa.h"

#include <dlfcn.h>
#include <rdma/fabric.h>
#include <rdma/fi_domain.h>
#include <rdma/fi_endpoint.h>
#include <rdma/fi_errno.h>
#include <rdma/fi_rma.h>
#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <map>
#include <string>
#include <utility>

namespace {

gossamer::testing::FakeEfa efa;
std::string tcp_provider;
std::uint32_t api_version = 0;

template <class Function>
Function* find_real(const char* name) {
  static void* const library = ::dlopen(REAL_LIBFABRIC, RTLD_NOW | RTLD_LOCAL);
  return reinterpret_cast<Function*>(::dlsym(library, name));
}
#define REAL(name) find_real<decltype(::name)>(#name)

void rename(char*& text, const std::string& name) {
  std::free(text);
  text = ::strdup(name.c_str());
}

// Points `table` to a modifiable copy of a provider's function table. All objects of a kind share it.
template <class Table>
struct Patched {
  Table original, modified;
  Table& install(Table*& table) {
    original = modified = *table;
    return *(table = &modified);
  }
};
Patched<fi_ops_fabric> fabric_ops;
Patched<fi_ops_domain> domain_ops;
Patched<fi_ops_mr> memory_ops;
Patched<fi_ops_ep> endpoint_ops;
Patched<fi_ops_msg> message_ops;
Patched<fi_ops_rma> write_ops;
Patched<fi_ops_cq> queue_ops;
Patched<fi_ops> queue_object_ops;

struct Adapter {
  std::size_t index = 0;
  bool uses_shm = false;
};
std::map<const void*, Adapter> adapters;  // by domain and by endpoint

// Calls `open` with the tcp provider's version of an efa entry.
template <class Open>
int as_tcp(const fi_info* info, Open&& open) {
  fi_info* const tcp = REAL(fi_dupinfo)(info);
  rename(tcp->fabric_attr->prov_name, tcp_provider);
  rename(tcp->domain_attr->name, "lo");
  tcp->caps &= ~FI_HMEM;
  const int error = open(tcp);
  REAL(fi_freeinfo)(tcp);
  return error;
}

int set_option(fid_t, int, int option, const void* value, std::size_t) {
  constexpr int kCudaApiPermitted = 10;
  if (option != kCudaApiPermitted) return -FI_ENOPROTOOPT;
  if (!efa.has_gpudirect) return -FI_EOPNOTSUPP;
  efa.cuda_api_permitted = *static_cast<const bool*>(value);
  return 0;
}

ssize_t send_message(fid_ep* endpoint, const void* bytes, std::size_t size, void* descriptor, fi_addr_t to,
                     void* context) {
  if (descriptor == nullptr) return -FI_EINVAL;                // FI_MR_LOCAL
  if (std::exchange(efa.loses_next_message, false)) size = 1;  // the receiver discards it
  const ssize_t error = message_ops.original.send(endpoint, bytes, size, descriptor, to, context);
  if (error == 0) ++efa.messages;
  return error;
}

ssize_t write_message(fid_ep* endpoint, const fi_msg_rma* message, std::uint64_t flags) {
  // SRD delivers in any order, so a notification is safe only after delivery.
  if (message->desc[0] == nullptr || (flags & FI_DELIVERY_COMPLETE) == 0) return -FI_EINVAL;
  fi_msg_rma sent = *message;
  iovec from = *message->msg_iov;
  fi_rma_iov to = *message->rma_iov;
  if (efa.truncates_writes) from.iov_len = to.len = 1;
  sent.msg_iov = &from;
  sent.rma_iov = &to;
  const ssize_t error = write_ops.original.writemsg(endpoint, &sent, flags);
  if (error == 0) efa.bytes_written[adapters[endpoint].index] += message->msg_iov->iov_len;
  return error;
}

int open_endpoint(fid_domain* domain, fi_info* info, fid_ep** endpoint, void* context) {
  const auto open = [&](fi_info* tcp) {
    return domain_ops.original.endpoint(domain, tcp, endpoint, context);
  };
  if (const int error = as_tcp(info, open)) return error;
  adapters[*endpoint] = adapters[domain];
  endpoint_ops.install((*endpoint)->ops).setopt = set_option;
  message_ops.install((*endpoint)->msg).send = send_message;
  write_ops.install((*endpoint)->rma).writemsg = write_message;
  return 0;
}

// Collects what has arrived, so that there is something to reverse.
ssize_t read_completions(fid_cq* queue, void* buffer, std::size_t count) {
  if (!efa.reverses_completions) return queue_ops.original.read(queue, buffer, count);
  auto* const entries = static_cast<fi_cq_msg_entry*>(buffer);
  std::size_t total = 0;
  for (int attempt = 0; attempt < 64 && total < count; ++attempt) {
    const ssize_t read = queue_ops.original.read(queue, entries + total, count - total);
    if (read > 0) total += static_cast<std::size_t>(read);
  }
  if (total == 0) return queue_ops.original.read(queue, buffer, 1);
  efa.reversals += total > 1;
  std::reverse(entries, entries + total);
  return static_cast<ssize_t>(total);
}

int control_queue(fid* queue, int command, void* argument) {
  if (command == FI_GETWAIT && !efa.has_wait_descriptor) return -FI_ENODATA;
  return queue_object_ops.original.control(queue, command, argument);
}

int open_queue(fid_domain* domain, fi_cq_attr* attributes, fid_cq** queue, void* context) {
  if (attributes->wait_obj == FI_WAIT_FD && adapters[domain].uses_shm) return -FI_ENOSYS;
  if (const int error = domain_ops.original.cq_open(domain, attributes, queue, context)) return error;
  queue_ops.install((*queue)->ops).read = read_completions;
  queue_object_ops.install((*queue)->fid.ops).control = control_queue;
  return 0;
}

int register_memory(fid* domain, const fi_mr_attr* attributes, std::uint64_t flags, fid_mr** region) {
  struct Dmabuf {
    int file;
    std::uint64_t offset;
    std::size_t size;
    char* base;
  };
  iovec bytes = *attributes->mr_iov;
  const bool holds_messages = attributes->access == FI_SEND || attributes->access == FI_RECV;
  if (holds_messages && reinterpret_cast<std::uintptr_t>(bytes.iov_base) % ::getpagesize() != 0)
    efa.registers_whole_pages = false;
  // Before libfabric 2.5, cxi ignores the flag, and takes the structure for an iovec.
  if (flags == std::uint64_t{1} << 40 && efa.provider != "cxi") {
    const auto& dmabuf = *reinterpret_cast<const Dmabuf*>(attributes->mr_iov);
    if (api_version < FI_VERSION(1, 20) || dmabuf.file < 0) return -FI_EBADFLAGS;
    bytes = {dmabuf.base + dmabuf.offset, dmabuf.size};
    ++efa.dmabuf_registrations;
  } else if (attributes->iface == FI_HMEM_CUDA && !efa.has_peermem) {
    return -FI_EFAULT;
  }
  fi_mr_attr on_host = *attributes;
  on_host.mr_iov = &bytes;
  on_host.iface = FI_HMEM_SYSTEM;
  return memory_ops.original.regattr(domain, &on_host, 0, region);
}

int open_domain(fid_fabric* fabric, fi_info* info, fid_domain** domain, void* context) {
  const auto open = [&](fi_info* tcp) { return fabric_ops.original.domain(fabric, tcp, domain, context); };
  if (const int error = as_tcp(info, open)) return error;
  adapters[*domain] = {std::stoul(info->domain_attr->name + std::strlen("rdmap")),
                       efa.provider == "efa" && (info->caps & FI_LOCAL_COMM) != 0};
  efa.uses_device_rdma = api_version >= FI_VERSION(1, 18);
  fi_ops_domain& operations = domain_ops.install((*domain)->ops);
  operations.endpoint = open_endpoint;
  operations.cq_open = open_queue;
  memory_ops.install((*domain)->mr).regattr = register_memory;
  return 0;
}

int get_efa(std::uint32_t version, const fi_info& hints, fi_info** found) {
  if ((hints.tx_attr->msg_order & FI_ORDER_SAW) != 0 || (hints.domain_attr->mr_mode & FI_MR_LOCAL) == 0)
    return -FI_ENODATA;
  fi_info* const wanted = REAL(fi_dupinfo)(&hints);
  rename(wanted->fabric_attr->prov_name, "tcp");
  rename(wanted->domain_attr->name, "lo");
  wanted->addr_format = FI_SOCKADDR_IN;
  wanted->caps &= ~(FI_HMEM | FI_REMOTE_COMM);
  fi_info* tcp = nullptr;
  const int error = REAL(fi_getinfo)(version, nullptr, nullptr, 0, wanted, &tcp);
  REAL(fi_freeinfo)(wanted);
  if (error != 0) return error;
  tcp_provider = tcp->fabric_attr->prov_name;
  for (std::size_t i = 0; i < efa.kAdapters; ++i, found = &(*found)->next) {
    fi_info& info = *(*found = REAL(fi_dupinfo)(tcp));
    rename(info.fabric_attr->prov_name, efa.provider);
    rename(info.domain_attr->name, "rdmap" + std::to_string(i));
    info.domain_attr->mr_mode |= FI_MR_LOCAL;
    info.caps |= FI_LOCAL_COMM | (hints.caps & FI_HMEM);
    if ((hints.caps & (FI_LOCAL_COMM | FI_REMOTE_COMM)) == FI_REMOTE_COMM) info.caps &= ~FI_LOCAL_COMM;
  }
  REAL(fi_freeinfo)(tcp);
  return 0;
}

bool is_efa(const fi_fabric_attr* fabric) { return fabric->prov_name && fabric->prov_name == efa.provider; }

fi_info* concatenate(fi_info* first, fi_info* second) {
  fi_info** end = &first;
  while (*end != nullptr) end = &(*end)->next;
  *end = second;
  return first;
}

}  // namespace

extern "C" {

gossamer::testing::FakeEfa* gossamer::testing::fake_efa() { return &efa; }

std::uint32_t fi_version() { return FI_VERSION(2, 1); }
void fi_freeinfo(fi_info* info) { REAL(fi_freeinfo)(info); }
fi_info* fi_dupinfo(const fi_info* info) { return REAL(fi_dupinfo)(info); }
const char* fi_strerror(int error) { return REAL(fi_strerror)(error); }

int fi_getparams(fi_param** settings, int* count) {
  static fi_param cuda_setting{.name = "FI_HMEM_CUDA_USE_GDRCOPY"};
  *settings = &cuda_setting;
  *count = efa.is_built_with_cuda ? 1 : 0;
  return 0;
}
void fi_freeparams(fi_param*) {}

int fi_getinfo(std::uint32_t version, const char* node, const char* service, std::uint64_t flags,
               const fi_info* hints, fi_info** info) {
  api_version = version;
  version = FI_VERSION(1, 17);
  if (hints != nullptr && is_efa(hints->fabric_attr)) return get_efa(version, *hints, info);
  if (hints == nullptr || hints->fabric_attr->prov_name != nullptr || efa.provider.empty())
    return REAL(fi_getinfo)(version, node, service, flags, hints, info);
  fi_info *own = nullptr, *others = nullptr;
  if (get_efa(version, *hints, &own) != 0) own = nullptr;
  if (REAL(fi_getinfo)(version, node, service, flags, hints, &others) != 0) others = nullptr;
  *info = efa.is_listed_first ? concatenate(own, others) : concatenate(others, own);
  return *info != nullptr ? 0 : -FI_ENODATA;
}

int fi_fabric(fi_fabric_attr* attributes, fid_fabric** fabric, void* context) {
  if (!is_efa(attributes)) return REAL(fi_fabric)(attributes, fabric, context);
  fi_fabric_attr tcp = *attributes;
  tcp.prov_name = tcp_provider.data();
  if (const int error = REAL(fi_fabric)(&tcp, fabric, context)) return error;
  fabric_ops.install((*fabric)->ops).domain = open_domain;
  return 0;
}

}  // extern "C"
