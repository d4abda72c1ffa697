"""Keeps the values of tensors while they are temporarily overwritten, without doubling their memory."""

import contextlib
import os
import tempfile
import warnings
from collections.abc import Iterator, Sequence
from typing import IO

import torch
from torch import Tensor

from .._comm.tensors import CHUNK_SIZE, as_bytes, flatten

# Smaller backups stay in memory.
MIN_FILE_BYTES = 4 << 20


class TensorCopy:
    """A copy of tensors outside the memory that trains them: on the host for a GPU, in a file for the CPU.

    It does not keep the tensors alive. The file has no name, so it disappears even if the process is killed.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._file: IO[bytes] | None = None
        self._sizes = [tensor.nbytes for tensor in tensors]
        # For each chunk of each tensor: its saved bytes or their position in the file.
        self._saved: list[list[Tensor | int]] = []
        if sum(tensor.nbytes for tensor in tensors if tensor.is_cpu) >= MIN_FILE_BYTES:
            try:
                self._file = tempfile.TemporaryFile()  # noqa: SIM115
                self._saved = [list(self._save(tensor)) for tensor in tensors]
                self._file.flush()
                return
            except OSError as error:
                self.close()
                warnings.warn(
                    f"keeping a second model in memory, because a temporary file failed: {error}; set TMPDIR "
                    "to a directory with more space",
                    stacklevel=2,
                )
        # There is no file, so the chunks stay in host memory.
        self._saved = [list(self._save(tensor)) for tensor in tensors]

    def read(self, index: int) -> Tensor:
        """Returns the saved bytes of a tensor, on the CPU."""
        data = torch.empty(self._sizes[index], dtype=torch.uint8, device="cpu")
        self._read_into(data, index)
        return data

    def close(self) -> None:
        if self._file:
            with contextlib.suppress(OSError):  # closing retries a failed write
                self._file.close()
        self._file, self._saved = None, []

    def _save(self, tensor: Tensor) -> Iterator[Tensor | int]:
        for chunk in _chunks(as_bytes(tensor)):
            if self._file:
                position = self._file.tell()
                self._file.write(chunk.numpy().data)
                yield position
            else:
                yield chunk.to("cpu", copy=True)

    def _read_into(self, data: Tensor, index: int) -> None:
        for chunk, saved in zip(_chunks(data), self._saved[index], strict=True):
            self._load(chunk, saved)

    def _load(self, chunk: Tensor, saved: Tensor | int) -> None:
        if isinstance(saved, Tensor):
            chunk.copy_(saved)
        elif not self._file or os.preadv(self._file.fileno(), [chunk.numpy().data], saved) != len(chunk):
            raise OSError("cannot read the local model from its temporary file; resume from a checkpoint")


class Backup(TensorCopy):
    """A copy that can be written back to its tensors, which must have no gaps or overlaps."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._targets = [flatten(tensor).view(torch.uint8) for tensor in tensors]
        super().__init__(self._targets)

    def restore(self, index: int) -> None:
        """Overwrites a tensor with its saved values."""
        self._read_into(self._targets[index], index)

    def swap(self) -> None:
        """Exchanges the current and the saved values of all tensors."""
        for target, saved_chunks in zip(self._targets, self._saved, strict=True):
            for chunk, saved in zip(_chunks(target), saved_chunks, strict=True):
                current = chunk.to("cpu", copy=True)
                self._load(chunk, saved)
                if isinstance(saved, Tensor):
                    saved.copy_(current)
                elif self._file:
                    self._file.seek(saved)
                    self._file.write(current.numpy().data)
                    self._file.flush()


def _chunks(data: Tensor) -> Sequence[Tensor]:
    if not data.numel():  # split() would return one empty chunk
        return ()
    return data.split(CHUNK_SIZE)
