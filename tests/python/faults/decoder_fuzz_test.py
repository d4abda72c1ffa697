"""Fuzzes Python's control messages, and the decoder of collectives, ``receive()`` and training states.

The inputs are the same in every run. With FUZZ_EXAMPLES=N, each test instead tries N random ones.
"""

import collections
import functools
import json
import os
import pathlib
import sys
import types

import hypothesis
import numpy
import pytest
import torch
from helpers.training import raises
from hypothesis import strategies as st

import gossamer
from gossamer import _core
from gossamer._comm import messages
from gossamer._comm.serialization import Decoder, dumps, encode, loads

fuzz = hypothesis.settings(
    max_examples=int(os.environ.get("FUZZ_EXAMPLES", 300)),
    derandomize="FUZZ_EXAMPLES" not in os.environ,
    database=None,
    deadline=None,
    suppress_health_check=list(hypothesis.HealthCheck),
)

VALUES = [
    {"state": {0: {"step": torch.tensor(3.0), "exp_avg": torch.ones(2, 4).bfloat16()}}, "betas": (0.9, None)},
    collections.OrderedDict(cursor=b"\x80", seen={1}, counts=collections.Counter("a")),
    [numpy.arange(4), torch.empty(0, 3), torch.float16, pathlib.Path("data")],
    torch.ones(8, dtype=torch.uint8),
    torch.eye(2).to_sparse(),
]
MESSAGES = [
    _core.StepRate(1, -1, 0.1, 2),
    _core.LoopExit(1, 2, True, 3),
    _core.FirstGradient(1.5),
    _core.GradientFactors(1, {2: 0.5}),
    _core.UsedRows("table", [1, 2], 1),
    _core.ForwardedWarning("text"),
    _core.HostProcess("host", 1, True, 2, 3),
    _core.NodeListeners([("host", 1)]),
]
KINDS = [
    "tensor",
    "sparse",
    "subclass",
    "ndarray",
    "bytes",
    "dtype",
    "path",
    "dict",
    "Counter",
    "set",
    "list",
]
NAMES = ["value", "value/0", "cuda", "os.system", "torch.Tensor", "\x1b[2J", "\ud800"]
TYPES = sorted(
    {str(value) for value in vars(torch).values() if isinstance(value, torch.dtype | torch.layout)}
)
NUMBERS = [-(2**63), -1, 0, 1, 2, 8, 2**45, 2**62, 2**64, 0.5, float("nan"), True, None]
NODES = st.recursive(st.one_of(*map(st.sampled_from, [KINDS, NAMES, TYPES, NUMBERS])), st.lists, max_leaves=5)


def places_in(node):
    """Yields the list and index of everything inside a node."""
    if isinstance(node, list):
        for index, child in enumerate(node):
            yield node, index
            yield from places_in(child)


@st.composite
def damaged_trees(draw):
    """A valid value's header, in which some parts are replaced, and its tensors."""
    header, _, tensors = dumps(draw(st.sampled_from(VALUES))).partition(b"\n")
    tree = json.loads(header)
    for _ in range(draw(st.integers(1, 3))):
        places = list(places_in(tree))
        parent, index = places[draw(st.integers(0, len(places) - 1))]
        copies = st.sampled_from([json.dumps(other[at]) for other, at in places]).map(json.loads)
        parent[index] = draw(NODES | copies)
    return tree, tensors


@st.composite
def damaged_bytes(draw, originals):
    data = bytearray(draw(st.sampled_from(originals)))
    for _ in range(draw(st.integers(1, 3))):
        start = draw(st.integers(0, len(data)))
        data[start : start + draw(st.integers(0, 3))] = draw(st.binary(max_size=3))
    return bytes(data)


def assert_contained(decode):
    """The outcome must be plain data, or a printable error of Gossamer's."""
    try:
        value = decode()
    except gossamer.Error as error:
        assert "\x1b" not in str(error)
    else:
        encode(value, "value", {})


@fuzz
@hypothesis.given(damaged_trees())
def test_damaged_structure(damaged):
    tree, tensors = damaged
    message = json.dumps(tree).encode() + b"\n" + tensors
    assert_contained(lambda: loads(message))
    assert_contained(lambda: messages.unpack(message, sender=1, form=None))
    assert_contained(lambda: Decoder(lambda name: None).decode(tree, {}))  # a state may omit its tensors


@fuzz
@hypothesis.given(damaged_bytes([dumps(value) for value in VALUES]))
def test_damaged_bytes(data):
    assert_contained(lambda: loads(data))
    assert_contained(lambda: messages.unpack(data, sender=1, form=None))


@fuzz
@hypothesis.given(damaged_bytes([message.serialize() for message in MESSAGES]))
def test_damaged_messages(data):
    def read_fields(kind):
        message = kind.parse(data)
        return [getattr(message, name) for name, field in vars(kind).items() if isinstance(field, property)]

    for kind in vars(_core).values():
        if hasattr(kind, "parse") and hasattr(kind, "serialize"):
            assert_contained(functools.partial(read_fields, kind))


def test_whatever_can_be_written_can_be_read():
    value = "[" * 1000
    with raises("nested", "flatten it", kind=gossamer.ConfigError):
        for _ in range(200):
            value = {'\\"': value}
            assert loads(dumps(value)) == value
    with raises("nested"):
        loads(b"[" * 300_000)


def tensor_node(shape, dtype="torch.int64"):
    return ["tensor", "name", dtype, shape, "cpu"]


@pytest.mark.parametrize(
    ("node", "reason"),
    [
        (tensor_node([2**45]), "memory"),
        (tensor_node([1], "torch.qint8"), "invalid type"),
        (["list", [tensor_node([1])] * 2], "twice"),
        (
            [
                "sparse",
                "torch.sparse_csr",
                ["list", [tensor_node([2, 0]), tensor_node([0]), ["list", [2**45, 1]]]],
            ],
            "memory",
        ),
    ],
)
def test_hostile_tensors_are_rejected(node, reason):
    with raises(reason):
        Decoder(lambda name: None).decode(node, {})


def test_data_cannot_make_a_lazy_module_import(monkeypatch):
    lazy, requested = types.ModuleType("lazy"), []
    lazy.__getattr__ = requested.append
    monkeypatch.setitem(sys.modules, "lazy", lazy)
    with raises("import its module"):
        loads(b'["subclass", "lazy.Anything", null]')
    assert not requested
