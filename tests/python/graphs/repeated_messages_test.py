"""Messages with equal headers are parsed once, but stay independent and are still checked."""

import pytest
import torch

from gossamer._comm.serialization import MalformedError, dumps, loads


def message(value):
    return dumps({"weights": [torch.full((2, 3), value)], "names": ["a"]})


def test_results_share_nothing():
    first = loads(message(1.0))
    first["names"].append("b")
    first["weights"].pop().zero_()
    for value in 1.0, 2.0:
        received = loads(message(value))
        assert received["names"] == ["a"]
        assert torch.equal(received["weights"][0], torch.full((2, 3), value))


def test_a_known_header_does_not_excuse_a_wrong_length():
    whole = message(1.0)
    loads(whole)
    for damaged in whole[:-4], whole + bytes(4):
        with pytest.raises(MalformedError, match="bytes instead of"):
            loads(damaged)
