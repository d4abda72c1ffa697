"""Tests that messages travel from a tensor's own memory, and that their receivers get memory of their own."""

import contextlib
import json
import math
import re
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch
from helpers.training import raises
from torch.utils._pytree import tree_leaves

import gossamer
from gossamer import _core
from gossamer._comm.serialization import MalformedError, dumps, lend, loads

LARGE = 20_000  # elements of a float32 tensor that stays in its message
# Each returns what the other one of two peers has passed. Only rank 0 broadcasts.
CALLS = {
    "exchange": lambda gossip, value: gossip.exchange(value, [1 - gossip.rank])[1 - gossip.rank],
    "all_gather": lambda gossip, value: gossip.all_gather(value)[1 - gossip.rank],
    "broadcast": lambda gossip, value: gossip.broadcast(value),
    "send": lambda gossip, value: gossip.send(value, 1 - gossip.rank) or gossip.receive(math.inf)[0][1],
}


def join(**settings):
    return gossamer.join(torch.nn.Linear(1, 1), None, "custom", "complete", **settings)


def mixed_value(seed):
    """The odd sizes would misalign the tensors that follow them."""
    generator = torch.Generator().manual_seed(seed)

    def draw(*shape, dtype=torch.float32):
        return torch.randn(shape, generator=generator, dtype=dtype)

    return {
        "small": [draw(3).to(torch.int8), draw(), draw(0, 2), draw(5) > 0],
        "large": [draw(LARGE + 1), draw(2 * LARGE + 1).bfloat16(), draw(LARGE, dtype=torch.float64)],
        "views": [draw(200, 100).T, draw(LARGE + 3)[3:], draw(1).expand(LARGE), draw(4 * LARGE) > 0],
        "lazy": [draw(LARGE, dtype=torch.complex64).conj(), draw(1, dtype=torch.complex64).conj().imag],
        "arrays": [
            draw(LARGE).numpy(),
            draw(LARGE).numpy()[::-1],
            draw(1, 3).numpy()[::-1],
            np.zeros((0, 2)),
        ],
        "line\nbreak": np.array(seed),
    }


def assert_equal(actual, expected):
    for one, other in zip(tree_leaves(actual), tree_leaves(expected), strict=True):
        assert (type(one), one.dtype, one.shape) == (type(other), other.dtype, other.shape)
        assert (one == other).all()


def test_pieces_are_the_memory_of_the_tensors():
    tensors, array = [torch.ones(3), torch.nn.Parameter(torch.ones(LARGE, 2))], np.ones(LARGE)
    pieces = [torch.from_dlpack(piece) for piece in lend([tensors, array]) if not isinstance(piece, bytes)]
    addresses = [*(tensor.data_ptr() for tensor in tensors), array.ctypes.data]
    assert [piece.data_ptr() for piece in pieces] == addresses
    tensors[0].resize_(100)  # lending has not fixed the size of its storage


def test_only_large_tensors_stay_in_their_message():
    message = _core.join_pieces(
        lend([torch.ones(3, dtype=torch.int8), torch.ones(LARGE + 1), torch.ones(LARGE)])
    )
    tensors = loads(message)
    offsets = [tensor.data_ptr() - message.ctypes.data for tensor in tensors]
    assert [0 <= offset < len(message) for offset in offsets] == [False, True, True]
    for tensor in tensors:  # torch.save() writes whole storages
        assert tensor.untyped_storage().nbytes() == tensor.nbytes and tensor.data_ptr() % 64 == 0


@pytest.mark.parametrize("call", CALLS)
def test_results_share_no_memory_with_what_was_sent(call):
    """Simulated peers have one address space."""

    def run():
        with join() as gossip:
            source = 0 if call == "broadcast" else 1 - gossip.rank
            own = mixed_value(gossip.rank)
            first = CALLS[call](gossip, own)
            assert_equal(own, mixed_value(gossip.rank))
            gossip.barrier()
            second = CALLS[call](gossip, own)
            for leaf in tree_leaves([own["large"], own["arrays"], second]):
                leaf[...] = 0
            gossip.barrier()
            assert_equal(first, mixed_value(source))

    gossamer.simulate(run, 2)


@pytest.mark.parametrize("call", ["exchange", "send"])
def test_sender_may_overwrite_its_tensor_while_the_message_travels(call):
    def run():
        with join() as gossip:
            value = torch.full((50 * LARGE,), 1.0 + gossip.rank)
            if gossip.rank == 0:
                gossip.exchange(value, [1], []) if call == "exchange" else gossip.send(value, 1)
                value.fill_(math.nan)
                return
            received = (
                gossip.exchange(None, [], [0])[0] if call == "exchange" else gossip.receive(math.inf)[0][1]
            )
            assert torch.equal(received, torch.ones_like(value))

    faults = {"loss": 0.2, "duplicate": 0.1}
    gossamer.simulate(run, 2, network={"latency": "50 ms", "bandwidth": "10 MB/s"}, faults=faults)


