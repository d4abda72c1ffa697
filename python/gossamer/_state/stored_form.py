"""Converts the training state to and from the metadata and tensors that the worker stores or sends."""

import contextlib
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from .._comm.communicator import Communicator
from .._comm.forms import reject_packed
from .._comm.serialization import Decoder, MalformedError, check_text, encode, from_json, to_json
from .._comm.tensors import as_bytes, clean_name, is_dense, local, unshard
from .._core import Checkpointer, StateSource, TensorRole
from .._optim.moments import known_moments, known_momentum
from .._optim.optimizer_set import OptimizerSet
from .._runtime.errors import ConfigError
from .optimizer_state import keep_only_groups
from .pretrained_files import placeholder_names
from .replica import ModelReplica

# Tensors of other types are stored as bytes.
_SAFETENSORS_DTYPES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.bool: "BOOL",
}
MODEL_FILE_DTYPES = _SAFETENSORS_DTYPES | {
    torch.complex64: "C64",
    torch.float8_e4m3fn: "F8_E4M3",
    torch.float8_e5m2: "F8_E5M2",
    torch.uint64: "U64",
    torch.uint32: "U32",
    torch.uint16: "U16",
    torch.uint8: "U8",
}

# A tensor for the worker: its name, safetensors type, shape, bytes, whether it is the model's, and its role.
Entry = tuple[str, str, list[int], Tensor, bool, TensorRole]


