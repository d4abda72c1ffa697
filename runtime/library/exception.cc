#include "runtime/library/exception.h"

#include <utility>

#include "runtime/launcher/exit_code.h"

namespace gossamer {
namespace {

constexpr std::pair<Errc, ErrorCode> kErrorCodes[] = {
    {Errc::invalid_argument, ErrorCode::invalid_argument},
    {Errc::not_found, ErrorCode::not_found},
    {Errc::io, ErrorCode::io},
    {Errc::corrupt, ErrorCode::corrupt},
    {Errc::unsupported, ErrorCode::unsupported},
    {Errc::peer_gone, ErrorCode::peer_lost},
    {Errc::timed_out, ErrorCode::timed_out},
    {Errc::version, ErrorCode::mismatch},
    {Errc::address_in_use, ErrorCode::address_in_use},
    {Errc::interrupted, ErrorCode::interrupted},
    {Errc::diverged, ErrorCode::diverged},
    {Errc::finished, ErrorCode::finished},
    {Errc::evicted, ErrorCode::evicted},
    {Errc::aborted, ErrorCode::aborted},
};

}  // namespace

Exception to_exception(const Error& error) {
  for (const auto& [from, to] : kErrorCodes)
    if (from == error.code) return {to, error.message};
  return {ErrorCode::internal, error.message};
}

Exception::Exception(ErrorCode code, const std::string& message, bool saved)
    : std::runtime_error(message), code_(code), saved_(saved) {}

Exception::~Exception() = default;

int Exception::exit_code() const noexcept {
  for (const auto& [from, to] : kErrorCodes)
    if (to == code_) return gossamer::exit_code(from, saved_);
  return gossamer::exit_code(Errc::internal);
}

}  // namespace gossamer
