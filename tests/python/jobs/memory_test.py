"""Training, averaging and saving without copies of the model."""

import copy
import math
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
import torch
from helpers.training import assert_close, assert_identical, flat, join, mlp, rank, sgd, train
from launching import launch
from torch import nn

BENCHMARK = Path(__file__).parents[3] / "benchmarks/torch_memory.py"
half_dtypes = pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)


@pytest.mark.long
@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param("--peers 2 --steps 2 --cases default", marks=pytest.mark.full),
        pytest.param("--dtype float32", marks=pytest.mark.long),
        pytest.param("--dtype bfloat16", marks=pytest.mark.long),
        pytest.param("--peers 2 --replicas 8 --cases default", marks=pytest.mark.long),
        pytest.param("--peers 2 --shards 4 --mib 256 --cases d-psgd all-reduce", marks=pytest.mark.long),
        pytest.param(
            "--peers 2 --shards 2 --steps 2 --elastic --cases default 8-bit-blocking", marks=pytest.mark.long
        ),
        pytest.param("--peers 2 --shards 2 --steps 2 --cases default", marks=pytest.mark.long),
    ],
)
def test_peak_is_close_to_pytorch(arguments):
    subprocess.run([sys.executable, BENCHMARK, *arguments.split()], check=True)


@pytest.mark.long_except("torch.float16-1-0.0009765625-none")
@pytest.mark.parametrize(
    ("dtype", "start", "spacing", "overlap"),
    [
        (torch.bfloat16, 1, 2**-7, "none"),
        (torch.bfloat16, -1.5, 2**-7, "delayed"),
        (torch.float16, 1, 2**-10, "none"),
        (torch.float16, 0, 2**-24, "delayed"),
    ],
    ids=str,
)
def test_small_corrections_are_unbiased(dtype, start, spacing, overlap):
    """Each correction is at most 0.08 of the spacing, so rounding to nearest would change nothing."""

    def run():
        model = nn.ParameterList([torch.full((40000,), start, dtype=dtype)])
        optimizer = sgd(model)
        with join(
            model, optimizer, "d-psgd", {"edges": [[0, 1, 0.02]], "weights": "explicit"}, overlap=overlap
        ):
            model[0].data += 4 * spacing * rank()
            for _ in range(20 + (overlap == "delayed")):
                optimizer.step()
            return (model[0].double().mean().item() - start) / spacing

    remaining = 2 * 0.96**20
    assert launch(run, 2) == pytest.approx([2 - remaining, 2 + remaining], abs=0.02)


@half_dtypes
def test_gradients_round_like_pytorch(dtype):
    """Averages every 16-bit pattern with a nearby one, which covers ties, subnormals, infinity and NaN."""
    codes = torch.arange(-(2**15), 2**15).short()
    gradients = [codes.view(dtype), codes.roll(3).view(dtype)]

    def run():
        model = nn.ParameterList([torch.zeros(2**16, dtype=dtype)])
        with join(model, None, "all-reduce", buffer_mib=0.3):
            model[0].backward(gradients[rank()].clone())
            return model[0].grad

    expected = (gradients[0].float() / 2 + gradients[1].float() / 2).to(dtype)  # DDP divides first
    torch.testing.assert_close(launch(run, 2), [expected] * 2, rtol=0, atol=0, equal_nan=True)


@pytest.mark.long
@pytest.mark.parametrize("overlap", ["none", "delayed"])
def test_rounding_is_reproducible(tmp_path, overlap):
    def run(directory, until, buffer_mib):
        model = mlp(seed=rank(), norm=True).bfloat16()
        model[1].float()
        optimizer = sgd(model)
        with join(model, optimizer, "d-psgd", overlap=overlap, buffer_mib=buffer_mib) as gossip:
            gossip.resume(tmp_path / directory)
            train(model, optimizer, until - gossip.step, gossip.step)
            gossip.save(tmp_path / directory)
            return flat(model)

    launch(run, 3, "chunked", 4, 0.001)
    assert_identical(launch(run, 3, "chunked", 8, 0.001), launch(run, 3, "whole", 8, 16))


@pytest.mark.long_except("d-psgd-torch.float32")
@pytest.mark.parametrize(
    ("algorithm", "dtype"),
    [("d-psgd", torch.float32), ("d-psgd", torch.bfloat16), ("choco-sgd", torch.bfloat16)],
    ids=str,
)
def test_averages_in_place(monkeypatch, algorithm, dtype):
    monkeypatch.setattr("gossamer._state.backup.MIN_FILE_BYTES", 0)

    def run():
        model = mlp().to(dtype)
        with join(model, None, algorithm, synchronization={"local_steps": 2}) as gossip:
            train(model, sgd(model), 3)
            local, earlier = gossip.state_dict()["model"], model[0].weight.data
            mean = gossip.all_reduce(local["0.weight"].double()).to(dtype)
            with pytest.raises(KeyError), gossip.averaged_model():
                model[0].bias.data.fill_(math.nan)
                raise KeyError
            with gossip.averaged_model():
                assert_identical(gossip.state_dict()["model"], local)
                assert model[0].weight.data_ptr() == earlier.data_ptr()
                kept = model.state_dict()["0.weight"]
                model[2].bias.data.fill_(7)
            assert_close(kept, mean)
            local["2.bias"].fill_(7)
            assert_identical(gossip.state_dict()["model"], local)
            assert model[0].weight.data_ptr() == earlier.data_ptr()

    launch(run, 2)


def test_averages_with_full_disk(monkeypatch):
    monkeypatch.setattr("gossamer._state.backup.MIN_FILE_BYTES", 0)
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda: Path("/dev/full").open("r+b"))  # noqa: SIM115

    def run():
        model = mlp()
        with join(model, None, "d-psgd", synchronization={"local_steps": 2}) as gossip:
            train(model, sgd(model), 1)
            local = copy.deepcopy(model)
            with pytest.warns(match="TMPDIR"), gossip.averaged_model():
                assert not torch.equal(flat(model), flat(local))
            assert_identical(flat(model), flat(local))

    launch(run, 2)
