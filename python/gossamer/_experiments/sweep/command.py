"""Implements ``gossamer sweep``, whose arguments ``gossamer.__main__`` parses."""

from __future__ import annotations

import contextlib
import html
import inspect
import os
import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pandas

from ..._core import ErrorCode, exit_code, read_yaml
from ..._runtime.errors import ConfigError, Error
from ..._runtime.validate import check_names
from .. import plot
from ..columns import PROGRESS
from ..csv_files import write_csv
from ..statistics import Runs, label, one_or_more, read_target
from ..table import Table, summary
from .driver import Sweep, log
from .outputs import OutputFiles

_FIGURES: dict[str, Callable[..., Any]] = {"lines": plot.lines, "dots": plot.dots, "scatter": plot.scatter}
_PAGE = """<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>{title}</title>
<style>
body {{ font: 15px/1.5 system-ui, sans-serif; color: #1b1f24; max-width: 70em; margin: 2em auto; \
padding: 0 1em }}
table {{ border-collapse: collapse; display: block; overflow-x: auto; white-space: nowrap }}
th, td {{ padding: 0.2em 0.7em; border-bottom: 1px solid #e3e6ea }}
svg {{ display: block; max-width: 100%; height: auto; margin: 2em 0 }}
</style>
<h1>{title}</h1>
{body}
</html>
"""


def run_file(
    file: str,
    *,
    base: str | None = None,
    out: str | None = None,
    jobs: int | None = None,
    shard: str | None = None,
    force: bool = False,
    dry_run: bool = False,
) -> None:
    """Runs a sweep file with the command's flags. Exits the process after an error."""
    try:
        name = Path(file).stem
        directory = Path(out or f"out/{name}").absolute()
        keys = _read_file(file)
        if base:
            keys["base"] = os.path.abspath(base)
        os.chdir(Path(file).parent)

        report_keys = [key for key in ("compare", "until", "figures", "tables") if key in keys]
        report = _Report({key: keys.pop(key) for key in report_keys})
        sweep = Sweep(**keys)
        report.check(sweep.axes)
        if shard:
            sweep.select_shard(*_parse_shard(shard))
        with contextlib.nullcontext() if dry_run else sweep.lock(directory, force):
            sweep.start(directory, jobs, force, log)
            if dry_run:
                lines = _describe_plan(sweep)
            elif shard:
                lines = _run_shard(sweep, shard)
            else:
                lines = _run_and_report(sweep, report, directory, name)
        lines += [f"warning: {text}" for text in sweep.warnings()]
        sys.stdout.writelines(f"{line}\n" for line in lines)
    except Error as error:
        sys.stderr.write(f"gossamer sweep: {error}\n")
        sys.exit(error.exit_code)
    except KeyboardInterrupt:
        log("interrupted; repeat the command to continue")
        sys.exit(exit_code(ErrorCode.INTERRUPTED))


def _describe_plan(sweep: Sweep) -> list[str]:
    """Returns the lines that ``--dry-run`` prints."""
    plan = sweep.plan(estimate=True)
    rejections = [f"rejected: {cell}: {error}" for cell, error in sweep.errors.items()]
    return [plan, *dict.fromkeys(rejections)]  # the seeds of a combination would repeat its line


def _run_shard(sweep: Sweep, shard: str) -> list[str]:
    """Fills the cache with one shard's runs, and returns the lines to print."""
    succeeded = sweep.run().query("final").error.isna().sum()
    return [
        f"shard {shard}: {succeeded} of {len(sweep.cells)} runs succeeded; once all shards have "
        "finished, repeat the command without --shard to write the results"
    ]


def _run_and_report(sweep: Sweep, report: _Report, directory: Path, title: str) -> list[str]:
    """Runs the whole sweep, writes its results and its report, and returns the lines to print."""
    rows = sweep.run()
    sweep.save(rows)
    sweep.check_any_succeeded(rows)
    overview = report.write(rows, sweep.files, title, sweep.warnings())
    return [overview, f"report: {directory}/report.html"]


def _read_file(file: str) -> dict[str, Any]:
    keys = read_yaml(file, text_keys=("command", "depends", "base", "function"))
    if not isinstance(keys, dict) or not all(isinstance(key, str) for key in keys):
        raise ConfigError(f"{file} must be a mapping of keys such as `base` and `grid`")
    if isinstance(keys.get("depends"), list):
        if not all(isinstance(path, str) for path in keys["depends"]):
            raise ConfigError("depends must list the paths of files and directories")
        keys["depends"] = list(map(Path, keys["depends"]))
        for path in keys["depends"]:
            if not (Path(file).parent / path).exists():
                raise ConfigError(f"depends: {path} does not exist; paths are relative to the sweep file")
    return dict(keys)


