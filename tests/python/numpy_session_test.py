"""The NumPy front end."""

import numpy
import safetensors.torch
import torch
from training import assert_close, raises, rank

import gossamer
from gossamer import launch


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


def test_rejects_unsuitable_arrays():
    model = numpy.zeros(4, "float32")
    with gossamer.Session(model, out=None) as session:
        for array in numpy.zeros(4), numpy.zeros(8, "float32")[::2], [0.0] * 4:
            with raises("contiguous float32"):
                session.exchange(array, 0.1)
        with raises("shape (4,)"):
            session.exchange(model[:2], 0.1)
        session.finish(model)
