#include "runtime/checkpoint/checkpoints.h"

#include <fmt/format.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <numeric>
#include <utility>

#include "gossip/algorithms.h"
#include "runtime/checkpoint/resume.h"

namespace gossamer {
namespace {

constexpr std::string_view kDue = "checkpoint-due";        // elastic: from the keeper a set, to it a wish
constexpr std::string_view kSaved = "checkpoint-saved";    // to the keeper: a Report; empty: from a newcomer
constexpr std::string_view kClosed = "checkpoint-closed";  // from the keeper: whether it is whole; kept_

constexpr std::string_view kFinished = "has taken its last step";  // a Report's problem

// Why a pause is wanted.
constexpr std::uint8_t kSave = 1, kEnd = 2;

// The peers of an elastic run may be asked to stop one after the other.  A set that all have saved so short a
// time ago is worth more than later ones of those that are left.
constexpr Duration kLately = std::chrono::seconds(10);

// Runs beside the training, which needs the processors more.
template <class Work>
auto in_background(Work work) {
  return std::async(std::launch::async, [work = std::move(work)]() mutable {
    ::setpriority(PRIO_PROCESS, static_cast<id_t>(::syscall(SYS_gettid)), 10);
    return work();
  });
}

template <class T>
bool ready(const std::future<T>& future) {
  return future.valid() && future.wait_for(std::chrono::seconds(0)) == std::future_status::ready;
}

}  // namespace

Checkpoints::Checkpoints(const RunConfig& run, std::string out, const Layout& layout, const std::string& data,
                         const Clock& clock, Log& log)
    : run_(run),
      out_(std::move(out)),
      layout_(layout),
      settings_(settings_of_state(run)),
      data_(data),
      clock_(clock),
      log_(log),
      elastic_(run.membership.mode == MembershipMode::elastic),
      asynchronous_(find_algorithm(run.algorithm)->asynchronous),
      common_step_(asynchronous_) {}

Checkpoints::~Checkpoints() = default;  // waits for the threads

Result<> Checkpoints::begin(Session& session, std::uint64_t step, std::vector<std::uint64_t> kept) {
  session_ = &session;
  last_save_ = clock_.now();
  first_step_ = step;
  kept_ = std::move(kept);
  // Asynchronous peers may lie before the step after which their set is named.
  common_step_.begin(session, std::max(step, kept_.empty() ? 0 : kept_.back()));
  // The others may expect a file of this peer's last incarnation, or a manifest.
  for (PeerId peer = 0; session.joining() && peer < session.peers(); ++peer)
    if (peer != session.rank()) GOSSAMER_TRY(session.send(peer, kSaved, ""));
  return {};
}

bool Checkpoints::saved_lately() const {
  const bool valid = keeper_ || (!kept_.empty() && kept_.back() == set_);
  return valid && clock_.now() - last_save_ < kLately;
}

bool Checkpoints::stop() {
  if (session_ == nullptr) return true;
  if (!stopped_) {
    stopped_ = clock_.now();
    if (!elastic_)
      common_step_.ask(kSave | kEnd);
    else if (saved_lately())
      ends_ = true;
    else
      wanted_ = true;
  }
  return clock_.now() - *stopped_ > run_.timeouts.stop;
}

// If peers are in step, and sets are due after a number of steps, none needs to ask.
Result<> Checkpoints::ask_when_due(std::uint64_t step) {
  if (elastic_ && wanted_ && !keeps()) {
    wanted_ = false;
    return session_->aggregator() ? session_->send(*session_->aggregator(), kDue, "") : Result<>();
  }
  if (!keeps() || keeper_) return {};  // the last one is still being written
  const CheckpointOptions& options = run_.checkpoint;
  const bool in_step = !asynchronous_ && !elastic_;
  const bool due = (options.every_steps > 0 && !in_step && step % options.every_steps == 0) ||
                   (options.every > Duration::zero() && clock_.now() - last_save_ >= options.every);
  if (!wanted_ && (over_ || !due)) return {};
  wanted_ = false;
  last_save_ = clock_.now();
  if (!elastic_) {
    common_step_.ask(kSave);
    return {};
  }
  due_ = {.set = std::max(step, kept_.empty() ? 0 : kept_.back() + 1), .keeper = session_->rank()};
  expected_ = {session_->rank()};
  for (PeerId peer = 0; peer < session_->peers(); ++peer) {
    if (peer == session_->rank() || !session_->member(peer)) continue;
    GOSSAMER_TRY(session_->send(peer, kDue, std::to_string(due_->set)));
    expected_.push_back(peer);
  }
  return {};
}

Result<std::optional<Checkpoints::Due>> Checkpoints::reached(std::uint64_t step) {
  GOSSAMER_TRY(hear());
  if (ended()) return std::optional<Due>();
  GOSSAMER_TRY(ask_when_due(step));
  if (elastic_) {
    if (due_) due_->ends = stopped_.has_value();
    return std::exchange(due_, std::nullopt);
  }
  GOSSAMER_TRY_ASSIGN(const auto pause, common_step_.reached(step));
  if (pause) return std::optional<Due>({pause->step, (pause->why & kEnd) != 0});
  const std::uint64_t every = asynchronous_ ? 0 : run_.checkpoint.every_steps;
  return every > 0 && step % every == 0 ? std::optional<Due>({step, false}) : std::nullopt;
}

// All peers wait until the last set is closed, so that there is never more than one.
Result<> Checkpoints::save(const Due& due, double epoch, std::span<const float> model, Writer training,
                           Writer exchange) {
  GOSSAMER_TRY(wait_until_closed());
  if (spare_.model.size() != model.size()) spare_.model = AlignedBuffer<float>(model.size());
  std::copy(model.begin(), model.end(), spare_.model.data());
  spare_.training = training.take();
  spare_.exchange = exchange.take();
  last_save_ = clock_.now();
  set_ = due.set;
  ends_ = due.ends;
  keeper_ = due.keeper;
  if (keeper_ == session_->rank()) {
    manifest_ = {.step = set_,
                 .epoch = epoch,
                 .algorithm = run_.algorithm,
                 .peers = static_cast<std::uint32_t>(session_->peers()),
                 .processes = static_cast<std::uint32_t>(run_.local_world_size),
                 .settings = settings_,
                 .data = data_};
    if (!elastic_) {
      expected_.resize(session_->peers());
      std::iota(expected_.begin(), expected_.end(), PeerId{0});
    }
  }
  // A newcomer does not know which sets count before the first one is closed.
  const bool knows_kept = !kept_.empty() || !session_->joining();
  writing_ = in_background([this, knows_kept, kept = kept_, set = set_, peer = session_->rank(),
                            saved = std::move(spare_)]() mutable -> Written {
    // On a disk of this host alone, no other peer does it.
    kept.push_back(set);
    if (knows_kept) keep_checkpoints(out_, kept);
    const auto sum = write_checkpoint(out_, set, peer, layout_, saved);
    return {{set, sum ? *sum : FileSum(), sum ? std::string() : sum.error().message}, std::move(saved)};
  });
  return {};
}

void Checkpoints::rescue(std::uint64_t step, double epoch, std::span<const float> model, Writer training) {
  // Threads that still write the last common set remove others.
  if (writing_.valid()) writing_.wait();
  if (closing_.valid()) closing_.wait();
  const std::uint64_t since = std::max(first_step_, kept_.empty() ? 0 : kept_.back());
  if (step <= since || saved_lately()) return;
  step = std::max(step, set_ + 1);  // that set may have become valid
  SavedPeer saved{.model = AlignedBuffer<float>(model.size()), .training = training.take()};
  std::copy(model.begin(), model.end(), saved.model.data());
  const PeerId self = session_->rank();
  CheckpointSet set{.step = step,
                    .epoch = epoch,
                    .algorithm = run_.algorithm,
                    .peers = static_cast<std::uint32_t>(session_->peers()),
                    .settings = settings_,
                    .data = data_,
                    .alone_since = since};
  const auto sum = write_checkpoint(out_, step, self, layout_, saved);
  if (sum) set.files[self] = *sum;
  if (const auto done = sum ? write_manifest(out_, set) : Failure(sum.error()); done)
    log_.info("has saved its model after step {}: --resume goes on from there", step);
  else
    log_.warn("cannot save the last step: {}", done.error().message);
}

Result<> Checkpoints::wait_until_closed() {
  Result<> heard;
  GOSSAMER_TRY(session_->wait([&] {
    if (heard) heard = hear();
    return !heard || !keeper_;
  }));
  return heard;
}

Result<> Checkpoints::hear() {
  if (session_ == nullptr) return {};
  if (!elastic_) GOSSAMER_TRY(common_step_.hear());
  GOSSAMER_TRY(take_messages());
  if (due_ && finished_) {
    keeper_ = due_->keeper;
    set_ = std::exchange(due_, std::nullopt)->set;
    GOSSAMER_TRY(report({.set = set_, .problem = std::string(kFinished)}));
  }
  if (ready(writing_)) {
    Written written = writing_.get();
    spare_ = std::move(written.memory);
    GOSSAMER_TRY(report(std::move(written.report)));
  }
  if (keeper_ && !session_->member(*keeper_)) keeper_.reset();  // it is gone, and with it the set
  if (keeper_ == session_->rank()) close();
  return ready(closing_) ? tell_closed(closing_.get()) : Result<>();
}

Result<> Checkpoints::report(Report report) {
  if (!keeper_ || report.set != set_) return {};  // of a set whose keeper is gone
  if (keeper_ == session_->rank()) {
    reports_[session_->rank()] = std::move(report);
    return {};
  }
  Writer writer;
  writer.put(report.set);
  writer.put(report.sum.size);
  writer.put(report.sum.hash);
  writer.text(report.problem);
  return session_->send(*keeper_, kSaved, writer.string());
}

Result<> Checkpoints::take_messages() {
  const auto reject = [](PeerId peer) {
    return fail(Errc::corrupt,
                fmt::format("peer {} sent a message about checkpoints that does not parse", peer));
  };
  for (const auto& [peer, set] : session_->receive(kDue)) {
    if (set.empty())
      wanted_ = true;
    else
      due_ = {.set = std::strtoull(set.c_str(), nullptr, 10), .keeper = peer};
  }
  for (const auto& [peer, bytes] : session_->receive(kSaved)) {
    if (bytes.empty()) {
      std::erase(expected_, peer);
      if (keeper_ == peer) keeper_.reset();
      continue;
    }
    Reader reader(bytes);
    Report report{.set = reader.get<std::uint64_t>()};
    report.sum = {reader.get<std::uint64_t>(), reader.get<std::uint64_t>()};
    report.problem = reader.text();
    if (!reader.ok()) return reject(peer);
    over_ = over_ || report.problem == kFinished;
    reports_[peer] = std::move(report);
  }
  for (const auto& [peer, bytes] : session_->receive(kClosed)) {
    Reader reader(bytes);
    std::vector<std::uint64_t> kept(std::min<std::size_t>(reader.get<std::uint64_t>(), reader.left()));
    for (std::uint64_t& set : kept) set = reader.get<std::uint64_t>();
    if (!reader.ok()) return reject(peer);
    if (peer != keeper_) continue;
    keeper_.reset();
    kept_ = std::move(kept);
  }
  return {};
}

// Writes the manifest when all have written their files.
void Checkpoints::close() {
  if (closing_.valid()) return;
  std::string problem;
  for (const PeerId peer : expected_) {
    if (!session_->member(peer)) continue;
    const auto found = reports_.find(peer);
    if (found == reports_.end() || found->second.set != set_) return;
    const Report& report = found->second;
    if (!report.problem.empty()) problem = fmt::format("peer {}: {}", peer, report.problem);
    manifest_.files[peer] = report.sum;
  }
  closing_ = in_background([this, problem = std::move(problem), manifest = manifest_,
                            kept = kept_]() mutable -> Result<std::vector<std::uint64_t>> {
    const auto done = problem.empty() ? write_manifest(out_, manifest) : fail(Errc::io, problem);
    if (done) kept.push_back(manifest.step);
    if (kept.size() > run_.checkpoint.keep) kept.erase(kept.begin(), kept.end() - run_.checkpoint.keep);
    keep_checkpoints(out_, kept);
    if (!done) return Failure(done.error());
    return kept;
  });
}

// At the keeper, to all others.
Result<> Checkpoints::tell_closed(Result<std::vector<std::uint64_t>> kept) {
  keeper_.reset();
  if (!kept) {
    if (!over_)
      log_.warn("the checkpoint after step {} is not whole, so the one before it counts: {}", set_,
                kept.error().message);
  } else {
    kept_ = std::move(*kept);
    if (ends_) log_.info("stops after step {}, and has saved it: --resume goes on from there", set_);
  }
  Writer writer;
  writer.array(std::span<const std::uint64_t>(kept_));
  for (PeerId peer = 0; peer < session_->peers(); ++peer)
    if (peer != session_->rank()) GOSSAMER_TRY(session_->send(peer, kClosed, writer.string()));
  return {};
}

}  // namespace gossamer
