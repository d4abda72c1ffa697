#include "topologies/analysis/draw.h"

#include <fmt/format.h>
#include <topology.css.h>
#include <algorithm>
#include <cmath>
#include <map>

#include "base/text.h"

namespace gossamer {
namespace {

struct Line {
  PeerId from, to;
  double weight;
  bool directed;
  bool operator==(const Line&) const = default;
};

// Returns the edges of one round, merging opposite edges of equal weight into an undirected line.
std::vector<Line> lines_of(const Topology& topology, Round round) {
  std::map<std::pair<PeerId, PeerId>, double> edges;
  for (PeerId i = 0; i < topology.peer_count(); ++i)
    for (const auto& e : topology.at(round, i).out) edges[{i, e.peer}] = e.weight;
  std::vector<Line> lines;
  for (const auto& [ends, weight] : edges) {
    const auto back = edges.find({ends.second, ends.first});
    const bool both = back != edges.end() && std::abs(back->second - weight) <= 1e-12;
    if (both && ends.first > ends.second) continue;
    lines.push_back({ends.first, ends.second, weight, !both});
  }
  return lines;
}

// One panel represents all rounds with the same edges.
struct Panel {
  Round first = 0;
  std::size_t times = 1;
  std::vector<Line> lines;
};

struct Frame {
  double x, y, size;  // panel bounds in pixels
};

class TopologyRenderer {
 public:
  TopologyRenderer(const Topology& topology, const DrawOptions& options)
      : topology_(topology),
        options_(options),
        n_(topology.peer_count()),
        positions_(layout_peers(topology)) {
    circular_ = uses_circular_layout(topology.name());
    grid_ = topology.name() == "torus";
    if (!options.distances.empty()) {
      positions_ = layout_map(n_, options.distances);
      circular_ = grid_ = false;
    }
    if (!options.groups.empty()) {
      areas_ = layout_groups(n_, options.groups, &positions_);
      circular_ = grid_ = false;
    }
    const std::size_t period = std::max<std::size_t>(topology.period(), 1);
    // Bound the work spent on finding duplicate rounds in large schedules.
    constexpr std::size_t kMaxComparedEdges = 200'000;
    std::size_t compared = 0;
    for (; covered_rounds_ < period && (covered_rounds_ < options.max_rounds || compared < kMaxComparedEdges);
         ++covered_rounds_) {
      Panel panel{.first = covered_rounds_, .lines = lines_of(topology, covered_rounds_)};
      compared += panel.lines.size() + n_;
      if (const auto same = std::ranges::find(panels_, panel.lines, &Panel::lines); same != panels_.end())
        ++same->times;
      else if (panels_.empty() || panels_.size() < options.max_rounds)
        panels_.push_back(std::move(panel));
      else
        break;
    }
    panel_count_ = panels_.size();
    for (const Panel& panel : panels_) {
      for (const auto& line : panel.lines) {
        min_weight_ = std::min(min_weight_, line.weight);
        max_weight_ = std::max(max_weight_, line.weight);
        directed_ |= line.directed;
      }
    }
    for (std::size_t i = 0; i < n_; ++i)
      for (std::size_t j = 0; j < i; ++j)
        nearest_ = std::min(nearest_,
                            std::hypot(positions_[i].x - positions_[j].x, positions_[i].y - positions_[j].y));
    for (PeerId i = 0; i < n_; ++i) degree_ = std::max(degree_, topology.at(0, i).out.size());
  }

  std::string draw() {
    const std::size_t columns =
        panel_count_ == 1 ? 1 : std::min<std::size_t>(panel_count_, panel_count_ <= 4 ? panel_count_ : 4);
    const std::size_t rows = (panel_count_ + columns - 1) / columns;
    const double cell = panel_count_ == 1 ? 640
                        : columns <= 2    ? 360
                                          : 280,
                 gap = 16, head = 74, foot = options_.legend ? 64 : 16;
    const double width = std::max(560.0, static_cast<double>(columns) * (cell + gap) + gap);
    const double height = head + static_cast<double>(rows) * (cell + gap) + foot;
    begin(width, height);
    const double left = (width - static_cast<double>(columns) * (cell + gap) + gap) / 2;
    for (std::size_t r = 0; r < panel_count_; ++r)
      panel(panels_[r], {left + static_cast<double>(r % columns) * (cell + gap),
                         head + static_cast<double>(r / columns) * (cell + gap), cell});
    if (options_.legend) legend(height - 40, width);
    out_ += "</svg>\n";
    return std::move(out_);
  }

