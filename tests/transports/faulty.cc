#include "tests/transports/faulty.h"

#include <algorithm>
#include <string>
#include <unordered_map>
#include <unordered_set>
#include <utility>

#include "base/check.h"
#include "base/random.h"

namespace gossamer {
namespace {

// Replaces the notification of a truncated put.
constexpr std::string_view kTruncationMarker = "gossamer/faulty: truncated put";

bool is_truncation_marker(const Notification& notification) {
  return notification.size == kTruncationMarker.size() &&
         std::equal(kTruncationMarker.begin(), kTruncationMarker.end(), notification.data.begin(),
                    [](char a, std::byte b) { return static_cast<std::byte>(a) == b; });
}

class FaultyLink;

struct FaultyTarget final : Target {
  explicit FaultyTarget(std::unique_ptr<Target> target) : inner(std::move(target)) {}
  std::uint64_t size() const override { return inner->size(); }
  bool mapped() const override { return inner->mapped(); }
  std::shared_ptr<Target> inner;  // shared with puts that wait until resume()
};

}  // namespace

struct FaultyFabric::State {
  State(std::unique_ptr<Fabric> fabric, const FaultOptions& faults)
      : inner(std::move(fabric)), options(faults), random(faults.seed, Purpose::faults) {}

  bool chance(double probability) { return probability > 0 && random.uniform() < probability; }
  unsigned random_delay() {
    return 1 + static_cast<unsigned>(random.below(std::max(1u, options.delay_polls_max)));
  }

  template <class T>
  struct Delayed {
    unsigned polls = 0;
    T event;
  };
  struct InFlight {
    std::uint64_t token = 0;
    std::uint32_t link = 0;
    bool truncated = false;
  };

  void end(Completion completion) {
    unsigned polls = 0;
    if (chance(options.delay_completion)) {
      ++counts.delayed;
      polls = random_delay();
    }
    delayed_completions.push_back({polls, completion});
  }
  void break_link(std::uint32_t link) {
    if (down.insert(link).second) down_events.push_back(link);
  }

  std::unique_ptr<Fabric> inner;  // null if the fabric is destroyed but links still exist
  FaultOptions options;
  Random random;
  FaultCounts counts;
  bool paused = false;
  bool rejected = false;  // a call was rejected since the last poll

  std::uint64_t next_token = 0;
  std::unordered_map<std::uint64_t, InFlight> in_flight;  // by the token passed to the inner fabric
  std::unordered_set<std::uint32_t> down;
  std::unordered_map<std::uint32_t, FaultyLink*> links;

  FabricEvents raw;
  std::vector<Delayed<Completion>> delayed_completions;
  std::vector<Delayed<Notification>> delayed_notifications;
  std::vector<std::uint32_t> down_events;
};

namespace {

class FaultyLink final : public Link {
 public:
  FaultyLink(std::shared_ptr<FaultyFabric::State> state, std::unique_ptr<Link> inner)
      : state_(std::move(state)),
        inner_(std::move(inner)),
        limit_(state_->inner->limits().puts_in_flight_max) {
    state_->links.emplace(inner_->id(), this);
  }
  ~FaultyLink() override {
    for (const Waiting& waiting : waiting_)
      if (waiting.is_put) state_->end({waiting.put.token, Errc::peer_gone});
    waiting_.clear();
    state_->links.erase(inner_->id());
    std::erase(state_->down_events, inner_->id());
  }

  Result<std::unique_ptr<Target>> open(const RemoteRegion& region) override {
    if (is_down()) return fail(Errc::peer_gone, "cannot open the region: the peer has disconnected");
    GOSSAMER_TRY_ASSIGN(auto target, inner_->open(region));
    return std::make_unique<FaultyTarget>(std::move(target));
  }

  Result<std::unique_ptr<Mapping>> map(const RemoteRegion& region) override {
    if (is_down()) return fail(Errc::peer_gone, "cannot map the region: the peer has disconnected");
    return inner_->map(region);
  }