@pytest.mark.parametrize("call", CALLS)
def test_counted_bytes_are_those_of_the_tensors(call):
    value = [torch.rand(10 * LARGE + 1), torch.rand(10 * LARGE, dtype=torch.float64)]

    def run():
        with join() as gossip:
            CALLS[call](gossip, value)
            gossip.barrier()
            return gossip.stats()["bytes_sent"], gossip.stats()["bytes_received"]

    (sent, _), (_, received) = gossamer.simulate(run, 2).values
    size = sum(tensor.nbytes for tensor in value)
    assert size < sent < 1.01 * size and size < received < 1.01 * size  # each payload has a header


def test_all_reduce_leaves_its_argument_alone():
    def run():
        with join() as gossip:
            value = torch.arange(LARGE + 1.0)[1:] + gossip.rank
            mean = gossip.all_reduce(value)
            assert torch.equal(mean, torch.arange(LARGE) + 2.0)
            mean.zero_()
            assert torch.equal(value, torch.arange(LARGE) + 1.0 + gossip.rank)

    gossamer.simulate(run, 3)


def memory_bytes(field):
    return 1024 * int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[1])


@contextlib.contextmanager
def at_most_copies(count, size):
    """Each copy that is alive at the same time as the others raises the peak of the process's memory."""
    Path("/proc/self/clear_refs").write_text("5")
    before = memory_bytes("VmRSS")
    yield
    assert (memory_bytes("VmHWM") - before) / size < count + 0.5


@pytest.mark.parametrize("parts", [1, pytest.param(16, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("call", "copies"),
    [
        ("exchange", 1),  # the receiver's result
        ("send", 2),  # also the sender's queue
        ("broadcast", 2),  # the result of each peer
        ("all_gather", 2),
    ],
)
def test_number_of_copies(call, copies, parts):
    size = 48 << 20

    def transfer(gossip, value):
        if call == "exchange":
            return gossip.exchange(value, [1], []) if gossip.rank == 0 else gossip.exchange(None, [], [0])
        if call == "send":
            return gossip.send(value, 1) if gossip.rank == 0 else gossip.receive(math.inf)
        return getattr(gossip, call)(value)

    def run():
        with join(buffer_mib=8) as gossip:
            value = [torch.ones(size // 4 // parts) for _ in range(parts)] if gossip.rank == 0 else None
            for limit in math.inf, copies:  # the first call allocates the transport's buffers
                gossip.barrier()
                with at_most_copies(limit, size) if gossip.rank == 0 else contextlib.nullcontext():
                    gossip.barrier()
                    result = transfer(gossip, value)
                    gossip.barrier()
                del result

    gossamer.simulate(run, 2)


def test_messages_in_checkpoints_of_format_1_are_readable():
    """They end in a file of safetensors, whose tensors are not aligned."""
    value = {"b": torch.arange(3, dtype=torch.int8), "a": torch.rand(LARGE, dtype=torch.float64)}
    items = [[k, ["tensor", f"value/{k}", str(v.dtype), list(v.shape), "cpu"]] for k, v in value.items()]
    data = safetensors.torch.save({f"value/{k}": v.view(torch.uint8) for k, v in value.items()})
    message = json.dumps(["dict", items]).encode() + b"\n" + data
    for received in loads(message), loads(_core.join_pieces([message])):
        assert_equal(received, value)
        assert received["a"].data_ptr() % 64 == 0


@pytest.mark.parametrize("offsets", [b"[0,8]", b"[4,4]", b"[8,4]", b"[4,9]", b"[4,7]", b"[4,{}", b"[4e0]"])
def test_tensors_must_divide_their_message(offsets):
    message = dumps([torch.ones(1), torch.ones(1)])
    assert message.count(b"[4,8]") == 1
    with raises("corrupt", kind=MalformedError):
        loads(message.replace(b"[4,8]", offsets))


@pytest.mark.long
def test_large_values_pass_between_nodes():
    def run():
        node = gossamer.node_group(2)
        with gossamer.join(torch.nn.Linear(8, 8), None, "custom", "complete", node_group=node) as gossip:
            own = mixed_value(gossip.rank)
            assert_equal(gossip.all_gather(own), [mixed_value(rank) for rank in range(4)])
            assert_equal(gossip.broadcast(own, 3), mixed_value(3))
            other = 1 - gossip.rank // 2
            assert_equal(gossip.exchange(own, [other])[other], mixed_value((gossip.rank + 2) % 4))
            value = torch.full((LARGE,), float(gossip.rank))
            assert (gossip.all_reduce(value) == 1.5).all() and (value == gossip.rank).all()
        torch.distributed.destroy_process_group()

    gossamer.launch(run, 4)
