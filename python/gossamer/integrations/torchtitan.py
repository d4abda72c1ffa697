"""Decentralized training with torchtitan. Each node runs its own ``torchrun``, and is one peer."""

import dataclasses
import os
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
import torchtitan
from torch import Tensor
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.loader import BaseDataLoader
from torchtitan.components.optim.optim import GradientClipper
from torchtitan.distributed.utils import dist_sum_tensor
from torchtitan.tools import filesystem
from torchtitan.trainer import Trainer
from torchtitan.training_engine import ForwardBackwardResult, TrainingEngine

from .. import ConfigError
from .._framework import FrameworkGossip
from ._common import averaged
from ._tokenizer import describe_vocabulary
from ._torchtitan_state import Checkpoints

__all__ = ["GossipTrainer", "with_gossip"]

FrameworkGossip.check_version(torchtitan)


def with_gossip(config: Trainer.Config, **settings: Any) -> "GossipTrainer.Config":
    """Converts a torchtitan recipe, so that ``torchtitan.train`` runs it with ``GossipTrainer``.

    Args:
        config: The recipe. Its ``parallelism`` describes one node.
        **settings: Arguments of ``gossamer.Gossip``, such as ``algorithm="d-psgd"``.

    Returns:
        A configuration with the same fields, and with the settings in the field ``gossip``.

    Raises:
        ConfigError: The recipe is for another trainer.
    """
    if type(config) is not Trainer.Config:
        raise ConfigError(
            f"with_gossip() converts torchtitan's Trainer.Config, but got {type(config).__qualname__}; pass "
            "the recipe of the standard trainer"
        )
    fields = {field.name: getattr(config, field.name) for field in dataclasses.fields(config) if field.init}
    return GossipTrainer.Config(**fields, gossip=settings)


class _Engine(TrainingEngine):
    """Leaves the reduction over the nodes to Gossamer. Until the trainer has joined, it is torchtitan's."""

    gossip: FrameworkGossip | None = None
    checkpoints: Checkpoints | None = None

    def forward_backward(
        self, *, global_loss_token_counts: Tensor, global_routing_token_counts: Tensor, **kwargs: Any
    ) -> ForwardBackwardResult:
        """Runs the passes of one step. The counts that torchtitan calls global cover only this node."""
        gossip = self.gossip
        assert gossip
        # The nodes' gradients are averaged, so dividing by the mean count gives all tokens the same weight.
        loss_counts = _estimate_means(gossip, global_loss_token_counts, "loss tokens")
        routing_counts = _estimate_means(gossip, global_routing_token_counts, "routed tokens")
        # The chunked loss runs several backward passes, and a CUDA graph no hooks. Clipping reduces once.
        with gossip.no_sync():
            result = super().forward_backward(
                global_loss_token_counts=loss_counts, global_routing_token_counts=routing_counts, **kwargs
            )
        # The logged loss is the mean over this node's tokens, which does not depend on the estimate.
        node_count = global_loss_token_counts.reshape(-1)[0].clamp(min=1)
        loss = result.loss * (loss_counts.reshape(-1)[0] / node_count)
        gossip.log(dist_sum_tensor(loss, self.parallelism_context.get_optional_mesh("loss")))
        return result._replace(loss=loss)

    def load_checkpoint(self) -> bool:
        """Does nothing, because the trainer has loaded the checkpoint before joining."""
        return self.num_completed_steps > 0

    def save_checkpoint(self, *, last_step: bool = False) -> bool:
        if self.checkpoints is None:  # as for a seed checkpoint
            return super().save_checkpoint(last_step=last_step)
        return self.checkpoints.save_if_due(last_step)


class _Clipper:
    """Takes the place of torchtitan's ``GradientClipper``, which would see only one node's gradient."""

    def __init__(self, gossip: FrameworkGossip) -> None:
        self._gossip = gossip

    def clip_grad_norm_(self, parameters: list[Tensor], max_norm: float, **_: Any) -> Tensor:
        return self._gossip.clip_grad_norm_(max_norm, parameters=parameters)


