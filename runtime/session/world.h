// What a session stands on.  Session::join() makes it for a process; the simulator brings clocks, fabrics and
// control planes of virtual time, and tests watch what passes.
#pragma once

#include <functional>
#include <memory>

#include "base/clock.h"
#include "base/layout.h"
#include "gossip/mixer.h"
#include "runtime/control/control.h"
#include "runtime/control/preflight.h"
#include "runtime/session/driver.h"
#include "transports/fabric.h"

namespace gossamer {

struct SessionWorld {
  std::shared_ptr<const Clock> clock;
  std::unique_ptr<Fabric> fabric;
  std::unique_ptr<ControlPlane> control;
  MakeDriver make_driver;
  std::unique_ptr<Stream> stream = {};  // of the device on which vectors lie; null: they lie on the host
  // Where other machines can see before the start whether they reach this one, on the network of the
  // payloads.
  std::string host = {};  // empty: at the address of the control plane
  ProbeListener probe_listener = {};

  Duration resend_after = TransportSetup{}.resend_after;
  double size_multiplier = 1;           // each element of the model stands for so many
  bool verify_replicas = false;  // even if the options do not ask for it
  // May be empty.  The first puts something around the mixer of a part; the second is told of each view that
  // this peer enters.
  std::function<std::unique_ptr<Mixer>(std::unique_ptr<Mixer>, const Bucket&, std::size_t part)>
      wrap_mixer;
  std::function<void(const View&)> on_view;
};

}  // namespace gossamer
