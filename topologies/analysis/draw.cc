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
  PeerId from;
  PeerId to;
  double weight;
  bool directed;
  bool operator==(const Line&) const = default;
};

// Returns the edges of one round, merging opposite edges of equal weight into an undirected line.
std::vector<Line> lines_of(const Topology& topology, Round round) {
  std::map<std::pair<PeerId, PeerId>, double> edges;
  for (PeerId i = 0; i < topology.peer_count(); ++i)
    for (const auto& edge : topology.at(round, i).out) edges[{i, edge.peer}] = edge.weight;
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

// The bounds of a square panel, in pixels.
struct Frame {
  double x;
  double y;
  double size;
};

// The more lines a panel has, the fainter and thinner they are.
double line_opacity(std::size_t lines) {
  if (lines > 4000) return 0.12;
  if (lines > 600) return 0.3;
  if (lines > 150) return 0.5;
  return 0.85;
}

double full_line_width(std::size_t lines) {
  if (lines > 600) return 1;
  if (lines > 150) return 2;
  return 4;
}

// Larger graphs get fewer and larger panels per row.
std::size_t max_panel_columns(std::size_t peers) {
  if (peers <= 16) return 4;
  if (peers <= 40) return 3;
  return 2;
}

double panel_size(std::size_t peers, std::size_t columns) {
  if (columns == 1) return 640;
  if (peers > 40) return 576;
  if (peers > 16 || columns == 2) return 378;
  return 280;
}

const char* arrow_attribute(bool directed) { return directed ? " marker-end=\"url(#gossamer-tip)\"" : ""; }

class TopologyRenderer {
 public:
  TopologyRenderer(const Topology& topology, const DrawOptions& options)
      : topology_(topology),
        options_(options),
        n_(topology.peer_count()),
        positions_(layout_peers(topology)) {
    circular_ = uses_circular_layout(topology);
    grid_ = topology.family() == "torus";
    if (!options.distances.empty()) {
      positions_ = layout_map(n_, options.distances);
      circular_ = grid_ = false;
    }
    if (!options.groups.empty()) {
      areas_ = layout_groups(n_, options.groups, &positions_);
      circular_ = grid_ = false;
    }
    const std::size_t period =
        topology.period() != 0 ? topology.period() : std::max<std::size_t>(options.max_rounds, 1);
    collect_panels(period);
    measure_panels();
    find_degree(period);
  }

  std::string draw() {
    const std::size_t columns = std::min(panel_count_, max_panel_columns(n_));
    const std::size_t rows = (panel_count_ + columns - 1) / columns;
    const double cell = panel_size(n_, columns);
    const double gap = 16;
    const double head = 74;
    const double foot = options_.legend ? 64 : 16;
    const double width = std::max(560.0, static_cast<double>(columns) * (cell + gap) + gap);
    const double bottom = head + static_cast<double>(rows) * (cell + gap);
    radius_ = node_radius(cell);
    names_fit_ = names_fit({0, 0, cell});
    const auto [key, key_height] = name_key(bottom, width);
    const double height = bottom + key_height + foot;
    begin(width, height);
    const double left = (width - static_cast<double>(columns) * (cell + gap) + gap) / 2;
    for (std::size_t i = 0; i < panel_count_; ++i)
      panel(panels_[i], {left + static_cast<double>(i % columns) * (cell + gap),
                         head + static_cast<double>(i / columns) * (cell + gap), cell});
    out_ += key;
    if (options_.legend) legend(height - 40, width);
    out_ += "</svg>\n";
    return std::move(out_);
  }

 private:
  static constexpr double kMargin = 46;    // pixels
  static constexpr double kNameSize = 11;  // pixels
  // Centres text vertically, in font sizes. Some SVG converters ignore dominant-baseline.
  static constexpr double kBaseline = 0.35;
  static constexpr std::size_t kMaxLabelledEdges = 16;
  static constexpr std::size_t kMaxRoutingWork = 20'000;  // edges times peers

  // Gives each distinct round a panel, until there are DrawOptions::max_rounds of them.
  void collect_panels(std::size_t period) {
    // Bound the work spent on finding duplicate rounds in large schedules.
    constexpr std::size_t kMaxComparedEdges = 200'000;
    std::size_t compared = 0;
    for (; covered_rounds_ < period; ++covered_rounds_) {
      if (covered_rounds_ >= options_.max_rounds && compared >= kMaxComparedEdges) break;
      Panel panel{.first = covered_rounds_, .lines = lines_of(topology_, covered_rounds_)};
      compared += panel.lines.size() + n_;
      if (const auto same = std::ranges::find(panels_, panel.lines, &Panel::lines); same != panels_.end()) {
        ++same->times;
      } else if (panels_.empty() || panels_.size() < options_.max_rounds) {
        panels_.push_back(std::move(panel));
      } else {
        break;
      }
    }
    panel_count_ = panels_.size();
  }

  // Finds the range of the weights and the distance of the closest peers, which determine the scales.
  void measure_panels() {
    for (const Panel& panel : panels_) {
      for (const Line& line : panel.lines) {
        min_weight_ = std::min(min_weight_, line.weight);
        max_weight_ = std::max(max_weight_, line.weight);
        if (line.directed) directed_ = true;
      }
    }
    for (std::size_t i = 0; i < n_; ++i)
      for (std::size_t j = 0; j < i; ++j)
        nearest_ = std::min(nearest_,
                            std::hypot(positions_[i].x - positions_[j].x, positions_[i].y - positions_[j].y));
  }

  // The caption describes the whole period, including the rounds that are not drawn.
  void find_degree(std::size_t period) {
    constexpr std::size_t kMaxCountedEdges = 10'000'000;
    std::size_t counted = 0;
    for (std::size_t round = 0; round < period && counted < kMaxCountedEdges; ++round) {
      for (PeerId i = 0; i < n_; ++i) {
        const Neighbourhood edges = topology_.at(round, i);
        degree_ = std::max(degree_, edges.out.size());
        counted += 1 + edges.out.size();
      }
    }
  }

  void begin(double width, double height) {
    std::string title = options_.title;
    if (title.empty()) title = fmt::format("{}, {} {}", topology_.name(), n_, n_ == 1 ? "peer" : "peers");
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
    if (topology_.period() == 0)
      note += fmt::format(", never repeats (the first {} rounds are shown)", covered_rounds_);
    if (topology_.period() > 1) note += fmt::format(", repeats after {} rounds", topology_.period());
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
    // Leave more than a radius between two peers, so that the edge between them is visible.
    return std::clamp(std::min(room, nearest_ * (size - 2 * kMargin) / 3.3), 1.6, size > 600 ? 17.0 : 13.0);
  }

  Position position(PeerId i, const Frame& frame) const {
    const double span = frame.size - 2 * kMargin;
    return {frame.x + kMargin + positions_[i].x * span, frame.y + kMargin + positions_[i].y * span};
  }

  static double text_width(const std::string& text, double size) {
    return static_cast<double>(text.size()) * size * 0.6;
  }
  double id_size() const { return std::min(13.0, radius_ * 1.15); }
  bool fits_inside(const std::string& text) const {
    return id_size() >= 6 && text_width(text, id_size()) <= 2 * radius_;
  }
  // Returns the centre of a label beside a peer, on the side that faces away from the middle.
  Position beside(PeerId i, const Frame& frame) const {
    const Position centre = position(i, frame);
    const double distance = radius_ + kNameSize * 0.8;
    const bool is_in_upper_half = positions_[i].y < 0.49;
    return {centre.x, is_in_upper_half ? centre.y - distance : centre.y + distance};
  }

  // Returns true if every name stays in the panel and is clear of the other names and peers.
  bool names_fit(const Frame& frame) const {
    const std::vector<std::string>& names = options_.labels;
    if (names.size() != n_) return false;
    for (PeerId i = 0; i < n_; ++i) {
      const Position at = beside(i, frame);
      const double half = text_width(names[i], kNameSize) / 2;
      if (at.x < half || at.x + half > frame.size) return false;
      const auto touches = [&](const Position& other, double half_width, double half_height) {
        return std::abs(other.x - at.x) < half + half_width + 2 &&
               std::abs(other.y - at.y) < kNameSize / 2 + half_height;
      };
      for (PeerId j = 0; j < n_; ++j)
        if (j != i && (touches(position(j, frame), radius_, radius_) ||
                       touches(beside(j, frame), text_width(names[j], kNameSize) / 2, kNameSize / 2)))
          return false;
    }
    return true;
  }

  // Returns a table of ranks and names that starts at `top`, and its height.
  std::pair<std::string, double> name_key(double top, double width) const {
    if (names_fit_ || options_.labels.empty() || !fits_inside(std::to_string(n_ - 1))) return {"", 0};
    constexpr double kLine = 18;
    double column_width = 0;
    for (const std::string& name : options_.labels)
      column_width = std::max(column_width, text_width(name, kNameSize) + 44);
    const auto columns = static_cast<std::size_t>(std::max(1.0, (width - 40) / column_width));
    const std::size_t rows = (options_.labels.size() + columns - 1) / columns;
    std::string key;
    for (std::size_t i = 0; i < options_.labels.size(); ++i)
      key += fmt::format("<text class=\"note\" x=\"{:.1f}\" y=\"{:.1f}\" font-size=\"{}\">{}: {}</text>\n",
                         20 + static_cast<double>(i / rows) * column_width,
                         top + static_cast<double>(i % rows + 1) * kLine, kNameSize, i,
                         escape_html(options_.labels[i]));
    return {key, static_cast<double>(rows) * kLine};
  }

  double width_of(double weight) const {
    const double share = max_weight_ > 0 ? weight / max_weight_ : 1;
    std::size_t lines = 0;
    for (const Panel& panel : panels_) lines = std::max(lines, panel.lines.size());
    return std::max(0.35, full_line_width(lines) * share);
  }

  void panel(const Panel& panel, const Frame& frame) {
    out_ += fmt::format(
        "<g><rect class=\"card\" x=\"{:.1f}\" y=\"{:.1f}\" width=\"{:.1f}\" height=\"{:.1f}\" rx=\"14\"/>\n",
        frame.x, frame.y, frame.size, frame.size);
    if (panel_count_ > 1)
      out_ += fmt::format(
          "<text class=\"note\" x=\"{:.1f}\" y=\"{:.1f}\" font-size=\"12\">round {}{}</text>\n", frame.x + 14,
          frame.y + 22, panel.first, panel.times > 1 ? fmt::format(", {} times", panel.times) : "");
    draw_areas(frame);
    draw_lines(panel, frame);
    draw_peers(panel, frame);
    for (PeerId i = 0; i < n_; ++i) label(i, frame);
    out_ += "</g>\n";
  }

  void draw_areas(const Frame& frame) {
    const double span = frame.size - 2 * kMargin;
    for (const Area& area : areas_) {
      const double x = frame.x + kMargin + area.corner.x * span;
      const double y = frame.y + kMargin + area.corner.y * span;
      out_ += fmt::format(
          "<rect class=\"rack\" x=\"{:.1f}\" y=\"{:.1f}\" width=\"{:.1f}\" height=\"{:.1f}\" rx=\"10\"/>\n"
          "<text class=\"note\" x=\"{:.1f}\" y=\"{:.1f}\" font-size=\"{}\" "
          "text-anchor=\"middle\">{}</text>\n",
          x, y, area.width * span, area.height * span, x + area.width * span / 2, y + area.height * span - 6,
          panel_count_ == 1 ? 12 : 9, escape_html(area.group.label));
    }
  }

  void draw_lines(const Panel& panel, const Frame& frame) {
    out_ += fmt::format("<g opacity=\"{}\">\n", line_opacity(panel.lines.size()));
    std::string weights;
    for (const Line& line : panel.lines) {
      const Position at = edge(line, frame, panel.lines.size() * n_ <= kMaxRoutingWork);
      if (min_weight_ < max_weight_ * (1 - 1e-9) && panel.lines.size() <= kMaxLabelledEdges && n_ <= 12)
        weights +=
            fmt::format("<text class=\"weight\" x=\"{:.1f}\" y=\"{:.1f}\" font-size=\"11\">{:.3g}</text>\n",
                        at.x, at.y + kBaseline * kNameSize, line.weight);
    }
    out_ += "</g>\n" + weights;
  }

  void draw_peers(const Panel& panel, const Frame& frame) {
    std::vector<const char*> styles(n_, "node idle");
    for (const Line& line : panel.lines) {
      styles[line.from] = "node";
      styles[line.to] = "node";
    }
    if (n_ > 3 && topology_.period() == 1 && topology_.family() == "star") styles[0] = "node hub";
    for (PeerId i = 0; i < n_; ++i) {
      const Position centre = position(i, frame);
      out_ += fmt::format("<circle class=\"{}\" cx=\"{:.1f}\" cy=\"{:.1f}\" r=\"{:.1f}\"/>\n", styles[i],
                          centre.x, centre.y, radius_);
    }
  }

  void label(PeerId i, const Frame& frame) {
    if (fits_inside(std::to_string(n_ - 1))) {
      const Position centre = position(i, frame);
      out_ += fmt::format("<text class=\"id\" x=\"{:.1f}\" y=\"{:.1f}\" font-size=\"{:.1f}\">{}</text>\n",
                          centre.x, centre.y + kBaseline * id_size(), id_size(), i);
    }
    if (names_fit_) {
      const Position centre = beside(i, frame);
      out_ +=
          fmt::format("<text class=\"name\" x=\"{:.1f}\" y=\"{:.1f}\" font-size=\"{}\">{}</text>\n", centre.x,
                      centre.y + kBaseline * kNameSize, kNameSize, escape_html(options_.labels[i]));
    }
  }

  // Returns the point at parameter t of the quadratic Bezier curve from a to b.
  static Position on_curve(const Position& a, const Position& control, const Position& b, double t) {
    const double s = 1 - t;
    return {s * s * a.x + 2 * s * t * control.x + t * t * b.x,
            s * s * a.y + 2 * s * t * control.y + t * t * b.y};
  }

  bool passes_under_peer(const Line& line, const Position& control, const Frame& frame) const {
    const Position a = position(line.from, frame);
    const Position b = position(line.to, frame);
    const int samples = 2 + static_cast<int>(2 * std::hypot(b.x - a.x, b.y - a.y) / radius_);
    const double clearance = radius_ + 3;
    for (int sample = 1; sample < samples; ++sample) {
      const Position at = on_curve(a, control, b, static_cast<double>(sample) / samples);
      for (PeerId i = 0; i < n_; ++i) {
        const Position centre = position(i, frame);
        const double dx = centre.x - at.x;
        const double dy = centre.y - at.y;
        if (dx * dx + dy * dy < clearance * clearance && i != line.from && i != line.to) return true;
      }
    }
    return false;
  }

  // Edges curve towards the centre in circular layouts, and wrap-around edges curve past their row or column
  // in grids. Elsewhere, directed edges curve to one side so that opposite edges do not overlap. With
  // `avoid_peers`, an edge bends further until no peer hides it. Returns the curve's control point.
  // REQUIRES: the ends of the line do not coincide.
  Position control_point(const Line& line, const Frame& frame, bool avoid_peers) const {
    const Position a = position(line.from, frame);
    const Position b = position(line.to, frame);
    const double dx = b.x - a.x;
    const double dy = b.y - a.y;
    const double length = std::hypot(dx, dy);
    Position control{(a.x + b.x) / 2, (a.y + b.y) / 2};
    const Position middle{frame.x + frame.size / 2, frame.y + frame.size / 2};
    if (circular_) {
      // Short edges follow the rim; long ones bend towards the middle.
      const double pull = 0.22 * std::clamp(length / frame.size / 0.3 - 1, -0.12, 1.0);
      control.x += (middle.x - control.x) * pull;
      control.y += (middle.y - control.y) * pull;
    }
    const double step = frame.size / std::sqrt(static_cast<double>(n_));
    if (grid_ && length > 1.5 * step && length > 3 * radius_) {
      const double bend = std::min(28.0, 0.16 * length);
      control.x += dy / length * bend;
      control.y -= dx / length * bend;
    }
    if (line.directed && !circular_) {
      control.x += dy / length * 0.08 * length;
      control.y -= dx / length * 0.08 * length;
    }
    const double inward = (middle.x - control.x) * dy - (middle.y - control.y) * dx >= 0 ? 1 : -1;
    for (int attempt = 0; avoid_peers && attempt < 8; ++attempt) {
      const double bend = inward * attempt * radius_ / length;
      const Position moved{control.x + dy * bend, control.y - dx * bend};
      if (!passes_under_peer(line, moved, frame)) return moved;
    }
    return control;
  }

  // Draws an edge, and returns the position for its weight.
  Position edge(const Line& line, const Frame& frame, bool avoid_peers) {
    const Position a = position(line.from, frame);
    const Position b = position(line.to, frame);
    const double dx = b.x - a.x;
    const double dy = b.y - a.y;
    const double length = std::hypot(dx, dy);
    if (length < 1e-9) return a;
    const Position control = control_point(line, frame, avoid_peers);
    // The line begins and ends at the rim of a node.
    const auto towards = [](const Position& from, const Position& to, double by) -> Position {
      const double distance = std::max(1e-9, std::hypot(to.x - from.x, to.y - from.y));
      return {from.x + (to.x - from.x) / distance * by, from.y + (to.y - from.y) / distance * by};
    };
    const Position start = towards(a, control, radius_);
    const Position end = towards(b, control, radius_ + (line.directed ? 2.5 : 0));
    out_ += fmt::format(
        "<path class=\"edge\" stroke-width=\"{:.2f}\" d=\"M{:.1f} {:.1f}Q{:.1f} {:.1f} {:.1f} {:.1f}\"{}/>\n",
        width_of(line.weight), start.x, start.y, control.x, control.y, end.x, end.y,
        arrow_attribute(line.directed));
    const Position at = on_curve(a, control, b, 0.4);  // off-centre, because edges often cross in the middle
    const double away = 8 + 8 * std::abs(dy) / length;
    return {at.x + dy / length * away, at.y - dx / length * away};
  }

  void legend(double y, double width) {
    if (max_weight_ <= 0) return;
    double x = 20;
    const auto sample = [&](double weight, bool tip) {
      out_ += fmt::format(
          "<path class=\"edge\" stroke-width=\"{:.2f}\" d=\"M{:.1f} {:.1f}h36\"{}/>\n"
          "<text class=\"note\" x=\"{:.1f}\" y=\"{:.1f}\" font-size=\"12\">weight {:.4g}</text>\n",
          width_of(weight), x, y, arrow_attribute(tip), x + 46, y + 4, weight);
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
  bool circular_ = false;
  bool grid_ = false;
  bool directed_ = false;
  bool names_fit_ = false;  // beside their peers
  double radius_ = 0;
  double min_weight_ = 1e300;
  double max_weight_ = 0;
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