 private:
  void begin(double width, double height) {
    const std::string title = options_.title.empty()
                                  ? fmt::format("{}, {} {}", topology_.name(), n_, n_ == 1 ? "peer" : "peers")
                                  : options_.title;
    out_ = fmt::format(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" class=\"gossamer-topology\" role=\"img\" viewBox=\"0 0 "
        "{:.0f} {:.0f}\" "
        "width=\"{:.0f}\" height=\"{:.0f}\">\n<title>{}</title>\n<style>{}</style>\n",
        width, height, width, height, escape_html(title), assets::kTopologyCss);
    if (directed_)
      out_ +=
          "<defs><marker id=\"gossamer-tip\" viewBox=\"0 0 10 10\" refX=\"8\" refY=\"5\" markerWidth=\"11\" "
          "markerHeight=\"11\" markerUnits=\"userSpaceOnUse\" orient=\"auto\"><path class=\"tip\" d=\"M0 1 "
          "L10 5 L0 9 L2.5 5 z\"/>"
          "</marker></defs>\n";
    std::string note = fmt::format("{}, degree up to {}", directed_ ? "directed" : "undirected", degree_);
    if (topology_.period() != 1)
      note += topology_.period() == 0 ? ", never repeats"
                                      : fmt::format(", repeats after {} rounds", topology_.period());
    if (topology_.period() > covered_rounds_)
      note += fmt::format(" (the first {} are shown)", covered_rounds_);
    else if (topology_.period() > panel_count_)
      note += fmt::format(" ({} different)", panel_count_);
    out_ += fmt::format(
        "<text class=\"title\" x=\"20\" y=\"34\" font-size=\"20\">{}</text>\n"
        "<text class=\"note\" x=\"20\" y=\"56\" font-size=\"13\">{}</text>\n",
        escape_html(title), note);
  }

  double node_radius(double size) const {
    const double n = static_cast<double>(std::max<std::size_t>(n_, 1));
    const double room = circular_ ? size * 0.8 * 3.14159 / n / 2.6 : size * 0.8 / std::sqrt(n) / 3.2;
    return std::clamp(std::min(room, 0.44 * nearest_ * size * 0.85), 1.6, size > 400 ? 17.0 : 12.0);
  }

  double width_of(double weight) const {
    const double share = max_weight_ > 0 ? weight / max_weight_ : 1;
    // Use thinner lines for dense graphs.
    std::size_t lines = 0;
    for (const Panel& panel : panels_) lines = std::max(lines, panel.lines.size());
    const double full = lines > 600 ? 1.0 : lines > 150 ? 2.0 : 4.0;
    return std::max(0.35, full * share);
  }

