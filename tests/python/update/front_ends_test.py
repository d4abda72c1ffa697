"""With the same gradients, the C++ library and PyTorch apply the same update rule.

The C++ side is tests/runtime/library/replay.cc, which has optimizers of its own.
"""

import json
import os
import subprocess
from typing import NamedTuple

import numpy
import pytest
import torch
from torch import nn

import gossamer
from gossamer._optim import late_spikes
from gossamer._runtime.launch import reserve_port

PEERS, STEPS, EXACT_STEPS = 3, 40, 5
ROWS, COLUMNS = 24, 40
MAX_NORM = 20
SHARED_SPIKE, SINGLE_SPIKE = 22, 31  # steps

OPTIMIZERS = {
    "sgd": lambda parameters: torch.optim.SGD(parameters, 0.01, momentum=0.9, nesterov=True),
    "adamw": lambda parameters: torch.optim.AdamW(parameters, 0.01, betas=(0.9, 0.95), weight_decay=0.1),
}
# A codec would turn the optimizers' different rounding into different signs or selections.
DEFAULT = {"algorithm": "auto", "compression": {"codec": "none"}, "exact_steps": EXACT_STEPS}
FRAGMENTS = {"synchronization": {"fragments": 4}, "exact_steps": 2}  # the last six steps split the momentum


class Trace(NamedTuple):
    """Each array is indexed by the peer and the step."""

    norms: numpy.ndarray
    multipliers: numpy.ndarray
    weights: numpy.ndarray

    @classmethod
    def of(cls, rows):
        values = numpy.array(rows).reshape(PEERS, STEPS, -1)
        return cls(values[..., 0], values[..., 1], values[..., 2:])


def make_gradients():
    """The matrix is noisier than the bias, so they need different multipliers, and it oscillates."""
    random = numpy.random.default_rng(0)
    gradients = random.normal(size=(PEERS, STEPS, ROWS * COLUMNS + ROWS))
    gradients[..., -ROWS:] += 2
    direction = numpy.outer(random.normal(size=ROWS), random.normal(size=COLUMNS)).ravel()
    gradients[..., :-ROWS] += 0.4 * numpy.outer((-1) ** numpy.arange(STEPS), direction)
    gradients[:, SHARED_SPIKE] *= 10
    gradients[1, SINGLE_SPIKE] *= 10
    return gradients.astype("float32")


GRADIENTS = make_gradients()


def with_library(program, directory, optimizer):
    for rank in range(PEERS):
        GRADIENTS[rank].tofile(directory / f"gradients-{rank}")
    with reserve_port() as port:
        launch = {"GOSSAMER_PEERS": str(PEERS), "GOSSAMER_RENDEZVOUS": f"127.0.0.1:{port.getsockname()[1]}"}
        command = [program, "--replay", directory, optimizer]
        processes = [
            subprocess.Popen(command, env={**os.environ, **launch, "GOSSAMER_RANK": str(rank)})
            for rank in range(PEERS)
        ]
        assert [process.wait() for process in processes] == [0] * PEERS
    return Trace.of([numpy.fromfile(directory / f"trace-{rank}", "float32") for rank in range(PEERS)])


def with_pytorch(config, optimizer_name):
    def run():
        model = nn.ParameterList([torch.zeros(ROWS, COLUMNS), torch.zeros(ROWS)])
        optimizer = OPTIMIZERS[optimizer_name](model.parameters())
        rows = []
        with gossamer.join(model, optimizer, config=config, out=None) as gossip:
            for step in gossip.steps(STEPS):
                optimizer.zero_grad()
                gradient = torch.from_numpy(GRADIENTS[gossip.rank, step])
                nn.utils.parameters_to_vector(model).dot(gradient).backward()
                norm = gossip.clip_grad_norm_(MAX_NORM)
                optimizer.step()
                weights = nn.utils.parameters_to_vector(model).tolist()
                rows.append([norm.item(), gossip.metrics()["lr_scale"], *weights])
        return rows

    return Trace.of(gossamer.simulate(run, PEERS).values)


@pytest.fixture
def traces(build_dir, tmp_path, monkeypatch):
    """The library settles each spike at once. PyTorch normally does so only in its first steps of gossip."""

    def run(optimizer, settings, settles_late=False):
        if not settles_late:
            monkeypatch.setattr(late_spikes, "_FIRST_CALLS", STEPS)
        config = tmp_path / "config.yaml"
        config.write_text(json.dumps(settings))
        library = with_library(build_dir / "tests/runtime/library/noisy_line", tmp_path, optimizer)
        return library, with_pytorch(config, optimizer)

    return run


def largest_relative_distance(actual, expected):
    """Over all peers and the steps after the exact start."""
    actual, expected = actual.weights[:, EXACT_STEPS:], expected.weights[:, EXACT_STEPS:]
    return (numpy.linalg.norm(actual - expected, axis=-1) / numpy.linalg.norm(expected, axis=-1)).max()


@pytest.mark.parametrize(
    ("optimizer", "settings"),
    [
        pytest.param("sgd", DEFAULT, marks=pytest.mark.quick, id="default"),
        pytest.param("sgd", DEFAULT | FRAGMENTS, id="sgd-fragments"),
        pytest.param("adamw", DEFAULT | FRAGMENTS | {"lr_scale": 1.5}, id="adamw-fragments"),
        pytest.param("adamw", DEFAULT | {"lr_scale": 1.5}, id="fixed-multiplier"),
        pytest.param("adamw", {"algorithm": "all-reduce"}, id="averaged"),
        pytest.param("sgd", {"algorithm": "all-reduce", "overlap": "delayed"}, id="clipped-before-sending"),
    ],
)
def test_clipping_damping_and_lookahead_agree(traces, optimizer, settings):
    library, pytorch = traces(optimizer, settings)
    numpy.testing.assert_allclose(library.norms, pytorch.norms, rtol=1e-5)
    numpy.testing.assert_array_equal(library.multipliers, pytorch.multipliers)
    assert largest_relative_distance(library, pytorch) < 1e-4

    # Both have clipped by the norm of the mean gradient. A peer's own norm is about 50 % larger.
    true_norms = numpy.linalg.norm(GRADIENTS.mean(0), axis=-1)
    assert true_norms.min() > MAX_NORM
    numpy.testing.assert_allclose(library.norms[1, EXACT_STEPS:], true_norms[EXACT_STEPS:], rtol=0.2)


def test_settling_late_changes_nothing_before_a_spike(traces):
    library, pytorch = (
        Trace(*(values[:, :SHARED_SPIKE] for values in trace))
        for trace in traces("sgd", DEFAULT, settles_late=True)
    )
    numpy.testing.assert_allclose(library.norms, pytorch.norms, rtol=1e-5)
    assert largest_relative_distance(library, pytorch) < 1e-4


def test_measured_multipliers_agree(traces):
    """PyTorch reads its samples one step later, so that it never waits for a GPU.

    That alone moves these weights by 2.4 %. The multipliers differ most just after the exact start.
    """
    library, pytorch = traces("adamw", DEFAULT)
    numpy.testing.assert_allclose(library.norms, pytorch.norms, rtol=1e-5)
    numpy.testing.assert_allclose(library.multipliers, pytorch.multipliers, rtol=0.1)
    numpy.testing.assert_allclose(library.multipliers[:, -11:-1], pytorch.multipliers[:, -10:], rtol=0.02)
    assert library.multipliers[:, -1].min() > 1.5
    assert largest_relative_distance(library, pytorch) < 0.03
