#include "runtime/coordination/run_connection.h"

#include <utility>

#include "runtime/coordination/progress/progress_table.h"
#include "runtime/coordination/safepoint_driver.h"
#include "runtime/coordination/statistics/sample_exchange.h"
#include "runtime/monitoring/collector/reporter.h"
#include "runtime/plan/planner.h"

namespace gossamer {

RunConnection::RunConnection(WorkerEnv env, Options options, LifeCycle& life, Reporter& reporter)
    : env_(env), options_(std::move(options)), life_(life), reporter_(reporter) {
  if (env.node.elastic) node_membership_.emplace(env, life);
  if (!options_.join)
    options_.join = [](SessionOptions session, Layout layout) {
      return ExchangeSession::join(std::move(session), std::move(layout));
    };
}

RunConnection::~RunConnection() = default;

Result<> RunConnection::open(const std::function<void()>& on_open) {
  SessionOptions options = options_.session;
  options.exchange = env_.config;
  options.name = env_.config.name;
  options.observer = &reporter_;
  options.log = &env_.log;
  options.local_world_size = env_.node.size;
  options.watchdog.extension = [this] { return hang_extension_.load(); };

  const auto join = [&](SessionOptions own) -> Result<ExchangeSession*> {
    GOSSAMER_TRY(open_session(std::move(own)));
    on_open();
    return session_.get();
  };
  if (node_membership_) return node_membership_->connect(std::move(options), join);
  GOSSAMER_TRY(join(std::move(options)));
  return {};
}

Result<> RunConnection::open_session(SessionOptions options) {
  // Members that have finished and exited look the same as ones that have crashed, except for their results.
  const Error finished{Errc::finished, "the run has finished without this peer"};
  if (reporter_.output().run_finished()) return Failure(finished);
  auto joined = options_.join(std::move(options), options_.layout);
  if (!joined) return Failure(reporter_.output().run_finished() ? finished : joined.error());
  session_ = std::move(*joined);
  options_.session.rank = group().rank();  // in case the rendezvous has assigned it
  samples_ = std::make_unique<SampleExchange>(*session_, env_.node, env_.elastic());
  safepoints_ = std::make_unique<SafepointDriver>(env_.config, group(), env_.clock, life_.stop_flag());
  peer_progress_ = std::make_unique<ProgressTable>(group());
  return {};
}

void RunConnection::close() {
  // A session that has failed to join has no plan, so the earlier one is kept.
  if (session_ && !session_->planner().encoded().empty())
    options_.session.former_plan = session_->planner().encoded();
  session_.reset();
  samples_.reset();
  safepoints_.reset();
  peer_progress_.reset();
  training_members_ = 0;
}

bool RunConnection::acts_on_stop() const {
  if (node_membership_) return node_membership_->stop_agreed();
  return life_.stop_requested();
}

std::size_t RunConnection::member_count() const {
  if (in_dry_run()) return training_members_ + 1;
  if (node_membership_) return node_membership_->member_count();
  return group().member_count();
}

Result<> RunConnection::poll() {
  if (node_membership_) return node_membership_->poll(*session_);
  return session_->poll();
}

Result<> RunConnection::confirm_start() {
  if (!node_membership_) return {};
  return node_membership_->confirm_start(*session_);
}

Result<> RunConnection::share_eviction() {
  if (!node_membership_) return {};
  return node_membership_->share_eviction(group());
}

void RunConnection::withdraw_state_offer() {
  if (node_membership_) node_membership_->withdraw_state_offer(*session_);
}

}  // namespace gossamer
