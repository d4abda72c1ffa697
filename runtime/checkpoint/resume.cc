#include "runtime/checkpoint/resume.h"

#include <fmt/format.h>

#include <algorithm>
#include <iterator>
#include <optional>
#include <tuple>
#include <utility>

#include "base/serial.h"
#include "runtime/session/config_fields.h"

namespace gossamer {
namespace {

// From peer 0 an Offer, to it the answer: empty, or why the file cannot be used.
constexpr std::string_view kOffer = "beginning";

struct Offer {
  enum class What : std::uint8_t { nothing, try_it, take_it, mean };
  What what = What::nothing;
  std::uint64_t step = 0;
  double epoch = 0;
  std::uint8_t same_peers = 0;
  std::uint32_t processes = 1;
  PeerId file = 0;  // whose the receiver reads
  FileSum sum;
};

std::string pack(const Offer& offer) {
  Writer writer;
  writer.put(offer.what);
  writer.put(offer.step);
  writer.put(offer.epoch);
  writer.put(offer.same_peers);
  writer.put(offer.processes);
  writer.put(offer.file);
  writer.put(offer.sum.size);
  writer.put(offer.sum.hash);
  return writer.string();
}

Result<Offer> unpack(std::string_view bytes) {
  Reader reader(bytes);
  Offer offer;
  offer.what = reader.get<Offer::What>();
  offer.step = reader.get<std::uint64_t>();
  offer.epoch = reader.get<double>();
  offer.same_peers = reader.get<std::uint8_t>();
  offer.processes = reader.get<std::uint32_t>();
  offer.file = reader.get<PeerId>();
  offer.sum.size = reader.get<std::uint64_t>();
  offer.sum.hash = reader.get<std::uint64_t>();
  if (!reader.ok()) return fail(Errc::corrupt, "peer 0 sent a checkpoint's name that does not parse");
  return offer;
}

class Search {
 public:
  Search(Session& session, const RunConfig& run, const std::string& out, const Layout& layout,
         const std::string& data, Log& log)
      : session_(session),
        run_(run),
        settings_(settings_of_state(run)),
        out_(out),
        layout_(layout),
        data_(data),
        log_(log) {}

  Result<ResumePoint> lead();
  Result<ResumePoint> follow();

 private:
  // The file's content, or empty and the reason in `problem_`.  An error, if it has another model.
  Result<std::optional<SavedPeer>> read(const Offer& offer) {
    auto saved = read_checkpoint(out_, offer.step, offer.file, offer.sum, layout_);
    problem_ = saved ? "" : saved.error().message;
    if (!saved && saved.error().code == Errc::invalid_argument) return Failure(saved.error());
    return saved ? std::optional(std::move(*saved)) : std::nullopt;
  }
  bool same_peers(const CheckpointSet& set) const {
    return set.peers == session_.peers() && set.processes == run_.local_world_size && same_settings(set);
  }
  bool same_settings(const CheckpointSet& set) const {
    return set.settings.empty() || set.settings == settings_;
  }
  Result<> offer_to_others(const CheckpointSet& set, Offer offer);
  Result<bool> others_have_theirs();
  Result<std::optional<ResumePoint>> mean_of(std::span<const CheckpointSet> sets);

