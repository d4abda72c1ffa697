"""Runs the fine-tuning recipe on three unequal emulated homes, and then on the fastest of them alone.

The homes get one core, half a core and a quarter of a core, and uplinks of 100, 40 and 20 Mbit/s. Only the
first has an open port. The second loses power once, and is started again. Requires root and an idle machine.

OUTPUT receives the figure `homes.svg`, the terminal of each machine, and their disks with the reports. A run
that has finished there is not repeated.
"""

import argparse
import contextlib
import json
import os
import re
import shlex
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import huggingface_hub.constants

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(1, str(ROOT / "tests/network"))

import sites  # noqa: E402
from internet import Internet, Terminal  # noqa: E402


class Home(NamedTuple):
    """One machine of the job."""

    name: str  # of the emulated machine; only "vm" has the job's port open
    cores: float
    megabits: int  # of its uplink


HOMES = Home("vm", 1, 100), Home("container", 0.5, 40), Home("pc", 0.25, 20)
FIRST, FAILING = HOMES[:2]
LAUNCHER = "gossamer run --peers 3 --invite 203.0.113.1:29700 --set membership.mode=elastic --out out/job --"
MICRO_BATCHES = 4  # the mean over the homes
CPU_PERIOD_US = 20_000
POLL_SECONDS = 0.2
LOSS_LINE = re.compile(r"step (\d+): validation loss ([\d.]+)\n")
ERASE_LINE = "\x1b[K"  # precedes each log line on a terminal
SAVED_LINE = "saved the model in"
TIME_COLUMNS = "computing", "waiting", "start", "evaluation", "absence", "finish"


