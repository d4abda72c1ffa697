"""Carries the buffers through the exact averages of gradients, but large constant ones only once.

These averages may round to bf16. Each word of a buffer therefore travels as hexadecimal digits, which are
small enough to be recovered exactly.
"""

import torch
from torch import Tensor

from .communicator import Communicator
from .header import BufferPacking, HeaderBuffers

# Smaller buffers, such as BatchNorm's, often change in every step, and are not worth a second average.
LARGE_WORDS = 1 << 14

_DIGITS_PER_WORD = 4
_ROUNDING_PROBE = 0.1234567  # bf16 cannot represent it


def header_buffers(comm: Communicator, packing: BufferPacking) -> HeaderBuffers:
    """Returns the way in which the exact averages of this run carry the buffers."""
    # All processes must see the same flags. Shards have separate headers, and an evicted peer keeps its own.
    has_one_header = not (comm.flat.sharded or comm.run.elastic)
    if has_one_header and any(words > LARGE_WORDS for words in packing.words):
        return _ChangedBuffers(comm, packing)
    return _AllBuffers(packing)


def _to_digits(words: Tensor) -> Tensor:
    """Splits int16 words into their digits."""
    shifts = 4 * torch.arange(_DIGITS_PER_WORD, dtype=torch.int16, device=words.device)
    return ((words[:, None] >> shifts) & 15).view(-1)


def _from_digits(mean: Tensor, weight: Tensor | float) -> Tensor:
    """Returns the int16 words whose digits an average has multiplied by ``weight``."""
    shifts = 4 * torch.arange(_DIGITS_PER_WORD, dtype=torch.int16, device=mean.device)
    digits = mean.div(weight).round_().to(torch.int16).view(-1, _DIGITS_PER_WORD)
    return (digits << shifts).sum(1, dtype=torch.int16)


class _AllBuffers(HeaderBuffers):
    """Carries the root's weight in the average, followed by the digits of its packed buffers."""

    def __init__(self, packing: BufferPacking) -> None:
        super().__init__(packing)
        if packing.size:
            self.size = 1 + _DIGITS_PER_WORD * packing.size

    def write(self, part: Tensor, is_root: bool) -> None:
        if not is_root or not self.size:
            return
        words = part.new_zeros(self._packing.size, dtype=torch.int16)
        self._packing.write(words)
        part[:1].fill_(1)
        part[1:].copy_(_to_digits(words))

    def read(self, part: Tensor) -> Tensor:
        # If the root has not contributed, all elements are zero, and must stay so.
        weight = part[:1].clamp(min=torch.finfo(part.dtype).tiny)
        return _from_digits(part[1:], weight).float()


class _ChangedBuffers(HeaderBuffers):
    """Puts a flag in the place of each large buffer, and sends the flagged ones in a second average.

    Every process keeps what it has last received. It sets the flag if it has nothing, and the root also does
    if its buffer has changed since. Unlike a broadcast, an average includes the peers that have finished.

    One more flag tells whether other peers than the root's have contributed. If not, they have finished, or
    one has skipped the step, so that nothing was averaged. A probe tells whether the averages are rounded,
    because only then are the large buffers worth splitting into digits.
    """

    def __init__(self, comm: Communicator, packing: BufferPacking) -> None:
        super().__init__(packing)
        self._comm = comm
        self._large = [index for index, words in enumerate(packing.words) if words > LARGE_WORDS]
        self._sizes = [
            1,
            1,
            len(packing.words),
            *(1 if words > LARGE_WORDS else _DIGITS_PER_WORD * words for words in packing.words),
        ]
        self.size = sum(self._sizes)
        self._received: dict[int, Tensor] = {}  # in int16, by the index of the buffer
        self._own: list[Tensor] = []  # the root's contents, between write() and read()

    def write(self, part: Tensor, is_root: bool) -> None:
        has_others, probe, present, *slots = part.split(self._sizes)
        probe.fill_(_ROUNDING_PROBE)
        has_others.fill_(self._comm.group.rank != 0)
        for index in self._large:
            slots[index].fill_(index not in self._received)
        if not is_root:
            return
        whole = part.new_zeros(self._packing.size, dtype=torch.int16)
        self._packing.write(whole)
        present.copy_(whole[: len(present)])
        self._own = self._packing.contents(whole)
        for index, words in enumerate(self._own):
            if len(words) <= LARGE_WORDS:
                slots[index].copy_(_to_digits(words))
            elif index in self._received:
                slots[index].copy_((words != self._received[index]).any())

    def read(self, part: Tensor) -> Tensor:
        has_others, probe, present, *slots = part.split(self._sizes)
        weights = present.tolist()
        reaches_peers, *flags = torch.cat([has_others, *(slots[index] for index in self._large)]).tolist()
        flagged = [index for index, flag in zip(self._large, flags, strict=True) if flag and weights[index]]
        if flagged:
            self._transfer(flagged, bool(reaches_peers), is_rounded=bool(probe == probe.bfloat16()))
        self._own = []

        whole = part.new_zeros(self._packing.size)
        whole[: len(present)] = present
        for index, words in enumerate(self._packing.contents(whole)):
            if not weights[index]:
                continue
            if len(words) <= LARGE_WORDS:
                words.copy_(_from_digits(slots[index], weights[index])).mul_(weights[index])
            else:
                words.copy_(self._received[index]).mul_(weights[index])
        if flagged and not reaches_peers:  # the other peers still have older contents
            self.release()
        return whole

    def release(self) -> None:
        self._received.clear()

    def _transfer(self, indices: list[int], reaches_peers: bool, is_rounded: bool) -> None:
        """Gives the processes the root's contents of these buffers."""
        comm, node = self._comm, self._comm.node
        per_word = _DIGITS_PER_WORD if is_rounded else 1
        sizes = [1, *(per_word * self._packing.words[index] for index in indices)]
        capacity = node.padded_size(sum(sizes)) if node else sum(sizes)
        vector = torch.zeros(capacity, dtype=torch.float32, device=comm.flat.device)[: sum(sizes)]
        weight, *contents = vector.split(sizes)
        if self._own:
            weight.fill_(1)
            for index, words in zip(indices, contents, strict=True):
                words.copy_(_to_digits(self._own[index]) if is_rounded else self._own[index])
        if node:
            node.average(vector)
        if reaches_peers:
            comm.average_gradient([vector])
        for index, words in zip(indices, contents, strict=True):
            if is_rounded:
                self._received[index] = _from_digits(words, weight)
            else:
                self._received[index] = words.div_(weight).round_().to(torch.int16)
