#include "runtime/node/node.h"

#include <fmt/format.h>

#include <algorithm>
#include <optional>
#include <utility>

#include "base/message.h"
#include "base/reserved_port.h"
#include "runtime/node/node.pb.h"

namespace gossamer {
namespace {

constexpr std::string_view kSlicePortsTopic = "slices";

// Collective over local rank 0 of all nodes. `own_ports` has a wire::SlicePort from each process of this
// node. Returns the wire::SliceAddresses of node 0.
Result<std::string> share_slice_addresses(Group& nodes, const std::vector<std::string>& own_ports) {
  if (nodes.rank() != 0) {
    std::optional<std::string> received;
    GOSSAMER_TRY(nodes.wait([&] {
      for (auto& [node, addresses] : nodes.receive(kSlicePortsTopic)) received = std::move(addresses);
      return received.has_value();
    }));
    return *received;
  }

  wire::SliceAddresses message;
  for (const std::string& bytes : own_ports) {
    const auto port = parse_message<wire::SlicePort>(bytes);
    if (!port) return malformed_node_message();
    message.add_addresses(sibling_address(nodes.address(0), std::to_string(port->port())));
  }
  const std::string addresses = message.SerializeAsString();
  for (PeerId node = 1; node < nodes.size(); ++node)
    GOSSAMER_TRY(nodes.send(node, kSlicePortsTopic, addresses));
  return addresses;
}

}  // namespace

Result<std::unique_ptr<Node>> Node::join(const LaunchInfo& launch, std::size_t size,
                                         std::optional<int> device, Duration timeout,
                                         std::function<bool()> interrupted) {
  std::unique_ptr<Node> node(new Node);
  GOSSAMER_TRY_ASSIGN(
      node->members_,
      NodeMembers::join({.name = fmt::format("gossamer {} {}", launch.rendezvous, launch.rank / size),
                         .rank = launch.rank % size,
                         .size = size,
                         .timeout = timeout,
                         .interrupted = std::move(interrupted)}));
  GOSSAMER_TRY_ASSIGN(node->collectives_,
                      device ? make_nccl_group(*node->members_, *device) : make_host_group(*node->members_));
  return node;
}

Node::~Node() {
  if (members_) members_->leave();
}

LocalGroup Node::local_group() const {
  return {.rank = rank(), .size = size(), .collective = [this](const std::string& message) {
            return members_->all_gather(message);
          }};
}

Result<Layout> Node::slice(const Layout& whole) const {
  const std::size_t length = slice_size(whole.size(), size());
  const std::size_t begin = length * rank();
  if (length * (size() - 1) >= whole.size())
    return fail(Errc::invalid_argument,
                fmt::format("the model has {} parameters, too few for the {} processes of a node; use one "
                            "process per peer",
                            whole.size(), size()));
  Layout part;
  for (const Tensor& tensor : whole.tensors()) {
    const std::size_t first = std::max(begin, tensor.offset);
    const std::size_t end = std::min(begin + length, tensor.offset + tensor.count);
    if (first >= end) continue;
    const std::size_t count = end - first;
    if (count == tensor.count)
      part.add(tensor.name, tensor.shape);
    else
      part.add(tensor.name, std::vector{count});
  }
  return part;
}

Vector Node::slice(Vector whole) const {
  const std::span<float> part = slice_of(whole.span(), rank(), size());
  return {part.data(), part.size(), whole.kind, whole.stream};
}

// Local rank 0 uses the run's rendezvous, and distributes the ports of the other local ranks.
Result<std::unique_ptr<ExchangeSession>> Node::connect(SessionOptions options, Layout slice) {
  if (SessionObserver* const observer = options.observer)
    members_->interrupted_by([observer] { return observer->interrupted(); });
  options.config_fields.push_back({"local rank", fmt::format("{} of {}", rank(), size())});
  ReservedPort port;
  if (options.rank == 0 && rank() > 0) {
    GOSSAMER_TRY_ASSIGN(port, reserve_port());
  }
  wire::SlicePort own_port;
  own_port.set_port(port.number);
  GOSSAMER_TRY_ASSIGN(const auto own_ports, members_->all_gather(own_port.SerializeAsString()));
  if (rank() == 0) {
    GOSSAMER_TRY_ASSIGN(auto session, ExchangeSession::join(std::move(options), std::move(slice)));
    GOSSAMER_TRY_ASSIGN(const std::string addresses, share_slice_addresses(session->group(), own_ports));
    GOSSAMER_TRY(members_->all_gather(addresses));
    return session;
  }
  GOSSAMER_TRY_ASSIGN(const auto gathered, members_->all_gather(""));
  const auto slices = parse_message<wire::SliceAddresses>(gathered.front());
  if (!slices || static_cast<std::size_t>(slices->addresses_size()) != size())
    return malformed_node_message();
  options.rendezvous = slices->addresses(static_cast<int>(rank()));
  return ExchangeSession::join(std::move(options), std::move(slice));
}

Result<> Node::share(Vector whole) { return collectives_->share(whole.span(), whole.stream); }

Result<> Node::gather(Vector whole) {
  GOSSAMER_TRY(collectives_->gather(whole.span(), whole.stream));
  return collectives_->check();
}

Result<> Node::gradient(ExchangeSession& session, Vector whole, double lr,
                        const std::function<Result<>()>& before_session) {
  GOSSAMER_TRY(collectives_->average(whole.span(), whole.stream));
  if (before_session) GOSSAMER_TRY(before_session());
  if (!session.needs_gradients() && !session.exact_steps().in_exact_start()) return {};
  GOSSAMER_TRY(session.gradient(slice(whole), lr));
  return gather(whole);
}

Result<> Node::average(ExchangeSession& session, Vector whole) {
  GOSSAMER_TRY(collectives_->average(whole.span(), whole.stream));
  // A short vector leaves the same local ranks of all nodes without a slice.
  if (const Vector part = slice(whole); part.size > 0) GOSSAMER_TRY(session.average(part, part));
  return gather(whole);
}

Result<> Node::broadcast(ExchangeSession& session, std::span<std::byte> bytes, std::size_t root) {
  const bool is_source = rank() == root % size();
  if (is_source) GOSSAMER_TRY(session.group().broadcast(bytes, static_cast<PeerId>(root / size())));
  GOSSAMER_TRY_ASSIGN(const auto gathered, members_->all_gather(is_source ? string_of(bytes) : ""));
  const std::string& received = gathered[root % size()];
  if (received.size() != bytes.size())
    return fail(Errc::invalid_argument,
                "the processes of this node must call broadcast() with the same size and root");
  std::ranges::copy(std::as_bytes(std::span(received)), bytes.begin());
  return {};
}

}  // namespace gossamer
