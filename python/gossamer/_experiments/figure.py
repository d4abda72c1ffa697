"""The style of Gossamer's matplotlib figures."""

from __future__ import annotations

import io
import math
from typing import Any

try:
    import matplotlib
    import matplotlib.figure
    from matplotlib import ticker
    from matplotlib.axes import Axes
    from matplotlib.lines import Line2D
except ImportError:
    raise ImportError("figures require matplotlib; run `pip install matplotlib`") from None

from .statistics import Metric

# The palette of runtime/monitoring/report/assets/report.css.
COLOURS = ("#0072b2", "#d55e00", "#00875f", "#b5518c", "#b07a00", "#3596c9", "#7a5bc2", "#7d6a58")
_MARKERS = "os^DvPX*"
_DASHES = ("-", "--", ":", "-.")


class Figure(matplotlib.figure.Figure):
    """A figure that notebooks display without pyplot, and whose files are fit for publication."""

    def __init__(self, name: str, width: float, height: float) -> None:
        super().__init__(figsize=(width, height), layout="constrained")
        self.set_label(name)

    def savefig(self, *args: Any, **kwargs: Any) -> None:
        kwargs.setdefault("dpi", 150)
        # Many publishers reject the Type 3 fonts that matplotlib embeds by default.
        with matplotlib.rc_context({"pdf.fonttype": 42, "ps.fonttype": 42}):
            super().savefig(*args, **kwargs)

    def _repr_png_(self) -> bytes:
        buffer = io.BytesIO()
        self.savefig(buffer, format="png", dpi=100)
        return buffer.getvalue()

    def add_legend(self, entries: dict[str, int], lines: bool) -> None:
        """Lists the name of each style above the panels."""
        changes: dict[str, Any] = {} if lines else {"linestyle": ""}
        entry_width = 0.65 + 0.075 * max(map(len, entries))  # inches
        columns = max(1, int(self.get_figwidth() / entry_width))
        rows = math.ceil(len(entries) / columns)
        self.legend(
            [Line2D([], [], **style(index) | changes) for index in entries.values()],
            [literal(name) for name in entries],
            loc="outside upper center",
            ncols=math.ceil(len(entries) / rows),  # fills the rows evenly
            frameon=False,
            fontsize=9,
        )
        self.set_figheight(self.get_figheight() + 0.22 * rows)


def literal(text: str) -> str:
    """Keeps matplotlib from reading a label as a formula."""
    return text.replace("$", r"\$")


def style(index: int) -> dict[str, Any]:
    """Returns a line style. The markers tell similar colours apart, also in greyscale."""
    cycle, position = divmod(index, len(COLOURS))
    return {
        "color": COLOURS[position],
        "marker": _MARKERS[(position + cycle) % len(_MARKERS)],
        "linestyle": _DASHES[cycle % len(_DASHES)],
        "linewidth": 1.3,
        "markersize": 4.5,
    }


def decorate(axes: Axes, title: str) -> None:
    axes.set_title(literal(title), fontsize=10)
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(color="#e3e6ea", linewidth=0.8)
    axes.set_axisbelow(True)
    axes.tick_params(which="both", labelsize=8.5)


def format_axis(axis: Any, metric: Metric, titled: bool = True) -> None:
    """Sets the title and the units of an axis whose scale has been set."""
    if titled:
        axis.set_label_text(literal(metric.title), fontsize=9.5)
    if axis.get_scale() == "linear":
        axis.set_major_locator(ticker.MaxNLocator(6, steps=[1, 2, 5, 10]))
    elif metric.unit:
        axis.set_minor_formatter(ticker.NullFormatter())
    if metric.unit == "%":
        axis.set_major_formatter(lambda value, _: f"{100 * value:.4g} %")
    elif metric.unit:
        prefixed = ticker.EngFormatter(metric.unit)
        axis.set_major_formatter(
            lambda value, _: f"{value:g} s" if metric.unit == "s" and value >= 0.1 else prefixed(value)
        )
