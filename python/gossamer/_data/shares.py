"""The numbers of micro-batches that the peers take in each step."""

import warnings
from collections.abc import Callable

import torch.distributed as dist

from .._comm.communicator import Communicator
from .._runtime.peer import logger


class Shares:
    """Tells the data loaders about the peers and their shares. A node's processes each take its count.

    Attributes:
        balanced: Whether the setting ``balance`` divides the steps among several peers.
        asynchronous: Whether each peer counts its own steps.
        accepts_changed_job: The setting ``checkpoint.accept_changed_job``.
        refusals: Those of this process.
        peer: The index of this process's peer.
        rank: That of this process.
        ranks_by_peer: The processes of each peer, including the spare ones.
        processes: The number of processes without those of later machines, whose ranks follow.
        follow_members: Whether the others take over the share of an absent peer.
        steps_of_process: The steps that this process has ended, including that of a dry run.
        seeds: Those of the loaders that a framework deals out. They are part of the training state.
        has_dealer: Whether this process has prepared any dataset for dealing.
        has_common_data: Whether a sample's weight is independent of the shares, as in a dealt dataset.
        count_dealt_batches: Returns this process's batches in the current step, if a dealt dataset follows
            the job's steps outside of ``epochs()``.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm, self._worker, self._progress = comm, comm.peer.worker, comm.progress
        self.balanced = self._worker.balanced() and comm.group.size > 1
        self.asynchronous = comm.run.asynchronous
        self.accepts_changed_job = comm.run.accepts_changed_job
        self.refusals = comm.peer.refusals
        self.peer, self.rank, self.ranks_by_peer = comm.group.rank, comm.rank, comm.ranks_by_node
        self.processes = comm.regular_size
        self.follow_members = self._worker.shares_follow_members()
        self.steps_of_process = 0
        self.seeds: list[int] = []
        self.has_dealer = self.has_common_data = False
        self.count_dealt_batches: Callable[[], int] | None = None
        self._has_warned = self._has_warned_about_position = self._has_declared_balance = False
        self._equal_steps = 0  # the job's first steps, which are known to have had equal shares

    @property
    def step(self) -> int:
        """The job's current step or, on an asynchronous peer, its own."""
        return self._progress.steps if self.asynchronous else self._progress.job_step

    @property
    def in_dry_run(self) -> bool:
        return self._progress.in_dry_run

    def machine_processes(self) -> int | None:
        """Returns the world size of torch.distributed if the script may mistake it for that of the job."""
        return dist.get_world_size() if self._comm.mistakes_node_for_job else None

    def is_announced(self, step: int) -> bool:
        """Returns whether the counts of this step are final."""
        return step <= self._worker.last_announced_step()

    def counts(self, step: int) -> list[int]:
        """With ``balance``: returns each peer's count, or 0 if it is absent. Later steps repeat the last."""
        return self._worker.micro_batch_counts(min(step, self._worker.last_announced_step()))

    def own(self, step: int) -> int:
        """Returns this peer's count. One that has just returned trains before the others expect it to."""
        return self.counts(step)[self.peer] or self._worker.micro_batches()

    def own_before(self, step: int) -> int:
        """Returns the sum of this peer's counts in the earlier steps."""
        return sum(sum(self.counts(earlier)[self.peer : self.peer + 1]) for earlier in range(step))

    def missed_since(self, step: int) -> int | None:
        """If lost peers have no share from ``step`` on, returns the first step that they may have missed."""
        return self._worker.missed_since(step) if self.is_announced(step) else None

    def absent(self) -> list[int]:
        """Returns the peers that are not members now."""
        if not self._comm.run.elastic or self.in_dry_run:
            return []
        members = set(self._comm.group.members)
        return [peer for peer in range(len(self.ranks_by_peer)) if peer not in members]

    def declare_job(self, facts: dict[str, str]) -> None:
        """Raises ConfigError if the other peers or the resumed checkpoint have other values."""
        with self._comm.guard(recoverable=False):
            self._progress.declare_job(facts)

    def declare_balance(self) -> None:
        """Call before computing a data position from the step, which needs ``balance`` after unequal shares.

        A job without it declares nothing as long as all shares have been equal, so it may turn it on later.

        Raises:
            ConfigError: The resumed checkpoint has had unequal shares, and this job has no ``balance``.
        """
        if not self._has_declared_balance and (self.balanced or self._has_had_unequal_shares()):
            self.declare_job({"the setting balance": "on" if self.balanced else "off"})
            self._has_declared_balance = True

    def _has_had_unequal_shares(self) -> bool:
        has_share = [count > 0 for count in self.counts(self.step)]
        while self._equal_steps < self.step:
            counts = self.counts(self._equal_steps)
            if len(set(counts) - {0}) > 1 or [count > 0 for count in counts] != has_share:
                return True
            self._equal_steps += 1
        return False

    def warn_about_position(self, cause: str, effect: str, remedy: str) -> None:
        """Says once, in the main process, that a resume would "repeat" or "skip" samples."""
        if self._has_warned_about_position or not self._comm.is_main:
            return
        self._has_warned_about_position = True
        warnings.warn(
            f"{cause}\nthe place in the data follows from the step, so a job that resumes or a member that "
            f"returns would {effect} samples\n{remedy}",
            stacklevel=1,
        )

    def warn_in_main_process(self, message: str) -> None:
        """Logs what concerns the whole job."""
        if self._comm.is_main:
            logger.warning("%s", message)

    def end_step(self) -> None:
        """Counts a step. A script that reads its data by itself is warned once its counts are unequal."""
        self.steps_of_process += 1
        if not self.balanced or self.has_common_data or self._has_warned:
            return
        if len(set(self.counts(max(self.step - 1, 0))) - {0}) > 1:
            self.warn_about_own_pace("read a common dataset with gossamer.DealtSampler")

    def warn_about_own_pace(self, remedy: str) -> None:
        """Says once, in the main process, that unequal shares favour some peers' data."""
        if not self.balanced or self._has_warned or not self._comm.is_main:
            return
        self._has_warned = True
        warnings.warn(
            "with balance, each peer reads its data at its own pace, so an epoch may repeat some samples and "
            "miss others\n"
            "faster peers' data weighs more, which is harmless if all draw from the same distribution\n"
            f"to use each sample once per epoch, {remedy}",
            stacklevel=1,
        )