class StoredForm:
    """The form of checkpoints, of the state for a rejoining peer, and of the final model."""

    def __init__(
        self, comm: Communicator, checkpointer: Checkpointer, replica: ModelReplica, optimizers: OptimizerSet
    ) -> None:
        self._comm, self._flat, self._checkpointer = comm, comm.flat, checkpointer
        self._replica, self._optimizers = replica, optimizers

    def encode(self, state: dict[str, Any]) -> tuple[bytes, list[Entry]]:
        """Returns the metadata and the tensors of a result of ``TrainingState.collect()``."""
        model = state.pop("model")
        tensors: dict[str, Tensor] = {}
        encoded_model = {name: encode(value, name, tensors) for name, value in model.items()}
        # Another member may have named a buffer. One that is stored in parts leaves its name free, and the
        # state of a loader must not pass for it, or other members could replace that when the job resumes.
        in_model = model.keys() & tensors.keys()
        saved = {
            "model": encoded_model,
            "device": self._flat.device.type,
            "state": encode(state, "state", tensors),
        }

        # A run that resumes from the averaged model combines these tensors as averaged_model() would. They
        # include the optimizers' copies of the weights, which would otherwise undo the average.
        copies = {local(tensor).data_ptr() for _, tensor in self._replica.copies.pairs()}
        in_model.update(name for name, tensor in tensors.items() if local(tensor).data_ptr() in copies)
        copied = self._replica.copied_tensors(model)
        if copied:  # see StateTensor in runtime/storage/state_dict.h
            names = bytearray("\n".join(copied).encode())
            tensors["copied_tensors"] = torch.frombuffer(names, dtype=torch.uint8)

        roles = self._roles_of_moments()
        entries = []
        for name, tensor in tensors.items():
            role = TensorRole.ESSENTIAL
            if name.startswith("state/optimizers/"):
                role = roles.get(tensor.data_ptr(), TensorRole.TRAINED)
            elif name in model or name.startswith(("state/objects/", "state/parts/")):
                role = TensorRole.TRAINED
            if tensor.numel():
                entries.append(self._entry(name, tensor, name in in_model, role))
        return to_json(saved), entries

    def _roles_of_moments(self) -> dict[int, TensorRole]:
        """Returns the roles of the optimizers' moving averages, by their addresses."""
        roles: dict[int, TensorRole] = {}
        for optimizer in self._optimizers.by_name().values():
            for moment in known_moments(optimizer):
                roles[local(moment).data_ptr()] = TensorRole.MOMENT
            for moment in map(local, known_momentum(optimizer)):
                if is_dense(moment):
                    roles[moment.data_ptr()] = TensorRole.MOMENTUM
        return roles

    def _entry(self, name: str, tensor: Tensor, in_model: bool, role: TensorRole) -> Entry:
        data = as_bytes(tensor)
        if self._comm.cuda_device is None or data.device != self._flat.device:  # the worker cannot read it
            data = data.cpu()
        if tensor.dtype not in _SAFETENSORS_DTYPES:
            return name, "U8", list(data.shape), data, in_model, role
        return name, _SAFETENSORS_DTYPES[tensor.dtype], list(tensor.shape), data, in_model, role

    def decode(
        self, metadata: bytes, source: StateSource, absent: set[str], is_foreign: bool
    ) -> tuple[dict[str, Any], Callable[[Any], Tensor]]:
        """Reverses ``encode()``. Returns the state, and the function that reads an entry of its model.

        Model tensors are read one at a time, so there is never a second copy of the model.
        """

        def read_bytes(name: str) -> Tensor | None:
            if name in absent:
                return None
            return torch.frombuffer(self._checkpointer.read_tensor(name), dtype=torch.uint8).clone()

        decoder = Decoder(read_bytes, is_foreign)
        try:
            saved = from_json(metadata)
            devices = self._devices_for(saved["device"])
            state = {**decoder.decode(saved["state"], devices), "model": saved["model"]}
        except (MalformedError, KeyError, TypeError) as error:
            if source == StateSource.PEER:
                raise MalformedError(f"cannot load the state that a peer has sent: {error}") from error
            raise ConfigError(
                "the checkpoint was not written by Gossip.save(); use another directory"
            ) from error
        if is_foreign:
            check_text([list(state["model"]), state["optimizers"], state["parts"], state["schedulers"]])
            for key in state.keys() - {"model", "modules", "optimizers", "objects"}:
                reject_packed(state[key], key)
        return state, lambda entry: decoder.decode(entry, {})

    def _devices_for(self, saved_with: str) -> dict[str, torch.device]:
        """Tensors that were on the model's accelerator follow the model, whose device may have changed."""
        if saved_with != "cpu":
            return {saved_with: self._flat.device}
        if self._flat.device.type == "cuda":
            return {"cuda": self._flat.device}
        if torch.cuda.device_count():
            return {"cuda": torch.device("cuda")}
        return {}

    def model_file(self) -> tuple[list[tuple[str, str, list[int]]], Callable[[int], Tensor], dict[str, str]]:
        """Returns the arguments with which the worker saves the model. Collective within a node.

        Tied tensors keep their first name, which ``load_model()`` accepts. A peer that is aborting makes the
        call in one process only.
        """
        omitted = self._replica.omitted_parameters()
        if self._comm.node and not self._comm.peer.aborting:
            omitted = set.intersection(*self._comm.node.all_gather(omitted))
        self._flat.reshard()
        seen = {id(self._flat.frozen[name]) for name in omitted}
        placeholders = placeholder_names(self._flat.model, seen) if seen and self._replica.is_final else []
        if placeholders is None:
            seen, placeholders = set(), []
        headers = [(name, "F32", [0]) for name in placeholders]
        tensors = [torch.empty(0, dtype=torch.float32, device="cpu") for _ in placeholders]
        for name, value in self._flat.model.state_dict(keep_vars=True).items():
            if not isinstance(value, Tensor) or id(value) in seen:
                continue
            seen.add(id(value))
            if is_dense(local(value)) and value.dtype in MODEL_FILE_DTYPES:
                headers.append((clean_name(name), MODEL_FILE_DTYPES[value.dtype], list(value.shape)))
                tensors.append(value.detach())
            elif self._comm.is_main:
                warnings.warn(
                    f"the saved model omits {name}, whose type safetensors cannot store", stacklevel=2
                )

        def read(index: int) -> Tensor:
            tensor = tensors[index]
            return as_bytes(unshard(tensor)).cpu()

        return headers, read, {"format": "pt"}


@contextlib.contextmanager
def rejecting_foreign() -> Iterator[None]:
    """Explains the errors that a missing field or one of the wrong type causes while a state is loaded."""
    try:
        yield
    except ConfigError:
        raise
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise MalformedError(
            f"cannot load the state that another member has sent: {error!r:.200}; use the same script and "
            "version of Gossamer on all machines"
        ) from error


def drop_incomplete(state: dict[str, Any], absent: set[str]) -> None:
    """Lets the owners of the ``absent`` tensors keep their own state, because zeros might not be valid."""

    def is_complete(path: str) -> bool:
        return not any(name == path or name.startswith(f"{path}/") for name in absent)

    state["model"] = {name: entry for name, entry in state["model"].items() if name not in absent}
    for kind in "objects", "parts":
        state[kind] = {
            name: saved for name, saved in state[kind].items() if is_complete(f"state/{kind}/{name}")
        }
    for name, entry in state["optimizers"].items():
        if not is_complete(f"state/optimizers/{name}"):
            keep_only_groups(entry)


def drop_replica(state: dict[str, Any]) -> None:
    """Drops the weights from a state, along with everything that fits only them. The job's progress stays."""
    state["model"], state["parts"] = {}, {}
    for entry in state["optimizers"].values():
        if "state_dict" in entry:
            keep_only_groups(entry)
