"""The default with ``synchronization.fragments``, which exchanges one part of the model per step."""

import ctypes

import numpy
import pytest
import torch
from helpers.training import assert_identical, flat, raises
from launching import launch
from torch import nn

import gossamer

FP32 = [torch.float32]
ALL_TYPES = [torch.bfloat16, torch.float32, torch.float16]


def simulate(function, peers, fragments, **arguments):
    return gossamer.simulate(function, peers, **{"synchronization.fragments": fragments}, **arguments)


@pytest.mark.parametrize(("first", "fragments"), [(1, 2), (1, 4), (2, 8), (2, 16)])
def test_fragments_double_and_take_turns(first, fragments):
    def run():
        model = numpy.zeros((16, 256), numpy.float32)
        mixed_rows = []
        with gossamer.Session(model, out=None, exact_steps=0) as session:
            random = numpy.random.default_rng(session.rank)
            for _ in session.steps(82):
                before = model.copy()
                session.begin_update(model, 0.0)
                mixed_rows.append(numpy.flatnonzero((model != before).any(1)).tolist())
                model += 0.01 * random.standard_normal(model.shape, numpy.float32)
                session.exchange(model, 0.01)
            session.finish(model)
        return mixed_rows[1:]  # a result arrives one step late

    counts = [min(fragments, first * 2 ** (step // 16)) for step in range(81)]
    expected = [numpy.split(numpy.arange(16), n)[step % n].tolist() for step, n in enumerate(counts)]
    assert simulate(run, 2, fragments).values == [expected] * 2


def descend(dtypes, steps=50, directory=None, extra_steps=0):
    """Moves noisily towards weights of 1. The first tensor is frozen, and half of the second is pruned."""
    shapes = [(300,), (20, 300), (7,), (2, 900)]
    tensors = [torch.full(shape, 0.5, dtype=dtypes[i % len(dtypes)]) for i, shape in enumerate(shapes)]
    tensors[1][:, ::2] = 0
    model = nn.ParameterList(tensors)
    model[0].requires_grad_(False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    with gossamer.join(model, optimizer, exact_steps=1, out=None) as gossip:
        if directory:
            gossip.resume(directory)
        for step in gossip.steps(steps + extra_steps * gossip.rank):
            generator = torch.Generator().manual_seed(100 * step + gossip.rank)
            for parameter in list(model)[1:]:
                noise = 0.1 * torch.randn(parameter.shape, generator=generator)
                parameter.grad = (parameter.detach() - 1 + noise).to(parameter.dtype)
            model[1].grad[:, ::2] = 0
            optimizer.step()
    assert (model[0] == 0.5).all() and (model[1][:, ::2] == 0).all()
    assert (model[3] - 1).abs().mean() < 0.2
    return flat(model)


@pytest.mark.parametrize(
    ("peers", "fragments", "dtypes"), [(1, 4, FP32), (3, 4, ALL_TYPES), (4, 16, FP32)], ids=str
)
def test_weights_depend_on_neither_chunks_nor_timing(peers, fragments, dtypes):
    params = {"dtypes": dtypes, "steps": 70, "extra_steps": 3}
    network = {"latency": {"uniform": ["1 ms", "20 ms"]}}
    expected = simulate(descend, peers, fragments, params=params, buffer_mib=0.05, network=network)
    assert_identical(simulate(descend, peers, fragments, params=params).values, expected.values)


@pytest.mark.parametrize("dtypes", [FP32, ALL_TYPES], ids=["fp32", "mixed"])
def test_resumes_bitwise_within_a_sweep(dtypes, tmp_path):
    def run(name, steps):
        params = {"dtypes": dtypes, "steps": steps, "directory": tmp_path / name}
        return simulate(descend, 2, 8, params=params).values

    run("interrupted", 43)
    assert_identical(run("interrupted", 60), run("whole", 60))


class HeapStatistics(ctypes.Structure):
    """The result of glibc's mallinfo2()."""

    _fields_ = (
        ("before", ctypes.c_size_t * 4),
        ("mapped", ctypes.c_size_t),
        ("between", ctypes.c_size_t * 2),
        ("allocated", ctypes.c_size_t),
        ("after", ctypes.c_size_t * 2),
    )


def test_fragments_add_one_vector():
    size = 1 << 20
    mallinfo2 = ctypes.CDLL(None).mallinfo2
    mallinfo2.restype = HeapStatistics

    def vectors_in_use(fragments):
        model = nn.ParameterList([torch.zeros(1024, size // 1024)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        settings = {"exact_steps": 0, "synchronization": {"fragments": fragments}}
        with gossamer.join(model, optimizer, out=None, **settings) as gossip:
            for _ in gossip.steps(40):
                model[0].grad = torch.ones_like(model[0])
                optimizer.step()
            heap = mallinfo2()
        return (heap.mapped + heap.allocated) / (4 * size)

    added = launch(vectors_in_use, 2, 4)[1] - launch(vectors_in_use, 2, 1)[1]
    assert 0 < added < 1.05


def test_peer_returns_within_a_sweep():
    crash = {"peer": 1, "at": "405 ms", "restart_after": "50 ms"}
    arguments = {"network": {"compute": "10 ms"}, "faults": {"crashes": [crash]}}
    params = {"dtypes": FP32, "steps": 90}
    results = simulate(descend, 3, 8, params=params, membership={"mode": "elastic"}, **arguments)
    assert results.peers.finished.all()
    assert_identical(results.values, [results.values[0]] * 3)


@pytest.mark.parametrize(
    ("fragments", "settings", "cause"),
    [(3, {}, "power of two"), (32, {}, "up to 16"), (4, {"overlap": "none"}, "overlap: delayed")],
)
def test_rejects(fragments, settings, cause):
    with raises("synchronization.fragments", cause, kind=gossamer.ConfigError):
        simulate(descend, 2, fragments, params={"dtypes": FP32}, **settings)
