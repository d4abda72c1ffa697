"""The state of a random number generator that a script has created."""

import random
from collections.abc import Mapping
from typing import Any

import numpy
import torch

from . import rng

_PHILOX_WORDS = 4  # the size of that generator's buffer


class GeneratorState:
    """Gives a generator of PyTorch, NumPy or Python ``state_dict()`` and ``load_state_dict()``."""

    def __init__(self, generator: Any) -> None:
        self.source = generator

    @staticmethod
    def fits(value: object) -> bool:
        of_numpy = numpy.random.Generator, numpy.random.BitGenerator, numpy.random.RandomState
        is_generator = isinstance(value, (torch.Generator, random.Random, *of_numpy))
        return is_generator and not hasattr(value, "state_dict")

    def state_dict(self) -> dict[str, Any]:
        generator = self.source
        if isinstance(generator, torch.Generator):
            return {"torch": generator.get_state()}
        if isinstance(generator, random.Random):
            return {"python": generator.getstate()}
        if isinstance(generator, numpy.random.RandomState):
            return {"numpy": generator.get_state(legacy=False)}
        return {"numpy": getattr(generator, "bit_generator", generator).state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Raises Error if the generator would read beyond its state."""
        generator = self.source
        if isinstance(generator, torch.Generator):
            if generator.device.type == "cpu":
                rng.check_torch_state(state["torch"])
            generator.set_state(state["torch"].cpu())
        elif isinstance(generator, random.Random):
            generator.setstate(state["python"])
        else:
            rng.check_position(state["numpy"]["state"].get("pos", 0))
            rng.check_position(state["numpy"].get("buffer_pos", 0), _PHILOX_WORDS)
            if isinstance(generator, numpy.random.RandomState):
                generator.set_state(state["numpy"])
            else:
                getattr(generator, "bit_generator", generator).state = state["numpy"]


def states_of(generators: Mapping[str, GeneratorState]) -> dict[str, Any]:
    return {name: generator.state_dict() for name, generator in generators.items()}


def set_states(generators: Mapping[str, GeneratorState], states: Mapping[str, Any]) -> None:
    """Restores the generators that have an entry in ``states``."""
    for name in generators.keys() & states.keys():
        generators[name].load_state_dict(states[name])
