"""The lifetime of the binding's objects, and the encoding of the package's control messages."""

import gc
import struct

import numpy
import pytest

import gossamer
from gossamer import _core

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("name", ["run", "group", "exchange", "progress", "checkpointer", "reporter"])
def test_parts_raise_an_error_after_their_peer_has_left(name):
    model = numpy.zeros(4, numpy.float32)
    session = gossamer.Session(model, out=None)
    part = getattr(session._peer, name)
    properties = [key for key, value in vars(type(part)).items() if isinstance(value, property)]
    assert [getattr(part, key) for key in properties]
    session.finish(model)
    del session
    gc.collect()
    for key in properties:
        with pytest.raises(gossamer.Error, match="has left the run"):
            getattr(part, key)


# The encodings are written by hand from python/messages.proto.
MESSAGES = {
    "StepRate": (
        {"step": 300, "updates": -1, "lr": 0.1, "rank": 3},
        b"\x08\xac\x02\x10\x01\x19" + struct.pack("<d", 0.1) + b"\x20\x03",
    ),
    "LoopExit": (
        {"rank": 2, "iteration": 3, "has_stepped": True, "number": 4},
        b"\x08\x02\x10\x06\x18\x01\x20\x04",
    ),
    "FirstGradient": ({"norm": 1 / 3}, b"\x09" + struct.pack("<d", 1 / 3)),
    "GradientFactors": (
        {"parameter": 3, "logarithms": {7: -0.5}},
        b"\x08\x03\x12\x0b\x08\x07\x11" + struct.pack("<d", -0.5),
    ),
    "UsedRows": ({"table": "w", "rows": [0, 7], "reused": 1}, b"\x0a\x01w\x12\x02\x00\x07\x18\x01"),
    "ForwardedWarning": ({"text": "slow"}, b"\x0a\x04slow"),
    "HostProcess": (
        {"host": "h", "layout": 2**32 - 1, "can_be_grouped": True, "rendezvous_port": 5, "store_port": 6},
        b"\x0a\x01h\x15\xff\xff\xff\xff\x18\x01\x20\x05\x28\x06",
    ),
    "NodeListeners": (
        {"addresses": [("h", 5), ("i", 6)]},
        b"\x0a\x05\x0a\x01h\x10\x05\x0a\x05\x0a\x01i\x10\x06",
    ),
}


@pytest.mark.parametrize("name", MESSAGES)
def test_messages_follow_their_schema(name):
    kind = getattr(_core, name)
    fields, encoded = MESSAGES[name]
    assert kind(**fields).serialize() == encoded
    assert {key: getattr(kind.parse(encoded), key) for key in fields} == fields
    with pytest.raises(gossamer.Error, match=f"malformed {name}"):
        kind.parse(encoded[:-1])
