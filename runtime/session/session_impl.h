// Inside of a Session; for session*.cc alone.
//
// session.cc makes one and moves models, session_parts.cc does that part by part, session_start.cc brings all
// peers to a common start, session_state.cc saves and loads, session_members.cc follows what happens to the
// others.
#pragma once

#include <deque>
#include <map>
#include <set>
#include <utility>

#include "base/check.h"
#include "gossip/engine.h"
#include "gossip/fusion.h"
#include "kernels/buffer.h"
#include "runtime/config/composition.h"
#include "runtime/session/elastic.h"
#include "runtime/session/barrier.h"
#include "runtime/session/session.h"
#include "runtime/session/world.h"
#include "transports/channel.h"

namespace gossamer {

class Session::Impl final : public Session {
 public:
  Impl(SessionOptions options, Layout layout, SessionWorld world);
  Result<> join();  // first

  PeerId rank() const override { return roster_.self; }
  std::size_t peers() const override { return roster_.peers.size(); }
  const std::string& host(PeerId peer) const override { return roster_.peers[peer].host; }
  std::optional<PeerId> aggregator() const override { return aggregator_; }
  bool member(PeerId peer) const override { return elastic_ ? elastic_->view().has(peer) : peer < peers(); }
  std::optional<PeerId> server() const override { return engine_->traits().server; }
  bool joining() const override { return roster_.started; }
  Result<> start(ModelState& state) override;
  Result<> start(std::span<float> model) override;
  Result<> gradient(Vector gradient, double rate) override;
  Result<Vector> exchange(Vector model, double rate) override;
  bool exchanged() const override { return exchanged_; }
  Result<> set_local_steps(std::uint32_t steps) override;
  Result<> poll() override;
  bool bucketed() const override;
  // Whether the correction of a round waits for the next exchange, at the same place in every run.
  bool corrects_later() const { return late_ && !free_running_ && !exchanges_gradients(); }
  bool exchanges_gradients() const override { return engine_->traits().exchanges == Exchanges::gradient; }
  bool needs_gradients() const override {
    return exchanges_gradients() || engine_->traits().corrects_gradient;
  }
  std::span<const Bucket> buckets() const override { return parts_; }
  Result<> gradient(std::size_t part, Vector gradient, double rate) override;
  Result<> publish(std::size_t part, Vector range, double rate) override;
  Result<> settle(std::size_t part, Vector range) override;
  Result<Vector> finish(Vector model, double rate) override;
  Result<> average(Vector own, Vector mean) override;
  Result<Vector> save(Vector model, double rate, Writer& to) override;
  Result<> load(Reader& from) override;
  Result<> send(PeerId to, std::string_view topic, std::string bytes) override;
  std::vector<std::pair<PeerId, std::string>> receive(std::string_view topic) override;
  Result<> wait(const std::function<bool()>& done) override;
  SessionStats stats() const override;
  std::uint32_t view() const override { return view_.value_or(0); }
  Result<> leave() override;
  void abort(const Error& why) override;

 private:
  enum class Phase : std::uint8_t { joined, started, finished, left };
  // What a call waits for decides how it sleeps.
  enum class For : std::uint8_t { neighbours, control };
  enum class Presence : std::uint8_t { here, died, aborted, left };
  using Letters = std::vector<std::pair<PeerId, std::string>>;  // sender and bytes

  // What the others must know of this peer before they can exchange payloads with it.
  struct Handshake {
    std::string fabric;  // its address there
    std::string host;    // the address of its machine on that network; empty: as for the control plane
    std::uint16_t probe_listener = 0;  // see SessionWorld
  };
  std::string greeting() const;
  static Result<Handshake> read_greeting(const Roster::Entry& entry);
  Result<> check_network();

  bool elastic() const { return options_.exchange.membership.mode == MembershipMode::elastic; }
  Result<> compose();
  Result<> require(Phase phase, std::string_view call) const;
  Result<> require_settled() const;
  void leave_unsettled();
  Result<std::span<float>> check(Vector vector, std::size_t size) const;
  // A call of the session that works on this vector: after the work of its stream, and before what the caller
  // enqueues there when the call has ended.
  class StreamGuard {
   public:
    StreamGuard(Impl& session, const Vector& vector);
    ~StreamGuard();
    StreamGuard(const StreamGuard&) = delete;
    StreamGuard& operator=(const StreamGuard&) = delete;

