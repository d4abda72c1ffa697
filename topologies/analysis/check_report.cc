// Formats a TopologyReport as JSON or text.
#include <fmt/format.h>
#include <cmath>
#include <nlohmann/json.hpp>

#include "base/text.h"
#include "topologies/analysis/check.h"

namespace gossamer {

std::string to_json(const TopologyReport& r) {
  // JSON cannot represent infinity or NaN.
  const auto number = [](double value) {
    return std::isfinite(value) ? nlohmann::ordered_json(value) : nullptr;
  };
  nlohmann::ordered_json json;
  json["name"] = r.name;
  json["peers"] = r.peers;
  json["period"] = r.period;
  json["window"] = r.window;
  json["degree_min"] = r.degree_min;
  json["degree_max"] = r.degree_max;
  json["self_weight_min"] = number(r.self_weight_min);
  json["symmetric"] = r.symmetric;
  json["row_stochastic"] = r.row_stochastic;
  json["column_stochastic"] = r.column_stochastic;
  json["connected"] = r.connected;
  json["bipartite"] = r.bipartite;
  json["tree"] = r.tree;
  json["beta"] = number(r.beta);
  json["second_eigenvalue_modulus"] = number(r.second_eigenvalue_modulus);
  json["spectral_gap"] = number(r.spectral_gap);
  json["per_round_gap"] = number(r.per_round_gap);
  json["lambda_min"] = r.lambda_min ? number(*r.lambda_min) : nullptr;
  json["rounds_to_consensus"] =
      r.rounds_to_consensus ? nlohmann::ordered_json(*r.rounds_to_consensus) : nullptr;
  const auto predicted = [&](double MixingPrediction::*value) {
    return r.prediction ? number((*r.prediction).*value) : nullptr;
  };
  json["consensus_factor"] = predicted(&MixingPrediction::consensus_factor);
  json["expected_consensus"] = predicted(&MixingPrediction::expected_consensus);
  json["effective_neighbours"] = predicted(&MixingPrediction::effective_neighbours);
  json["bytes_per_peer_per_round"] = number(r.bytes_per_peer_per_round);
  json["busiest_bytes_per_round"] = number(r.busiest_bytes_per_round);
  json["method"] = r.method;
  json["residual"] = number(r.residual);
  json["lambda_min_residual"] = number(r.lambda_min_residual);
  return json.dump(2, ' ', false, nlohmann::ordered_json::error_handler_t::replace) + "\n";
}

std::string to_text(const TopologyReport& r) {
  const auto yes = [](bool value) { return value ? "yes" : "no"; };
  std::string text;
  const auto line = [&](std::string_view key, const std::string& value) {
    text += fmt::format("{:<28}{}\n", key, value);
  };
  line("topology", r.name);
  line("peers", fmt::format("{}", r.peers));
  line("period",
       r.period == 0 ? fmt::format("none ({} rounds analysed)", r.window) : fmt::format("{}", r.period));
  line("degree", r.degree_min == r.degree_max ? fmt::format("{}", r.degree_min)
                                              : fmt::format("{} to {}", r.degree_min, r.degree_max));
  line("symmetric", yes(r.symmetric));
  line("row stochastic", yes(r.row_stochastic));
  line("column stochastic", yes(r.column_stochastic));
  line("connected", yes(r.connected));
  line("bipartite", yes(r.bipartite));
  line("smallest self weight", fmt::format("{:.6g}", r.self_weight_min));
  line("beta = ||W - J||", fmt::format("{:.10g}", r.beta));
  line("second eigenvalue modulus", fmt::format("{:.10g}", r.second_eigenvalue_modulus));
  line("spectral gap",
       fmt::format("{:.6g}{}", r.spectral_gap,
                   r.period > 1 ? fmt::format(" over {} rounds, {:.6g} per round", r.period, r.per_round_gap)
                   : r.period == 0 ? " per round"
                                   : ""));
  if (r.spectral_gap < 1e-12)
    line("", fmt::format("the peers never reach consensus; {}",
                         r.connected ? "use weights: lazy" : "connect the graph"));
  line("smallest eigenvalue", r.lambda_min ? fmt::format("{:.6g}", *r.lambda_min) : "-");
  line("exact average after",
       r.rounds_to_consensus ? fmt::format("{} rounds", *r.rounds_to_consensus) : "never");
  if (r.prediction) {
    line("consensus factor", fmt::format("{:.4g} per round", r.prediction->consensus_factor));
    line("expected consensus distance",
         fmt::format("{:.4g} x eta sigma sqrt(D)", r.prediction->expected_consensus));
    line("effective neighbours", fmt::format("{:.4g}", r.prediction->effective_neighbours));
  }
  line("float32 per peer per round", fmt::format("{} (busiest {})", format_bytes(r.bytes_per_peer_per_round),
                                                 format_bytes(r.busiest_bytes_per_round)));
  line("method", r.residual > 0 ? fmt::format("{}, residual {:.1e}", r.method, r.residual) : r.method);
  return text;
}

}  // namespace gossamer
