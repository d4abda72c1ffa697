#include "transports/common/shm_transport.h"

#include <poll.h>
#include <unistd.h>

#include <algorithm>

#include "base/serial.h"
#include "transports/common/shm_registry.h"

namespace gossamer {
namespace {

constexpr std::size_t kChecksPerPoll = 1;  // in addition to the recently active peers
constexpr int kSettleRounds = 200;         // 1 ms each

}  // namespace

Result<std::shared_ptr<ShmTransport>> ShmTransport::make(std::uint64_t nonce, std::size_t puts_in_flight_max) {
  std::shared_ptr<ShmTransport> made(new ShmTransport(nonce, puts_in_flight_max));
  made->machine_ = wire::this_machine();
  made->user_ = wire::this_user();
  if (made->machine_ == 0 || made->user_ == 0)
    return fail(Errc::unsupported, "shared memory is unavailable: other processes cannot access this process through /proc");
  GOSSAMER_TRY_ASSIGN(made->bell_, Doorbell::make());
  GOSSAMER_TRY_ASSIGN(made->registry_, SharedMemory::create(sizeof(RegistryLayout)));
  GOSSAMER_TRY_ASSIGN(made->waiter_, Waiter::make());
  GOSSAMER_TRY(made->waiter_.watch(made->bell_.fd()));
  return made;
}

RegistryLayout& ShmTransport::registry() const {
  return *reinterpret_cast<RegistryLayout*>(registry_.bytes().data());
}

std::string ShmTransport::address() const {
  if (!open_) return {};
  Writer writer;
  writer.put(user_);
  const DoorbellHandle bell = bell_.handle();
  writer.array(std::span(&bell, 1));
  writer.array(std::span(&registry_.handle(), 1));
  return writer.string();
}

std::shared_ptr<ShmTransport::LinkState> ShmTransport::connect(const wire::Address& address) {
  if (!open_ || address.machine != machine_ || address.neighbours.empty()) return nullptr;
  Reader reader(address.neighbours);
  const auto user = reader.get<std::uint64_t>();
  DoorbellHandle bell;
  SharedHandle there;
  reader.array(std::span(&bell, 1));
  reader.array(std::span(&there, 1));
  if (!reader.ok() || user != user_ || there.process != address.process.id ||
      bell.word.process != address.process.id)
    return nullptr;

  auto link = std::make_shared<LinkState>();
  link->id = next_link_++;
  links_.emplace(link->id, link);
  link->endpoint = meet(address.nonce, address.process, bell);
  const bool met = link->endpoint && !link->endpoint->gone;
  if (!met || (!link->endpoint->out && !announce_ring(there, *link->endpoint))) lose(*link);
  return link;
}

// Returns the local peer, connecting to it if it is new. Null if it is dead or cannot be reached.
std::shared_ptr<ShmTransport::Neighbour> ShmTransport::meet(std::uint64_t nonce, const wire::Process& process,
                                                        const DoorbellHandle& bell) {
  if (const auto known = neighbours_.find(nonce); known != neighbours_.end()) return known->second;
  auto opened = RemoteDoorbell::open(bell);
  if (!opened) {
    why_not_ = opened.error().message;
    return nullptr;
  }
  if (!waiter_.watch(process, nonce)) return nullptr;
  auto neighbour = std::make_shared<Neighbour>();
  neighbour->nonce = nonce;
  neighbour->bell = std::move(*opened);
  neighbours_.emplace(nonce, neighbour);
  all_.push_back(neighbour);
  return neighbour;
}

// Creates the ring to a local peer and announces it in the local peer's ring registry. False if that fails.
bool ShmTransport::announce_ring(const SharedHandle& there, Neighbour& neighbour) {
  const auto cannot = [&](std::string why) {
    why_not_ = std::move(why);
    return false;
  };
  if (there.size < sizeof(RegistryLayout)) return cannot("the ring registry of a local peer is too small");
  auto theirs = SharedMemory::open(there);
  if (!theirs) return cannot(theirs.error().message);
  auto memory = SharedMemory::create(ring::kSize);
  if (!memory) return cannot(memory.error().message);
  neighbour.out_memory = std::move(*memory);
  neighbour.taken = false;
  neighbour.out.emplace(
      neighbour.out_memory.bytes(),
      ring::RingHeader{
          .from = nonce_, .to = neighbour.nonce, .process = wire::this_process(), .bell = bell_.handle()});
  const SharedHandle& handle = neighbour.out_memory.handle();
  if (!reinterpret_cast<RegistryLayout*>(theirs->bytes().data())->knock(handle.process, handle.descriptor)) {
    neighbour.out.reset();
    return cannot("the ring registry of a local peer is full; the peer has stopped polling");
  }
  neighbour.bell->ring();
  return true;
}

void ShmTransport::open_announced_rings() {
  for (const std::uint64_t word : registry().take_all())
    if (!open_ring(RegistryLayout::process(word), RegistryLayout::descriptor(word))) ++rejected_;
}

// Opens an announced ring. Returns false, without notifying the sender, if it is invalid.
bool ShmTransport::open_ring(std::uint64_t process, std::uint64_t descriptor) {
  const auto handle = SharedMemory::find(process, descriptor);
  if (!handle || handle->size != ring::kSize) return false;
  auto memory = SharedMemory::open(*handle);
  if (!memory) {
    why_not_ = memory.error().message;
    return false;
  }
  ring::Reader in(memory->bytes());
  const ring::RingHeader introduction = in.introduction();
  if (introduction.magic != ring::RingHeader::kMagic || introduction.to != nonce_ ||
      introduction.from == 0 || introduction.process.id != process ||
      introduction.bell.word.process != process || in.verdict() != ring::Verdict::none)
    return false;
  const std::shared_ptr<Neighbour> neighbour =
      meet(introduction.from, introduction.process, introduction.bell);
  if (!neighbour || neighbour->gone) return false;
  neighbour->in_memory = std::move(*memory);
  neighbour->in.emplace(in);
  neighbour->in->judge(ring::Verdict::taken);
  if (!neighbour->active) mark_active(*neighbour);
  return true;
}

SharedMemory ShmTransport::map(const wire::RegionKey& key) {
  auto mapped = key.memory.size == key.size ? SharedMemory::open(key.memory)
                                            : fail(Errc::corrupt, "the region size does not match its shared-memory handle");
  if (mapped) return std::move(*mapped);
  why_not_ = mapped.error().message;
  return {};
}

void ShmTransport::forget(const std::shared_ptr<LinkState>& link) {
  links_.erase(link->id);
  link->down = link->reported_down = true;
  for (EndedPut& put : ended_)
    if (put.link == link.get()) put.link = nullptr;
}

void ShmTransport::lose(LinkState& link) {
  link.down = true;
  if (!std::exchange(link.reported_down, true)) down_.push_back(link.id);
}

bool ShmTransport::lose_link(std::uint32_t id) {
  const auto found = links_.find(id);
  if (found != links_.end()) lose(*found->second);
  return found != links_.end();
}

// Marks a local peer as recently active, so that every poll reads its ring.
void ShmTransport::mark_active(Neighbour& neighbour) {
  Neighbour*& place = active_[next_active_++ % active_.size()];
  if (place != nullptr) place->active = false;
  place = &neighbour;
  neighbour.active = true;
}

// Drops the ring to a local peer, and reports all links to it as down.
void ShmTransport::drop_ring(Neighbour& neighbour) {
  neighbour.out.reset();
  neighbour.out_memory = {};
  for (const auto& [id, link] : links_)
    if (link->endpoint.get() == &neighbour) lose(*link);
}

// Handles a local peer that has left or died.
void ShmTransport::lose(Neighbour& neighbour, bool died, FabricEvents* events) {
  if (std::exchange(neighbour.gone, true)) return;
  any_gone_ = true;
  drain(neighbour, events);
  neighbour.in.reset();
  neighbour.in_memory = {};
  drop_ring(neighbour);
  waiter_.forget(neighbour.nonce);
  left_.push_back({neighbour.nonce, died});
}

void ShmTransport::sweep() {
  any_gone_ = false;
  for (Neighbour*& active : active_)
    if (active != nullptr && active->gone) active = nullptr;
  std::erase_if(all_, [](const auto& neighbour) { return neighbour->gone; });
  std::erase_if(neighbours_, [](const auto& one) { return one.second->gone; });
}

void ShmTransport::check(Neighbour& neighbour, FabricEvents* events) {
  // Check the doorbell first: a peer stops writing before it closes the doorbell, so draining afterwards
  // misses no message.
  const bool closed = neighbour.bell->closed();
  drain(neighbour, events);
  if (closed) return lose(neighbour, false, events);
  if (!neighbour.out) return;
  switch (neighbour.out->verdict()) {
    case ring::Verdict::none: return;
    case ring::Verdict::taken:
      if (!std::exchange(neighbour.taken, true)) neighbour.out_memory.withdraw();
      return;
    case ring::Verdict::rejected:
    case ring::Verdict::corrupt: break;
  }
  drop_ring(neighbour);
}

// True if this peer has an event that must be handled before sleeping.
bool ShmTransport::has_news(Neighbour& neighbour) {
  if (neighbour.starved && room(neighbour) != Errc::would_block) {
    neighbour.starved = false;
    return true;
  }
  if (neighbour.in && neighbour.in->pending()) return true;
  if (neighbour.bell->closed()) return true;
  return neighbour.out && neighbour.out->verdict() > ring::Verdict::taken;
}

void ShmTransport::poll(FabricEvents* events) {
  if (!open_) return;
  const bool slept = std::exchange(slept_, false);
  disarm();
  if (registry().knocked()) open_announced_rings();
  for (Neighbour* const active : active_)
    if (active != nullptr) drain(*active, events);
  const std::size_t count = slept ? all_.size() : std::min(kChecksPerPoll, all_.size());
  for (std::size_t i = 0; i < count; ++i) {
    if (next_ >= all_.size()) next_ = 0;
    check(*all_[next_++], events);
  }
  if (slept || ++polls_ % kPollsPerProcessCheck == 0)
    for (const std::uint64_t nonce : waiter_.ended())
      if (const auto dead = neighbours_.find(nonce); dead != neighbours_.end())
        lose(*dead->second, true, events);
  if (any_gone_) sweep();
  if (!ended_.empty() || !down_.empty()) hand_out(events);
}

bool ShmTransport::arm() {
  if (!open_ || !ended_.empty() || !down_.empty()) return false;
  bell_.will_sleep();
  asleep_ = slept_ = true;
  bool news = registry().knocked();
  for (const auto& neighbour : all_) {
    settle_room(*neighbour);
    if (has_news(*neighbour)) news = true;
  }
  if (news) disarm();
  return !news;
}

// slept_ stays set: the next poll() checks all local peers, as after a sleep.
void ShmTransport::disarm() {
  if (std::exchange(asleep_, false)) bell_.awake();
}

// True if every non-empty outgoing ring has been opened by its reader. Also removes departed peers.
bool ShmTransport::all_taken() {
  FabricEvents ignored;
  if (registry().knocked()) open_announced_rings();
  for (const std::uint64_t nonce : waiter_.ended())
    if (const auto dead = neighbours_.find(nonce); dead != neighbours_.end())
      lose(*dead->second, true, &ignored);
  for (const auto& neighbour : all_) check(*neighbour, &ignored);
  sweep();
  return std::ranges::all_of(all_, [](const auto& neighbour) {
    return !neighbour->out || neighbour->taken || neighbour->out->written() == 0;
  });
}

void ShmTransport::close() {
  if (!open_) return;
  for (int round = 0; !all_taken() && round < kSettleRounds; ++round) {
    pollfd none{-1, 0, 0};
    (void)::poll(&none, 1, 1);
  }
  bell_.close();
  // A peer that announces a ring concurrently either sees the closed doorbell or is found by the call below.
  std::atomic_thread_fence(std::memory_order_seq_cst);
  open_announced_rings();
  for (const auto& neighbour : all_) neighbour->bell->ring();
  open_ = false;

  for (const auto& [id, link] : links_) link->down = true;
  ended_.clear();
  links_.clear();
  active_ = {};
  for (const auto& neighbour : all_) {  // links may outlive this object
    neighbour->out.reset();
    neighbour->in.reset();
    neighbour->out_memory = {};
    neighbour->in_memory = {};
  }
  all_.clear();
  neighbours_.clear();
}

}  // namespace gossamer
