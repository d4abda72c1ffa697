"""Continues a job from a framework's own checkpoints. ``_core.FrameworkJob`` owns the policy."""

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch.distributed as dist

from .._core import JOURNAL_NAME, FrameworkJob
from .._runtime import clean_exit
from .._runtime.errors import ConfigError, Error
from .._runtime.peer import CONTINUES, StrPath, logger


class Job:
    """Collective: one training loop of a framework, with fixed membership.

    Args:
        directory: Identifies the job, and receives its journal.
        steps: The total of the loop, or a number below 1 if there is none. Likewise ``epochs``.
        requested: The checkpoint that the script asks to resume from.
        latest: Whether that is the framework's idea of the newest checkpoint, such as ``last.ckpt``.
        existing: The framework's checkpoints in the place that this job saves to.
        force: Whether to start over if the run has finished.
        asks_to_resume: Whether the script has asked to resume without naming a checkpoint.

    Raises:
        ConfigError: The job has finished, and the script neither extends it nor asks to resume.

    Attributes:
        checkpoint: The checkpoint to resume from, or None.
        resumes: Whether that is one of the job's own checkpoints.
        complete: Whether the loop must take no step.
        repeatable: Whether running the script again continues the loop.
        saved_step: The step of the last checkpoint of this loop.
    """

    JOURNAL_NAME = JOURNAL_NAME  # the file in ``directory``

    def __init__(
        self,
        directory: StrPath,
        steps: int,
        epochs: float,
        requested: StrPath | None,
        latest: bool,
        existing: Iterable[StrPath],
        force: bool,
        asks_to_resume: bool = False,
    ) -> None:
        self._core = FrameworkJob(os.fspath(directory), max(steps, 0), max(epochs, 0))
        self._journal = os.path.abspath(os.path.join(directory, JOURNAL_NAME))
        self._directory = os.path.abspath(directory)
        self._is_root = _is_root()
        self.saved_step: int | None = None
        self._saved_path = ""
        choice = os.fspath(requested or "")

        def begin() -> Any:
            start = self._core.begin(choice, latest, [os.fspath(path) for path in existing], force)
            checkpoint, is_complete = start[:2]
            if not is_complete:
                clean_exit.forget_clean_exits(self._directory)
            elif not (choice or asks_to_resume) and clean_exit.has_job_finished(self._directory):
                remedies = " or the setting force=True; to go on with that result, ask to resume from it"
                raise ConfigError(
                    clean_exit.describe_finished_job(os.fspath(directory), checkpoint, remedies)
                )
            return start

        checkpoint, self.complete, warning, self.repeatable, self.resumes = _decide(begin)
        if self.resumes and not os.path.exists(checkpoint):
            raise ConfigError(
                f"the job continues from {checkpoint}, which is missing on this host; use a shared file "
                "system, or copy the checkpoint"
            )
        self.checkpoint: str | None = checkpoint or None
        if warning and self._is_root:
            logger.warning("gossamer: %s", warning)
        if self.complete:  # the code after the loop, such as an export, has yet to succeed
            self._record_at_exit()

    def _record_at_exit(self) -> None:
        place = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        clean_exit.record_at_clean_exit(self._directory, *place)

    def check_division(self, division: str, remedy: str) -> None:
        """Collective: raises ConfigError if the checkpoint's data position does not apply to this job."""
        _decide(lambda: self._core.check_division(division, remedy))

    def record(self, path: StrPath, step: int, epoch: float, division: str) -> None:
        """Call when a checkpoint is complete."""
        self.saved_step, self._saved_path = step, os.fspath(path)
        if self._is_root:
            self._core.record(os.fspath(path), step, epoch, division)

    def save_alone(self, step: int, epoch: float, division: str, write: Callable[[str], None]) -> bool:
        """After another peer has failed, lets ``write`` create a checkpoint at the path that it is given.

        Does nothing if the job has one of this step or a later one. Errors are only logged, so that they do
        not hide the failure. Returns whether the job is known to have such a checkpoint now.
        """
        complete = False
        try:
            path = None
            if not self.complete:
                path = self._core.begin_alone(step, epoch, division)
            if not path:
                return os.path.exists(self._journal)  # otherwise, this host does not see rank 0's disk
            try:
                write(path)
                complete = True
            finally:
                self._core.end_alone(complete)
            logger.warning(
                "gossamer: saved step %d alone; %s; if another peer had not reached that step, the resumed "
                "job skips its batches in between",
                step,
                self._advice(path),
            )
        except Exception as error:
            logger.warning("gossamer: cannot save step %d alone: %s", step, error)
            return False
        return True

    def finish(self) -> None:
        """Call when the loop has ended and its last step is saved."""
        if self._is_root and not self.complete:
            self._core.finish()
        self._record_at_exit()

    def report_stop(self) -> None:
        """Call when the loop has saved after a stop request."""
        if self._is_root:
            advice = self._advice(self._saved_path)
            logger.warning("gossamer: stopped after saving step %d; %s", self.saved_step, advice)

    def _advice(self, path: str) -> str:
        if self.repeatable:
            return "the same command continues"
        return f"to continue, resume from {path}"

    @staticmethod
    def default_directory(fresh: StrPath, earlier: Iterable[StrPath]) -> str:
        """Collective: returns ``fresh``, unless a launcher has restarted a job of one of the ``earlier``."""
        paths = (os.fspath(path) for path in earlier)  # only rank 0 reads them
        return str(_decide(lambda: FrameworkJob.default_directory(os.fspath(fresh), list(paths))))


def _is_root() -> bool:
    return not dist.is_initialized() or dist.get_rank() == 0


def _decide(function: Callable[[], Any]) -> Any:
    """Returns rank 0's result on all ranks, or raises its error."""
    outcome: list[Any] = [None, None]
    if _is_root():
        try:
            outcome = [function(), None]
        except Error as error:
            outcome = [None, (isinstance(error, ConfigError), str(error))]
    if dist.is_initialized():
        dist.broadcast_object_list(outcome)
    result, failure = outcome
    if failure is None:
        return result
    is_config_error, message = failure
    if is_config_error:
        raise ConfigError(message)
    raise Error(message)


@contextlib.contextmanager
def continued(settings: dict[str, Any], job: Job | None) -> Iterator[dict[str, Any]]:
    """Collective: yields the settings with which the block must join the run.

    A resumed job archives the report of its earlier attempt in ``out``. A complete job trains nothing, so it
    leaves that directory alone, unless the earlier attempt ended before it had written its results.
    """
    if job and job.complete and not _decide(lambda: _lacks_results(settings)):
        assigned = os.environ.pop("GOSSAMER_OUT", None)  # it would override the setting
        try:
            yield {**settings, "out": None}
        finally:
            if assigned is not None:
                os.environ["GOSSAMER_OUT"] = assigned
    elif job and job.resumes:
        yield {**settings, CONTINUES: True}
    else:
        yield settings


def _lacks_results(settings: dict[str, Any]) -> bool:
    """Returns whether the job names an output directory that has no finished run."""
    directory = os.environ.get("GOSSAMER_OUT") or settings.get("out")
    if not directory:
        return False
    return not os.path.exists(os.path.join(directory, "summary.json"))
