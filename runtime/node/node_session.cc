#include "runtime/node/node_session.h"

#include <fmt/format.h>

#include <cmath>
#include <sstream>
#include <utility>

#include "base/reserved_port.h"
#include "kernels/cuda/cuda.h"
#include "runtime/config/check_run.h"
#include "runtime/node/node_group.h"

namespace gossamer {
namespace {

constexpr std::string_view kSlices = "slices";  // carries the rendezvous port of each local rank

// Returns the layout of elements [begin, begin + size). Tensors that cross a boundary are flattened.
Layout slice_of_layout(const Layout& whole, std::size_t begin, std::size_t size) {
  Layout slice;
  for (const Tensor& tensor : whole.tensors()) {
    const std::size_t first = std::max(begin, tensor.offset);
    const std::size_t end = std::min(begin + size, tensor.offset + tensor.count);
    if (first < end)
      slice.add(tensor.name, end - first == tensor.count ? tensor.shape : std::vector{end - first});
  }
  return slice;
}

class NodeSession final : public Session {
 public:
  explicit NodeSession(NodeMembers& members) : members_(members) {}

  Result<> join(SessionOptions options, const Layout& layout) {
    GOSSAMER_TRY(check_slices(options.exchange));
    if (slice_size(layout.size(), members_.size()) * (members_.size() - 1) >= layout.size())
      return fail(
          Errc::invalid_argument,
          fmt::format("the model has {} parameters, too few for the {} processes of a node; use node: "
                      "{{local_world_size: 1}}",
                      layout.size(), members_.size()));
    if (SessionObserver* const observer = options.observer)
      members_.interrupted_by([observer] { return observer->interrupted(); });
    if (options.device) {
      GOSSAMER_TRY_ASSIGN(copier_, make_cuda_stream(*options.device));
    }
    GOSSAMER_TRY_ASSIGN(
        group_, options.device ? make_nccl_group(members_, *options.device) : make_host_group(members_));
    const std::size_t size = slice_size(layout.size(), members_.size()), begin = size * members_.rank();
    Layout slice = slice_of_layout(layout, begin, std::min(size, layout.size() - begin));
    const std::size_t rank = members_.rank();
    options.config_fields.push_back({"local rank", fmt::format("{} of {}", rank, members_.size())});

    // Local rank 0 uses the run's rendezvous and distributes the ports for the other local ranks.
    ReservedPort port;
    if (options.rank == 0 && rank > 0) {
      GOSSAMER_TRY_ASSIGN(port, reserve_port());
    }
    GOSSAMER_TRY_ASSIGN(const auto ports, members_.all_gather(std::to_string(port.number)));
    std::string all_ports;
    if (rank == 0) {
      GOSSAMER_TRY_ASSIGN(inter_node_, Session::join(options, std::move(slice)));
      GOSSAMER_TRY_ASSIGN(all_ports, share_ports(ports));
    }
    GOSSAMER_TRY_ASSIGN(const auto gathered, members_.all_gather(all_ports));
    if (rank == 0) return {};
    std::istringstream port_list(gathered.front());
    std::string number;
    for (std::size_t i = 0; i <= rank; ++i) port_list >> number;
    options.rendezvous = options.rendezvous.substr(0, options.rendezvous.rfind(':') + 1) + number;
    GOSSAMER_TRY_ASSIGN(inter_node_, Session::join(std::move(options), std::move(slice)));
    return {};
  }

  PeerId rank() const override { return inter_node_->rank(); }
  std::size_t peers() const override { return inter_node_->peers(); }
  const std::string& host(PeerId peer) const override { return inter_node_->host(peer); }
  std::string_view backend() const override { return inter_node_->backend(); }
  std::optional<PeerId> aggregator() const override { return inter_node_->aggregator(); }
  bool member(PeerId peer) const override { return inter_node_->member(peer); }
  std::optional<PeerId> server() const override { return inter_node_->server(); }
  bool alive(PeerId peer) const override { return inter_node_->alive(peer); }
  FormerRun former_run() const override { return inter_node_->former_run(); }
  bool joining() const override { return false; }
  std::uint64_t rendezvous_id() const override { return inter_node_->rendezvous_id(); }