def _parse_shard(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if not match or int(match[1]) >= int(match[2]):
        raise ConfigError(
            f"invalid shard `{text}`; use INDEX/COUNT with a zero-based index, such as 0/8 to 7/8"
        )
    return int(match[1]), int(match[2])


class _Report:
    """The summary, figures and tables that a sweep file asks for."""

    def __init__(self, keys: dict[str, Any]) -> None:
        self._baseline, self._until = keys.get("compare"), keys.get("until")
        self._figures, self._tables = keys.get("figures"), keys.get("tables", [{}])

    def check(self, axes: dict[str, list[Any]]) -> None:
        """Finds the mistakes that can be found before the sweep runs."""
        labels = {axis: list(map(label, values)) for axis, values in axes.items()}

        def check_selection(selection: Any, origin: str) -> None:
            if not isinstance(selection, Mapping):
                raise ConfigError(f"{origin} must map an axis to a value, as in {{method: D-PSGD}}")
            check_names(selection, axes, origin)
            for axis, values in selection.items():
                check_names(map(label, one_or_more(values)), labels[axis], origin)

        check_selection(self._baseline or {}, "compare")
        if self._until:
            read_target(self._until)
        for origin, specs in ("figures", self._figures or []), ("tables", self._tables):
            if not isinstance(specs, list) or not all(isinstance(spec, dict) for spec in specs):
                raise ConfigError(f"{origin} must be a list of mappings")
            for spec in specs:
                kind = spec.get("kind", "lines")
                check_names([kind], _FIGURES, f"{origin}.kind")
                if origin == "tables":
                    check_names(spec, _options_of(plot.table), origin)
                else:
                    check_names(spec, [*_options_of(_FIGURES[kind]), "kind"], origin)
                for key in {"only", "baseline"} & set(spec):
                    check_selection(spec[key], f"{origin}.{key}")
                for key in {"line", "row", "panel", "rows", "columns"} & set(spec):
                    check_names(one_or_more(spec[key]), axes, f"{origin}.{key}")

    def write(self, rows: pandas.DataFrame, files: OutputFiles, title: str, warnings: list[str]) -> str:
        """Writes everything but the results themselves, and returns the summary."""
        files.remove("figures/*")
        files.remove("tables/*")
        overview = summary(rows, self._baseline, self._until)
        write_csv(overview.values, files.add("summary.csv"))
        for number, spec in enumerate(self._tables, 1):
            table: Table = plot.table(rows, **spec)
            stem = f"tables/{_file_name(number, table.name)}"
            files.add(f"{stem}.txt").write_text(f"{table}\n")
            files.add(f"{stem}.tex").write_text(table.latex())
            write_csv(table.values, files.add(f"{stem}.csv"))
        body = [overview._repr_html_(), *(f"<p>Warning: {html.escape(text)}</p>" for text in warnings)]
        try:
            body += self._write_figures(rows, files)
        except ImportError as error:
            log(f"warning: {error}, and repeat the command")
        files.add("report.html").write_text(_PAGE.format(title=html.escape(title), body="\n".join(body)))
        return str(overview)

    def _write_figures(self, rows: pandas.DataFrame, files: OutputFiles) -> list[str]:
        specs = self._figures
        if specs is None:
            runs = Runs(rows)
            metrics = dict.fromkeys([runs.main_metric(curve=True), "local_accuracy", "consensus_distance"])
            line = {"line": next(iter(self._baseline))} if self._baseline else {}
            specs = [{"y": name, "x": PROGRESS, **line} for name in metrics if rows[name].notna().any()]
            specs.append({"kind": "dots"})
        images = []
        for number, spec in enumerate(specs, 1):
            options = dict(spec)
            draw = _FIGURES[options.pop("kind", "lines")]
            figure = draw(rows, **options)
            stem = f"figures/{_file_name(number, figure.get_label())}"
            for suffix in "pdf", "png", "svg":
                figure.savefig(files.add(f"{stem}.{suffix}"))
            svg = files.add(f"{stem}.svg").read_text()
            images.append(svg[svg.index("<svg") :])
        return images


def _options_of(function: Callable[..., Any]) -> list[str]:
    """Returns the parameters that follow the results."""
    return list(inspect.signature(function).parameters)[1:]


def _file_name(number: int, name: str) -> str:
    return re.sub(r"[^\w.]+", "-", f"{number}-{name}").strip("-")
