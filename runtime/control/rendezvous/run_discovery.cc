#include "runtime/control/rendezvous/run_discovery.h"

#include <algorithm>

namespace gossamer::control {

using boost::system::error_code;

RunDiscovery::RunDiscovery(boost::asio::io_context& io, const ControlOptions& options, LinkPool& links,
                           Callback found)
    : io_(io), run_hash_(options.run_hash), links_(links), found_(std::move(found)) {
  if (!options.elastic) return;
  for (const std::string& text : options.fallback_addresses)
    if (auto address = parse_host_port(text)) contacts_.push_back({std::move(*address)});
}

void RunDiscovery::tick() {
  constexpr Duration kTimeout = std::chrono::seconds(5);
  for (Contact& contact : contacts_) {
    if (contact.asked_at && steady_now() - *contact.asked_at > kTimeout) end_attempt(contact);
    if (!contact.asked_at && !contact.replied) ask(contact);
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
        wire::Frame frame;
        frame.mutable_join_query()->set_run_hash(run_hash_);
        contact.link->send(frame);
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
  if (!frame.has_run_announcement()) return;
  frame.mutable_run_announcement()->set_address(contact->address.text());  // the member may not know it
  found_(frame.run_announcement());
}

}  // namespace gossamer::control
