#include "transports/channel/notifications.h"

namespace gossamer::channel {
namespace {

// The flags of a hello.
constexpr std::uint32_t kHasOpenedMailbox = 1;
constexpr std::uint32_t kNeedsNoReply = 2;

}  // namespace

Writer begin_notification(NotificationKind kind, const ChannelsSetup& setup, Incarnation to) {
  Writer writer;
  writer.put(kControlMagic);
  writer.put(kWireVersion);
  writer.put(kind);
  writer.put(setup.self);
  writer.put(setup.incarnation);
  writer.put(to);
  return writer;
}

void write_region(Writer& writer, const RemoteRegion& region) {
  writer.put(region.address);
  writer.put(region.size);
  writer.text(region.key);
}

RemoteRegion read_region(Reader& reader) {
  RemoteRegion region;
  region.address = reader.get<std::uint64_t>();
  region.size = reader.get<std::uint64_t>();
  region.key = reader.text();
  return region;
}

void write_hello(Writer& writer, const Hello& hello) {
  std::uint32_t flags = 0;
  if (hello.has_opened_mailbox) flags |= kHasOpenedMailbox;
  if (hello.needs_no_reply) flags |= kNeedsNoReply;
  writer.put(hello.run);
  writer.put(hello.payload_size_max);
  writer.put(flags);
  writer.put(hello.slots);
  writer.put(hello.slot_size);
  write_region(writer, hello.mailbox);
}

Hello read_hello(Reader& reader) {
  Hello hello;
  hello.run = reader.get<std::uint64_t>();
  hello.payload_size_max = reader.get<std::uint64_t>();
  const auto flags = reader.get<std::uint32_t>();
  hello.has_opened_mailbox = (flags & kHasOpenedMailbox) != 0;
  hello.needs_no_reply = (flags & kNeedsNoReply) != 0;
  hello.slots = reader.get<std::uint32_t>();
  hello.slot_size = reader.get<std::uint64_t>();
  hello.mailbox = read_region(reader);
  return hello;
}

}  // namespace gossamer::channel