  Result<> start(ModelState& state) override {
    const Vector model = state.model();
    GOSSAMER_TRY(group_->share(model.span(), model.stream));
    slice_state_.whole = &state;
    slice_state_.slice = slice(model);
    GOSSAMER_TRY(inter_node_->start(slice_state_));
    return gather(model);
  }
  Result<> start(std::span<float> model) override {
    GOSSAMER_TRY(group_->share(model, nullptr));
    GOSSAMER_TRY(inter_node_->start(slice(model).span()));
    return gather(model);
  }

  Result<> gradient(Vector gradient, double lr) override {
    GOSSAMER_TRY(group_->average(gradient.span(), gradient.stream));
    if (!inter_node_->needs_gradients() && !in_exact_start()) return {};
    GOSSAMER_TRY(inter_node_->gradient(slice(gradient), lr));
    return gather(gradient);
  }
  Result<> exchange(Vector model, double lr) override {
    GOSSAMER_TRY(inter_node_->exchange(slice(model), lr));
    if (exchanged()) GOSSAMER_TRY(gather(model));
    return {};
  }
  Result<> check_model(Vector model) override { return inter_node_->check_model(slice(model)); }
  Result<> accept_model(Vector model) override { return inter_node_->accept_model(slice(model)); }
  bool in_exact_start() const override { return inter_node_->in_exact_start(); }
  bool exchanged() const override { return inter_node_->exchanged(); }
  bool next_step_exchanges() const override { return inter_node_->next_step_exchanges(); }
  Result<> set_local_steps(std::uint32_t steps) override { return inter_node_->set_local_steps(steps); }
  const SynchronizationOptions& schedule() const override { return inter_node_->schedule(); }
  Result<> set_topology(const TopologySpec& topology) override { return inter_node_->set_topology(topology); }
  Result<std::map<PeerId, std::string>> send_receive(std::string_view bytes, std::span<const PeerId> send_to,
                                                     std::span<const PeerId> receive_from) override {
    return inter_node_->send_receive(bytes, send_to, receive_from);
  }
  Result<std::vector<LinkEstimate>> measure_links() override { return inter_node_->measure_links(); }
  Result<> poll() override { return inter_node_->poll(); }

  bool bucketed() const override { return false; }
  bool exchanges_gradients() const override { return inter_node_->exchanges_gradients(); }
  bool needs_gradients() const override { return true; }
  std::span<const Bucket> buckets() const override { return {}; }
  Result<> gradient(std::size_t, Vector, double) override { return buckets_unsupported(); }
  Result<> publish(std::size_t, Vector, double) override { return buckets_unsupported(); }
  Result<> wait_bucket(std::size_t, Vector) override { return buckets_unsupported(); }

  Result<> finish(Vector model, double lr) override {
    GOSSAMER_TRY(inter_node_->finish(slice(model), lr));
    return gather(model);
  }
  Result<> average(Vector own, Vector mean) override {
    if (copier_) {
      copier_->wait_for_stream(own.stream);
      copier_->copy(own.data, mean.data, own.size * sizeof(float));
      copier_->signal_stream(mean.stream);
    } else if (own.data != mean.data) {
      std::copy_n(own.data, own.size, mean.data);
    }
    GOSSAMER_TRY(group_->average(mean.span(), mean.stream));
    GOSSAMER_TRY(inter_node_->average(slice(mean), slice(mean)));
    return gather(mean);
  }

  Result<> barrier() override { return inter_node_->barrier(); }
  Result<> broadcast(std::span<std::byte> bytes, PeerId root) override {
    return inter_node_->broadcast(bytes, root);
  }
  Result<std::vector<std::string>> all_gather(std::string_view bytes) override {
    return inter_node_->all_gather(bytes);
  }

  Result<> flush(Vector model, double lr) override {
    GOSSAMER_TRY(inter_node_->flush(slice(model), lr));
    return gather(model);
  }

