#include "runtime/control/rendezvous/invitation.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <sstream>

#include "base/text.h"
#include "runtime/control/net/addresses.h"

namespace gossamer {
namespace {

// Addresses appear in messages, so a second invitation that was pasted by mistake must not pass for one.
bool is_invitation_address(const std::string& text) {
  const auto address = control::parse_host_port(text);
  return address && address->port != 0 && is_alphanumeric_or(text, ".-_:[]%");
}

}  // namespace

Result<Invitation> parse_invitation(std::string_view text) {
  constexpr std::string_view kSpace = " \t\r\n";
  std::istringstream fields{std::string(text.substr(0, text.find_last_not_of(kSpace) + 1))};
  Invitation invitation;
  std::getline(fields >> std::ws, invitation.secret, '@');
  for (std::string address; std::getline(fields, address, ',');) invitation.addresses.push_back(address);
  if (!is_key(invitation.secret))
    return fail(Errc::invalid_argument,
                "expected KEY@HOST:PORT with a key of 64 hexadecimal digits; copy the whole invitation");
  if (invitation.addresses.empty() || !std::ranges::all_of(invitation.addresses, is_invitation_address))
    return fail(Errc::invalid_argument,
                "an address is missing or invalid; write HOST:PORT, and separate several with commas");
  return invitation;
}

std::string format_invitation(const Invitation& invitation) {
  return fmt::format("{}@{}", invitation.secret, fmt::join(invitation.addresses, ","));
}

std::string derive_job_key(const Key& user_key, std::string_view job) {
  const auto digest = hmac(user_key.secret, fmt::format("gossamer invitation {}", job));
  return fmt::format("{:02x}", fmt::join(digest, ""));
}

}  // namespace gossamer
