#include "simulator/model_evaluator.h"

#include <algorithm>
#include <cmath>

#include "kernels/vector.h"
#include "trainer/averaged_buffers.h"
#include "trainer/loop_rules.h"

namespace gossamer::sim {
namespace {

std::vector<double> mean_weights(std::span<const PeerModel> peers) {
  std::vector<double> mean(peers.front().weights.size());
  double* const sums = mean.data();
  for (const PeerModel& peer : peers) {
    double* sum = sums;
    for (const float weight : peer.weights) *sum++ += weight;
  }
  for (double& value : mean) value /= static_cast<double>(peers.size());
  return mean;
}

double distance_from_mean(std::span<const PeerModel> peers, const std::vector<double>& mean) {
  double sum = 0;
  for (const PeerModel& peer : peers) {
    const double* centre = mean.data();
    for (const float weight : peer.weights) {
      const double gap = weight - *centre++;
      sum += gap * gap;
    }
  }
  return std::sqrt(sum / static_cast<double>(peers.size()));
}

}  // namespace

double CombinedModel::distance_from(std::span<const float> model) const {
  Stream stream;
  return std::sqrt(squared_distance(stream, model, weights));
}

Evaluation ModelEvaluator::evaluate_local(const PeerModel& peer, std::uint64_t max_samples) {
  Task& task = has_buffers_ ? *peer.task : *task_;
  return task.evaluate(stream_, peer.weights, max_samples);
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
  result.consensus_distance = distance_from_mean(peers, mean);
  if (server) {
    result.weights.assign(server->weights.begin(), server->weights.end());
    average_buffers({&*server, 1});
  } else {
    result.weights.assign(mean.begin(), mean.end());
    average_buffers(peers);
  }
  result.evaluation = task_->evaluate_combined(stream_, result.weights);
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
