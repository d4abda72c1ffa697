// The control notifications that two Channels objects exchange. gossip/PROTOCOL.md has their layout.
// Internal.
#pragma once

#include <cstdint>

#include "base/serial.h"
#include "transports/channel.h"

namespace gossamer::channel {

inline constexpr std::uint32_t kControlMagic = 0x43535347;  // "GSSC"

enum class NotificationKind : std::uint16_t {
  hello = 1,      // opens a channel, and grants the first mailbox
  ack = 2,        // reports which payloads have arrived, and which have been released
  zero_copy = 3,  // announces a payload that the receiver reads in the sender's buffer
  declined = 4,   // asks for a copy of a zero-copy payload
  request = 5,    // see Request
  ping = 6,       // measures the round trip, and tests the link
  grant = 7,      // revokes a mailbox, or grants another one
  grant_ack = 8   // confirms a grant or a revocation
};

// The fields with which every control notification begins, after the magic number and the version.
struct Prefix {
  NotificationKind kind = NotificationKind::hello;
  PeerId sender = 0;
  Incarnation incarnation = 0;  // the sender's incarnation
  Incarnation to = 0;           // the receiver's incarnation, as known to the sender
};

// Returns a writer that contains everything up to the end of the Prefix.
Writer begin_notification(NotificationKind kind, const ChannelsSetup& setup, Incarnation to);

void write_region(Writer& writer, const RemoteRegion& region);
RemoteRegion read_region(Reader& reader);

// The rest of a hello.
struct Hello {
  std::uint64_t run = 0;
  std::uint64_t payload_size_max = 0;
  bool has_opened_mailbox = false;  // the sender has opened the mailbox that the receiver granted to it
  bool needs_no_reply = false;      // the receiver has already confirmed an earlier hello
  // The mailbox that the sender grants to the receiver. It has no slots if the sender receives nothing.
  std::uint32_t slots = 0;
  std::uint64_t slot_size = 0;
  RemoteRegion mailbox = {};
};

void write_hello(Writer& writer, const Hello& hello);
// The caller checks reader.ok().
Hello read_hello(Reader& reader);

}  // namespace gossamer::channel
