"""The part of ``FrameworkGossip`` that an integration needs before it has joined a run, or without one."""

from collections.abc import Iterator, Mapping
from typing import Any, TypeAlias

from .._core import has_foreign_members
from .._data import dealt, loaders, own_pace, shared_pass
from .._runtime import rng, torch_ports
from .._runtime.peer import CONTINUES, reject_in_simulation
from .._runtime.versions import check_version
from .._state import epochs, rank_state
from . import job, launcher


class FrameworkServices:
    """Types and static methods. Each is documented where it is defined."""

    # The process and its launcher.
    check_version = staticmethod(check_version)
    reject_in_simulation = staticmethod(reject_in_simulation)
    has_foreign_members = staticmethod(has_foreign_members)
    export_torchrun_variables = staticmethod(launcher.export_torchrun_variables)
    confine_torch_ports = staticmethod(torch_ports.confine)

    # The framework's checkpoints.
    Job: TypeAlias = job.Job
    RankFile: TypeAlias = rank_state.RankFile
    continued = staticmethod(job.continued)
    get_random_state = staticmethod(rng.get_state)
    set_random_state = staticmethod(rng.set_state)
    preserving_random_state = staticmethod(rng.preserved)

    @staticmethod
    def as_continuation(settings: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the settings for a run that the framework has resumed from a checkpoint of its own."""
        return {**settings, CONTINUES: True}

    # Data loaders.
    DealtLoader: TypeAlias = dealt.DealtLoader
    Position: TypeAlias = dealt.Position
    EpochBatches: TypeAlias = epochs.EpochBatches
    SharedPass: TypeAlias = shared_pass.SharedPass
    samplers_of = staticmethod(loaders.samplers_of)
    exact_length = staticmethod(loaders.exact_length)
    reshuffles = staticmethod(own_pace.reshuffles)

    @staticmethod
    def begin_shared_pass(
        loader: Any, batches: Iterator[Any], count: int, group: int, steps: range
    ) -> shared_pass.SharedPass:
        """Spreads an asynchronous peer's pass over the job's steps. See ``SharedPass`` for the arguments."""
        return shared_pass.SharedPass(batches, shared_pass.SamplerTap(loader), count, group, steps)