  void panel(const Panel& panel, const Frame& frame) {
    out_ += fmt::format(
        "<g><rect class=\"card\" x=\"{:.1f}\" y=\"{:.1f}\" width=\"{:.1f}\" height=\"{:.1f}\" rx=\"14\"/>\n",
        frame.x, frame.y, frame.size, frame.size);
    if (panel_count_ > 1)
      out_ += fmt::format(
          "<text class=\"note\" x=\"{:.1f}\" y=\"{:.1f}\" font-size=\"12\">round {}{}</text>\n", frame.x + 14,
          frame.y + 22, panel.first, panel.times > 1 ? fmt::format(", {} times", panel.times) : "");
    const double radius = node_radius(frame.size), margin = radius + 26 + (grid_ ? 14 : 0);
    const double span = frame.size - 2 * margin;
    const auto position = [&](PeerId i) -> Position {
      return {frame.x + margin + positions_[i].x * span, frame.y + margin + positions_[i].y * span};
    };
    const double opacity = panel.lines.size() > 4000  ? 0.12
                           : panel.lines.size() > 600 ? 0.3
                           : panel.lines.size() > 150 ? 0.5
                                                      : 0.85;
    for (const Area& area : areas_) {
      const double x = frame.x + margin + area.corner.x * span, y = frame.y + margin + area.corner.y * span;
      out_ += fmt::format(
          "<rect class=\"rack\" x=\"{:.1f}\" y=\"{:.1f}\" width=\"{:.1f}\" height=\"{:.1f}\" rx=\"10\"/>\n"
          "<text class=\"note\" x=\"{:.1f}\" y=\"{:.1f}\" font-size=\"{}\" "
          "text-anchor=\"middle\">{}</text>\n",
          x, y, area.width * span, area.height * span, x + area.width * span / 2, y + area.height * span - 6,
          panel_count_ == 1 ? 12 : 9, escape_html(area.group.label));
    }
    std::vector<char> busy(n_, 0);
    out_ += fmt::format("<g opacity=\"{}\">\n", opacity);
    for (const auto& line : panel.lines) {
      busy[line.from] = busy[line.to] = 1;
      edge(line, position(line.from), position(line.to), radius, frame);
    }
    out_ += "</g>\n";
    for (PeerId i = 0; i < n_; ++i) {
      const Position p = position(i);
      const bool hub = n_ > 3 && topology_.period() == 1 && topology_.name() == "star" && i == 0;
      out_ += fmt::format("<circle class=\"node{}\" cx=\"{:.1f}\" cy=\"{:.1f}\" r=\"{:.1f}\"/>\n",
                          hub       ? " hub"
                          : busy[i] ? ""
                                    : " idle",
                          p.x, p.y, radius);
    }
    for (PeerId i = 0; i < n_; ++i) label(i, position(i), radius);
    out_ += "</g>\n";
  }

  void label(PeerId i, const Position& p, double radius) {
    const std::string text = i < options_.labels.size() ? options_.labels[i] : std::to_string(i);
    // Put the label inside the node if it fits, and below it otherwise.
    const double size = std::min(13.0, radius * 1.05);
    if (radius < 5 && n_ > 40) return;
    if (size >= 6 && static_cast<double>(text.size()) * size * 0.6 <= 2 * radius)
      out_ += fmt::format("<text class=\"id\" x=\"{:.1f}\" y=\"{:.1f}\" font-size=\"{:.1f}\">{}</text>\n",
                          p.x, p.y + 0.5, size, escape_html(text));
    else
      out_ += fmt::format(
          "<text class=\"note\" x=\"{:.1f}\" y=\"{:.1f}\" font-size=\"10\" "
          "text-anchor=\"middle\">{}</text>\n",
          p.x, p.y + radius + 11, escape_html(text));
  }

  // Edges curve towards the centre in circular layouts, and wrap-around edges curve past their row or column
  // in grids. Elsewhere, directed edges curve to one side so that opposite edges do not overlap.
  void edge(const Line& line, const Position& a, const Position& b, double radius, const Frame& frame) {
    const double dx = b.x - a.x, dy = b.y - a.y, length = std::hypot(dx, dy);
    if (length < 1e-9) return;
    Position control{(a.x + b.x) / 2, (a.y + b.y) / 2};
    const Position middle{frame.x + frame.size / 2, frame.y + frame.size / 2};
    if (circular_) {
      // Short edges follow the rim; long ones bend towards the middle.
      const double pull = 0.22 * std::clamp(length / frame.size / 0.3 - 1, -0.12, 1.0);
      control.x += (middle.x - control.x) * pull;
      control.y += (middle.y - control.y) * pull;
    }
    const double step = frame.size / std::sqrt(static_cast<double>(n_));
    if (grid_ && length > 1.5 * step && length > 3 * radius) {
      const double bend = std::min(28.0, 0.16 * length);
      control.x += dy / length * bend;
      control.y -= dx / length * bend;
    }
    if (line.directed && !circular_) {
      control.x += dy / length * 0.08 * length;
      control.y -= dx / length * 0.08 * length;
    }
    // The line begins and ends at the rim of a node.
    const auto towards = [](const Position& from, const Position& to, double by) -> Position {
      const double l = std::max(1e-9, std::hypot(to.x - from.x, to.y - from.y));
      return {from.x + (to.x - from.x) / l * by, from.y + (to.y - from.y) / l * by};
    };
    const Position start = towards(a, control, radius),
                   end = towards(b, control, radius + (line.directed ? 2.5 : 0));
    out_ += fmt::format(
        "<path class=\"edge\" stroke-width=\"{:.2f}\" d=\"M{:.1f} {:.1f}Q{:.1f} {:.1f} {:.1f} {:.1f}\"{}/>\n",
        width_of(line.weight), start.x, start.y, control.x, control.y, end.x, end.y,
        line.directed ? " marker-end=\"url(#gossamer-tip)\"" : "");
  }

