/// @file
/// Makes a C++ program one peer of a decentralized training run. This header includes all the others.
#pragma once

#include <gossamer/exception.h>
#include <gossamer/export.h>
#include <gossamer/model.h>
#include <gossamer/options.h>

#include <cstddef>
#include <cstdint>
#include <functional>
#include <limits>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

/// Decentralized, gossip-based data-parallel training.
namespace gossamer {

/// The version of the binary interface. Programs do not name this namespace.
inline namespace v0 {

/// Returns the version of the loaded library, such as "0.1.0".
GOSSAMER_EXPORT std::string version();

/// The quality of a model on test data, for the report. NaN means unknown.
struct TestResult {
  double loss = std::numeric_limits<double>::quiet_NaN();      ///< The mean loss.
  double accuracy = std::numeric_limits<double>::quiet_NaN();  ///< From 0 to 1.
};

/// The communication counters of one peer, since it joined or rejoined.
struct Metrics {
  std::uint64_t rounds = 0;          ///< Completed exchanges.
  std::uint64_t bytes_sent = 0;      ///< Bytes sent to other peers, after compression.
  std::uint64_t bytes_received = 0;  ///< Bytes received from other peers.
  double wait_seconds = 0;           ///< Time spent waiting for other peers.
  std::size_t members = 0;           ///< Peers that are in the run; fewer than the world size after failures.

  /// The latest estimate of how far the peers' models are from their average. Only the peer that aggregates
  /// the metrics, normally rank 0, knows it.
  std::optional<double> consensus_distance;
};

/// What Adam or AdamW must use in one step; see Peer::adam_settings().
struct AdamSettings {
  /// Multiplies the learning rate and epsilon, but not the decoupled weight decay.
  double lr_scale = 1;
  /// Replaces beta2, also in the bias correction.
  double beta2 = 0;
};

/// What SGD or Adam must use in one step; see Peer::momentum_settings().
struct MomentumSettings {
  /// Replaces SGD's momentum or Adam's beta1.
  double momentum = 0;
  /// SGD only: `buffer = momentum * buffer + gradient_weight * gradient`. In LibTorch, it is 1 - dampening.
  double gradient_weight = 1;
  /// SGD only: whether the momentum is Nesterov's.
  bool nesterov = false;
};

/// One participant of a training run. The program owns the model, the optimizer and the loop:
///
///     gossamer::Peer peer(options);
///     peer.join(model);
///     while (peer.next_step(1000)) {
///       ...  // compute the gradients for step peer.steps()
///       peer.reduce_gradients(gradients, lr);  // or peer.clip_grad_norm(gradients, lr, max_norm)
///       peer.begin_update(beta1, lr * weight_decay);
///       ...  // update the parameters; with Adam, use peer.adam_settings(beta2, epsilon)
///       peer.end_step(lr, loss);
///     }
///     peer.finish();
///
/// This loop suits every algorithm, with fixed or elastic membership.
///
/// All peers must call the methods that are marked *collective* in the same order, after the same number of
/// steps. In an elastic run, these methods cover the current members.
///
/// Methods report errors by throwing Exception. If a method rejects its arguments or is called in the wrong
/// order, the peer remains usable. Any other error aborts the run: the other peers receive the reason, and
/// this peer leaves.
///
/// A peer is not thread-safe, except for request_stop(), and cannot be used in a forked child.
class GOSSAMER_EXPORT Peer {
 public:
  /// Validates the settings and determines this peer's rank, without communicating.
  ///
  /// @throws Exception if a setting is unknown, invalid or would have no effect.
  explicit Peer(const PeerOptions& options = {});

  /// Calls abort() if the peer is still in the run.
  ~Peer();

  Peer(const Peer&) = delete;
  Peer& operator=(const Peer&) = delete;

  /// @name Position
  /// These are available at any time, so that a program can choose its data and device before it joins.
  /// @{

  /// Returns the index of this peer, from 0 to world_size() - 1.
  std::size_t rank() const;

  /// Returns the number of peers. In an elastic run, this is the maximum number.
  std::size_t world_size() const;

  /// Returns the index of this peer among those on its host.
  std::size_t local_rank() const;

  /// @}
  /// @name Training
  /// @{

  /// Waits for the other peers and initializes the tensors of `model`. Call it once.
  ///
  /// The state comes from a member if an elastic run is in progress, or else from the newest checkpoint in
  /// PeerOptions::checkpoint_dir. Otherwise, all peers receive rank 0's parameters and buffers.
  ///
  /// With unchanged settings, synchronous training with fixed membership resumes bitwise identically.
  /// Otherwise, it resumes from the average of the saved models.
  ///
  /// @throws Exception if the model is invalid or differs between peers, if a peer does not arrive within
  ///     `timeouts.join`, or if checkpoints exist but none is usable.
  void join(Model model);

  /// Begins a step, or saves a last checkpoint and returns false if steps() has reached `total_steps`.
  ///
  /// Checkpoints, stops and rejoins take effect here, when the program's state is consistent. After a rejoin,
  /// steps() jumps to the step of the other members, so derive the batch and learning rate from it.
  ///
  /// The peers of an asynchronous algorithm share the work: the loop ends when they have taken `total_steps`
  /// each on average, and steps() follows that mean. It repeats on a fast peer and jumps on a slow one, so
  /// derive only the learning rate from it. After a collective call in the loop, all peers take every step.
  ///
  /// @throws Exception with ErrorCode::interrupted after a stop request, once the final checkpoint has been
  ///     written and the peer has left the run.
  bool next_step(std::uint64_t total_steps);

  /// Returns the number of micro-batches that this peer takes in the current step, which is at least 1.
  ///
  /// It differs from PeerOptions::gradient_accumulation_steps only with the setting `balance`. Divide each
  /// micro-batch's loss by that option nevertheless, so that a peer with more micro-batches has more weight.
  /// With `balance`, end_step() throws unless the program has called this in the step.
  std::size_t micro_batches();

  /// Averages or corrects the gradients in place, if the algorithm does so. Call it once per step, before
  /// the optimizer. Gossip algorithms average them during the first `exact_steps`, and
  /// a node (PeerOptions::node_size) always averages those of its processes.
  ///
  /// @param gradients One contiguous array for each of Model::parameters, with its shape and type. The
  ///     addresses may change between steps. Pass zeros for an unused parameter.
  /// @param lr The learning rate of this step. Gradient tracking and similar algorithms depend on it.
  void reduce_gradients(const std::vector<void*>& gradients, double lr);

  /// Does what reduce_gradients() does, and also clips the gradients by the 2-norm of their mean over all
  /// peers. Call it in place of that method, in all processes. The two are one call because the algorithm
  /// decides whether clipping comes before or after the reduction.
  ///
  /// Do not clip with the tensor library instead: it would use the norm of this peer's gradient, which
  /// suppresses the batches with rare examples. Under gossip, the norm of the mean is estimated from recent
  /// steps, so it differs a little between peers, and the local gradient may stay above `max_norm`. Only an
  /// unusually large gradient waits for the other peers. The call always waits for the GPU.
  ///
  /// @param gradients As for reduce_gradients().
  /// @param lr The learning rate of this step.
  /// @param max_norm The largest norm of the mean gradient; positive. With infinity, it is only measured.
  /// @return The norm of the mean gradient before clipping. If it is not finite, skip the update.
  double clip_grad_norm(const std::vector<void*>& gradients, double lr, double max_norm);

  /// Announces during the backward pass that a gradient is final, so that it is sent while others are being
  /// computed. The setting `overlap: layerwise` requires these calls. They are optional for the exact start
  /// and `all-reduce`, and have no effect on gossip steps or in a node.
  ///
  /// @param index An index into Model::parameters. Gradients are sent from the last parameter to the first.
  /// @param gradient The array that reduce_gradients() will receive for this parameter.
  /// @param lr The learning rate of this step.
  void gradient_ready(std::size_t index, void* gradient, double lr);

  /// Returns the settings with which the peers' Adam updates add up to that of averaged gradients. Without
  /// them, gossip moves the model up to sqrt(world_size()) times less, and underweights rare gradients.
  ///
  /// Call it once per update from the optimizer's first on, after reduce_gradients() or clip_grad_norm(), and
  /// on all peers or none. It reads a sample of the arrays that those have received, for which it waits for
  /// the GPU. While gradients are averaged, the result changes nothing.
  ///
  /// @param beta2 The decay rate of the second moment, at least 0 and below 1.
  /// @param epsilon The constant that is added to the root of the second moment.
  AdamSettings adam_settings(double beta2, double epsilon);

  /// Replaces adam_settings() for other optimizers that normalize their updates. Do not use it with SGD.
  ///
  /// @param second_moment The decay rate of the optimizer's average of squared gradients, such as RMSprop's
  ///     alpha, or 0 if it has none.
  /// @param momentum The decay rate of the momentum if the optimizer normalizes that, as Lion and Muon do.
  /// @return See AdamSettings::lr_scale.
  double lr_scale(double second_moment, double momentum = 0);

  /// Returns the momentum that SGD or Adam must use in this step. It differs from the arguments only if the
  /// run exchanges the model in fragments, and then applies the rest of the momentum after mixing. Without
  /// this call, such a run ends with a higher loss. Call it after reduce_gradients() or clip_grad_norm() and
  /// before begin_update(), which also takes the program's own values.
  MomentumSettings momentum_settings(double momentum, bool nesterov = false);

  /// Lets end_step() see the optimizer's update, to damp it where it overshoots, to give each tensor its own
  /// multiplier, and to send the parameters that the momentum predicts. Without it, gossip needs a smaller
  /// learning rate than averaged gradients. Call it just before the optimizer. It may wait for the previous
  /// exchange and apply its result, which changes the parameters.
  ///
  /// @param momentum The decay rate of the optimizer's average of gradients, such as Adam's beta1, from 0
  ///     to 1.
  /// @param decay The share of each weight that decoupled weight decay removes in this step, such as AdamW's
  ///     `lr * weight_decay`.
  /// @param nesterov Whether the momentum is Nesterov's.
  /// @param frozen The indices of the Model::parameters that no peer updates in this step. With
  ///     momentum_settings(), they would otherwise keep moving for some steps after their last update.
  void begin_update(double momentum, double decay = 0, bool nesterov = false,
                    const std::vector<std::size_t>& frozen = {});

  /// Lets a synchronous run average Adam's second moments approximately, in the background. That lowers the
  /// loss on many peers and with skewed shards. Call it after each update that has used adam_settings(), on
  /// all peers or none.
  ///
  /// @param second_moments One contiguous array for each of Model::parameters, with its shape. They are
  ///     changed in place, for which the call waits for the GPU.
  /// @param type The floating-point type of all arrays.
  void share_second_moments(const std::vector<void*>& second_moments, DataType type = DataType::float32);

  /// Ends the step by mixing the parameters with those of the neighbours, if the algorithm does so in this
  /// step. Call it after the optimizer, even if the update was skipped.
  ///
  /// @param lr The learning rate of this step.
  /// @param loss The training loss, for the report.
  /// @throws Exception with ErrorCode::diverged if the update is not finite. An elastic peer rejoins instead.
  void end_step(double lr, double loss = std::numeric_limits<double>::quiet_NaN());

  /// Returns the number of completed steps, including those before resuming or rejoining.
  std::uint64_t steps() const;

  /// Returns whether this peer joined an elastic run in progress, and so has missed the earlier collectives.
  bool rejoined() const;

  /// Collective: restarts the algorithm from the current parameters. Call it after overwriting them, which
  /// algorithms that keep earlier parameters would mistake for an update. Elastic runs support it only before
  /// the first step.
  void reset_algorithm();

  /// Waits for all peers, replaces the model with the final one, writes the results and leaves the run.
  ///
  /// The final model is normally the average of all peers' models. Peers may have taken different numbers of
  /// steps. The output directory receives `model.safetensors` and `report.html`.
  ///
  /// @param evaluate Optional. Tests the model's tensors, first with the local and then with the final
  ///     values. It is not called if there is no output directory. If it throws, the final model is saved
  ///     before the exception propagates. It must not call collectives.
  /// @throws Exception with ErrorCode::invalid_argument if the run was resumed beyond the end of its loop.
  /// @throws Exception with ErrorCode::io if no peer can save the final model. The tensors hold it
  ///     nevertheless.
  void finish(const std::function<TestResult()>& evaluate = {});

  /// Leaves the run after a failure, and sends `reason` to the other peers. With fixed membership, they fail
  /// too. Does nothing if this peer is not in the run.
  void abort(std::string_view reason) noexcept;

  /// @}
  /// @name Checkpoints
  /// @{

  /// Asks next_step() to save a final checkpoint and stop. With fixed membership all peers stop, and
  /// otherwise only this one. May be called from any thread and from a signal handler.
  void request_stop() noexcept;

  /// Collective: saves a checkpoint between steps, in addition to those of next_step(), and waits until it
  /// is on disk.
  ///
  /// @param directory Receives a numbered subdirectory. It keeps the newest `checkpoint.keep` of them.
  /// @throws Exception with ErrorCode::io if the checkpoint could not be written. Training can continue.
  void save_checkpoint(const std::string& directory);

  /// @}
  /// @name Collectives
  /// @{

  /// Collective: replaces `count` values with their means over all peers, which are bitwise identical. They
  /// are in host memory, even if the model is on a GPU.
  void average(float* values, std::size_t count);

  /// @}
  /// @name Metrics
  /// @{

  /// Records a value for the last step. The report plots every name, beginning with `test_loss`. The name
  /// of one of Gossamer's own measurements, such as `lr_scale`, gets the suffix `_logged`.
  void log(std::string_view name, double value);

  /// Returns this peer's counters without communicating. They remain available after it has left the run.
  Metrics metrics() const;

  /// Returns the directory of the results. It is empty before join(), and if the output is disabled.
  std::string output_dir() const;

  /// @}

 private:
  class Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace v0
}  // namespace gossamer
