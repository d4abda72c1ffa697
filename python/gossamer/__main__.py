"""Entry point of the ``gossamer`` command.

``gossamer sweep`` runs here, because sweeps call Python functions and draw figures. All other commands are
those of the native executable that ships in the package.
"""

import argparse
import os
import signal
import sys
from importlib import resources
from pathlib import Path

from ._core import ErrorCode, exit_code
from ._experiments.results import require_pandas


def main() -> None:
    """Runs the command in ``sys.argv``."""
    if sys.argv[1:2] == ["sweep"]:
        return _sweep(sys.argv[2:])
    if sys.argv[1:2] == ["doctor"]:
        _expose_cuda_libraries()
    # Python ignores these signals, and ignored signals are inherited across exec.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    executable = resources.files("gossamer") / "bin" / "gossamer"
    os.execv(str(executable), ["gossamer", *sys.argv[1:]])


def _expose_cuda_libraries() -> None:
    """Lets the native executable load the NCCL and the CUDA runtime that pip has installed for PyTorch.

    A training script has loaded them by importing PyTorch, so UCX and libfabric find them there too.
    """
    directories = [os.environ.get("LD_LIBRARY_PATH", "")]
    for package in ("nccl", "cuda_runtime", "cu13"):  # the runtimes of CUDA 12 and 13
        candidates = [Path(entry, "nvidia", package, "lib") for entry in sys.path]
        directories += [str(path) for path in candidates if path.is_dir()][:1]
    if any(directories):
        os.environ["LD_LIBRARY_PATH"] = os.pathsep.join(filter(None, directories))


def _sweep(arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(
        prog="gossamer sweep",
        description="Run a grid of settings and seeds, and compare the results",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("file", type=_text, metavar="SWEEP_FILE", help="YAML sweep file (see docs/guides/experiments.md)")
    add("--base", type=_text, metavar="FILE", help="Config file that overrides the sweep's `base`")
    add("--out", type=_text, metavar="DIR", help="Output directory; default out/<name>. Rerun to resume")
    add("--jobs", type=_count, metavar="N", help="Number of parallel runs; default one per core")
    add(
        "--shard",
        type=_text,
        metavar="I/N",
        help="Run only shard I (zero-based) of N; rerun without to merge",
    )
    add("--force", action="store_true", help="Allow an output directory that contains other files")
    add("--dry-run", action="store_true", help="List the runs, estimated time and invalid combinations")
    flags = parser.parse_args(arguments)
    try:
        require_pandas("sweep")
    except ImportError as error:
        parser.exit(exit_code(ErrorCode.UNSUPPORTED), f"{parser.prog}: {error}\n")
    from ._experiments.sweep.command import run_file

    run_file(**vars(flags))


def _text(value: str) -> str:
    if not value:
        raise argparse.ArgumentTypeError("must not be empty; check for an unset shell variable")
    return value


def _count(value: str) -> int:
    if not value.isdecimal() or int(value) < 1:
        raise argparse.ArgumentTypeError(f"expected a positive integer, got `{value}`")
    return int(value)


if __name__ == "__main__":
    main()