class GossipTrainer(Trainer):
    """torchtitan's ``Trainer``, with gossip in place of replication over the nodes.

    torchtitan shards the model within each node, and keeps its optimizers, schedulers and checkpoint format.
    The data loader, ``training.num_tokens_per_train_step`` and clipping cover all nodes. Validation and
    checkpoints use the averaged model. Create the configuration with ``with_gossip()``.

    Args:
        config: The recipe.

    Attributes:
        gossip: The ``Gossip`` handle, or None before ``train()``.

    Raises:
        ConfigError: The recipe uses a feature that cannot work between nodes, such as pipeline parallelism.
    """

    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        """A recipe of torchtitan. ``gossip`` has the arguments of ``gossamer.Gossip``."""

        gossip: dict[str, Any] = dataclasses.field(default_factory=dict)

    engine_cls = _Engine
    engine: _Engine
    dataloader: BaseDataLoader

    def __init__(self, config: Config) -> None:
        self.gossip: FrameworkGossip | None = None
        _check_supported(config)
        super().__init__(_with_own_dump_folder(config))
        _check_supported(self.config)  # torchtitan has applied the overrides of the command line by now

    def train(self) -> None:
        """Joins the run, trains, and leaves the averaged model in ``engine.model_parts``."""
        try:
            gossip = self._start()
            super().train()
            if self.engine.checkpoints:
                self.engine.checkpoints.finish()
            gossip.finish()
        except BaseException as error:
            if self.gossip:
                self.gossip.abort_and_save(error, lambda: False)  # a node alone lacks the others' positions
            raise

    def _start(self) -> FrameworkGossip:
        # A node that returns to an elastic run receives newer weights when it joins, so it must load first.
        engine = self.engine
        checkpoints = None
        if self.config.checkpointer:
            checkpoints = Checkpoints(engine)
            checkpoints.load_without_data()
        gossip = self._join()
        self._divide_data(gossip)
        tokens = self.config.training.num_tokens_per_microbatch_per_dp_rank
        gossip.declare_data(self.dataloader, self.gradient_accumulation_steps, batch_size=tokens)
        if gossip.elastic:
            self._start_elastic(gossip)
        if checkpoints:
            checkpoints.start(gossip, self.dataloader)
        if gossip.elastic:
            gossip.register_state(dataloader=self.dataloader, owner="rank")
        engine.gossip, engine.checkpoints = gossip, checkpoints
        engine.optim.gradient_clipper = _Clipper(gossip)
        self.metrics_processor.log = _with_gossip_metrics(gossip, self.metrics_processor.log)
        if self.config.validator:
            self.validator.validate = _with_averaged_model(gossip, self.validator.validate)
        return gossip

    def _join(self) -> FrameworkGossip:
        # Like FSDP2's own replication, this copies no buffers in each step.
        settings = {"broadcast_buffers": False, **self.config.gossip, "node_group": dist.group.WORLD}
        if self.engine.num_completed_steps:
            settings = FrameworkGossip.as_continuation(settings)
        gossip = FrameworkGossip(
            self.engine.model_parts[0],
            settings,
            None,
            "",
            "increase validator.freq",
            shards_model=True,
            balance_obstacle="torchtitan gives every node the same number of tokens per step",
        )
        self.gossip = gossip
        if gossip.num_nodes == 1:
            raise ConfigError(
                "torchtitan shards the model over its whole torch.distributed world, so this job has only "
                "one peer; start the nodes with `gossamer run --peers NODES --nproc-per-node GPUS`"
            )
        training = self.config.training
        gossip.declare_job(
            tokenizer=describe_vocabulary(self.tokenizer),
            context=training.max_context_length,
            steps=training.steps,
        )
        remedy = "increase timeouts.stop" if self.config.checkpointer else "configure a checkpointer"
        gossip.keep_weights_on_stop(self.config.dump_folder, remedy)
        gossip.attach(self.engine.optim.optimizers)
        return gossip

    def _divide_data(self, gossip: FrameworkGossip) -> None:
        """Replaces the loader and the number of passes, which torchtitan has derived from one node."""
        training = self.config.training
        mesh = self.engine.parallelism_context.get_optional_mesh("dp")
        size, rank = (mesh.size(), mesh.get_local_rank()) if mesh else (1, 0)
        if training.num_tokens_per_train_step > 0:
            if self.gradient_accumulation_steps % gossip.num_nodes:
                tokens = training.num_tokens_per_microbatch_per_dp_rank * size * gossip.num_nodes
                raise ConfigError(
                    f"training.num_tokens_per_train_step counts the tokens of all {gossip.num_nodes} nodes; "
                    f"make it a multiple of {tokens}"
                )
            self.gradient_accumulation_steps //= gossip.num_nodes
        if not gossip.shard_data:
            return
        self.dataloader.close()
        self.dataloader = self.config.dataloader.build(
            dp_world_size=size * gossip.num_nodes,
            dp_rank=size * gossip.node_rank + rank,
            tokenizer=self.tokenizer,
            max_context_length=training.max_context_length,
            num_tokens_per_microbatch=training.num_tokens_per_microbatch_per_dp_rank,
        )

    def _start_elastic(self, gossip: FrameworkGossip) -> None:
        saving, steps = self.config.checkpointer, self.config.training.steps
        if saving:
            saves_early = saving.interval < steps or saving.enable_first_step_checkpoint
            gossip.require_for_standalone(
                {"checkpointer.interval >= training.steps": saving.load_only or not saves_early}
            )
        gossip.register_schedulers(list(self.engine.optim.lr_schedulers))

    def should_continue_training(self) -> bool:
        """Runs between the steps, where stop requests and changes of the membership take effect."""
        gossip, engine, training = self.gossip, self.engine, self.config.training
        assert gossip
        gossip.set_remaining_steps(training.steps - engine.num_completed_steps)
        if gossip.elastic:
            gossip.next_step(training.steps)
            skipped = gossip.step - engine.num_completed_steps  # the count jumps after resuming or rejoining
            engine.num_completed_steps += skipped
            tokens_per_pass = training.num_tokens_per_microbatch_per_dp_rank // engine.parallelism_context.cp
            engine.ntokens_seen += skipped * self.gradient_accumulation_steps * tokens_per_pass
            if gossip.loop_has_ended or not gossip.confirm_step():
                return False
        elif engine.checkpoints and super().should_continue_training():
            engine.checkpoints.stop_if_requested()
        return super().should_continue_training()


