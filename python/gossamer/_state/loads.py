"""Notices when the script replaces the weights of a joined model."""

import collections
import contextlib
from collections.abc import Callable, Iterator

import torch
from torch import Tensor, nn

from .._comm.communicator import Communicator
from .._comm.tensors import checksum
from .._runtime.errors import ConfigError
from .backup import Backup
from .local_hook import add_local_hook


class WeightLoadTracker:
    """Resets the algorithm's state when the script replaces the weights.

    Algorithms such as CHOCO-SGD and DiLoCo keep copies of earlier weights, and would mistake loaded weights
    for a huge update.

    Attributes:
        trained: Whether this process has taken a step.
        is_final: Whether the weights of an elastic run were replaced after that. It cannot reset its
            algorithm, so they can only become the final model.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm, self._flat = comm, comm.flat
        self._checksum: int | None = None  # of the weights that the state belongs to, until they are trained
        self._verify = False  # whether the next check compares the weights even if none were loaded
        self.trained = False
        self.is_final = False
        # Since the last check: how often each module was loaded, and the checksum before the first load.
        self._loads: collections.Counter[nn.Module] = collections.Counter()
        self._before_loads: int | None = None
        # One load_state_dict() call visits a shared module once per name.
        named_modules = self._flat.model.named_modules(remove_duplicate=False)
        self._visits = collections.Counter(module for _, module in named_modules)
        for module in self._visits:
            self._watch(module)

    @property
    def _has_state(self) -> bool:
        """Whether a load makes state stale. Not if gradients are exchanged, or the script mixes by itself."""
        return self._comm.mixes_models and self._comm.run.algorithm != "custom"

    def _watch(self, module: nn.Module) -> None:
        trainable = any(parameter.requires_grad for parameter in module.parameters(recurse=False))
        if not trainable or isinstance(module, torch.jit.ScriptModule):  # TorchScript has no such hooks
            return
        cleanup = self._comm.peer.cleanup
        cleanup.enter_context(add_local_hook(module.register_load_state_dict_post_hook, self._after_load))
        cleanup.enter_context(add_local_hook(module.register_load_state_dict_pre_hook, self._before_load))

    def _before_load(self, *_: object) -> None:
        if self._has_state and not self._loads and self._before_loads is None:
            self._before_loads = self._current_checksum()

    def _after_load(self, module: nn.Module, _: object) -> None:
        self._loads[module] += 1

    def mark(self, *, verify: bool = False) -> None:
        """Records that the state fits the weights. With ``verify``, the next check compares them again."""
        if self._has_state:
            self.clear()
            self._checksum, self._verify = self._current_checksum(), verify

    def was_loaded(self) -> bool:
        """Returns whether the script has loaded weights since the last check."""
        return bool(self._loads)

    def needs_collective(self) -> bool:
        """Returns whether ``check()`` may have to wait for the other peers."""
        return self._has_state and (self._verify or bool(self._loads))

    def forget_undone_loads(self) -> None:
        """Ignores weights that were loaded only temporarily, which one rank may do alone to evaluate them."""
        reloaded = any(count > self._visits[module] for module, count in self._loads.items())
        if reloaded and self._before_loads == self._current_checksum():
            self._loads.clear()
            self._before_loads = None

    def check(self) -> None:
        """Resets the algorithm if the weights were replaced. Collective, but only after they were loaded."""
        if self._loads:
            self.forget_undone_loads()
        if self._loads and not self._has_state:
            self._comm.accept_model()
        elif self._verify or self._loads:
            with contextlib.nullcontext() if self.trained else self._comm.peer.setting_up():
                if self._changed_on_any_process():
                    self.reset()
        self.clear()

    def _changed_on_any_process(self) -> bool:
        changed = self._checksum != self._current_checksum()
        with contextlib.ExitStack() as call:
            if self._loads:  # if only some processes have loaded weights, the error names this call
                call.enter_context(self._comm.peer.calling("load_state_dict()"))
            return any(self._comm.all_gather(changed, omits_repeats=True).values())

    def reset(self) -> None:
        """Collective: restarts the algorithm from the current weights, or makes them the final ones."""
        self._flat.bind()
        with self._comm.updating_model() as worker:
            self.is_final = self._comm.run.elastic and (self.trained or self._comm.progress.rejoined)
            if self.is_final:
                worker.accept_model()
            else:
                self._comm.exchange.reset_algorithm()
        self.clear()

    def require_trainable(self) -> None:
        """Raises ConfigError if the weights can only become the final model."""
        if self.is_final:
            raise ConfigError(
                "an elastic run cannot go on training after load_state_dict() or reset_algorithm(); replace "
                "the weights before the first step or after the last one, or use membership.mode: fixed"
            )

    @contextlib.contextmanager
    def final_weights(self) -> Iterator[Callable[[], None]]:
        """Yields a function that undoes the last rounds, if they mix updates from before a load."""
        views: list[Tensor] = []
        if self.is_final:
            views = self._flat.views
        with contextlib.closing(Backup(views)) as backup:

            def restore() -> None:
                for index in range(len(views)):
                    backup.restore(index)
                self._flat.write()

            yield restore

    def clear(self) -> None:
        """Forgets all loads, and the weights that ``mark()`` has recorded."""
        self._checksum = self._before_loads = None
        self._verify = False
        self._loads.clear()

    def _current_checksum(self) -> int:
        return hash(tuple(map(checksum, self._flat.parameters)))