@contextlib.contextmanager
def cpu_limit(home: Home) -> Iterator[Path]:
    """Yields the list of processes of a control group that has the home's share of a core."""
    root = Path("/sys/fs/cgroup")
    is_version_2 = (root / "cgroup.controllers").exists()
    parent = root if is_version_2 else root / "cpu"
    group = parent / f"gossamer-{os.getpid()}-{home.name}"
    quota = round(home.cores * CPU_PERIOD_US)
    group.mkdir()
    try:
        if is_version_2:
            (group / "cpu.max").write_text(f"{quota} {CPU_PERIOD_US}")
        else:
            (group / "cpu.cfs_period_us").write_text(str(CPU_PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(quota))
        yield group / "cgroup.procs"
    finally:
        while (group / "cgroup.procs").read_text():  # killed processes take a moment to exit
            time.sleep(POLL_SECONDS)
        group.rmdir()


class Job(contextlib.ExitStack):
    """The machines of one run, and a record of when the first has printed each validation loss."""

    def __init__(self, directory: Path, args: argparse.Namespace) -> None:
        super().__init__()
        self.directory, self.args = directory, args
        self.terminals: dict[Home, Terminal] = {}
        self.curve: list[dict[str, float]] = []
        self.events: dict[str, float] = {}  # seconds since the first command
        self._groups: dict[Home, Path] = {}
        self._started = 0.0

    def build(self) -> None:
        shutil.rmtree(self.directory, ignore_errors=True)
        self.directory.mkdir(parents=True)
        self._groups = {home: self.enter_context(cpu_limit(home)) for home in HOMES}
        self.internet = self.enter_context(Internet(self.directory))
        self.internet.build()
        for home in HOMES:
            self.internet.limit_uplink(home.name, home.megabits)
            shutil.copy(ROOT / "examples/recipes/fine_tune.py", self.internet.disk(home.name))
            shutil.copy(self.args.text, self.internet.disk(home.name) / "book.txt")
        self._started = time.monotonic()

    def start(self, home: Home, launcher: str, micro_batches: int) -> None:
        args = self.args
        recipe = (
            f"python fine_tune.py book.txt --model {shlex.quote(args.model)} --steps {args.steps} "
            f"--context {args.context} --micro-batch-size 1 --micro-batches {micro_batches} "
            f"--evaluate-every {args.evaluate_every} --validation-size 24"
        )
        terminal = self.internet.start(home.name, f"{launcher} {recipe}", control_group=self._groups[home])
        self.terminals[home] = terminal

    def seconds(self) -> float:
        return time.monotonic() - self._started

    def watch(self, seconds: float) -> None:
        """Waits, and notes the time of what the first machine prints meanwhile."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            time.sleep(POLL_SECONDS)
            output = self.terminals[FIRST].output
            if SAVED_LINE in output:
                self.events.setdefault("saved", self.seconds())
            for step, loss in LOSS_LINE.findall(output)[len(self.curve) :]:
                # The last loss is that of the saved model, which is usable before it has been evaluated.
                seconds = self.events.get("saved", self.seconds())
                self.curve.append({"step": int(step), "loss": float(loss), "seconds": seconds})

    def watch_until_step(self, step: int) -> None:
        while not self.curve or self.curve[-1]["step"] < step:
            if self.terminals[FIRST].process.poll() is not None:
                raise RuntimeError(f"the job has ended before step {step}")
            self.watch(POLL_SECONDS)

    def finish(self, out: str) -> dict[str, Any]:
        """Waits for all machines, and returns the measurements."""
        while any(terminal.process.poll() is None for terminal in self.terminals.values()):
            self.watch(POLL_SECONDS)
        for home, terminal in self.terminals.items():
            if terminal.wait() != 0 or not (self.internet.disk(home.name) / out / "model").is_dir():
                raise RuntimeError(f"the machine {home.name} has failed")
            without_key = re.sub(r"[0-9a-f]{64}@", "KEY@", terminal.output)
            (self.directory / f"{home.name}.txt").write_text(without_key.replace(ERASE_LINE, ""))
        self.watch(POLL_SECONDS)
        summary = json.loads((self.internet.disk(FIRST.name) / out / "summary.json").read_text())
        return {"curve": self.curve, "events": self.events, "machines": summary["job"]["machines"]}


def run_together(job: Job) -> dict[str, Any]:
    job.start(FIRST, LAUNCHER, MICRO_BATCHES)
    job.terminals[FIRST].expect("this machine is peer 0")
    (invitation,) = re.findall(r"^  (GOSSAMER_.* --)$", job.terminals[FIRST].output, re.M)
    for home in HOMES[1:]:
        job.start(home, invitation, MICRO_BATCHES)
        job.terminals[home].expect("this machine is peer")

    job.watch_until_step(2 * job.args.evaluate_every)
    job.watch(job.args.absence)
    job.events["failure"] = job.seconds()
    job.internet.drop(FAILING.name, "")  # a machine without power does not close its connections
    job.terminals[FAILING].kill()
    job.watch(job.args.absence)
    job.events["restart"] = job.seconds()
    job.internet.stop_dropping(FAILING.name)
    job.start(FAILING, invitation, MICRO_BATCHES)
    return job.finish("out/job")


def run_alone(job: Job) -> dict[str, Any]:
    """Trains on the same global batch, so this is also the loss that DDP would reach."""
    job.start(FIRST, "", MICRO_BATCHES * len(HOMES))
    return job.finish("out/fine-tune")


def draw(together: dict[str, Any], alone: dict[str, Any], path: Path) -> None:
    import matplotlib
    from matplotlib.figure import Figure

    with matplotlib.rc_context({"svg.hashsalt": "gossamer", "svg.fonttype": "none", "font.size": 9}):
        figure = Figure(figsize=(6, 3.4), layout="constrained")
        axes = figure.subplots()
        for label, run, color in ("Three homes", together, "#0072b2"), ("Fastest alone", alone, "#009e73"):
            minutes = [point["seconds"] / 60 for point in run["curve"]]
            losses = [point["loss"] for point in run["curve"]]
            label += f": {losses[-1]:.3f} after {minutes[-1]:.1f} min"
            axes.plot(minutes, losses, "o-", color=color, markersize=4, label=label)
        outage = together["events"]["failure"] / 60, together["events"]["restart"] / 60
        axes.axvspan(*outage, color="0.9", zorder=0, label="One home has no power")
        axes.set(xlabel="Minutes since the first command", ylabel="Validation loss", xlim=(0, None))
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(edgecolor="none")
        figure.savefig(path, metadata={"Date": None})


def print_tables(together: dict[str, Any], alone: dict[str, Any]) -> None:
    print("| Step | Three homes: seconds | Loss | Fastest alone: seconds | Loss |\n|---|---|---|---|---|")
    for ours, other in zip(together["curve"], alone["curve"], strict=True):
        cells = [f"{point['seconds']:.0f} | {point['loss']:.3f}" for point in (ours, other)]
        print(f"| {ours['step']} | {' | '.join(cells)} |")
    print(f"\n| Home | {' | '.join(TIME_COLUMNS)} | GB sent |\n{'|---' * (len(TIME_COLUMNS) + 2)}|")
    for machine in together["machines"]:
        seconds = [f"{machine[f'{column}_s']:.0f}" for column in TIME_COLUMNS]
        print(f"| {machine['peer']} | {' | '.join(seconds)} | {machine['bytes_sent'] / 1e9:.2f} |")


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("output", type=Path)
    parser.add_argument("text", type=Path)
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--steps", type=int, default=140)
    parser.add_argument("--context", type=int, default=64)
    parser.add_argument("--evaluate-every", type=int, default=50)
    parser.add_argument("--absence", type=float, default=30, help="seconds without power")
    args = parser.parse_args()
    if reason := sites.missing():
        print(f"skipped: {reason}")
        return 77

    # The emulated machines have no internet, so they use this machine's copy of the model.
    if not Path(args.model).is_dir():
        huggingface_hub.snapshot_download(args.model, allow_patterns=["*.json", "*.txt", "*.safetensors"])
    os.environ.update(
        HF_HUB_CACHE=huggingface_hub.constants.HF_HUB_CACHE, HF_HUB_OFFLINE="1", OMP_NUM_THREADS="1"
    )
    results = []
    for name, run in ("together", run_together), ("alone", run_alone):
        saved = args.output / f"{name}.json"
        if not saved.exists():
            with Job(args.output.resolve() / name, args) as job:
                job.build()
                saved.write_text(json.dumps(run(job)))
        results.append(json.loads(saved.read_text()))
    together, alone = results
    draw(together, alone, args.output / "homes.svg")
    print_tables(together, alone)
    return 0


if __name__ == "__main__":
    sys.exit(main())
