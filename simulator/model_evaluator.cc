#include "simulator/model_evaluator.h"

#include <algorithm>
#include <cmath>

#include "kernels/vector.h"
#include "trainer/averaged_buffers.h"
#include "trainer/loop_rules.h"

namespace gossamer::sim {

std::vector<double> ModelEvaluator::mean_weights(std::span<const PeerModel> peers) {
  Buffer<double> sums(&stream(), peers.front().weights.size());
  for (const PeerModel& peer : peers) widen(stream(), sums.span(), peer.weights, sums.span());
  const OnHost<double> on_host(&stream(), sums.span());
  std::vector<double> mean(on_host.span().begin(), on_host.span().end());
  for (double& value : mean) value /= static_cast<double>(peers.size());
  return mean;
}

void ModelEvaluator::assign(CombinedModel& result, std::vector<float> weights) {
  result.weights = std::move(weights);
  result.beside_peers = Buffer<float>(&stream(), result.weights.size());
  from_host<float>(&stream(), result.weights, result.beside_peers.span());
}

Buffer<float> ModelEvaluator::keep(std::span<const float> weights) {
  Buffer<float> kept(&stream(), weights.size());
  copy(stream(), weights, kept.span());
  return kept;
}

double ModelEvaluator::distance(const CombinedModel& combined, std::span<const float> model) {
  return std::sqrt(squared_distance(stream(), model, combined.beside_peers.span()));
}

Evaluation ModelEvaluator::evaluate_local(const PeerModel& peer, std::uint64_t max_samples) {
  Task& task = has_buffers_ ? *peer.task : *task_;
  return task.evaluate(stream(), peer.weights, max_samples);
}

// Gives the task the buffers that belong to the average of these peers' models.
void ModelEvaluator::average_buffers(std::span<const PeerModel> peers) {
  std::vector<Task*> tasks;
  for (const PeerModel& peer : peers) tasks.push_back(peer.task);
  gossamer::average_buffers(tasks, *task_);
}

CombinedModel ModelEvaluator::combine(std::span<const PeerModel> peers,
                                      const std::optional<PeerModel>& server) {
  const std::vector<double> mean = mean_weights(peers);
  CombinedModel result;
  assign(result, {mean.begin(), mean.end()});
  double square = 0;
  for (const PeerModel& peer : peers) square += std::pow(distance(result, peer.weights), 2);
  square /= static_cast<double>(peers.size());
  // Rounding the mean to fp32 has added the square of its error.
  for (std::size_t i = 0; i < mean.size(); ++i) square -= std::pow(mean[i] - result.weights[i], 2);
  result.consensus_distance = std::sqrt(std::max(square, 0.));

  if (server) {
    const OnHost<float> weights(&stream(), server->weights);
    assign(result, {weights.span().begin(), weights.span().end()});
    average_buffers({&*server, 1});
  } else {
    average_buffers(peers);
  }
  result.evaluation = task_->evaluate_combined(stream(), result.beside_peers.span());
  return result;
}

void ModelEvaluator::evaluate_point(std::span<const PeerModel> peers, CurvePoint& point) {
  const std::uint64_t samples = live_samples(peers.size());
  if (has_buffers_)
    for (const PeerModel& peer : peers) peer.task->request_evaluation(peer.weights, samples);
  double loss_weights = 0;
  for (const PeerModel& peer : peers) loss_weights += peer.loss_weight;
  if (point.step == 0) point.loss = kUnknown;
  for (const PeerModel& peer : peers) {
    point.local.push_back(evaluate_local(peer, samples));
    point.loss += peer.loss * (peer.loss_weight / loss_weights);
  }
  const CombinedModel average = combine(peers);
  point.consensus_distance = average.consensus_distance;
  point.test_loss = average.evaluation.loss;
  point.accuracy = average.evaluation.accuracy;
  point.scalars = average.evaluation.scalars;
}

}  // namespace gossamer::sim
