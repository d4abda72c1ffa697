/// @file
/// The settings of a Peer.
#pragma once

#include <cstddef>
#include <optional>
#include <string>
#include <utility>
#include <vector>

namespace gossamer {
inline namespace v0 {

/// Configures a Peer. All fields are optional.
///
/// The config keys are those of the `gossamer` command and the Python package; `gossamer keys` lists them.
/// `GOSSAMER_*` environment variables override `settings`, which override `config_file`. If `gossamer run` is
/// given a config file, that file replaces both.
struct PeerOptions {
  /// The path of a YAML config file.
  std::string config_file;

  /// Config keys with YAML values, for example
  /// `{{"algorithm", "choco-sgd"}, {"compression", "{codec: qsgd, bits: 4}"}, {"checkpoint.keep", "3"}}`.
  std::vector<std::pair<std::string, std::string>> settings;

  /// The number of micro-batches whose gradients a step accumulates. The setting `balance` needs at least 2,
  /// and then makes this the mean over the peers; see Peer::micro_batches().
  std::size_t gradient_accumulation_steps = 1;

  /// The directory for the metrics, the report and the final model.
  ///
  /// The empty string selects a new directory in `out/`, and `std::nullopt` disables the output.
  /// `gossamer run --out` overrides it.
  std::optional<std::string> output_dir = std::string();

  /// Whether to overwrite the results of a finished run in `output_dir`.
  bool overwrite = false;

  /// The directory for checkpoints, which only one run may use at a time. Empty disables checkpoints.
  ///
  /// Peer::join() resumes from it, and Peer::next_step() saves to it as the `checkpoint` settings specify.
  std::string checkpoint_dir;

  /// The output directory of another run, its checkpoint directory, or one step in that. It is not modified.
  /// Unless `checkpoint_dir` has a checkpoint, Peer::join() begins a new run at step 0 with the parameters
  /// and buffers of the latest checkpoint there.
  std::string start_from;

  /// Whether SIGINT, SIGTERM, SIGUSR1 and SIGHUP call Peer::request_stop() while a run has a
  /// `checkpoint_dir`.
  ///
  /// Signals that the program already handles or ignores are left alone.
  bool handle_signals = true;

  /// This peer's rank.
  ///
  /// By default, the rank, the world size and the rendezvous address come from the launcher: `gossamer run`,
  /// srun, mpirun or torchrun. Without a launcher, the process trains alone.
  std::optional<std::size_t> rank;

  /// The number of peers. See `rank` for the default.
  std::optional<std::size_t> world_size;

  /// The `host:port` on which rank 0 waits for the other peers. See `rank` for the default.
  std::string rendezvous;

  /// The number of consecutive ranks, all on one host, that act as one peer of the topology.
  ///
  /// The processes of such a node average their gradients in every step, with NCCL if the model is on a GPU.
  /// Each of them exchanges one slice of the model with the other nodes. Ranks, the world size and the
  /// collectives of Peer still refer to processes. Nodes require float32 parameters, fixed membership, and
  /// the same number of steps in all their processes.
  std::size_t node_size = 1;
};

}  // namespace v0
}  // namespace gossamer
