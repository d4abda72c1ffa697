#include "runtime/control/rendezvous/run_discovery.h"

#include <algorithm>

namespace gossamer::control {

using boost::system::error_code;

RunDiscovery::RunDiscovery(boost::asio::io_context& io, const ControlOptions& options, std::uint64_t instance,
                           LinkPool& links, Callback found, OnCoordinator on_coordinator)
    : io_(io),
      may_stand_in_(options.stand_in_after.has_value()),
      links_(links),
      found_(std::move(found)),
      on_coordinator_(std::move(on_coordinator)) {
  if (!options.elastic) return;
  question_.mutable_join_query()->set_run_hash(options.run_hash);
  if (may_stand_in_) {
    question_.mutable_join_query()->set_instance(instance);
    if (auto address = parse_host_port(options.rendezvous)) contacts_.push_back({std::move(*address)});
  }
  for (const std::string& text : options.fallback_addresses)
    if (auto address = parse_host_port(text)) contacts_.push_back({std::move(*address)});
}

void RunDiscovery::tick() {
  constexpr Duration kTimeout = std::chrono::seconds(5);
  for (Contact& contact : contacts_) {
    if (contact.asked_at && steady_now() - *contact.asked_at > kTimeout) end_attempt(contact);
    if (!contact.asked_at && (may_stand_in_ || !contact.replied)) ask(contact);
  }
}

bool RunDiscovery::is_searching() const { return !std::ranges::all_of(contacts_, &Contact::tried); }

void RunDiscovery::ask(Contact& contact) {
  contact.asked_at = steady_now();
  const HostPort& address = contact.address;
  contact.connector = Connector::start(
      io_, {.address = address.host, .port = address.port, .slot = address.slot},
      [this, &contact](error_code error, const SocketPtr& socket) {
        if (error) return end_attempt(contact);
        contact.link = links_.add(std::move(*socket), ControlLink::Direction::outbound, this);
        contact.link->send(question_);
      });
}

void RunDiscovery::end_attempt(Contact& contact) {
  contact.connector->cancel();
  if (contact.link) links_.abort(std::exchange(contact.link, nullptr));
  contact.asked_at.reset();
  contact.tried = true;
}

void RunDiscovery::on_frame(ControlLink& link, wire::Frame& frame, std::string&) {
  const auto contact = std::ranges::find(contacts_, link.shared_from_this(), &Contact::link);
  if (contact == contacts_.end()) return;
  contact->replied = true;
  end_attempt(*contact);
  if (may_stand_in_ && frame.has_redirect())
    return on_coordinator_(contact->address, frame.redirect().instance());
  if (!frame.has_run_announcement()) return;
  frame.mutable_run_announcement()->set_address(contact->address.text());  // the member may not know it
  found_(frame.run_announcement());
}

}  // namespace gossamer::control
