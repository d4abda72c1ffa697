#include "cli/doctor.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <sys/resource.h>
#include <sys/statvfs.h>
#include <sys/utsname.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <filesystem>
#include <fstream>
#include <map>
#include <nlohmann/json.hpp>

#include "base/file.h"
#include "base/interfaces.h"
#include "base/version.h"
#include "cli/run_command.h"
#include "kernels/cuda/cuda.h"
#include "kernels/implementations.h"
#include "runtime/config/launch_info.h"
#include "runtime/config/run_config.h"
#include "runtime/control/rendezvous/preflight.h"
#include "runtime/group/data_plane/session_env.h"
#include "runtime/group/data_plane/session_options.h"
#include "transports/factory/transports.h"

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
    double time = 0;
    double period = 0;
    if (std::sscanf(quota->c_str(), "%lf %lf", &time, &period) == 2 && period > 0)
      finding.items.push_back(fmt::format("cgroup limit {:g}", time / period));
  }
  return finding;
}

Finding find_cpu_kernels() {
  Finding finding{.name = "CPU kernels", .detail = best_kernels().name};
  if (&best_kernels() == &scalar_kernels()) {
    finding.state = State::missing;
    finding.remedy = "compression is much slower without AVX2 or NEON; in a virtual machine, enable AVX2";
  }
  return finding;
}

