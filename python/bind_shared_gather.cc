// The all-gather in shared memory between the processes of a node.
#include <cstring>
#include <stdexcept>

#include "base/clock.h"
#include "python/binding.h"
#include "runtime/node/shared_gather.h"

namespace gossamer {
namespace {

SharedGather open_shared_gather(const std::vector<pid_t>& processes, std::size_t rank,
                                const nb::bytes& bytes) {
  SharedHandle handle;
  if (bytes.size() != sizeof(handle)) throw nb::value_error("this is not the handle of a SharedGather");
  std::memcpy(&handle, bytes.c_str(), sizeof(handle));
  return value_or_raise(SharedGather::open(processes, rank, handle));
}

std::optional<std::vector<nb::bytes>> wait_for_shared_gather(SharedGather& gather, double timeout_s) {
  SharedGather::State state = gather.state();
  if (state == SharedGather::State::waiting) {
    const nb::gil_scoped_release release;
    state = gather.wait(from_seconds(timeout_s));
  }
  if (state == SharedGather::State::waiting) return std::nullopt;
  if (state == SharedGather::State::failed) throw std::runtime_error("it has left the node barrier");
  std::vector<nb::bytes> messages;
  for (const std::string_view message : gather.messages()) messages.push_back(to_bytes(message));
  return messages;
}

}  // namespace

void bind_shared_gather(nb::module_& module) {
  nb::class_<SharedGather>(module, "SharedGather", "See runtime/node/shared_gather.h.")
      .def_static(
          "create",
          [](const std::vector<pid_t>& processes) { return value_or_raise(SharedGather::create(processes)); },
          "processes"_a, "Returns that of local rank 0. Takes the IDs of all processes, by local rank.")
      .def_static("open", &open_shared_gather, "processes"_a, "rank"_a, "handle"_a,
                  "Returns that of another process. Raises Error if it cannot map the memory.")
      .def_prop_ro(
          "handle",
          [](const SharedGather& gather) { return nb::bytes(&gather.handle(), sizeof(SharedHandle)); })
      .def_prop_ro(
          "capacity", [](const SharedGather&) { return SharedGather::kCapacity; },
          "The longest message in bytes.")
      .def_prop_ro(
          "is_waiting",
          [](const SharedGather& gather) { return gather.state() == SharedGather::State::waiting; },
          "Whether the latest round has neither completed nor failed.")
      .def(
          "post",
          [](SharedGather& gather, const nb::bytes& message) {
            gather.post({message.c_str(), message.size()});
          },
          "message"_a, "Begins a round without blocking. Abandoning one that is waiting disconnects.")
      .def("wait", &wait_for_shared_gather, "timeout_s"_a,
           "Returns the messages of the latest round, or None after the timeout or a signal. Like Gloo, it "
           "raises RuntimeError if a process has disconnected or exited.")
      .def("disconnect", &SharedGather::disconnect, "Fails all incomplete rounds, in all processes.");
}

}  // namespace gossamer
