#include "benchmarks/bare_libfabric.h"

#include <rdma/fi_cm.h>
#include <rdma/fi_domain.h>
#include <rdma/fi_endpoint.h>
#include <rdma/fi_errno.h>
#include <rdma/fi_rma.h>
#include <sys/mman.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <cstdlib>
#include <cstring>
#include <memory>
#include <span>
#include <vector>

#include "base/interfaces.h"
#include "base/serial.h"
#include "benchmarks/common.h"
#include "benchmarks/process.h"
#include "benchmarks/transport_measure.h"
#include "transports/libfabric/ofi_provider.h"

namespace gossamer::bench {
namespace {

using ofi::Owned;
using Clock = std::chrono::steady_clock;
constexpr std::size_t kWindow = 16;  // sends and receives in flight
constexpr std::chrono::seconds kTimeout{30};

// A libfabric endpoint with one registered buffer, connected to a single peer.
class BareEndpoint {
 public:
  Result<> open(const TransportConfig& transport, bool can_sleep, std::size_t size_max) {
    GOSSAMER_TRY_ASSIGN(provider_, ofi::select_provider({.provider = transport.bare_provider,
                                                         .interface = transport.fabric.ofi.interface}));
    fi_info* info = provider_.info.get();
    if (size_max > info->ep_attr->max_msg_size)
      return fail(Errc::unsupported, "provider " + transport.bare_provider + " limits messages to " +
                                         std::to_string(info->ep_attr->max_msg_size) +
                                         " bytes, but the libfabric baseline needs " +
                                         std::to_string(size_max));
    const auto check = [](const char* what, long error) -> Result<> {
      if (error == 0) return {};
      return fail(Errc::io, ofi::format_error(what, error));
    };
    fid_fabric* fabric = nullptr;
    GOSSAMER_TRY(check("fi_fabric", fi_fabric(info->fabric_attr, &fabric, nullptr)));
    fabric_.reset(fabric);
    fid_domain* domain = nullptr;
    GOSSAMER_TRY(check("fi_domain", fi_domain(fabric, info, &domain, nullptr)));
    domain_.reset(domain);
    fid_av* addresses = nullptr;
    fi_av_attr table{};
    table.type = FI_AV_TABLE;
    GOSSAMER_TRY(check("fi_av_open", fi_av_open(domain, &table, &addresses, nullptr)));
    addresses_.reset(addresses);
    fid_cq* queue = nullptr;
    fi_cq_attr attributes{};
    attributes.format = FI_CQ_FORMAT_MSG;
    attributes.wait_obj = can_sleep ? FI_WAIT_FD : FI_WAIT_NONE;
    const int opened = fi_cq_open(domain, &attributes, &queue, nullptr);
    if (opened != 0 && can_sleep)
      return fail(Errc::unsupported, transport.bare_provider + " does not support FI_WAIT_FD");
    GOSSAMER_TRY(check("fi_cq_open", opened));
    queue_.reset(queue);
    fid_ep* endpoint = nullptr;
    GOSSAMER_TRY(check("fi_endpoint", fi_endpoint(domain, info, &endpoint, nullptr)));
    endpoint_.reset(endpoint);
    GOSSAMER_TRY(check("fi_ep_bind", fi_ep_bind(endpoint, &addresses->fid, 0)));
    GOSSAMER_TRY(check("fi_ep_bind", fi_ep_bind(endpoint, &queue->fid, FI_TRANSMIT | FI_RECV)));
    GOSSAMER_TRY(check("fi_enable", fi_enable(endpoint)));
    size_ = std::max<std::size_t>(size_max, 4096);
    void* memory = ::mmap(nullptr, size_, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (memory == MAP_FAILED) return fail(Errc::io, "cannot allocate the benchmark buffer");
    memory_ = static_cast<std::byte*>(memory);
    std::memset(memory_, 3, size_);
    fid_mr* registered = nullptr;
    GOSSAMER_TRY(
        check("fi_mr_reg", fi_mr_reg(domain, memory_, size_, FI_SEND | FI_RECV | FI_WRITE | FI_REMOTE_WRITE,
                                     0, 7, 0, &registered, nullptr)));
    registered_.reset(registered);
    return {};
  }
  ~BareEndpoint() {
    registered_.reset();
    endpoint_.reset();
    if (memory_ != nullptr) ::munmap(memory_, size_);
  }

  Result<> connect_peer(ControlSocket& control) {
    std::array<char, 512> own{};
    std::size_t size = own.size();
    if (const int error = fi_getname(&endpoint_->fid, own.data(), &size); error != 0)
      return fail(Errc::io, ofi::format_error("fi_getname", error));
    Writer writer;
    writer.text({own.data(), size});
    writer.put<std::uint64_t>(fi_mr_key(registered_.get()));
    const bool by_address = (provider_.info->domain_attr->mr_mode & FI_MR_VIRT_ADDR) != 0;
    writer.put<std::uint64_t>(by_address ? reinterpret_cast<std::uintptr_t>(memory_) : 0);
    control.send(writer.string());
    GOSSAMER_TRY_ASSIGN(const std::string text, control.receive());
    Reader reader(text);
    const std::string name = reader.text();
    key_ = reader.get<std::uint64_t>();
    base_ = reader.get<std::uint64_t>();
    if (fi_av_insert(addresses_.get(), name.data(), 1, &peer_, 0, nullptr) != 1)
      return fail(Errc::io, "fi_av_insert");
    return {};
  }

  // write(), send() and receive() each post one operation, and block while the queue is full.
  Result<> write(std::size_t size) {
    return start(
        [&] { return fi_write(endpoint_.get(), memory_, size, descriptor(), peer_, base_, key_, next()); });
  }
  Result<> send(std::size_t size) {
    return start([&] { return fi_send(endpoint_.get(), memory_, size, descriptor(), peer_, next()); });
  }
  Result<> receive(std::size_t size) {
    return start(
        [&] { return fi_recv(endpoint_.get(), memory_, size, descriptor(), FI_ADDR_UNSPEC, next()); });
  }

  Result<> progress() {
    std::array<fi_cq_msg_entry, 16> entries;
    const ssize_t read = fi_cq_read(queue_.get(), entries.data(), entries.size());
    if (read == -FI_EAGAIN) return {};
    if (read < 0)
      return fail(Errc::io, ofi::format_error("the libfabric baseline failed in fi_cq_read", read));
    for (ssize_t i = 0; i < read; ++i)
      ++((entries[static_cast<std::size_t>(i)].flags & FI_RECV) != 0 ? received : sent);
    return {};
  }
  template <class Done>
  Result<> wait(Done&& done, const ControlSocket* control = nullptr) {
    const auto deadline = Clock::now() + kTimeout;
    for (unsigned polls = 1; !done(); ++polls) {
      GOSSAMER_TRY(progress());
      if (polls % 4096 != 0) continue;
      if (control != nullptr && control->readable()) return fail(Errc::peer_gone, "");
      if (control == nullptr && Clock::now() > deadline)
        return fail(Errc::timed_out, "the libfabric baseline timed out");
    }
    return {};
  }

  std::size_t sent = 0, received = 0;  // completed operations

 private:
  void* descriptor() const {
    return (provider_.info->domain_attr->mr_mode & FI_MR_LOCAL) != 0 ? fi_mr_desc(registered_.get())
                                                                     : nullptr;
  }
  void* next() { return &contexts_[turn_ = (turn_ + 1) % contexts_.size()]; }
  template <class Call>
  Result<> start(Call&& call) {
    const auto deadline = Clock::now() + kTimeout;
    for (;;) {
      const ssize_t status = call();
      if (status == 0) return {};
      if (status != -FI_EAGAIN || Clock::now() > deadline)
        return fail(Errc::io, ofi::format_error("the libfabric baseline cannot post an operation", status));
      GOSSAMER_TRY(progress());
    }
  }

  ofi::Provider provider_;
  Owned<fid_fabric> fabric_;
  Owned<fid_domain> domain_;
  Owned<fid_av> addresses_;
  Owned<fid_cq> queue_;
  Owned<fid_ep> endpoint_;
  Owned<fid_mr> registered_;
  std::byte* memory_ = nullptr;
  std::size_t size_ = 0;
  fi_addr_t peer_ = FI_ADDR_UNSPEC;
  std::uint64_t key_ = 0, base_ = 0;
  std::array<fi_context2, 4 * kWindow> contexts_{};
  std::size_t turn_ = 0;
};

// Formats a server command. `kind` is 'l' (latency), 's' (send bandwidth) or 'w' (write bandwidth).
std::string command(char kind, Workload workload) {
  return std::string(1, kind) + std::to_string(workload.size) + " " + std::to_string(workload.count);
}

class BareMeasurement final : public Measurement {
 public:
  static Result<std::unique_ptr<Measurement>> make(const TransportConfig& transport, Bare kind,
                                                   std::size_t size_max) {
    auto measurement = std::make_unique<BareMeasurement>();
    measurement->writes_ = kind == Bare::write;
    const bool can_sleep = kind == Bare::send_with_descriptor;
    GOSSAMER_TRY(measurement->bare_.open(transport, can_sleep, size_max));
    GOSSAMER_TRY_ASSIGN(
        measurement->server_,
        ServerHandle::process(
            "transport", "bare:" + transport.name + (can_sleep ? " 1 " : " 0 ") + std::to_string(size_max)));
    GOSSAMER_TRY(measurement->bare_.connect_peer(measurement->server_->control()));
    return measurement;
  }