  void legend(double y, double width) {
    if (max_weight_ <= 0) return;
    double x = 20;
    const auto sample = [&](double weight, bool tip) {
      out_ += fmt::format(
          "<path class=\"edge\" stroke-width=\"{:.2f}\" d=\"M{:.1f} {:.1f}h36\"{}/>\n"
          "<text class=\"note\" x=\"{:.1f}\" y=\"{:.1f}\" font-size=\"12\">weight {:.4g}</text>\n",
          width_of(weight), x, y, tip ? " marker-end=\"url(#gossamer-tip)\"" : "", x + 46, y + 4, weight);
      x += 150;
    };
    sample(max_weight_, directed_);
    if (min_weight_ < max_weight_ * (1 - 1e-9)) sample(min_weight_, directed_);
    if (x + 200 > width) return;
    out_ +=
        fmt::format("<text class=\"note\" x=\"{:.1f}\" y=\"{:.1f}\" font-size=\"12\">{}</text>\n", x, y + 4,
                    directed_ ? "arrows point from sender to receiver" : "edges are bidirectional");
  }

  const Topology& topology_;
  const DrawOptions& options_;
  std::size_t n_;
  std::vector<Position> positions_;
  std::vector<Area> areas_;
  std::vector<Panel> panels_;
  std::size_t panel_count_ = 1;     // number of panels
  std::size_t covered_rounds_ = 0;  // number of leading rounds that the panels cover
  std::size_t degree_ = 0;
  bool circular_ = false, grid_ = false, directed_ = false;
  double min_weight_ = 1e300, max_weight_ = 0;
  double nearest_ = 1;  // minimum distance between two peers
  std::string out_;
};

std::string draw_placeholder(const Topology& topology, const DrawOptions& options) {
  const std::string title = options.title.empty() ? std::string(topology.name()) : options.title;
  return fmt::format(
      "<svg xmlns=\"http://www.w3.org/2000/svg\" class=\"gossamer-topology\" role=\"img\" viewBox=\"0 0 560 "
      "150\" width=\"560\" "
      "height=\"150\">\n<title>{0}</title>\n<style>{1}</style>\n<rect class=\"card\" x=\"8\" y=\"8\" "
      "width=\"544\" "
      "height=\"134\" rx=\"14\"/>\n"
      "<text class=\"title\" x=\"28\" y=\"58\" font-size=\"20\">{0}</text>\n"
      "<text class=\"note\" x=\"28\" y=\"88\" font-size=\"13\">{2} peers: too many to draw (up to {3} are "
      "drawn)</text>\n</svg>\n",
      escape_html(title), assets::kTopologyCss, topology.peer_count(), kMaxDrawnPeers);
}

}  // namespace

std::string draw_svg(const Topology& topology, const DrawOptions& options) {
  const std::size_t n = topology.peer_count();
  if (n > kMaxDrawnPeers) return draw_placeholder(topology, options);
  std::size_t edges = 0;
  for (PeerId i = 0; i < n; ++i) edges += topology.at(0, i).out.size();
  if (edges > 20 * kMaxDrawnPeers) return draw_placeholder(topology, options);
  return TopologyRenderer(topology, options).draw();
}

}  // namespace gossamer
