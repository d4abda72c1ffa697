"""Detects peers whose token IDs mean different things."""

import json
import warnings
import zlib
from typing import Any

from .._comm.communicator import Communicator
from .._core import VocabularyChecksum
from .observer import StepCheck


class TokenizerCheck(StepCheck):
    """Compares each peer's vocabulary with that of the metrics aggregator, and warns on both if they differ.

    It uses no collective, so that it also covers peers that join later.
    """

    _TOPIC = "tokenizer"

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._checksum: int | None = None
        self._has_sent = False

    def watch(self, tokenizer: Any) -> None:
        """Call before the first step. Ignores an object without ``get_vocab()``, such as None."""
        if hasattr(tokenizer, "get_vocab"):
            try:
                vocabulary = tokenizer.get_vocab()
            except NotImplementedError:  # from the base class in Transformers
                return
            entries = sorted((int(index), str(token)) for token, index in vocabulary.items())
            self._checksum = zlib.crc32(json.dumps(entries).encode())

    def keeps_watching(self) -> bool:
        return self._checksum is not None

    def step_ended(self, gossiped: bool) -> None:
        if self._checksum is None:
            return
        if not self._has_sent and (aggregator := self._comm.group.aggregator) is not None:
            self._has_sent = True
            self._send(aggregator, VocabularyChecksum(self._checksum, is_reply=False))
        for sender, data in self._comm.group.receive(self._TOPIC):
            theirs = VocabularyChecksum.parse(data)
            if theirs.value == self._checksum:
                continue
            if not theirs.is_reply:
                self._send(sender, VocabularyChecksum(self._checksum, is_reply=True))
            warnings.warn(
                f"peer {sender} ({self._comm.group.host(sender)}) has another tokenizer than this peer, so "
                "the same token ID stands for different text; load the same tokenizer on all machines",
                stacklevel=1,
            )

    def _send(self, peer: int, message: VocabularyChecksum) -> None:
        with self._comm.guard():
            self._comm.group.send(peer, self._TOPIC, message.serialize())