// A run raises the soft limit, so only the hard one matters.
Finding find_locked_memory(bool has_rdma) {
  rlimit limit{};
  ::getrlimit(RLIMIT_MEMLOCK, &limit);
  if (limit.rlim_max == RLIM_INFINITY) return {.name = "memlock", .detail = "unlimited"};
  if (limit.rlim_max >= 1 << 30) return {.name = "memlock", .detail = format_size(limit.rlim_max)};
  return {
      .name = "memlock",
      .state = has_rdma ? State::problem : State::missing,
      .detail = "limited to " + format_size(limit.rlim_max),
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
  bool reaches_other_hosts = false;
  for (const NetworkAddress& address : network_addresses()) {
    std::string& addresses = found[address.interface];
    if (!addresses.empty()) addresses += " ";
    addresses += address.text;
    if (!address.loopback) reaches_other_hosts = true;
  }
  Finding finding{.name = "network",
                  .detail = fmt::format("{} interface{} up", found.size(), found.size() == 1 ? "" : "s")};
  for (const auto& [interface, addresses] : found)
    finding.items.push_back(fmt::format("{} ({})", interface, addresses));
  if (!reaches_other_hosts) {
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

// Returns the first line of a sysfs file, without the number in a value such as "4: ACTIVE".
std::string sysfs_value(const std::filesystem::path& file) {
  std::string line;
  std::getline(std::ifstream(file), line);
  const std::size_t colon = line.find(": ");
  return colon == line.npos ? line : line.substr(colon + 2);
}

// The RDMA ports of this host.
struct RdmaPorts {
  std::vector<std::string> descriptions;
  std::size_t active = 0;
  bool accessible = false;  // this process may open the device file of an adapter
};

bool is_accessible_device(const std::filesystem::path& file) {
  return ::access(file.c_str(), R_OK | W_OK) == 0;
}

// Adds the ports of InfiniBand and RoCE adapters. See find_rdma() for the directories.
void add_verbs_ports(const std::string& classes, const std::string& devices, RdmaPorts& ports) {
  namespace fs = std::filesystem;
  std::error_code ignored;
  for (const auto& adapter : fs::directory_iterator(classes + "/infiniband", ignored)) {
    const std::string name = adapter.path().filename();
    const std::string firmware = sysfs_value(adapter.path() / "fw_ver");
    for (const auto& port : fs::directory_iterator(adapter.path() / "ports", ignored)) {
      const std::string state = sysfs_value(port.path() / "state");
      if (state == "ACTIVE") ++ports.active;
      std::vector<std::string> parts = {name + ":" + port.path().filename().string(), state,
                                        sysfs_value(port.path() / "link_layer"),
                                        sysfs_value(port.path() / "rate")};
      if (!firmware.empty()) parts.push_back("firmware " + firmware);
      std::erase(parts, "");
      ports.descriptions.push_back(fmt::format("{}", fmt::join(parts, ", ")));
    }
  }
  for (const auto& file : fs::directory_iterator(devices + "/infiniband", ignored))
    if (file.path().filename().string().starts_with("uverbs") && is_accessible_device(file.path()))
      ports.accessible = true;
}

// Slingshot adapters have no ports in sysfs, so each adapter counts as one active port.
void add_slingshot_ports(const std::string& classes, const std::string& devices, RdmaPorts& ports) {
  std::error_code ignored;
  for (const auto& adapter : std::filesystem::directory_iterator(classes + "/cxi", ignored)) {
    ports.descriptions.push_back(adapter.path().filename());
    if (is_accessible_device(devices / adapter.path().filename())) ports.accessible = true;
    ++ports.active;
  }
}

// Returns a run's choice for the first of `gpus` that would cause a warning, or else for the last.
AdapterChoice worst_adapter_choice(std::vector<Gpu> gpus, const std::string& classes) {
  if (gpus.empty()) gpus.emplace_back();  // an empty PCI address stands for a process without a GPU
  const Environment environment = process_environment();
  std::string allowed(value_of(environment, env_var_name("transport.interface")));
  if (allowed.empty()) allowed = value_of(environment, "UCX_NET_DEVICES");
  AdapterChoice choice;
  for (const Gpu& gpu : gpus) {
    choice = choose_adapters({.gpu_bus = gpu.bus, .allowed = allowed, .sysfs = classes + "/infiniband"});
    if (!choice.warning.empty()) break;
  }
  return choice;
}

// Working ports are of no use unless a backend can drive them.
void check_rdma_libraries(Finding& rdma) {
  std::vector<std::string> causes;
  for (const std::string& backend : rdma_backends()) {
    const auto fabric = make_fabric({.backend = backend});
    causes.push_back(fabric ? (*fabric)->tcp_fallback_cause() : fabric.error().message);
    if (causes.back().empty()) return;
  }
  rdma.state = State::problem;
  rdma.only_slows_links = false;
  rdma.remedy = fmt::format("no library can use them: {}", fmt::join(causes, "; "));
}

// Returns a description of the transport that the peers of this host would use.
Result<std::string> open_transport(const ExchangeOptions& exchange, const Environment& environment) {
  SessionOptions options = session_options_for(LaunchInfo());
  options.exchange = exchange;
  // Under a launcher, the processes of a host take the GPUs that their peers would.
  options.device = gpu_of(local_rank(environment).value_or(0));
  GOSSAMER_TRY_ASSIGN(const SessionEnv env, open_session_env(options, Layout::flat(1024)));
  const Fabric& fabric = env.preferred_fabric ? *env.preferred_fabric : *env.fabric;
  const std::string description = fabric.description();
  return description.substr(0, description.find("; "));
}

}  // namespace

bool Diagnosis::ready() const { return std::ranges::count(findings, State::problem, &Finding::state) == 0; }

std::optional<int> gpu_of(std::size_t local_rank) {
  const auto gpus = cuda_devices();
  if (!gpus) return std::nullopt;
  return static_cast<int>(local_rank % gpus->size());
}

Finding find_settings(const Result<ExchangeOptions>& exchange, const Environment& environment) {
  Finding finding{.name = "settings"};
  for (const auto& [name, value] : config_variables(environment)) finding.items.push_back(name + "=" + value);
  std::vector<std::string> remedies = misspelled_variables(environment);
  const Result<std::string> transport =
      exchange ? open_transport(*exchange, environment) : Result<std::string>(Failure(exchange.error()));
  if (transport) {
    finding.detail = "a run on this host would use " + *transport;
  } else {
    finding.state = State::problem;
    finding.detail = "a run would fail to start";
    remedies.insert(remedies.begin(), transport.error().message);
  }
  finding.remedy = fmt::format("{}", fmt::join(remedies, "; "));
  return finding;
}

Finding find_rdma(const std::vector<Gpu>& gpus, const std::string& classes, const std::string& devices) {
  RdmaPorts ports;
  add_verbs_ports(classes, devices, ports);
  add_slingshot_ports(classes, devices, ports);
  Finding finding{.name = "RDMA ports", .items = ports.descriptions};
  std::ranges::sort(finding.items);
  finding.detail = fmt::format("{} of {} active", ports.active, finding.items.size());
  const AdapterChoice choice = worst_adapter_choice(gpus, classes);
  finding.state = State::problem;
  if (finding.items.empty()) {
    finding.state = State::missing;
    finding.detail = "0";
    finding.remedy =
        "for InfiniBand or RoCE, install rdma-core and the adapter's driver; in a container, pass "
        "/dev/infiniband";
  } else if (ports.active == 0) {
    finding.remedy =
        "runs would fall back to TCP; check the cables, and the subnet manager if a port is in INIT";
  } else if (!ports.accessible) {
    finding.remedy =
        "cannot open /dev/infiniband/uverbs*; load ib_uverbs, or pass /dev/infiniband to the container";
  } else if (!choice.warning.empty()) {
    finding.remedy = choice.warning;
    finding.only_slows_links = true;
  } else {
    finding.state = State::found;
    finding.remedy = choice.doubt;
  }
  return finding;
}

Diagnosis diagnose() {
  const Environment environment = process_environment();
  std::vector<Gpu> visible;
  const Finding driver = find_cuda_driver(&visible);
  const auto on_bus = gpus_on_bus();
  std::vector<Gpu> in_use = on_bus.value_or(std::vector<Gpu>());
  std::erase_if(in_use, [&](const Gpu& gpu) { return std::ranges::count(visible, gpu.bus, &Gpu::bus) == 0; });
  Finding rdma = find_rdma(in_use);
  if (rdma.state == State::found || rdma.only_slows_links) check_rdma_libraries(rdma);
  Finding gpus = describe_gpus(visible, on_bus, local_rank(environment).value_or(0));
  if (const auto hidden = environment.find("CUDA_VISIBLE_DEVICES");
      hidden != environment.end() && hidden->second.empty())
    gpus.state = State::missing;  // the user has hidden them, so this is no problem
  std::vector<Finding> findings{find_build(),
                                find_kernel(),
                                find_cores(),
                                find_cpu_kernels(),
                                find_locked_memory(!rdma.items.empty()),
                                find_open_files(),
                                find_shared_memory(),
                                find_interfaces(),
                                rdma};
  for (const TransportBackend& backend : transport_backends()) findings.push_back(find_backend(backend));
  findings.insert(findings.end(), {driver, gpus, find_cuda_toolkit(), find_nccl()});
  return {std::move(findings)};
}

Environment config_variables(const Environment& environment) {
  std::vector<std::string> names = {"GOSSAMER_RUN"};
  for (const std::string& key : environment_keys()) names.push_back(env_var_name(key));
  Environment selected;
  for (const std::string& name : names)
    if (const auto found = environment.find(name); found != environment.end()) selected.insert(*found);
  return selected;
}

Environment network_variables(const Environment& environment) {
  constexpr std::string_view kPrefixes[] = {"NCCL_",
                                            "UCX_",
                                            "FI_",
                                            "CUDA_",
                                            "GOSSAMER_TRANSPORT",
                                            "GOSSAMER_CONTROL",
                                            "SLURM_STEP_",
                                            "SLURM_GPUS",
                                            "SLURM_CPU_BIND",
                                            "OMPI_COMM_WORLD_",
                                            "LD_LIBRARY_PATH"};
  constexpr std::string_view kSecrets[] = {"_KEY", "TOKEN", "SECRET", "PASS", "AUTH", "CRED"};
  Environment selected;
  for (const auto& variable : environment) {
    const std::string& name = variable.first;
    const bool is_relevant =
        std::ranges::any_of(kPrefixes, [&](std::string_view prefix) { return name.starts_with(prefix); });
    const bool may_be_secret =
        std::ranges::any_of(kSecrets, [&](std::string_view word) { return name.find(word) != name.npos; });
    if (is_relevant && !may_be_secret) selected.insert(variable);
  }
  return selected;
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
  if (diagnosis.ready()) return text + "\nReady: peers on this machine can reach each other.\n";
  return text + "\nNot ready: training would fail or be slow; see the entries marked `problem`.\n";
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
      {"version", gossamer_version()}, {"ready", diagnosis.ready()}, {"findings", std::move(findings)}};
  // Device names may be invalid UTF-8, which must not throw.
  return all.dump(2, ' ', false, nlohmann::ordered_json::error_handler_t::replace) + "\n";
}

}  // namespace gossamer
