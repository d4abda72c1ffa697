#include "cli/doctor.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <sys/resource.h>
#include <sys/statvfs.h>
#include <sys/utsname.h>

#include <algorithm>
#include <cstdio>
#include <map>
#include <nlohmann/json.hpp>

#include "base/file.h"
#include "base/interfaces.h"
#include "base/version.h"
#include "cli/run_command.h"
#include "runtime/config/launch_info.h"
#include "runtime/control/preflight.h"

namespace gossamer {
namespace {

using State = Finding::State;

std::string_view state_name(const Finding& finding) {
  constexpr std::string_view kNames[] = {"found", "missing", "problem"};
  return kNames[static_cast<std::size_t>(finding.state)];
}

std::string format_size(std::uint64_t bytes) {
  if (bytes >= std::uint64_t{1} << 30)
    return fmt::format("{:.1f} GiB", static_cast<double>(bytes) / (1 << 30));
  return fmt::format("{:.1f} MiB", static_cast<double>(bytes) / (1 << 20));
}

Finding find_kernel() {
  utsname about{};
  ::uname(&about);
  return {.name = "kernel", .detail = fmt::format("{} {} {}", about.sysname, about.release, about.machine)};
}

Finding find_cores() {
  Finding finding{.name = "cores", .detail = fmt::format("{} usable", usable_cores())};
  // cgroup v2 format: "<quota> <period>" in microseconds; the quota is "max" if unlimited.
  if (const auto quota = read_file("/sys/fs/cgroup/cpu.max", 256)) {
    double time = 0, period = 0;
    if (std::sscanf(quota->c_str(), "%lf %lf", &time, &period) == 2 && period > 0)
      finding.items.push_back(fmt::format("cgroup limit {:g}", time / period));
  }
  return finding;
}

Finding find_locked_memory() {
  rlimit limit{};
  ::getrlimit(RLIMIT_MEMLOCK, &limit);
  if (limit.rlim_cur == RLIM_INFINITY) return {.name = "memlock", .detail = "unlimited"};
  if (limit.rlim_cur >= 1 << 30) return {.name = "memlock", .detail = format_size(limit.rlim_cur)};
  return {
      .name = "memlock",
      .state = State::missing,
      .detail = format_size(limit.rlim_cur),
      .remedy =
          "RDMA needs locked memory: run `ulimit -l unlimited`, or set memlock in /etc/security/limits.conf"};
}

Finding find_open_files() {
  rlimit limit{};
  ::getrlimit(RLIMIT_NOFILE, &limit);
  if (limit.rlim_cur == RLIM_INFINITY) return {.name = "open files", .detail = "unlimited"};
  const std::string detail = std::to_string(limit.rlim_cur);
  if (limit.rlim_cur >= 1024) return {.name = "open files", .detail = detail};
  return {.name = "open files",
          .state = State::problem,
          .detail = detail,
          .remedy = "each neighbour needs several file descriptors: run `ulimit -n 4096`"};
}

Finding find_shared_memory() {
  struct statvfs about {};
  if (::statvfs("/dev/shm", &about) != 0)
    return {.name = "shared memory",
            .state = State::problem,
            .detail = "no /dev/shm",
            .remedy = "mount a tmpfs at /dev/shm; without it, peers on the same host fall back to TCP"};
  const std::uint64_t free = std::uint64_t{about.f_bavail} * about.f_frsize;
  const std::string detail = fmt::format("{} free in /dev/shm", format_size(free));
  if (free >= 64 << 20) return {.name = "shared memory", .detail = detail};
  return {.name = "shared memory",
          .state = State::problem,
          .detail = detail,
          .remedy =
              "peers on the same host communicate through /dev/shm; delete stale files there, or start the "
              "container with --shm-size=1g"};
}

Finding find_interfaces() {
  std::map<std::string, std::string> found;  // the addresses of each interface
  bool others = false;
  for (const NetworkAddress& address : network_addresses()) {
    std::string& addresses = found[address.interface];
    addresses += (addresses.empty() ? "" : " ") + address.text;
    others |= !address.loopback;
  }
  Finding finding{.name = "network",
                  .detail = fmt::format("{} interface{} up", found.size(), found.size() == 1 ? "" : "s")};
  for (const auto& [interface, addresses] : found)
    finding.items.push_back(fmt::format("{} ({})", interface, addresses));
  if (!others) {
    finding.state = State::missing;
    finding.remedy = "only loopback is up; multi-host runs need another network interface";
  }
  return finding;
}

// Reports the library versions at build time, which may differ from the installed ones.
Finding find_build() {
  Finding finding{.name = "build", .items = {GOSSAMER_BUILT_WITH}};
  if (finding.items.empty()) finding.detail = "no optional libraries";
  return finding;
}

}  // namespace

Finding find_rdma() {
  const std::vector<std::string> devices = rdma_devices();
  if (devices.empty())
    return {.name = "RDMA devices",
            .state = State::missing,
            .detail = "0",
            .remedy =
                "for InfiniBand or RoCE, install rdma-core and the adapter's driver; in a container, pass "
                "/dev/infiniband"};
  return {.name = "RDMA devices", .detail = std::to_string(devices.size()), .items = devices};
}

Diagnosis diagnose() {
  Diagnosis diagnosis;
  std::vector<Gpu> gpus;
  const Finding driver = find_cuda_driver(&gpus);
  diagnosis.findings = {
      find_build(),
      find_kernel(),
      find_cores(),
      find_locked_memory(),
      find_open_files(),
      find_shared_memory(),
      find_interfaces(),
      find_rdma(),
      find_tcp(),
      find_ucx(),
      find_libfabric(),
      driver,
      describe_gpus(std::move(gpus), gpus_on_bus(), local_rank(process_environment()).value_or(0)),
      find_cuda_toolkit(),
      find_nccl()};
  diagnosis.ready = std::any_of(
      diagnosis.findings.begin(), diagnosis.findings.end(),
      [](const Finding& finding) { return finding.name == "TCP" && finding.state == State::found; });
  return diagnosis;
}

std::string to_text(const Diagnosis& diagnosis) {
  const std::string indent(24, ' ');
  std::string text = fmt::format("gossamer {}\n\n", gossamer_version());
  for (const Finding& finding : diagnosis.findings) {
    text += fmt::format("{:<14} {:<8} {}", finding.name, state_name(finding), finding.detail);
    // Items that contain commas get a line each.
    const bool rows =
        std::ranges::any_of(finding.items, [](const auto& item) { return item.find(", ") != item.npos; });
    const std::string between = rows ? "\n" + indent : ", ";
    if (!finding.detail.empty() && !finding.items.empty()) text += rows ? ":" + between : ": ";
    text += fmt::format("{}", fmt::join(finding.items, between));
    text += '\n';
    if (!finding.remedy.empty()) text += fmt::format("{}-> {}\n", indent, finding.remedy);
  }
  text += diagnosis.ready
              ? "\nReady: peers on this machine can reach each other.\n"
              : "\nNot ready: no usable transport on this machine; see the entries marked `problem`.\n";
  return text;
}

std::string to_json(const Diagnosis& diagnosis) {
  nlohmann::ordered_json findings = nlohmann::ordered_json::array();
  for (const Finding& finding : diagnosis.findings) {
    findings.push_back({{"name", finding.name},
                        {"state", state_name(finding)},
                        {"detail", finding.detail},
                        {"items", finding.items},
                        {"remedy", finding.remedy}});
  }
  const nlohmann::ordered_json all = {
      {"version", gossamer_version()}, {"ready", diagnosis.ready}, {"findings", std::move(findings)}};
  // Device names may be invalid UTF-8, which must not throw.
  return all.dump(2, ' ', false, nlohmann::ordered_json::error_handler_t::replace) + "\n";
}

}  // namespace gossamer
