"""Counters and controls of the fake GPUs, for processes that tests/cuda/pytorch/run has started."""

import collections
import contextlib
import ctypes
import faulthandler
import sys
import threading
import traceback
from collections.abc import Iterator

_driver = ctypes.CDLL("libcuda.so.1")
_DEFAULT_STREAM = 1  # CU_STREAM_LEGACY
_WAIT_LIMIT_S = 120
# The fields of Counters in fake_driver.h.
_COUNTERS = """contexts calls_without_context allocations pinned_allocations bytes_in_use synchronizations
thread_synchronizations session_synchronizations session_launches host_copies pageable_copies downloaded_bytes
ipc_copies ipc_bytes flushes stalled_threads context_depth spinning_waits capture_hazards""".split()
# The operators whose CUDA implementations launch no kernel of their own.
_KEPT = """empty empty_strided resize_ set_ is_set_to as_strided view _reshape_alias unfold view_as_real
view_as_complex _local_scalar_dense record_stream is_pinned _pin_memory _efficientzerotensor _fused_sdp_choice
_fused_rms_norm convolution_backward""".split()
_libraries = []


def counters() -> collections.Counter[str]:
    """Returns the driver's totals for this process."""
    values = (ctypes.c_uint64 * 64)()
    _driver.fake_cuda_counters(values)
    return collections.Counter(dict(zip(_COUNTERS, values)))


def launches() -> collections.Counter[str]:
    """Returns how often this process has launched each of Gossamer's kernels."""
    counts: collections.Counter[str] = collections.Counter()
    report = ctypes.CFUNCTYPE(None, ctypes.c_char_p, ctypes.c_uint64)
    _driver.fake_cuda_launches(report(lambda name, count: counts.update({name.decode(): count})))
    return counts


def operations() -> tuple[collections.Counter[str], collections.Counter[str], collections.Counter[str]]:
    """Returns the calls of each kernel, operator, collective and copy, and their bytes read and written.

    A call counts each byte of device memory once, as if the cache served its further accesses.
    """
    return _operation_totals(0), _operation_totals(1), _operation_totals(2)


def instructions() -> collections.Counter[str]:
    """Returns the PTX instructions that the threads of each of Gossamer's kernels have executed."""
    return _operation_totals(3)


def host_seconds() -> float:
    """Returns the CPU time of this thread, without that of emulating kernels and operators."""
    _driver.fake_cuda_host_seconds.restype = ctypes.c_double
    return _driver.fake_cuda_host_seconds()


def only_count() -> None:
    """Skips Gossamer's kernels from now on, so that the calls of a large model can be counted."""
    _driver.fake_cuda_only_count()


def occupy(seconds: float) -> None:
    """Enqueues a kernel that takes this long on the current stream, without using the CPU."""
    _driver.fake_cuda_occupy(_current_stream(), ctypes.c_double(seconds))


@contextlib.contextmanager
def stalled() -> Iterator[None]:
    """Keeps the work that the block enqueues on the current stream from completing before the block ends.

    Raises:
        AssertionError: The block waits for that work. The message shows where.
    """
    thread, waits = threading.get_ident(), []

    def give_up() -> None:
        waits.append("".join(traceback.format_stack(sys._current_frames()[thread], limit=12)))
        _driver.fake_cuda_set_stalled(None)

    _driver.fake_cuda_set_stalled(_current_stream())
    (timer := threading.Timer(_WAIT_LIMIT_S, give_up)).start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()
        _driver.fake_cuda_set_stalled(None)
    assert not waits, f"the host has waited for the GPU in\n{waits[0]}"


def install() -> None:
    """Replaces PyTorch's CUDA kernels, and turns off the libraries that the driver cannot run."""
    import fake_graphs
    import torch

    aten = ctypes.CDLL("libfake_aten.so")
    for name in {"aten::copy_", *torch._C._dispatch_get_registrations_for_dispatch_key("CUDA")}:
        if name.startswith("aten::") and name.removeprefix("aten::").partition(".")[0] not in _KEPT:
            aten.fake_aten_replace(name.encode())
    _libraries.append(library := torch.library.Library("aten", "IMPL"))
    library.impl("_thnn_fused_gru_cell", _gru_cell, "AutogradCUDA")
    _trust_queries(torch.cuda.Event)
    _trust_queries(torch.cuda.Stream)
    torch.cuda._sleep = lambda cycles: occupy(cycles / 2e9)
    fake_graphs.install()
    torch.backends.cudnn.enabled = False
    for kind in "flash", "mem_efficient", "cudnn":
        getattr(torch.backends.cuda, f"enable_{kind}_sdp")(False)
    faulthandler.enable(sys.__stderr__)  # a race aborts the process, and this shows where


def _operation_totals(column: int) -> collections.Counter[str]:
    counts: collections.Counter[str] = collections.Counter()

    def add(name: bytes, *totals: int) -> None:
        counts[name.decode()] = totals[column]

    _driver.fake_cuda_operations(ctypes.CFUNCTYPE(None, ctypes.c_char_p, *[ctypes.c_uint64] * 4)(add))
    return counts


def _trust_queries(kind: type) -> None:
    """Lets a script rely on its own ``query()``. The race checker ignores those that PyTorch makes."""
    original = kind.query

    def query(self) -> bool:
        is_complete = original(self)
        if is_complete:
            self.synchronize()
        return is_complete

    kind.query = query


def _current_stream() -> ctypes.c_void_p:
    return ctypes.c_void_p(sys.modules["torch"].cuda.current_stream().cuda_stream or _DEFAULT_STREAM)


def _gru_cell(inputs, hidden, state, input_bias=0, hidden_bias=0):
    """The CPU has no kernel for this operator."""
    input_reset, input_update, input_new = (inputs + input_bias).chunk(3, 1)
    hidden_reset, hidden_update, hidden_new = (hidden + hidden_bias).chunk(3, 1)
    candidate = (input_new + (input_reset + hidden_reset).sigmoid() * hidden_new).tanh()
    return (state - candidate) * (input_update + hidden_update).sigmoid() + candidate, state.new_empty(0)
