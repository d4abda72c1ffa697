"""What changes on a host with GPUs, as far as it can be tested without one."""

import importlib
import os
import threading

import pytest
import torch
from helpers.training import raises

import gossamer
from gossamer._comm.serialization import Decoder, dumps, encode, loads
from gossamer._comm.tensors import as_bytes


@pytest.fixture
def host_with_gpus(monkeypatch):
    """Only this process sees the GPU, so a child reveals whether it is a plain fork."""
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)


@pytest.mark.full
def test_launch_starts_new_interpreters(host_with_gpus):
    class Result:  # like a class in a notebook, it cannot be imported
        def __init__(self, scale):
            self.values = os.environ["RANK"], torch.rand(()).item() * scale
            self.gpus = torch.cuda.device_count()

    (result,) = gossamer.launch(Result, 1, params={"scale": 2}).values
    assert isinstance(result, Result) and result.gpus == 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.cuda, "device_count", lambda: 0)
        assert gossamer.launch(lambda: Result(2).values, 1).values == [result.values]


@pytest.mark.long
def test_new_interpreters_get_the_modules_of_the_script(host_with_gpus, tmp_path, monkeypatch):
    (tmp_path / "host_settings.py").write_text("RATE = 1\ndef rate():\n    return RATE\n")
    monkeypatch.syspath_prepend(tmp_path)
    settings = importlib.import_module("host_settings")
    settings.RATE = 2
    assert gossamer.launch(settings.rate, 1).values == [2]


def test_unpicklable_function_is_explained(host_with_gpus):
    lock = threading.Lock()
    with raises("must be picklable", "lock", kind=gossamer.ConfigError):
        gossamer.launch(lambda: lock.locked(), 2)


@pytest.mark.long
def test_sweep_starts_new_interpreters(host_with_gpus, tmp_path):
    def train():
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with gossamer.join(model, optimizer) as gossip:
            for _ in gossip.steps(2):
                model(torch.randn(2)).sum().backward()
                optimizer.step()
        return {"gpus": torch.cuda.device_count()}

    grid = {"topology": [gossamer.Topology("ring", peers=3)]}
    rows = gossamer.sweep(train, grid=grid, seeds=1, out=tmp_path, progress=False)
    assert rows.gpus.dropna().tolist() == [0]


def test_tensors_return_to_their_kind_of_device():
    """The meta device stands in for a GPU."""
    state = {"average": [torch.ones(2, device="meta"), torch.ones(0, device="meta")], "step": torch.ones(())}
    tensors = {}
    node = encode(state, "state", tensors)

    def restore(devices):
        decoder = Decoder(lambda name: as_bytes(torch.ones_like(tensors[name], device="cpu")))
        restored = decoder.decode(node, devices)
        return [tensor.device.type for tensor in (*restored["average"], restored["step"])]

    assert restore({"meta": torch.device("meta")}) == ["meta", "meta", "cpu"]
    assert restore({}) == ["cpu"] * 3
    assert loads(dumps(state["step"])) == 1
