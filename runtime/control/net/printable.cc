#include "runtime/control/net/printable.h"

#include "base/text.h"

namespace gossamer::control {
namespace {

constexpr std::size_t kTextLimit = std::size_t{8} << 10;

void clean(std::string* text) { *text = printable(*text); }

void clean(wire::Member* member) {
  clean(member->mutable_host());
  clean(member->mutable_address());
}

void clean(wire::Arrival* arrival) {
  if (arrival->has_member()) clean(arrival->mutable_member());
}

template <class Changes>
void clean(Changes* changes) {
  for (wire::MembershipChange& change : *changes)
    if (change.has_arrival()) clean(change.mutable_arrival());
}

}  // namespace

std::string printable(std::string_view text) {
  std::string escaped = escape_controls(text.substr(0, kTextLimit), "");
  if (text.size() > kTextLimit) escaped += "...";
  return escaped;
}

void make_printable(wire::Frame& frame) {
  switch (frame.message_case()) {
    case wire::Frame::kJoin:
      clean(frame.mutable_join()->mutable_host());
      clean(frame.mutable_join()->mutable_address());
      clean(frame.mutable_join()->mutable_contacted());
      clean(frame.mutable_join()->mutable_failure());
      for (wire::ConfigField& field : *frame.mutable_join()->mutable_config_fields()) {
        clean(field.mutable_name());
        clean(field.mutable_value());
      }
      return clean(frame.mutable_join()->mutable_software_version());
    case wire::Frame::kRedirect: return clean(frame.mutable_redirect()->mutable_address());
    case wire::Frame::kRosterSource: return clean(frame.mutable_roster_source()->mutable_address());
    case wire::Frame::kRejection: return clean(frame.mutable_rejection()->mutable_reason());
    case wire::Frame::kWaiting: return clean(frame.mutable_waiting()->mutable_status());
    case wire::Frame::kRunAnnouncement: return clean(frame.mutable_run_announcement()->mutable_address());
    case wire::Frame::kHello:
      if (frame.hello().has_arrival()) clean(frame.mutable_hello()->mutable_arrival());
      return;
    case wire::Frame::kChanges: return clean(frame.mutable_changes()->mutable_changes());
    case wire::Frame::kRoster:
      for (wire::Member& member : *frame.mutable_roster()->mutable_members()) clean(&member);
      return clean(frame.mutable_roster()->mutable_changes());
    default: return;
  }
}

}  // namespace gossamer::control
