"""Which backward passes the script wants to be reduced."""

import contextlib
import enum
from collections.abc import Iterator


class PassKind(enum.Enum):
    """The purpose of a backward pass."""

    SYNCED = enum.auto()  # a training pass whose gradients are reduced, if it completes a window
    LOCAL = enum.auto()  # a training pass under no_sync()
    OTHER = enum.auto()  # not part of training, as for a saliency map


class SyncRequests:
    """Tracks ``no_sync()``, and what the wrapper or a framework knows about the purpose of a pass.

    DDP reduces a backward pass only if its forward pass went through the wrapper, and ``no_sync()`` applies
    to that forward pass. ``GossipDataParallel`` does the same. A framework marks its own backward passes
    instead. With plain ``join()``, every pass counts as training.

    Attributes:
        forward_called: Set by the wrapper's ``forward()``. That reads no state of this object, so that one
            compiled graph serves with and without ``no_sync()``.
        only_marked: Whether passes outside of ``marked()`` are for other purposes. Its first use sets this.
        was_disabled: Whether the script has entered ``no_sync()`` since the last step ended.
    """

    def __init__(self) -> None:
        self.forward_called = False
        self.only_marked = False
        self.was_disabled = False
        self._lacks_pass = False  # since the script has last entered no_sync()
        self._enabled = True
        self._is_marked = False
        self._has_wrapper = False  # the wrapper has ever run
        self._requested = False  # a forward pass since the last backward pass has requested a reduction
        self._by_wrapper = PassKind.OTHER

    @property
    def enabled(self) -> bool:
        """False inside ``no_sync()``."""
        return self._enabled

    @enabled.setter
    def enabled(self, value: bool) -> None:
        self._count_forward()
        if self._enabled and not value:
            self.was_disabled = self._lacks_pass = True
        self._enabled = value

    def take_replay(self) -> bool:
        """Returns, once, whether ``no_sync()`` has ended and no backward pass has run since it began."""
        if not self._enabled:
            return False
        lacks_pass, self._lacks_pass = self._lacks_pass, False
        return lacks_pass

    @contextlib.contextmanager
    def marked(self) -> Iterator[None]:
        """Declares that the backward passes inside the block are for training."""
        self.only_marked = True
        previous = self._is_marked
        self._is_marked = True
        try:
            yield
        finally:
            self._is_marked = previous

    def kind(self, communicates: bool) -> PassKind:
        """Returns the purpose of the running pass.

        Args:
            communicates: Whether a reduction involves other processes. If not, the wrapper has no say.
        """
        self._count_forward()
        if self.only_marked and not self._is_marked:
            return PassKind.OTHER
        if self._has_wrapper and communicates:
            return self._by_wrapper
        if self._enabled:
            return PassKind.SYNCED
        return PassKind.LOCAL

    def end_backward(self) -> None:
        self._count_forward()
        self._requested = self._lacks_pass = False

    def end_step(self, had_backward: bool) -> None:
        self._count_forward()
        self.was_disabled = self._lacks_pass = False
        if not had_backward:  # its forward passes were for torch.autograd.grad()
            self._requested = False
        if not self._requested:  # otherwise, the next step's forward pass has already run
            self._by_wrapper = PassKind.OTHER

    def _count_forward(self) -> None:
        """Attributes the wrapper's calls since the last event to the current state of ``no_sync()``."""
        if not self.forward_called:
            return
        self.forward_called = False
        self._has_wrapper = True
        if self._enabled:
            self._requested = True
        if self._requested:
            self._by_wrapper = PassKind.SYNCED
        else:
            self._by_wrapper = PassKind.LOCAL
