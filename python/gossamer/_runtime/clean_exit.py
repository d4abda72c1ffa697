"""Records that a job has finished, which it has once all its processes have exited cleanly.

The runtime writes a process's record when it exits with code 0; see runtime/storage/clean_exit.h. This module
covers the programs that end in another way: a notebook, and a function in a process of ``launch()``.
"""

import enum
import sys
from pathlib import Path

from .._core import forget_clean_exits as forget_clean_exits
from .._core import has_job_finished as has_job_finished
from .._core import record_at_clean_exit as _record_at_clean_exit
from .._core import record_clean_exit_now
from .peer import WorkerHandle

_finished_jobs: set[str] = set()  # the directories of those that this script has started again


class Program(enum.Enum):
    """What this process runs."""

    SCRIPT = enum.auto()
    NOTEBOOK = enum.auto()  # or another interactive session, whose process outlives the job
    FUNCTION = enum.auto()  # its caller expects a value


def program() -> Program:
    if WorkerHandle.launched:
        return Program.FUNCTION
    return Program.SCRIPT if hasattr(sys.modules["__main__"], "__file__") else Program.NOTEBOOK


def end_function() -> None:
    """Call when a forked process has succeeded. If it belongs to ``launch()``, its job has then finished."""
    if program() is Program.FUNCTION:
        record_clean_exit_now()


def end_job() -> None:
    """Call when this process has left its job. A notebook's job has then finished."""
    if program() is Program.NOTEBOOK:
        record_clean_exit_now()


def describe_finished_job(directory: str, result: str, other_remedies: str = "") -> str:
    """Returns the message for a job that is started again without more steps."""
    return (
        f"the job in {directory} has already finished; load its result from {result}, raise the total to "
        f"extend it, or start anew with another directory{other_remedies}"
    )


def is_one_of_several_jobs(directory: str) -> bool:
    """Call for a finished job. Returns whether its script has run others, or has skipped them."""
    if program() is Program.SCRIPT:
        _finished_jobs.add(directory)
    return len(_finished_jobs) > 1 or Path(directory, ".exits", "several-jobs").exists()


def record_at_clean_exit(directory: str, process: int, processes: int) -> None:
    """For a framework with its own checkpoints. Each process calls it when the loop has ended."""
    _record_at_clean_exit(directory, process, processes)
    end_job()
