// One connection that carries frames, encrypted if the run has a key (stream.h).
//
//   frame := magic "GSC1" | u32 size of body | u32 size of payload | body (wire::Frame) | payload
//
// All integers are little-endian.  Only a Chunk has a payload.  Each part of a frame is checked before it is
// used.  A wrong magic, a size over its limit, a body that does not parse and an unknown message all end in
// Owner::malformed(); later bytes of that connection are ignored.
//
// Belongs to the thread that runs its io_context.  Callbacks run on that thread and never inside a call.  No
// callback follows closed() or abandon().
#pragma once

#include <array>
#include <boost/asio/ip/tcp.hpp>
#include <boost/asio/steady_timer.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <string>

#include "base/clock.h"
#include "runtime/control/control.pb.h"
#include "runtime/control/stream.h"

namespace gossamer::control {

inline constexpr std::uint32_t kMagic = 0x31435347;  // "GSC1"
inline constexpr std::size_t kFrameHeaderSize = 12;
inline constexpr std::size_t kBodyLimit = std::size_t{128} << 10;
// For frames from the collector to a joiner: a roster grows with the run.
inline constexpr std::size_t kRosterBodyLimit = std::size_t{256} << 20;
inline constexpr std::size_t kChunkSize = std::size_t{256} << 10;

// Header and body of a frame, ready to be sent.
std::string encode(const wire::Frame& frame, std::size_t payload_size = 0);

class Link : public std::enable_shared_from_this<Link> {
 public:
  enum class Ending : std::uint8_t {
    end_of_stream,
    reset,
    other_key,  // the other side has another key than this one, or none
  };

  class Owner {
   public:
    virtual void frame(Link& link, wire::Frame& frame, std::string& payload) = 0;
    virtual void malformed(Link& link, const std::string& why) = 0;
    virtual void closed(Link& link, Ending how) = 0;
    // The write queue became empty.
    virtual void idle(Link& link) = 0;

   protected:
    ~Owner() = default;
  };

  // Without `tls` the connection is not encrypted.
  Link(boost::asio::ip::tcp::socket socket, Owner& owner, std::size_t body_limit, Tls* tls = nullptr);

  // Frames leave and arrive from here on.  A stranger has called this side; all others were called.
  void start();
  // Takes effect after the frame that is being delivered.
  void pause() { paused_ = true; }
  bool paused() const { return paused_; }
  void resume();

  // The other side has shown that it has the key, if the run has one.
  bool open() const { return open_; }
  // The other side speaks, but not encrypted, as this side expects it.
  bool without_key() const { return open_ && tls_ != nullptr && !stream_.encrypted(); }

  void send(const wire::Frame& frame);
  // The payload is `size` bytes of `*keep` from `offset`.
  void send(const wire::Frame& frame, std::shared_ptr<const std::string> keep, std::size_t offset,
            std::size_t size);
  bool writing() const { return !queue_.empty(); }

  // Sends the queued frames, closes this direction, and waits up to `patience` until the other side closes
  // too.  Frames that still arrive are ignored or delivered, as `rest` says.  Ends in closed().
  enum class Rest : std::uint8_t { ignored, delivered };
  void finish(Duration timeout, Rest rest = Rest::ignored);
  bool finishing() const { return finishing_; }
  // Ends the connection now, without a callback.
  void abandon();

  // Endpoints of the other side and of this one; unspecified if the connection ended before the constructor
  // ran.
  const boost::asio::ip::tcp::endpoint& remote() const { return remote_; }
  const boost::asio::ip::tcp::endpoint& local() const { return local_; }

  // Set and read by the owner only: which process is at the other side.
  enum class Role : std::uint8_t { stranger, joiner, coordinator, inbound, outbound, former };
  Role role = Role::stranger;
  std::uint32_t peer = 0;
  std::chrono::steady_clock::time_point since;

 private:
  struct Outgoing {
    std::string head;
    std::shared_ptr<const std::string> keep;
    std::size_t offset = 0;
    std::size_t size = 0;
  };

  void meet();
  void encrypt(Stream::Encrypted::handshake_type side);
  void begin();
  void read_header();
  void read_body();
  void read_payload();
  void deliver();
  void discard();
  void end_of_stream();
  void write();
  void shut_down();
  void close(Ending how);
  void reject(const std::string& why);

  Stream stream_;
  boost::asio::steady_timer timeout_;
  Owner* owner_;
  Tls* const tls_;
  const std::size_t body_limit_;
  boost::asio::ip::tcp::endpoint remote_;
  boost::asio::ip::tcp::endpoint local_;

  std::array<unsigned char, kFrameHeaderSize> header_{};
  std::array<char, 4096> scratch_{};
  std::string body_;
  std::string payload_;
  wire::Frame frame_;
  bool open_ = false;
  bool paused_ = false;
  bool waiting_ = false;  // paused_ has stopped the reading
  bool broken_ = false;   // malformed: the rest cannot be parsed
  bool ended_ = false;    // the other side has ended; queued frames are still being sent

  std::deque<Outgoing> queue_;
  bool finishing_ = false;
  bool ignoring_ = false;
  bool shut_down_ = false;
};

}  // namespace gossamer::control