  Result<> reset_algorithm(Vector model, std::optional<std::uint64_t> step) override {
    return inter_node_->reset_algorithm(slice(model), step);
  }

  Result<> save(Vector model, double lr, Writer& to) override {
    GOSSAMER_TRY(inter_node_->save(slice(model), lr, to));
    return gather(model);
  }
  Result<> load(Reader& from) override { return inter_node_->load(from); }

  Result<> send(PeerId to, std::string_view topic, std::string bytes) override {
    return inter_node_->send(to, topic, std::move(bytes));
  }
  std::vector<std::pair<PeerId, std::string>> receive(std::string_view topic) override {
    return inter_node_->receive(topic);
  }
  Result<> wait(const std::function<bool()>& done) override { return inter_node_->wait(done); }

  SessionStats stats() const override {
    SessionStats all = inter_node_->stats();
    if (members_.rank() > 0) return all;
    double square = all.correction_norm * all.correction_norm;
    for (std::size_t other = 1; other < members_.size(); ++other) {
      all.bytes_sent += static_cast<std::uint64_t>(members_.counter(other, NodeMembers::sent));
      all.bytes_received += static_cast<std::uint64_t>(members_.counter(other, NodeMembers::received));
      square += members_.counter(other, NodeMembers::squared_norm);
    }
    all.correction_norm = std::sqrt(square);
    return all;
  }
  std::uint32_t view() const override { return inter_node_->view(); }

  // The processes leave together, because an early exit would be reported as a failure.
  Result<> leave() override {
    GOSSAMER_TRY(inter_node_->leave());
    GOSSAMER_TRY(members_.all_gather(""));
    return {};
  }
  void abort(const Error& error) override {
    if (inter_node_) inter_node_->abort(error);
  }

 private:
  struct SliceState final : ModelState {
    ModelState* whole = nullptr;
    Vector slice;

    Vector model() override { return slice; }
    std::uint64_t step() const override { return whole->step(); }
    void set_step(std::uint64_t step) override { whole->set_step(step); }
  };

  static Result<> buckets_unsupported() {
    return fail(Errc::invalid_argument,
                "multi-process peers do not support layerwise overlap; set overlap to none or delayed");
  }

  // Broadcasts the rendezvous ports of node 0.
  Result<std::string> share_ports(const std::vector<std::string>& own) {
    std::string all;
    if (inter_node_->rank() == 0) {
      for (const std::string& port : own) all += port + " ";
      for (PeerId node = 1; node < inter_node_->peers(); ++node)
        GOSSAMER_TRY(inter_node_->send(node, kSlices, all));
      return all;
    }
    GOSSAMER_TRY(inter_node_->wait([&] {
      for (auto& [node, ports] : inter_node_->receive(kSlices)) all = std::move(ports);
      return !all.empty();
    }));
    return all;
  }

  Vector slice(Vector whole) const {
    const std::span<float> local_slice = slice_of(whole.span(), members_.rank(), members_.size());
    return {local_slice.data(), local_slice.size(), whole.kind, whole.stream};
  }

  Result<> gather(Vector whole) {
    const SessionStats own = inter_node_->stats();
    members_.set_counter(NodeMembers::sent, static_cast<double>(own.bytes_sent));
    members_.set_counter(NodeMembers::received, static_cast<double>(own.bytes_received));
    members_.set_counter(NodeMembers::squared_norm, own.correction_norm * own.correction_norm);
    GOSSAMER_TRY(group_->gather(whole.span(), whole.stream));
    return group_->check();
  }

  NodeMembers& members_;
  std::unique_ptr<DeviceStream> copier_;  // null on the host
  std::unique_ptr<NodeGroup> group_;
  SliceState slice_state_;
  std::unique_ptr<Session> inter_node_;
};

}  // namespace

Result<std::unique_ptr<Session>> join_as_node(SessionOptions options, const Layout& layout,
                                              NodeMembers& members) {
  auto session = std::make_unique<NodeSession>(members);
  GOSSAMER_TRY(session->join(std::move(options), layout));
  return session;
}

}  // namespace gossamer
