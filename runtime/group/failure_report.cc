#include "runtime/group/failure_report.h"

#include "base/message.h"
#include "base/text.h"
#include "runtime/control/control.h"
#include "runtime/group/group.pb.h"

namespace gossamer {

std::string encode_failure_report(std::string_view reason) {
  constexpr std::size_t kOverheadMax = 8;  // bytes for the field's tag and length
  wire::FailureReport report;
  report.set_reason(std::string(reason.substr(0, kBroadcastLimit - kOverheadMax)));
  return report.SerializeAsString();
}

std::string decode_failure_report(std::string_view bytes) {
  const auto report = parse_message<wire::FailureReport>(bytes);
  if (!report) return "its report is malformed; see its log";
  return escape_controls(report->reason());
}

}  // namespace gossamer