   private:
    Impl& session_;
    void* stream_;
  };
  DeviceStream* device() const {
    return stream_->kind() == MemoryKind::host ? nullptr : static_cast<DeviceStream*>(stream_.get());
  }
  Vector to_caller(std::span<float> vector) const { return {vector.data(), vector.size(), stream_->kind()}; }

  // Returns once `done`, which is asked with the engine locked.
  template <class Done>
  Result<> until(For what, Done done);
  Result<> follow();
  Result<> resume() const;
  void name_transport();
  Result<> follow_members(bool news, std::vector<Event>* events);
  Result<> died(const Death& death, std::vector<Event>* events);
  bool here(PeerId peer) const { return presence_[peer] == Presence::here; }
  void gone(PeerId peer, Presence how);
  bool over() const;
  Result<> end_if_over();
  Result<> introduce(PeerId peer);
  Result<> follow_view(std::vector<Event>* events);
  bool starts_with(PeerId peer) const;
  void take_messages();
  Letters take(std::string_view topic);
  void post(PeerId to, std::string_view topic, std::string bytes);
  void flush();
  void emit(const Event& event);
  void stalled(Time since);
  Result<> check_calls();
  Error explain(Error error);

  Result<> common_start();
  Result<> catch_up();
  Result<> send_model(PeerId to);
  Result<> receive_model();

  bool closed() const { return engine_->open_rounds() == 0; }
  Result<> until_closed() {
    return until(For::neighbours, [this] { return closed(); });
  }
  std::span<float> mix(std::span<float> vector);  // REQUIRES: the engine is locked
  std::span<float> apply(std::span<float> vector);
  Result<std::span<float>> publish_mixed(std::span<float> model, double rate);
  Result<> progress(std::unique_lock<std::mutex> guard);
  Result<> publish(std::span<const float> vector, double rate);
  Result<std::span<float>> end_exchange(std::span<float> model, double rate);
  Result<> average_now(std::span<const float> own, std::span<float> mean);

  // Neighbouring parts that are exchanged as one.
  struct Merged {
    std::size_t first = 0, end = 0;
    std::unique_ptr<Mixer> mixer;  // of several parts
    std::size_t given = 0;         // published in the step under way
    float* begin = nullptr;        // of the range in the caller's vector
  };
  struct Timed {
    float round = 0;        // seconds
    std::size_t bytes = 0;  // of a payload
  };
  Result<std::unique_ptr<Mixer>> make_bucket_mixer(const Layout& layout, std::size_t number);
  Result<std::vector<EngineBucket>> first_parts(TransportSetup* channel);
  std::vector<EngineBucket> merge(std::span<const std::size_t> firsts);
  std::vector<std::size_t> plan_merge(std::span<const float> ready, const ExchangeCost& cost) const;
  Result<> publish_bucket(std::size_t part, std::span<float> range, double rate,
                        std::unique_lock<std::mutex> guard);
  Result<> exchange_in(std::span<const EngineBucket> parts, Round next_round, const EngineStats& before);
  Result<Timed> time_rounds(std::size_t vectors, std::size_t elements, const EngineStats& before);
  Result<> merge_if_due();

  // Where peers meet.  The highest bits of a meeting's number say so, and others expect the same.
  enum class LaunchInfo : std::uint64_t { end = 0, save = 1, load = 2 };
  Result<std::uint64_t> meet(std::uint64_t number, LaunchInfo place = LaunchInfo::end);
  Result<> check_place(LaunchInfo place) const;
  Result<std::span<float>> serve(std::span<float> model, double rate);

  SessionOptions options_;
  Layout layout_;
  SessionWorld world_;
  const Clock& clock_;
  Roster roster_;
  std::unique_ptr<Stream> stream_;  // on which the engine works
  std::unique_ptr<Topology> topology_;
  std::unique_ptr<Compressor> compressor_;
  std::vector<Bucket> parts_;
  std::vector<std::unique_ptr<Mixer>> mixers_;  // one for each part
  std::vector<Merged> merged_;
  struct Trial {
    Layout layout;
    std::vector<std::unique_ptr<Mixer>> mixers;
  };
  std::unique_ptr<Trial> trial_;   // of time_rounds(); the engine uses it until the next exchange_in()
  std::optional<Round> merge_at_;  // bucket_mib: auto, until the parts are merged by what was measured
  std::vector<float> ready_;       // when the gradient of each part was final in the last step
  Time first_ready_;               // the moment from which these seconds count
  std::unique_ptr<Transport> transport_;
  std::unique_ptr<Engine> engine_;
  std::unique_ptr<Driver> driver_;
  std::unique_ptr<Elastic> elastic_;  // once started, if members may change
  ModelState* state_ = nullptr;
  std::unique_ptr<ModelState> own_state_;  // of a caller that has none
  std::span<float> model_;                 // where it lies now

