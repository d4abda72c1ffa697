"""Saves and restores a torchtitan job whose nodes are separate torch.distributed worlds."""

import functools
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torchtitan.components.checkpointer import DATALOADER
from torchtitan.tools import filesystem

from .. import ConfigError
from .._framework import FrameworkGossip
from ._common import PEER_STATE, logger
from ._job_record import resume_job, save_job_record

# What from_pretrained() reads besides the weights, which are all that torchtitan exports.
_HUGGING_FACE_FILES = [
    "chat_template.jinja",
    "config.json",
    "generation_config.json",
    "merges.txt",
    "special_tokens_map.json",
    "tokenizer.json",
    "tokenizer.model",
    "tokenizer_config.json",
    "vocab.json",
]


class Checkpoints:
    """Drives torchtitan's ``CheckpointManager``, through which one node saves for all.

    A checkpoint has the averaged model, the optimizer state of node 0, and the data positions of all nodes.
    It is therefore what torchtitan would have saved with HSDP, and has the per-peer state in a subdirectory.

    Loaders unpickle their positions, so the members of an invited job keep them on their own disks instead.

    Args:
        engine: A ``TrainingEngine`` that has a checkpointer.
    """

    _gossip: FrameworkGossip

    def __init__(self, engine: Any) -> None:
        self._engine, self._manager = engine, engine.checkpointer
        self._loader: Any = None
        self._saved_step = 0

    def load_without_data(self) -> None:
        """Call before joining, when this node's part of the data is not yet known."""
        self._manager.states[DATALOADER] = {}
        self._manager.load(step=self._engine.config.checkpointer.load_step)
        self._saved_step = self._engine.num_completed_steps

    def start(self, gossip: FrameworkGossip, loader: Any) -> None:
        """Collective: loads the rest of the checkpoint.

        Raises:
            ConfigError: The nodes do not share a directory for the checkpoints, the data positions are
                those of another data-parallel degree, the checkpoint is from another job, or an elastic run
                has resumed from an earlier step.
        """
        self._gossip, self._loader = gossip, loader
        manager, step = self._manager, self._engine.num_completed_steps
        if gossip.elastic and 0 < gossip.step < step:
            raise ConfigError(
                f"torchtitan has loaded step {step}, but checkpoint_dir is at step {gossip.step}, so the job "
                f"would lose the steps between them; to continue from step {step}, use another checkpoint_dir"
            )
        if gossip.elastic and (gossip.step or gossip.rejoined):  # the run's own state is newer
            return
        if not gossip.elastic and gossip.saves_peer_state and filesystem.is_remote(manager.folder):
            raise ConfigError(
                f"cannot save the per-peer state to {manager.folder}; use a shared file system, or add the "
                "setting save_peer_state=False"
            )
        steps = sorted(set(gossip.all_gather(step)))
        if len(steps) > 1:
            raise ConfigError(
                f"the nodes have loaded the checkpoints of steps {steps}; put {manager.folder} on a shared "
                "file system"
            )
        if step == 0:
            return
        directory = manager._create_checkpoint_id(step)
        if not manager._is_resumable_checkpoint(directory):
            directory = manager.initial_load_path
        resume_job(gossip, directory)
        if DATALOADER not in manager.exclude_from_loading:
            _load_data_position(loader, directory, gossip.rank)
        if gossip.elastic:
            gossip.continue_at(step)
        elif set(manager.exclude_from_loading) <= {DATALOADER}:  # it would restore what the others exclude
            gossip.resume_on_any_mesh(Path(directory, PEER_STATE), step)

    def save_if_due(self, last_step: bool) -> bool:
        """Collective: call after each step. Returns whether it has saved."""
        if not self._manager._should_save(self._engine.num_completed_steps, last_step):
            return False
        if last_step and self._saves_after_finishing():
            return False
        self._save(waits=last_step)
        return True

    def _saves_after_finishing(self) -> bool:
        """Whether the last checkpoint needs no per-peer state. An elastic member may miss the last step."""
        return bool(self._manager.last_save_model_only or self._gossip.elastic)

    def stop_if_requested(self) -> None:
        """Call between the steps of a fixed run. After a stop request, all nodes save and exit."""
        if not self._manager.load_only:
            self._gossip.stop_if_requested(self._save_to_stop)

    def _save_to_stop(self) -> None:
        if self._saved_step != self._engine.num_completed_steps:
            self._save(waits=True)
        self._manager.maybe_wait_for_saving()
        self._gossip.barrier()  # a launcher may end node 0 once the others have exited

    def _gather_data_positions(self) -> None:
        self._manager.states[DATALOADER] = _merge(self._gossip.all_gather(self._loader.state_dict()))

    def _keep_own_data_position(self) -> None:
        manager, step = self._manager, self._engine.num_completed_steps
        position = self._loader.state_dict()
        manager.states[DATALOADER] = position
        if not filesystem.is_remote(manager.folder):
            file = _position_file(manager._create_checkpoint_id(step), self._gossip.rank)
            file.write(step, {DATALOADER: position})

    def _save(self, waits: bool) -> None:
        gossip, manager, step = self._gossip, self._manager, self._engine.num_completed_steps
        # torchtitan's metadata marks the checkpoint as complete, so it must come last.
        if not filesystem.is_remote(manager.folder):
            gossip.save_peer_state(Path(manager._create_checkpoint_id(step), PEER_STATE))
        if FrameworkGossip.has_foreign_members():
            self._keep_own_data_position()
        else:
            self._gather_data_positions()
        interval, manager.interval = manager.interval, 1  # a stop request may come at any step
        try:
            with gossip.averaged_model():
                if gossip.node_rank == 0:
                    self._save_job_record(step)
                    manager.save(step)
                    manager.maybe_wait_for_staging()  # it reads the weights in the background
                    if waits:
                        manager.maybe_wait_for_saving()
        finally:
            manager.interval = interval
        self._saved_step = step

    def _save_job_record(self, step: int) -> None:
        if dist.get_rank() == 0:
            save_job_record(self._gossip, self._manager._create_checkpoint_id(step))

    def finish(self) -> None:
        """Collective: finishes the run, and saves the last checkpoint unless its last step has."""
        gossip, manager = self._gossip, self._manager
        if manager.load_only or not self._saves_after_finishing():
            gossip.finish()
            return
        positions, files = {}, gossip.rank_files()
        if not manager.last_save_model_only:
            if FrameworkGossip.has_foreign_members():
                self._keep_own_data_position()
            else:
                positions = dict(gossip.all_gather((gossip.rank, self._loader.state_dict())))
        total = self._engine.config.training.steps
        write = None
        if self._engine.num_completed_steps == total and self._saved_step != total:
            write = functools.partial(self._save_last, positions, files)
        gossip.finish_and_export(write)

    def _with_absent_nodes(
        self, positions: dict[int, Any], files: list[FrameworkGossip.RankFile]
    ) -> list[Any]:
        """Takes the members' data positions by rank, and adds those from which the others would continue."""
        states, missing = list(positions.values()), []
        for rank in sorted(set(range(self._gossip.world_size)) - positions.keys()):
            _, filed = files[rank].read()
            if "dataloader" in filed:
                states.append(filed["dataloader"])
            else:
                missing.append(rank)
        if missing and self._gossip.local_rank == 0:
            logger.warning(
                "gossamer: the absent ranks %s have left no data position in %s; to continue from the final "
                "checkpoint, add '%s' to checkpointer.exclude_from_loading",
                missing,
                self._gossip.checkpoint_dir,
                DATALOADER,
            )
        return states

    def _save_last(self, positions: dict[int, Any], files: list[FrameworkGossip.RankFile]) -> None:
        manager, config, step = self._manager, self._engine.config, self._engine.num_completed_steps
        if positions:
            manager.states[DATALOADER] = _merge(self._with_absent_nodes(positions, files))
        if not manager.last_save_model_only:  # an export cannot be resumed
            self._save_job_record(step)
        manager.save(step, last_step=True)
        if manager.last_save_in_hf and dist.get_rank() == 0:
            for name in _HUGGING_FACE_FILES:
                source = Path(config.hf_assets_path, name)
                if source.exists():
                    shutil.copyfile(source, Path(manager._create_checkpoint_id(step), name))


def _position_file(directory: str, rank: int) -> FrameworkGossip.RankFile:
    # The checkpoint's directory identifies the run.
    return FrameworkGossip.RankFile(directory, run="", rank=rank)


def _load_data_position(loader: Any, directory: str, rank: int) -> None:
    _, filed = _position_file(directory, rank).read()
    try:
        if DATALOADER in filed:
            loader.load_state_dict(filed[DATALOADER])
        else:
            dcp.load({DATALOADER: loader}, checkpoint_id=directory)
    except (ValueError, dcp.CheckpointException) as error:
        raise ConfigError(
            f"{directory} has no data position for this process; keep the number of data-parallel processes "
            f"of all nodes together, or add '{DATALOADER}' to checkpointer.exclude_from_loading, so that the "
            "data begins anew"
        ) from error


def _merge(states: list[Any]) -> Any:
    """Combines the processes' state dicts as torch.distributed.checkpoint does: equal keys are replicas."""
    if not all(isinstance(state, Mapping) for state in states):
        return states[0]
    values_by_key: dict[Any, list[Any]] = {}
    for state in states:
        for key, value in state.items():
            values_by_key.setdefault(key, []).append(value)
    return {key: _merge(values) for key, values in values_by_key.items()}
