"""Writes the final models to the output directory."""

import json
import os
import warnings
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import Tensor

from ._communicator import Communicator
from ._tensors import clean_name, is_dense, is_sharded

# Models sharded with FSDP2 are gathered and written one file at a time. A file holds half as many bytes as
# one process's shard, but at least this many.
MIN_SHARD_BYTES = 16 << 20


def export_model(comm: Communicator, omitted: set[str], stem: str) -> None:
    """Writes ``stem``.safetensors, or numbered files and an index. All processes of a node must call it.

    A failed write only causes a warning, because the script can still save the trained model elsewhere.
    """
    if comm.node:
        omitted = set.intersection(*comm.node.all_gather(omitted))
    tensors = _select_tensors(comm, omitted)
    total = sum(tensor.numel() * tensor.element_size() for tensor in tensors.values())
    limit = max(MIN_SHARD_BYTES, total // (2 * comm.node.size)) if comm.node and comm.node.sharded else total
    groups: list[list[str]] = [[]]
    used = 0
    for name, tensor in tensors.items():
        size = tensor.numel() * tensor.element_size()
        if used and used + size > limit:
            groups.append([])
            used = 0
        groups[-1].append(name)
        used += size
    weight_map: dict[str, str] = {}
    for number, names in enumerate(groups, 1):
        path = f"{stem}-{number:05}-of-{len(groups):05}.safetensors" if groups[1:] else f"{stem}.safetensors"
        weight_map.update(dict.fromkeys(names, os.path.basename(path)))
        try:
            _write_file(comm, {name: tensors[name] for name in names}, path)
            if comm.is_node_leader and number == len(groups) > 1:
                index = {"metadata": {"total_size": total}, "weight_map": weight_map}
                Path(f"{stem}.safetensors.index.json").write_text(json.dumps(index, indent=2))
        except (OSError, safetensors.SafetensorError) as error:
            warnings.warn(f"cannot write {path}: {error}", stacklevel=2)


def _select_tensors(comm: Communicator, omitted: set[str]) -> dict[str, Tensor]:
    """Returns the state dict. Tied tensors keep their first name, which ``load_model()`` accepts."""
    comm.flat.reshard()
    seen = {id(comm.flat.frozen[name]) for name in omitted}
    tensors = {}
    for name, value in comm.flat.model.state_dict(keep_vars=True).items():
        if not isinstance(value, Tensor) or id(value) in seen:
            continue
        seen.add(id(value))
        if is_dense(value) and value.dtype != torch.complex128:
            tensors[clean_name(name)] = value.detach()
        elif comm.rank == 0:
            warnings.warn(f"the saved model omits {name}, whose type safetensors cannot store", stacklevel=2)
    return tensors


def _write_file(comm: Communicator, tensors: dict[str, Any], path: str) -> None:
    contents, storages = {}, set()
    for name, tensor in tensors.items():
        full = tensor.full_tensor() if is_sharded(tensor) else tensor
        if comm.is_node_leader:
            full = full.cpu().contiguous()
            storage = full.untyped_storage().data_ptr()
            contents[name] = full.clone() if storage in storages else full  # safetensors rejects overlaps
            storages.add(storage)
    if comm.is_node_leader:
        metadata = {"algorithm": comm.peer.worker.algorithm, "format": "pt"}
        os.makedirs(os.path.dirname(path), exist_ok=True)
        safetensors.torch.save_file(contents, f"{path}.tmp", metadata)
        os.replace(f"{path}.tmp", path)
