"""Lets a forked child use PyTorch on a host that has GPUs.

There, ordinary calls such as ``torch.cuda.is_available()`` or a backward pass on the CPU start threads and
driver state that do not survive a fork. The child therefore replaces itself with a new interpreter.
"""

import contextlib
import functools
import os
import pickle
import sys
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from . import rng
from .errors import ConfigError
from .memory_file import open_memory_file

# The search path comes first, because the package itself may be found only through it.
_BOOTSTRAP = """
import pickle, sys
with open(int(sys.argv[1]), "rb") as file:
    sys.path, sys.argv, script, payload = pickle.load(file)
if script:
    __file__ = script
from gossamer._runtime.forks import run_payload
run_payload(payload)
"""


def forks_suffice() -> bool:
    """Returns whether a plain fork can use PyTorch. Counting the GPUs does not initialize CUDA."""
    torch = sys.modules.get("torch")
    return torch is None or torch.cuda.device_count() == 0


def by_value(value: object) -> bytes:
    """Pickles a value, including functions and classes that a notebook or the main script defines.

    Raises:
        ConfigError: The value refers to an object that cannot be pickled.
    """
    import cloudpickle

    with _explaining_failure():
        return bytes(cloudpickle.dumps(value))


class ModuleSnapshot:
    """The user's modules, as they are at the first call of ``attach_to()``."""

    @functools.cached_property
    def _packer(self) -> Any:
        from .shipment import Packer  # imports cloudpickle

        return Packer()

    def attach_to(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Returns a copy of a function for one call in a new interpreter, which gets the modules with it.

        The call unpickles them, so that a failure is reported like any other error of the function.

        Raises:
            ConfigError: As for ``by_value()``.
        """
        with _explaining_failure():
            shipment, _ = self._packer.pack(function)
        return functools.partial(_unpack_and_call, shipment)


def _unpack_and_call(shipment: Any, *arguments: Any) -> Any:
    return shipment.unpack()(*arguments)


@contextlib.contextmanager
def _explaining_failure() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise ConfigError(
            "on a host with GPUs, the function runs in new processes, so it, its arguments, the global "
            f"variables that it uses and its result must be picklable ({error}); create such objects inside "
            "the function"
        ) from error


def in_new_interpreter(function: Callable[[], object]) -> Callable[[], NoReturn]:
    """Returns a function that turns a forked child into a new interpreter that calls ``function`` and exits.

    As with a fork, the child keeps its open files and the state of the random number generators on the CPU.
    """
    script = getattr(sys.modules["__main__"], "__file__", None)
    message = sys.path, sys.argv, script, by_value((function, rng.get_state(with_gpu=False)))

    def replace_process() -> NoReturn:
        with open_memory_file("gossamer") as file:
            pickle.dump(message, file)
            file.seek(0)
            for descriptor in os.listdir("/proc/self/fd"):
                with contextlib.suppress(OSError):  # that of the listing is already closed
                    os.set_inheritable(int(descriptor), True)
            os.execv(sys.executable, [sys.executable, "-c", _BOOTSTRAP, str(file.fileno())])

    return replace_process


def run_payload(payload: bytes) -> NoReturn:
    function, generators = pickle.loads(payload)  # imports PyTorch
    rng.set_state(generators)
    function()
    sys.stdout.flush()
    os._exit(0)