  Result<double> latency(Workload workload) override {
    const std::size_t rounds = workload.count + workload.count / 8 + 1;
    GOSSAMER_TRY(begin(command('l', {workload.size, rounds})));
    std::vector<double> times;
    for (std::size_t i = 0; i < rounds; ++i) {
      const std::size_t before = bare_.received;
      GOSSAMER_TRY(bare_.receive(workload.size));
      const auto start = Clock::now();
      GOSSAMER_TRY(bare_.send(workload.size));
      GOSSAMER_TRY(bare_.wait([&] { return bare_.received > before; }));
      times.push_back(std::chrono::duration<double, std::micro>(Clock::now() - start).count() / 2);
    }
    return median(times);
  }

  Result<double> bandwidth(Workload workload) override {
    GOSSAMER_TRY(push({workload.size, std::max<std::size_t>(1, workload.count / 8)}).map([](double) {}));
    return push(workload);
  }

 private:
  Result<> begin(const std::string& text) {
    if (!server_->control().send(text))
      return fail(Errc::peer_gone, "the libfabric baseline server has exited");
    // Wait until the server has posted its receives.
    return server_->control().receive().map([](const std::string&) {});
  }

  Result<double> push(Workload workload) {
    GOSSAMER_TRY(begin(command(writes_ ? 'w' : 's', workload)));
    const std::size_t received = bare_.received, sent = bare_.sent;
    GOSSAMER_TRY(bare_.receive(1));
    const auto start = Clock::now();
    for (std::size_t i = 0; i < workload.count; ++i) {
      GOSSAMER_TRY(bare_.wait([&] { return i < kWindow + bare_.sent - sent; }));
      GOSSAMER_TRY(writes_ ? bare_.write(workload.size) : bare_.send(workload.size));
    }
    if (writes_) GOSSAMER_TRY(bare_.send(1));
    GOSSAMER_TRY(bare_.wait([&] { return bare_.received > received; }));
    return static_cast<double>(workload.size) * static_cast<double>(workload.count) /
           std::chrono::duration<double>(Clock::now() - start).count();
  }

