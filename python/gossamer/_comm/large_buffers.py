"""Keeps large constant buffers, such as attention masks, out of the exact averages of gradients."""

import torch
from torch import Tensor

from .communicator import Communicator
from .header import BufferPacking, HeaderBuffers

# Smaller buffers, such as BatchNorm's, often change in every step, and are not worth a second average.
LARGE_WORDS = 1 << 14


def header_buffers(comm: Communicator, packing: BufferPacking) -> HeaderBuffers:
    """Returns the way in which the exact averages of this run carry the buffers."""
    # All processes must see the same flags. Shards have separate headers, and an evicted peer keeps its own.
    has_one_header = not (comm.flat.sharded or comm.run.elastic)
    if has_one_header and any(words > LARGE_WORDS for words in packing.words):
        return _ChangedBuffers(comm, packing)
    return HeaderBuffers(packing)


class _ChangedBuffers(HeaderBuffers):
    """Puts a flag in the place of each large buffer, and sends the flagged ones in a second average.

    The root is the process that provides the buffers. Every process keeps the contents that it has last
    received. It sets a buffer's flag if it has none, and the root also sets it if the buffer has changed
    since. The contents travel in an average instead of a broadcast, because peers that have finished
    training still take part in averages.

    One more flag tells whether any peer besides the root's has contributed. If none has, they have finished
    or one has skipped the step, and nothing was averaged.
    """

    def __init__(self, comm: Communicator, packing: BufferPacking) -> None:
        super().__init__(packing)
        self._comm = comm
        self._large = [index for index, words in enumerate(packing.words) if words > LARGE_WORDS]
        # That one flag, a flag per buffer that the root has, and a slot per buffer.
        slot_sizes = [1 if words > LARGE_WORDS else words for words in packing.words]
        self._sizes = [1, len(packing.words), *slot_sizes]
        self.size = sum(self._sizes)
        self._received: dict[int, Tensor] = {}  # in int16, by the index of the buffer
        self._own: list[Tensor] = []  # the root's contents, between write() and read()

    def write(self, part: Tensor, is_root: bool) -> None:
        has_others, present, *slots = part.split(self._sizes)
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
                slots[index].copy_(words)
            elif index in self._received:
                slots[index].copy_((words != self._received[index]).any())

    def read(self, part: Tensor) -> Tensor:
        has_others, present, *slots = part.split(self._sizes)
        weights = present.tolist()
        reaches_peers, *flags = torch.cat([has_others, *(slots[index] for index in self._large)]).tolist()
        flagged = [index for index, flag in zip(self._large, flags, strict=True) if flag and weights[index]]
        if flagged:
            self._transfer(flagged, bool(reaches_peers))
        self._own = []

        whole = part.new_zeros(self._packing.size)
        whole[: len(present)] = present
        for index, words in enumerate(self._packing.contents(whole)):
            if len(words) <= LARGE_WORDS:
                words.copy_(slots[index])
            elif weights[index]:
                words.copy_(self._received[index]).mul_(weights[index])
        if flagged and not reaches_peers:  # the other peers still have older contents
            self.release()
        return whole

    def release(self) -> None:
        self._received.clear()

    def _transfer(self, indices: list[int], reaches_peers: bool) -> None:
        """Gives the processes the root's contents of these buffers."""
        comm, node = self._comm, self._comm.node
        sizes = [1, *(self._packing.words[index] for index in indices)]
        capacity = node.padded_size(sum(sizes)) if node else sum(sizes)
        vector = torch.zeros(capacity, dtype=torch.float32, device=comm.flat.device)[: sum(sizes)]
        weight, *contents = vector.split(sizes)
        if self._own:
            weight.fill_(1)
            for index, words in zip(indices, contents, strict=True):
                words.copy_(self._own[index])
        if node:
            node.average(vector)
        if reaches_peers:
            comm.average_gradient([vector])
        for index, words in zip(indices, contents, strict=True):
            self._received[index] = words.div_(weight).round_().to(torch.int16)
