#include "simulator/model_evaluator.h"

#include <algorithm>
#include <cmath>

#include "kernels/vector.h"

namespace gossamer::sim {
namespace {

// Minimum number of test samples for evaluating a local model.
constexpr std::uint64_t kMinEvalSamples = 250;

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
  const std::vector<UntrainedTensor> first = peers.front().task->untrained_tensors();
  const std::vector<UntrainedTensor> own = task_->untrained_tensors();
  for (std::size_t i = 0; i < own.size(); ++i)
    if (own[i].kind != UntrainedTensor::Kind::frozen) std::ranges::copy(first[i].bytes, own[i].bytes.begin());

  const std::span<float> mean = task_->float_buffers();
  std::vector<double> sums(mean.size());
  for (const PeerModel& peer : peers) {
    const std::span<const float> values = peer.task->float_buffers();
    for (std::size_t i = 0; i < sums.size(); ++i) sums[i] += values[i];
  }
  for (std::size_t i = 0; i < sums.size(); ++i)
    mean[i] = static_cast<float>(sums[i] / static_cast<double>(peers.size()));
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
  // Evaluating all local models should cost about as much as evaluating the averaged model.
  const std::uint64_t samples =
      data_.test ? std::max<std::uint64_t>(data_.test->samples / peers.size(), kMinEvalSamples) : 0;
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