  Phase phase_ = Phase::joined;
  bool free_running_ = false;     // waits only for leave to publish
  bool late_ = false;             // the correction of an exchange comes with the next one
  bool at_rest_ = false;          // the caller is between two steps
  bool told_ = false;             // an error that names the peer at fault was returned
  bool names_transport_ = false;  // still to be logged
  std::uint64_t steps_ = 0;
  std::optional<std::uint64_t> saved_after_;  // so many steps, for the last time
  std::size_t parts_out_ = 0;                 // published in the step under way
  std::size_t settled_ = 0;                   // parts of the last step, see settle()
  bool gradient_given_ = false;               // in the step under way
  bool exchanged_ = false;                    // see exchanged()
  bool outstanding_ = false;                  // an exchange was published and its correction not yet applied
  Buffer<float> own_gradient_;                // gradients that are exchanged one step late
  bool averaged_ = false;                     // own_gradient_ has the average for the next step already
  Duration waited_{};                         // in calls that have ended
  std::optional<Time> waiting_since_;         // in the call under way

  // Calls of average(), save() and load(), which wait until all peers have come.
  struct CommonCall {
    std::uint64_t number = 0, step = 0;
  };
  std::uint64_t common_calls_ = 0;            // of this peer so far
  bool in_common_call_ = false;               // now
  std::map<PeerId, CommonCall> others_wait_;  // in such a call, as they said when they had waited for long

  Barrier barrier_;
  std::vector<Presence> presence_;  // by rank, as reported to this peer
  bool farewell_ = false;           // a peer has left after the last meeting
  bool leaving_ = false;            // this peer has nothing left to do
  std::optional<PeerId> aggregator_;
  std::optional<std::uint32_t> view_;                  // the last that this peer entered
  std::map<std::string, Letters, std::less<>> inbox_;  // by topic
  struct Outgoing {
    PeerId to = 0;
    std::string topic;
    std::string bytes;
  };
  std::deque<Outgoing> outbox_;
};

// Topics between sessions.  Those of observers begin with a slash.
namespace topics {
inline constexpr std::string_view kStartHash = "start-hash";    // XXH3-64 of the model of rank 0
inline constexpr std::string_view kStartReply = "start-reply";  // "same" or "send"
inline constexpr std::string_view kStartModel = "start-model";  // a piece of it
inline constexpr std::string_view kStart = "start";             // all peers begin when they hear it
inline constexpr std::string_view kFailed = "failed";           // why: an error of the sender's own
inline constexpr std::string_view kAborted = "gave-up";          // why: it was stopped, or lost another
inline constexpr std::string_view kCommonCall = "common-call";  // the sender waits in it: number, step
}  // namespace topics

template <class Done>
Result<> Session::Impl::until(For what, Done done) {
  const Time since = clock_.now();
  Time next_word = since + options_.exchange.timeouts.stall;
  for (;;) {
    {
      auto guard = driver_->lock();
      if (!outbox_.empty()) flush();
      if (done()) break;
      waiting_since_ = since;
      auto lent = what == For::neighbours && !engine_->held() ? driver_->wait(guard) : driver_->pause(guard);
      if (!lent) {
        guard.unlock();
        return Failure(explain(std::move(lent).error()));
      }
    }
    GOSSAMER_TRY(follow());
    GOSSAMER_TRY(check_calls());
    if (options_.observer) GOSSAMER_TRY(options_.observer->waiting());
    if (clock_.now() < next_word) continue;
    stalled(since);
    next_word = clock_.now() + 12 * options_.exchange.timeouts.stall;
  }
  if (waiting_since_) waited_ += clock_.now() - since;
  waiting_since_.reset();
  return {};
}

}  // namespace gossamer
