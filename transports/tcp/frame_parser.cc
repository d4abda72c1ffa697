#include "transports/tcp/frame_parser.h"

namespace gossamer::tcp {

Result<> FrameParser::advance(std::size_t size) {
  if (part_ == Part::body) state_.report_moved_data();
  buffer_ = buffer_.subspan(size);
  while (buffer_.empty()) GOSSAMER_TRY(finish_part());
  return {};
}

bool FrameParser::is_valid_header() const {
  if (header_.magic != wire::kMagic || header_.to != nonce_ || header_.size > kFrameBodyMax) return false;
  // The first frame is a hello, and all others come from its sender.
  if (!hello_ && header_.kind != wire::Kind::hello) return false;
  if (hello_ && header_.from != hello_->from) return false;
  switch (header_.kind) {
    case wire::Kind::hello: return header_.notification_size == 0 && header_.size == 0;
    case wire::Kind::fragment: return header_.notification_size == 0;
    case wire::Kind::put: return header_.notification_size <= kNotificationSizeMax;
    default: return false;
  }
}

Result<> FrameParser::finish_part() {
  switch (part_) {
    case Part::header:
      if (!is_valid_header()) return fail(Errc::corrupt, "received an invalid frame header");
      if (!hello_) hello_ = header_;
      notification_.size = header_.notification_size;
      part_ = Part::notification;
      buffer_ = std::span(notification_.data).first(notification_.size);
      break;
    case Part::notification:
      if (header_.size > 0) {
        GOSSAMER_TRY_ASSIGN(body_, state_.body_buffer(header_));
      }
      part_ = Part::body;
      buffer_ = {body_.get(), header_.size};
      break;
    case Part::body:
      if (header_.kind != wire::Kind::hello) GOSSAMER_TRY(state_.deliver(header_, notification_, body_));
      body_.reset();
      part_ = Part::header;
      buffer_ = std::as_writable_bytes(std::span(&header_, 1));
      break;
  }
  return {};
}

}  // namespace gossamer::tcp
