#include "runtime/launcher/launch_request.h"

#include <fmt/format.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <filesystem>
#include <limits>

#include "base/file.h"
#include "base/message.h"
#include "base/version.h"
#include "runtime/launcher/encoding.h"

namespace gossamer {

namespace {

constexpr std::size_t kMaxHeaderBytes = 200;
constexpr std::size_t kMaxRequestBytes = std::size_t{1} << 30;

Result<> read_exactly(int descriptor, char* to, std::size_t size) {
  while (size > 0) {
    const ssize_t got = ::read(descriptor, to, size);
    if (got < 0 && errno == EINTR) continue;
    if (got <= 0)
      return fail(
          Errc::invalid_argument,
          "expected a launch request on standard input; this command is internal to `gossamer run --hosts`");
    to += got;
    size -= static_cast<std::size_t>(got);
  }
  return {};
}

using VariableList = google::protobuf::RepeatedPtrField<std::string>;

void encode_variables(const Environment& environment, VariableList* list) {
  for (const auto& [name, value] : environment) list->Add(name + "=" + value);
}

Environment decode_variables(const VariableList& list) {
  Environment environment;
  for (const std::string& variable : list) {
    const std::size_t equals = variable.find('=');
    if (equals != std::string::npos) environment[variable.substr(0, equals)] = variable.substr(equals + 1);
  }
  return environment;
}

bool is_valid_port(std::uint32_t number) {
  return number > 0 && number <= std::numeric_limits<std::uint16_t>::max();
}

static_assert(static_cast<int>(LaunchRequest::Kind::probe) == wire::HostRequest::PROBE);
static_assert(static_cast<int>(LaunchRequest::Kind::count_gpus) == wire::HostRequest::COUNT_GPUS);
static_assert(static_cast<int>(LaunchRequest::Kind::launch) == wire::HostRequest::LAUNCH);

wire::HostRequest encode_request(const LaunchRequest& request) {
  wire::HostRequest message;
  message.set_kind(static_cast<wire::HostRequest::Kind>(request.kind));
  message.set_directory(request.directory);
  encode_variables(request.environment, message.mutable_environment());

  message.set_by_ssh(request.by_ssh);
  message.set_network(request.network);
  for (const std::string& file : request.files) message.add_files(file);

  message.set_key(request.key);
  message.set_run_config(request.run_config);
  message.set_executable(request.executable);
  message.set_name(request.name);
  for (const std::string& variable : request.variables) message.add_variables(variable);
  for (std::size_t i = 0; i < request.arguments.size(); ++i) {
    wire::HostRequest::Child& child = *message.add_children();
    child.set_rank(request.ranks.at(i));
    for (const std::string& argument : request.arguments[i]) child.add_arguments(argument);
    if (!request.own_variables.empty())
      encode_variables(request.own_variables.at(i), child.mutable_variables());
  }
  for (const std::string& name : request.peer_names.all()) message.add_peer_names(name);
  message.set_host(request.host);
  message.set_user_program(request.user_program);
  *message.mutable_policy() = encode_policy(request.policy);

  message.set_world_size(request.torchrun.world_size);
  message.set_node_rank(request.torchrun.node_rank);
  message.set_num_nodes(request.torchrun.num_nodes);
  message.set_master_addr(request.torchrun.master_addr);
  message.set_master_port(request.torchrun.master_port);
  return message;
}

LaunchRequest decode_request(const wire::HostRequest& message) {
  LaunchRequest request;
  request.kind = static_cast<LaunchRequest::Kind>(message.kind());
  request.directory = message.directory();
  request.environment = decode_variables(message.environment());

  request.by_ssh = message.by_ssh();
  request.network = message.network();
  request.files.assign(message.files().begin(), message.files().end());

  request.key = message.key();
  request.run_config = message.run_config();
  request.executable = message.executable();
  request.name = message.name();
  request.variables.assign(message.variables().begin(), message.variables().end());
  for (const wire::HostRequest::Child& child : message.children()) {
    request.ranks.push_back(child.rank());
    request.arguments.emplace_back(child.arguments().begin(), child.arguments().end());
    request.own_variables.push_back(decode_variables(child.variables()));
  }
  request.peer_names = PeerNames({message.peer_names().begin(), message.peer_names().end()});
  request.host = message.host();
  request.user_program = message.user_program();
  request.policy = decode_policy(message.policy());

  request.torchrun = {.world_size = message.world_size(),
                      .node_rank = message.node_rank(),
                      .num_nodes = message.num_nodes(),
                      .master_addr = message.master_addr(),
                      .master_port = static_cast<std::uint16_t>(message.master_port())};
  return request;
}

}  // namespace

Result<FileInMemory> FileInMemory::make(std::string_view bytes) {
  FileDescriptor file(::memfd_create("gossamer", MFD_CLOEXEC));
  if (!file || ::fchmod(file.number(), 0600) != 0)
    return system_failure("cannot create a file in", "memory", errno);
  GOSSAMER_TRY(write_all(file.number(), bytes, "an in-memory file"));
  return FileInMemory(std::move(file));
}

std::string FileInMemory::path() const { return fmt::format("/proc/{}/fd/{}", ::getpid(), file_.number()); }

Result<FileInMemory> attach_run_config(std::string_view text,
                                       std::vector<std::vector<std::string>>* arguments) {
  GOSSAMER_TRY_ASSIGN(FileInMemory file, FileInMemory::make(text));
  for (std::vector<std::string>& args : *arguments) args.insert(args.begin() + 1, file.path());
  return file;
}

std::uint64_t hash_of_script(const std::string& path) {
  constexpr std::size_t kScriptBytesMax = std::size_t{1} << 20;
  std::error_code error;
  if (!std::filesystem::is_regular_file(path, error)) return 0;
  const auto text = read_file(path, kScriptBytesMax);
  if (!text) return 0;
  return std::hash<std::string>()(*text) | 1;  // never 0
}

std::string format_probe_reply(const ProbeReply& reply) {
  wire::HostProbeReply message;
  message.set_address(reply.address);
  message.set_rendezvous_port(reply.rendezvous_port);
  message.set_master_port(reply.master_port);
  message.set_machine_id(reply.machine_id);
  for (const std::uint64_t hash : reply.file_hashes) message.add_file_hashes(hash);
  return to_hex_line(message.SerializeAsString());
}

Result<ProbeReply> parse_probe_reply(const std::string& line) {
  std::optional<wire::HostProbeReply> message;
  if (const auto bytes = from_hex_line(line)) message = parse_message<wire::HostProbeReply>(*bytes);
  if (!message || !is_valid_port(message->rendezvous_port()) || !is_valid_port(message->master_port())) {
    return fail(Errc::corrupt,
                fmt::format("unexpected reply `{}`; check that all hosts run the same build and "
                            "that the remote shell prints nothing on exit",
                            line));
  }
  return ProbeReply{.address = message->address(),
                    .rendezvous_port = static_cast<std::uint16_t>(message->rendezvous_port()),
                    .master_port = static_cast<std::uint16_t>(message->master_port()),
                    .machine_id = message->machine_id(),
                    .file_hashes = {message->file_hashes().begin(), message->file_hashes().end()}};
}

std::string pack(const LaunchRequest& request) {
  const std::string bytes = encode_request(request).SerializeAsString();
  return fmt::format("{} {}\n{}", gossamer_version(), bytes.size(), bytes);
}

Result<LaunchRequest> read_launch_request(int descriptor) {
  std::string header;
  for (char next = 0; next != '\n' && header.size() < kMaxHeaderBytes; header += next)
    GOSSAMER_TRY(read_exactly(descriptor, &next, 1));
  const std::size_t space = header.find(' ');
  const std::string version = header.substr(0, space);
  if (version != gossamer_version())
    return fail(Errc::version, fmt::format("found gossamer {}, expected {}", gossamer_version(), version));
  const std::size_t size = space == header.npos ? 0 : std::strtoull(header.c_str() + space, nullptr, 10);
  if (size > kMaxRequestBytes)
    return fail(Errc::corrupt, "the launch request on standard input is too large");
  std::string bytes(size, '\0');
  GOSSAMER_TRY(read_exactly(descriptor, bytes.data(), size));
  const auto message = parse_message<wire::HostRequest>(bytes);
  if (!message || !wire::HostRequest::Kind_IsValid(message->kind()))
    return fail(Errc::corrupt, "the launch request on standard input is malformed");
  return decode_request(*message);
}

}  // namespace gossamer
