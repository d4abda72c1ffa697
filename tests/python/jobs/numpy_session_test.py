"""The NumPy front end."""

import json

import numpy
import pytest
import safetensors.torch
import torch
from helpers.training import assert_close, long, raises, rank
from launching import launch

import gossamer


@pytest.mark.quick
def test_converges_to_mean_of_optima(tmp_path):
    def run():
        model = numpy.full((2, 3), rank(), "float32")
        with gossamer.Session(model, "d-psgd", "ring", out=tmp_path) as session:
            assert not model.any()
            for _ in range(30):
                model = model - 0.5 * (model - session.rank)  # a new array in every step
                session.exchange(model, 0.5)
            assert_close(session.average(model), numpy.full_like(model, 1.5))
            session.finish(model)
        return model

    assert_close(launch(run, 4), [numpy.full((2, 3), 1.5, "float32")] * 4)
    assert_close(
        safetensors.torch.load_file(tmp_path / "model.safetensors"), {"model": torch.full((2, 3), 1.5)}
    )


@pytest.mark.long_except("tcp-star")
@pytest.mark.parametrize("topology", ["star", "random-matching", *long("ring", "one-peer-exponential")])
@pytest.mark.parametrize("backend", ["tcp", "ucx", "libfabric"])
def test_chunking_does_not_change_results(topology, backend):
    def run(buffer_mib):
        model = numpy.zeros(400_000, "float32")
        generator = numpy.random.default_rng(rank())
        settings = {"buffer_mib": buffer_mib, "transport": {"backend": backend}}
        with gossamer.Session(model, "d-psgd", topology, out=None, **settings) as session:
            for _ in range(8 + session.rank):
                model += generator.random(model.size, "float32")
                session.exchange(model, 0.1)
            local = model.copy()
            session.finish(model)
        return local, model

    numpy.testing.assert_array_equal(launch(lambda: run(2), 6), launch(lambda: run(256), 6))


def test_finish_saves_models_and_distance(tmp_path):
    base = numpy.arange(600_000, dtype="float32")  # several blocks

    def run():
        model = base.copy()
        with gossamer.Session(model, "d-psgd", "ring", out=tmp_path, report={"save_models": True}) as session:
            model += 2 * session.rank
            session.finish(model)

    launch(run, 2)
    for stem, offset in {"model-0": 0, "model": 1, "model-1": 2}.items():
        saved = safetensors.torch.load_file(tmp_path / f"{stem}.safetensors")["model"]
        numpy.testing.assert_array_equal(saved, base + offset)
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert summary["consensus_distance"] == pytest.approx(base.size**0.5, rel=1e-4)


def test_rejects_unsuitable_arrays():
    model = numpy.zeros(4, "float32")
    with gossamer.Session(model, out=None) as session:
        for array in numpy.zeros(4), numpy.zeros(8, "float32")[::2], [0.0] * 4:
            with raises("contiguous float32"):
                session.exchange(array, 0.1)
        with raises("shape (4,)"):
            session.exchange(model[:2], 0.1)
        session.finish(model)


@pytest.mark.parametrize("bad", [numpy.nan, -numpy.inf, -1e12])
def test_rejects_bad_state(bad):
    model, momentum = numpy.zeros(4, "float32"), numpy.ones(4)
    session = gossamer.Session(
        model, state={"momentum": momentum, "best": numpy.full(1, numpy.inf)}, out=None
    )
    with raises("state['momentum']"):
        for step in range(32):
            momentum[1] = bad if step > 20 else 1
            session.exchange(model, 0.1)
    assert step == 31