def _check_supported(config: GossipTrainer.Config) -> None:
    if config.parallelism.pipeline_parallel_degree > 1:
        raise ConfigError("pipeline parallelism is not supported; use FSDP2 and tensor parallelism")
    if config.optim.enable_cuda_graph:
        raise ConfigError(
            "optimizer.step() communicates, which a CUDA graph cannot; turn off optim.enable_cuda_graph"
        )
    if config.optim.ema:
        raise ConfigError("optim.ema would follow the local model of one node; remove it")
    if type(config.optim.gradient_clipper) is not GradientClipper.Config:
        raise ConfigError("optim.gradient_clipper would see the gradient of one node; use the default")
    if "node_group" in config.gossip:
        raise ConfigError("each torchrun of torchtitan is one node; remove the setting node_group")
    if config.checkpointer and not isinstance(config.checkpointer, CheckpointManager.Config):
        raise ConfigError(
            "only the format of torch.distributed.checkpoint is supported; use CheckpointManager"
        )


def _with_own_dump_folder(config: Trainer.Config) -> Trainer.Config:
    """Separates the nodes' logs and traces, whose names have ranks that repeat. They share checkpoints."""
    if config.create_seed_checkpoint or "GOSSAMER_RANK" not in os.environ:
        return config
    checkpointer = config.checkpointer
    if checkpointer:
        folder = filesystem.join(config.dump_folder, checkpointer.folder)
        if not filesystem.is_remote(folder):
            folder = os.path.abspath(folder)
        checkpointer = dataclasses.replace(checkpointer, folder=folder)
    dump_folder = filesystem.join(config.dump_folder, f"node-{os.environ['GOSSAMER_RANK']}")
    return dataclasses.replace(config, checkpointer=checkpointer, dump_folder=dump_folder)


def _estimate_means(gossip: FrameworkGossip, counts: Tensor, name: str) -> Tensor:
    """Takes a node's counts, of which multi-token prediction has several."""
    return torch.stack([gossip.estimate_mean(count, name) for count in counts.reshape(-1)]).view_as(counts)


def _with_gossip_metrics(gossip: FrameworkGossip, log: Callable[..., None]) -> Callable[..., None]:
    def log_all(*args: Any, extra_metrics: dict[str, Any] | None = None, **kwargs: Any) -> None:
        log(*args, extra_metrics={**(extra_metrics or {}), **gossip.logger_metrics()}, **kwargs)

    return log_all


def _with_averaged_model(gossip: FrameworkGossip, validate: Callable[..., None]) -> Callable[..., None]:
    def validate_average(*args: Any, **kwargs: Any) -> None:
        with averaged(gossip):
            validate(*args, **kwargs)

    return validate_average
