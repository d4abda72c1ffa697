#include "runtime/control/scout.h"

#include <algorithm>
#include <boost/asio/connect.hpp>

namespace gossamer::control {

using boost::system::error_code;

Scout::Scout(boost::asio::io_context& io, const ControlOptions& options, LinkPool& links, Callback found)
    : run_hash_(options.run_hash), links_(links), found_(std::move(found)), resolver_(io) {
  if (!options.elastic) return;
  for (const std::string& text : options.fallback_addresses)
    if (auto address = parse_host_port(text)) contacts_.push_back({std::move(*address)});
}

void Scout::tick() {
  constexpr Duration kTimeout = std::chrono::seconds(5);
  for (Contact& contact : contacts_) {
    if (contact.asked_at && steady_now() - *contact.asked_at > kTimeout) end_attempt(contact);
    if (!contact.asked_at && !contact.replied) ask(contact);
  }
}

bool Scout::is_searching() const { return !std::ranges::all_of(contacts_, &Contact::tried); }

void Scout::ask(Contact& contact) {
  contact.asked_at = steady_now();
  const SocketPtr socket = contact.socket = std::make_shared<Tcp::socket>(resolver_.get_executor());
  const auto has_ended = [this, &contact, socket](error_code error) {
    if (error && contact.socket == socket) end_attempt(contact);
    return contact.socket != socket;
  };
  const auto on_answer = [this, &contact, has_ended](error_code error, const SocketPtr&) {
    if (!has_ended(error)) send_inquiry(contact);
  };
  const auto on_connected = [=, slot = contact.address.slot](error_code error, const Tcp::endpoint&) {
    if (!has_ended(error)) challenge(socket, slot, std::nullopt, on_answer);
  };
  resolver_.async_resolve(contact.address.host, std::to_string(contact.address.port),
                          Tcp::resolver::numeric_service,
                          [=](error_code error, const Tcp::resolver::results_type& endpoints) {
                            if (!has_ended(error))
                              boost::asio::async_connect(*socket, endpoints, on_connected);
                          });
}

void Scout::send_inquiry(Contact& contact) {
  contact.link = links_.add(std::move(*contact.socket), ControlLink::Direction::outbound, this);
  wire::Frame frame;
  frame.mutable_inquiry()->set_run_hash(run_hash_);
  contact.link->send(frame);
}

void Scout::end_attempt(Contact& contact) {
  error_code ignored;
  std::exchange(contact.socket, nullptr)->close(ignored);
  if (contact.link) links_.abort(std::exchange(contact.link, nullptr));
  contact.asked_at.reset();
  contact.tried = true;
}

void Scout::on_frame(ControlLink& link, wire::Frame& frame, std::string&) {
  const auto contact = std::ranges::find(contacts_, link.shared_from_this(), &Contact::link);
  if (contact == contacts_.end()) return;
  contact->replied = true;
  end_attempt(*contact);
  if (!frame.has_invitation()) return;
  frame.mutable_invitation()->set_address(contact->address.text());  // the member may not know it
  found_(frame.invitation());
}

}  // namespace gossamer::control
