// Keeps a restarted coordinator from starting a second run.
//
// Launchers give all peers the same rendezvous address. If the peer at that address is restarted, it knows no
// other member and would wait for a new rendezvous. While no live member owns the address, the leader
// therefore connects to it periodically and sends a RunAnnouncement, which says where the run is.
#pragma once

#include "runtime/control/mesh/member_table.h"
#include "runtime/control/net/connection_preamble.h"

namespace gossamer::control {

class RunAnnouncer {
 public:
  RunAnnouncer(boost::asio::io_context& io, std::uint64_t run_hash, const MemberTable& members,
               LinkPool& links)
      : io_(io), run_hash_(run_hash), members_(members), links_(links) {}

  // Call once per heartbeat interval in an elastic run.
  void tick(const Tcp::endpoint& rendezvous);
  // Tells the process at the other end where the run is, and closes the connection.
  void announce(ControlLink& link) const;

 private:
  boost::asio::io_context& io_;
  const std::uint64_t run_hash_;
  const MemberTable& members_;
  LinkPool& links_;
  bool is_connecting_ = false;
};

}  // namespace gossamer::control