  Errc put(const Put& put) override {
    const auto* target = dynamic_cast<const FaultyTarget*>(put.target);
    if ((put.target && !target) || !within_bounds(put)) return Errc::invalid_argument;
    if (is_down()) return Errc::peer_gone;
    if (reject()) return Errc::would_block;
    if (state_->paused) return wait(put, target);
    return start(put, target ? target->inner.get() : nullptr);
  }

  Errc notify(std::span<const std::byte> notification) override {
    if (notification.size() > kNotificationSizeMax) return Errc::invalid_argument;
    if (is_down()) return Errc::peer_gone;
    if (reject()) return Errc::would_block;
    if (state_->paused) return wait(Put{.notification = notification}, nullptr, false);
    return start_notification(notification);
  }

  bool can_reset() const override { return inner_->can_reset(); }
  std::uint32_t id() const override { return inner_->id(); }

  // Sends as many queued operations as the inner fabric accepts. Later polls send the rest.
  void release() {
    std::size_t done = 0;
    for (; done < waiting_.size(); ++done) {
      Waiting& waiting = waiting_[done];
      waiting.put.notification = waiting.notification;
      Errc status = is_down()        ? Errc::peer_gone
                    : waiting.is_put ? start(waiting.put, waiting.target.get())
                                     : start_notification(waiting.notification);
      if (status == Errc::would_block) break;
      if (status != Errc::ok && waiting.is_put) state_->end({waiting.put.token, status});
    }
    waiting_.erase(waiting_.begin(), waiting_.begin() + static_cast<std::ptrdiff_t>(done));
  }
  bool waits() const { return !waiting_.empty(); }

 private:
  struct Waiting {
    bool is_put = false;
    Put put;
    std::shared_ptr<Target> target;
    std::vector<std::byte> notification;
  };

  bool is_down() const { return !state_->inner || state_->down.contains(inner_->id()); }

  bool reject() {
    // Reject new operations until the backlog from pause() is sent, to preserve their order.
    const bool full = waiting_.size() >= limit_ || (!state_->paused && !waiting_.empty());
    if (!full && !state_->chance(state_->options.reject)) return false;
    if (!full) ++state_->counts.rejected;
    state_->rejected = true;
    return true;
  }

  Errc wait(const Put& put, const FaultyTarget* target, bool is_put = true) {
    waiting_.push_back(
        {is_put, put, target ? target->inner : nullptr, {put.notification.begin(), put.notification.end()}});
    return Errc::ok;
  }

  Errc start(Put put, const Target* target) {
    if (state_->chance(state_->options.drop_put)) {
      ++state_->counts.dropped;
      state_->end({put.token, Errc::ok});
      return Errc::ok;
    }
    FaultyFabric::State::InFlight in_flight{put.token, inner_->id(), false};
    if (put.size > 0 && state_->chance(state_->options.truncate_put)) {
      in_flight.truncated = true;
      put.size = state_->random.below(put.size);
      put.notification = std::as_bytes(std::span(kTruncationMarker.data(), kTruncationMarker.size()));
    }
    put.token = state_->next_token++;
    put.target = target;
    const Errc status = inner_->put(put);
    if (status != Errc::ok) return status;
    state_->in_flight.emplace(put.token, in_flight);
    if (in_flight.truncated) {
      ++state_->counts.truncated;
      state_->break_link(inner_->id());
    }
    return Errc::ok;
  }

  Errc start_notification(std::span<const std::byte> notification) {
    if (state_->chance(state_->options.drop_notification)) {
      ++state_->counts.dropped;
      return Errc::ok;
    }
    return inner_->notify(notification);
  }