  bool writes_ = false;
  std::unique_ptr<ServerHandle> server_;
  BareEndpoint bare_;
};

}  // namespace

Result<> serve_bare_libfabric(const TransportConfig& transport, bool can_sleep, std::size_t size_max,
                              int descriptor) {
  BareEndpoint bare;
  ControlSocket control(descriptor);
  GOSSAMER_TRY(bare.open(transport, can_sleep, size_max));
  GOSSAMER_TRY(bare.connect_peer(control));
  for (;;) {
    // libfabric only makes progress when polled, so poll while waiting for a command.
    while (!control.readable()) GOSSAMER_TRY(bare.progress());
    const auto text = control.receive();
    if (!text) return {};
    const std::size_t size = std::strtoull(text->c_str() + 1, nullptr, 10);
    const std::size_t count = std::strtoull(text->c_str() + text->find(' '), nullptr, 10);
    const char kind = (*text)[0];
    const std::size_t before = bare.received, expected = kind == 'w' ? 1 : count;
    std::size_t posted = 0;
    while (posted < std::min(expected, kind == 's' ? kWindow : 1)) {
      GOSSAMER_TRY(bare.receive(kind == 'w' ? 1 : size));
      ++posted;
    }
    control.send("go");
    for (std::size_t i = 1; i <= expected; ++i) {
      if (!bare.wait([&] { return bare.received >= before + i; }, &control)) return {};
      if (posted < expected) {
        GOSSAMER_TRY(bare.receive(size));
        ++posted;
      }
      if (kind == 'l') GOSSAMER_TRY(bare.send(size));
    }
    if (kind != 'l') GOSSAMER_TRY(bare.send(1));
  }
}

std::string bare_address(const TransportConfig& transport) {
  constexpr const char* kOwn = "127.0.0.1";
  const auto selected = ofi::select_provider(
      {.provider = transport.bare_provider, .interface = transport.fabric.ofi.interface});
  if (!selected || selected->info->src_addr == nullptr) return kOwn;
  const auto format = selected->info->addr_format;
  if (format != FI_SOCKADDR_IN && format != FI_SOCKADDR_IN6 && format != FI_SOCKADDR) return kOwn;
  return network_address(static_cast<const sockaddr*>(selected->info->src_addr)).text;
}

Result<std::unique_ptr<Measurement>> measure_bare_libfabric(const TransportConfig& transport, Bare kind,
                                                            std::size_t size_max) {
  return BareMeasurement::make(transport, kind, size_max);
}

}  // namespace gossamer::bench
