// Formats a TopologyReport as JSON or text.
#include <fmt/format.h>
#include <cmath>
#include <nlohmann/json.hpp>

#include "base/text.h"
#include "topologies/analysis/check.h"

namespace gossamer {

std::string to_json(const TopologyReport& report) {
  // JSON cannot represent infinity or NaN.
  const auto number = [](double value) {
    return std::isfinite(value) ? nlohmann::ordered_json(value) : nullptr;
  };
  nlohmann::ordered_json json;
  json["name"] = report.name;
  json["peers"] = report.peers;
  json["period"] = report.period;
  json["window"] = report.window;
  json["degree_min"] = report.degree_min;
  json["degree_max"] = report.degree_max;
  json["self_weight_min"] = number(report.self_weight_min);
  json["symmetric"] = report.symmetric;
  json["row_stochastic"] = report.row_stochastic;
  json["column_stochastic"] = report.column_stochastic;
  json["connected"] = report.connected;
  json["bipartite"] = report.bipartite;
  json["tree"] = report.tree;
  json["beta"] = number(report.beta);
  json["second_eigenvalue_modulus"] = number(report.second_eigenvalue_modulus);
  json["spectral_gap"] = number(report.spectral_gap);
  json["per_round_gap"] = number(report.per_round_gap);
  json["lambda_min"] = report.lambda_min ? number(*report.lambda_min) : nullptr;
  json["rounds_to_consensus"] =
      report.rounds_to_consensus ? nlohmann::ordered_json(*report.rounds_to_consensus) : nullptr;
  const auto predicted = [&](double MixingPrediction::*value) {
    return report.prediction ? number((*report.prediction).*value) : nullptr;
  };
  json["consensus_factor"] = predicted(&MixingPrediction::consensus_factor);
  json["expected_consensus"] = predicted(&MixingPrediction::expected_consensus);
  json["effective_neighbours"] = predicted(&MixingPrediction::effective_neighbours);
  json["bytes_per_peer_per_round"] = number(report.bytes_per_peer_per_round);
  json["busiest_bytes_per_round"] = number(report.busiest_bytes_per_round);
  json["method"] = report.method;
  json["residual"] = number(report.residual);
  json["lambda_min_residual"] = number(report.lambda_min_residual);
  return json.dump(2, ' ', false, nlohmann::ordered_json::error_handler_t::replace) + "\n";
}

std::string to_text(const TopologyReport& report) {
  const auto yes = [](bool value) { return value ? "yes" : "no"; };
  std::string text;
  const auto line = [&](std::string_view key, const std::string& value) {
    text += fmt::format("{:<28}{}\n", key, value);
  };
  line("topology", report.name);
  line("peers", fmt::format("{}", report.peers));
  line("period", report.period == 0 ? fmt::format("none ({} rounds analysed)", report.window)
                                    : fmt::format("{}", report.period));
  line("degree", report.degree_min == report.degree_max
                     ? fmt::format("{}", report.degree_min)
                     : fmt::format("{} to {}", report.degree_min, report.degree_max));
  line("symmetric", yes(report.symmetric));
  line("row stochastic", yes(report.row_stochastic));
  line("column stochastic", yes(report.column_stochastic));
  line("connected", yes(report.connected));
  line("bipartite", yes(report.bipartite));
  line("smallest self weight", fmt::format("{:.6g}", report.self_weight_min));
  line("beta = ||W - J||", fmt::format("{:.10g}", report.beta));
  line("second eigenvalue modulus", fmt::format("{:.10g}", report.second_eigenvalue_modulus));
  std::string gap = fmt::format("{:.6g}", report.spectral_gap);
  if (report.period == 0) gap += " per round";
  if (report.period > 1)
    gap += fmt::format(" over {} rounds, {:.6g} per round", report.period, report.per_round_gap);
  line("spectral gap", gap);
  if (report.spectral_gap < 1e-12)
    line("", fmt::format("the peers never reach consensus; {}",
                         report.connected ? "use weights: lazy" : "connect the graph"));
  line("smallest eigenvalue", report.lambda_min ? fmt::format("{:.6g}", *report.lambda_min) : "-");
  line("exact average after",
       report.rounds_to_consensus ? fmt::format("{} rounds", *report.rounds_to_consensus) : "never");
  if (report.prediction) {
    line("consensus factor", fmt::format("{:.4g} per round", report.prediction->consensus_factor));
    line("expected consensus distance",
         fmt::format("{:.4g} x eta sigma sqrt(D)", report.prediction->expected_consensus));
    line("effective neighbours", fmt::format("{:.4g}", report.prediction->effective_neighbours));
  }
  line("float32 per peer per round",
       fmt::format("{} (busiest {})", format_bytes(report.bytes_per_peer_per_round),
                   format_bytes(report.busiest_bytes_per_round)));
  line("method", report.residual > 0 ? fmt::format("{}, residual {:.1e}", report.method, report.residual)
                                     : report.method);
  return text;
}

}  // namespace gossamer
