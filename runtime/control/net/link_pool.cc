#include "runtime/control/net/link_pool.h"

#include "runtime/control/net/printable.h"

namespace gossamer::control {

void send_rejection(ControlLink& link, wire::Rejection::Code code, const std::string& reason) {
  wire::Frame frame;
  frame.mutable_rejection()->set_code(code);
  frame.mutable_rejection()->set_reason(reason);
  link.send(frame);
  link.finish(kRejectionTimeout);
}

LinkPool::LinkPool(const Key& key, RateLimitedWarnings& warnings, ControlLink::Router* router)
    : tls_(key.secret.empty() ? nullptr : std::make_unique<Tls>(key.secret)),
      warnings_(warnings),
      router_(router) {}

LinkPtr LinkPool::add(Tcp::socket socket, ControlLink::Direction direction, ControlLink::Handler* handler,
                      std::size_t body_limit) {
  ControlLink::Handler& router = *this;
  auto link = std::make_shared<ControlLink>(std::move(socket), router, body_limit, tls_.get(), direction);
  links_.emplace(link, handler);
  link->start(router_);
  return link;
}

void LinkPool::set_handler(const LinkPtr& link, ControlLink::Handler* handler) {
  if (const auto found = links_.find(link); found != links_.end()) found->second = handler;
}

ControlLink::Handler* LinkPool::handler(const LinkPtr& link) const {
  const auto found = links_.find(link);
  return found == links_.end() ? nullptr : found->second;
}

void LinkPool::reject(ControlLink& link, wire::Rejection::Code code, const std::string& reason) {
  warnings_.add("rejected " + link.remote_name() + ": " + reason);
  if (!link.open()) return abort(link.shared_from_this());
  send_rejection(link, code, reason);
}

void LinkPool::abort(const LinkPtr& link) {
  link->abort();
  links_.erase(link);
}

void LinkPool::abort_all() {
  for (const auto& [link, handler] : links_) link->abort();
  links_.clear();
}

void LinkPool::on_frame(ControlLink& link, wire::Frame& frame, std::string& payload) {
  make_printable(frame);
  if (auto* target = handler(link.shared_from_this())) target->on_frame(link, frame, payload);
}

void LinkPool::on_malformed(ControlLink& link, const std::string& reason) {
  if (auto* target = handler(link.shared_from_this())) target->on_malformed(link, reason);
}

void LinkPool::on_closed(ControlLink& link, ControlLink::CloseReason reason) {
  const auto entry = links_.extract(link.shared_from_this());
  if (entry && entry.mapped()) entry.mapped()->on_closed(link, reason);
}

void LinkPool::on_idle(ControlLink& link) {
  if (auto* target = handler(link.shared_from_this())) target->on_idle(link);
}

}  // namespace gossamer::control