  Session& session_;
  const RunConfig& run_;
  const std::string settings_;
  const std::string& out_;
  const Layout& layout_;
  const std::string& data_;
  Log& log_;
  std::string problem_;
};

Result<> Search::offer_to_others(const CheckpointSet& set, Offer offer) {
  for (PeerId peer = 1; peer < session_.peers(); ++peer) {
    if (!set.files.empty())
      std::tie(offer.file, offer.sum) = *std::next(set.files.begin(), peer % set.files.size());
    GOSSAMER_TRY(session_.send(peer, kOffer, pack(offer)));
  }
  return {};
}

Result<bool> Search::others_have_theirs() {
  std::size_t answers = 1;
  bool all = true;
  GOSSAMER_TRY(session_.wait([&] {
    for (const auto& [peer, why] : session_.receive(kOffer)) {
      ++answers;
      all = all && why.empty();
      if (!why.empty()) log_.warn("peer {}: {}", peer, why);
    }
    return answers >= session_.peers();
  }));
  return all;
}

// At peer 0, which knows the manifests.
Result<ResumePoint> Search::lead() {
  const std::vector<CheckpointSet> sets = find_checkpoints(out_, log_);
  std::vector<std::uint64_t> kept;
  for (auto set = sets.rbegin(); set != sets.rend(); ++set) kept.push_back(set->step);
  const bool elastic = run_.membership.mode == MembershipMode::elastic;
  if (!sets.empty() && !sets.front().data.empty() && sets.front().data != data_)
    return fail(
        Errc::invalid_argument,
        fmt::format("the run in {} had other data, or split them in another way, so it would be tested "
                    "on samples that it has learned; leave trainer.data and seeds.split (or seed) as they "
                    "were, or begin a run in another folder",
                    out_));
  if (!sets.empty() && sets.front().algorithm == run_.algorithm && !same_settings(sets.front()))
    log_.info(
        "the saved run had another exchange or batch size, which the state of its single peers does not fit");
  for (const CheckpointSet& set : sets) {
    if (elastic || set.algorithm != run_.algorithm || !same_peers(set) || !set.whole()) break;
    Offer offer{Offer::What::try_it, set.step, set.epoch, 1, set.processes, 0, set.files.at(0)};
    GOSSAMER_TRY(offer_to_others(set, offer));
    GOSSAMER_TRY_ASSIGN(auto own, read(offer));
    if (!own) log_.warn("{}", problem_);
    GOSSAMER_TRY_ASSIGN(const bool all, others_have_theirs());
    if (all && own && !own->exchange.empty()) {  // an elastic run has saved none
      offer.what = Offer::What::take_it;
      GOSSAMER_TRY(offer_to_others(set, offer));
      return ResumePoint{ResumePoint::From::itself, set.step,        set.epoch,      true,
                       set.processes,           std::move(*own), std::move(kept)};
    }
    kept.pop_back();
  }
  for (std::span<const CheckpointSet> rest(sets); !rest.empty();) {
    const auto newest = of_same_end(rest);
    rest = rest.subspan(newest.size());
    GOSSAMER_TRY_ASSIGN(auto resume_point, mean_of(newest));
    if (!resume_point) continue;
    const Offer offer{.what = Offer::What::mean,
                      .step = resume_point->step,
                      .epoch = resume_point->epoch,
                      .same_peers = resume_point->same_peers,
                      .processes = resume_point->processes};
    GOSSAMER_TRY(offer_to_others(newest.front(), offer));
    return std::move(*resume_point);
  }
  GOSSAMER_TRY(offer_to_others({}, {}));
  return ResumePoint();
}

Result<std::optional<ResumePoint>> Search::mean_of(std::span<const CheckpointSet> sets) {
  const CheckpointSet& newest = sets.front();
  ResumePoint resume_point{
      ResumePoint::From::mean, newest.step, newest.epoch, same_peers(newest), newest.processes, {}, {}};
  std::vector<Offer> files;
  for (const CheckpointSet& set : sets)
    for (const auto& [peer, sum] : set.files) files.push_back({.step = set.step, .file = peer, .sum = sum});
  std::size_t count = 0;
  for (const Offer& file : files) {
    GOSSAMER_TRY_ASSIGN(auto saved, read(file));
    if (!saved) {
      log_.warn("{}", problem_);
      continue;
    }
    if (++count == 1) {
      resume_point.saved = std::move(*saved);
      continue;
    }
    float* const mean = resume_point.saved.model.data();
    for (std::size_t i = 0; i < layout_.size(); ++i)
      mean[i] += (saved->model[i] - mean[i]) / static_cast<float>(count);
  }
  if (count == 0) return std::optional<ResumePoint>();
  const std::uint64_t first = sets.back().step;
  log_.info("begins with {}, after step{} {} of a run of {} with {} peers, at epoch {:.1f}",
            count == 1 ? "a saved model" : fmt::format("the mean of {} saved models", count),
            first == newest.step ? "" : fmt::format("s {} to", first), newest.step, newest.algorithm,
            newest.peers, newest.epoch);
  return std::optional(std::move(resume_point));
}

Result<ResumePoint> Search::follow() {
  for (std::optional<SavedPeer> own;;) {
    std::string bytes;
    GOSSAMER_TRY(session_.wait([&] {
      if (auto offers = session_.receive(kOffer); !offers.empty()) bytes = std::move(offers.front().second);
      return !bytes.empty();
    }));
    GOSSAMER_TRY_ASSIGN(const Offer offer, unpack(bytes));
    if (offer.what == Offer::What::nothing) return ResumePoint();
    ResumePoint resume_point{ResumePoint::From::itself, offer.step, offer.epoch, offer.same_peers != 0,
                        offer.processes,         {},         {}};
    if (offer.what == Offer::What::take_it && own) {
      resume_point.saved = std::move(*own);
      return resume_point;
    }
    GOSSAMER_TRY_ASSIGN(own, read(offer));
    if (offer.what == Offer::What::mean) {
      resume_point.from = ResumePoint::From::mean;
      if (own) resume_point.saved = std::move(*own);
      return resume_point;
    }
    GOSSAMER_TRY(session_.send(0, kOffer, problem_));
  }
}

}  // namespace

std::string settings_of_state(const RunConfig& run) {
  constexpr std::string_view kSections[] = {"algorithm",   "topology",           "mixing",
                                            "compression", "synchronization",          "outer",
                                            "overlap",     "priority_scheduling", "bucket_mib"};
  std::vector<ConfigField> facts = settings_of(run);
  std::erase_if(facts, [&](const ConfigField& fact) {
    const std::string_view section = std::string_view(fact.name).substr(0, fact.name.find('.'));
    return fact.name == "topology.peers" ||  // is compared by itself
           (fact.name != "trainer.batch_size" &&
            std::ranges::find(kSections, section) == std::end(kSections));
  });
  return fmt::format("{:x}", hash_of(facts));
}

Result<ResumePoint> find_resume_point(Session& session, const RunConfig& run, const std::string& out,
                                 const Layout& layout, const std::string& data, Log& log) {
  if (session.joining()) return ResumePoint();
  Search search(session, run, out, layout, data, log);
  return session.rank() == 0 ? search.lead() : search.follow();
}

}  // namespace gossamer