  std::shared_ptr<FaultyFabric::State> state_;
  std::unique_ptr<Link> inner_;
  std::size_t limit_;
  std::vector<Waiting> waiting_;
};

}  // namespace

FaultyFabric::FaultyFabric(std::unique_ptr<Fabric> inner, const FaultOptions& options)
    : state_(std::make_shared<State>(std::move(inner), options)) {
  GOSSAMER_CHECK(state_->inner != nullptr, "FaultyFabric requires an inner fabric");
}

FaultyFabric::~FaultyFabric() { state_->inner.reset(); }

void FaultyFabric::pause() { state_->paused = true; }

void FaultyFabric::resume() { state_->paused = false; }

void FaultyFabric::take_down(std::uint32_t link) { state_->break_link(link); }

void FaultyFabric::set_options(const FaultOptions& options) { state_->options = options; }

const FaultCounts& FaultyFabric::counts() const { return state_->counts; }

std::string_view FaultyFabric::name() const { return "faulty"; }

std::string FaultyFabric::description() const {
  return "fault injection over " + state_->inner->description();
}

FabricLimits FaultyFabric::limits() const {
  FabricLimits limits = state_->inner->limits();
  const FaultOptions& options = state_->options;
  if (options.drop_put > 0 || options.drop_notification > 0 || options.duplicate_notification > 0)
    limits.reliable = false;
  return limits;
}

Traffic FaultyFabric::traffic() const { return state_->inner->traffic(); }
DeviceMemory* FaultyFabric::device() const { return state_->inner->device(); }
std::string FaultyFabric::address() const { return state_->inner->address(); }
Result<std::unique_ptr<Region>> FaultyFabric::allocate(std::size_t size) {
  return state_->inner->allocate(size);
}
Result<std::unique_ptr<Region>> FaultyFabric::allocate_device(std::size_t size) {
  return state_->inner->allocate_device(size);
}

Result<std::unique_ptr<Link>> FaultyFabric::connect(std::string_view address) {
  GOSSAMER_TRY_ASSIGN(auto link, state_->inner->connect(address));
  return std::make_unique<FaultyLink>(state_, std::move(link));
}

void FaultyFabric::poll(FabricEvents* events) {
  State& state = *state_;
  state.raw.clear();
  state.inner->poll(&state.raw);
  state.rejected = false;

  // New events are queued behind the delayed ones.
  for (const Completion& completion : state.raw.completions) {
    const auto found = state.in_flight.find(completion.token);
    GOSSAMER_CHECK(found != state.in_flight.end(), "the inner fabric completed an unknown put");
    state.end({found->second.token, found->second.truncated ? Errc::peer_gone : completion.status});
    state.in_flight.erase(found);
  }
  for (const Notification& notification : state.raw.notifications) {
    if (is_truncation_marker(notification)) continue;
    unsigned polls = 0;
    if (state.chance(state.options.delay_notification)) {
      ++state.counts.delayed;
      polls = state.random_delay();
    }
    state.delayed_notifications.push_back({polls, notification});
    if (state.chance(state.options.duplicate_notification)) {
      ++state.counts.duplicated;
      state.delayed_notifications.push_back({state.random_delay(), notification});
    }
  }
  for (const std::uint32_t link : state.raw.down) state.break_link(link);
  if (state.paused) return;

  for (const auto& [id, link] : state.links) link->release();
  const std::size_t first = events->notifications.size();
  const auto flush_events = [](auto& late, auto& to) {
    std::erase_if(late, [&](auto& one) {
      if (one.polls > 0) {
        --one.polls;
        return false;
      }
      to.push_back(one.event);
      return true;
    });
  };
  flush_events(state.delayed_completions, events->completions);
  flush_events(state.delayed_notifications, events->notifications);
  if (events->notifications.size() - first > 1 && state.chance(state.options.reorder)) {
    ++state.counts.reordered;
    std::span<Notification> batch(events->notifications.data() + first, events->notifications.size() - first);
    state.random.shuffle(batch);
  }
  events->down.insert(events->down.end(), state.down_events.begin(), state.down_events.end());
  state.down_events.clear();
}

int FaultyFabric::wait_fd() const { return state_->inner->wait_fd(); }

bool FaultyFabric::arm() {
  State& state = *state_;
  if (!state.paused) {
    // Delays are counted in polls, so the caller must keep polling.
    if (state.rejected || !state.delayed_completions.empty() || !state.delayed_notifications.empty() ||
        !state.down_events.empty())
      return false;
    for (const auto& [id, link] : state.links)
      if (link->waits()) return false;
  }
  return state.inner->arm();
}

}  // namespace gossamer
