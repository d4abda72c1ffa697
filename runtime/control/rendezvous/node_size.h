// The config field with which peers compare their numbers of processes. Its mismatch has a remedy of its own.
#pragma once

#include <string_view>

namespace gossamer {

inline constexpr std::string_view kNodeSizeField = "the number of processes per node (--nproc-per-node)";

inline constexpr std::string_view kNodeSizeRemedy =
    "use the same number on all peers. A machine with more GPUs joins several times, each time with its own "
    "CUDA_VISIBLE_DEVICES and --out, and --peers counts each of these. So does the quorum of an elastic job: "
    "if one machine has half of the peers or more, the others may have to wait for it after a failure";

}  // namespace gossamer
