"""A step's gradient crosses the network once if the script declares its accumulation, and it warns if not."""

import contextlib
import warnings

import pytest
import torch
from helpers.training import assert_close, flat, loss_of, mlp, sgd

import gossamer

PEERS, PASSES, STEPS = 2, 3, 3
ALGORITHMS = {"exact start": {"exact_steps": 100}, "all-reduce": {"algorithm": "all-reduce"}}


def train(declaration, passes=PASSES, clears=False, **settings):
    """Returns the weights and the bytes sent. The last step has one pass less."""
    model = mlp()
    optimizer = sgd(model)
    if "argument" in declaration:
        settings["gradient_accumulation_steps"] = passes
    with gossamer.join(model, optimizer, out=None, **settings) as gossip:
        indices = range(max(STEPS * passes - 1, STEPS))
        if "lists" in declaration:
            windows = (
                window for _, steps in gossip.epochs(indices, 1, batches_per_step=passes) for window in steps
            )
        else:
            windows = (indices[step * passes :][:passes] for step in gossip.steps(STEPS))
        for window in windows:
            optimizer.zero_grad()
            for index in window:
                if clears:
                    optimizer.zero_grad()
                is_local = "no_sync" in declaration and index != window[-1]
                with gossip.no_sync() if is_local else contextlib.nullcontext():
                    loss_of(model, index, gossip.rank).backward()
            if declaration == "argument":  # its last window is incomplete
                gossip.clip_grad_norm_(0.5)
            else:
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
        return flat(model), gossip.stats()["bytes_sent"]


def simulate(*args, **kwargs):
    """Returns rank 0's result, and the warnings about accumulation."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        result = gossamer.simulate(lambda: train(*args, **kwargs), PEERS).values[0]
    return *result, [str(item.message) for item in caught if "accumulates" in str(item.message)]


def one_process():
    model = mlp()
    optimizer = sgd(model)
    for window in torch.arange(STEPS * PASSES - 1).split(PASSES):
        optimizer.zero_grad()
        for index in window.tolist():
            (sum(loss_of(model, index, shard) for shard in range(PEERS)) / PEERS).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
    return flat(model)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("declaration", ["no_sync", "argument", "lists", "lists no_sync", "lists argument"])
def test_declared_accumulation_sends_as_much_as_one_pass(declaration, algorithm):
    _, bytes_of_one, _ = simulate("", passes=1, **ALGORITHMS[algorithm])
    weights, sent, messages = simulate(declaration, **ALGORITHMS[algorithm])
    assert_close(weights, one_process())
    assert sent == bytes_of_one and not messages


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_undeclared_accumulation_warns_once(algorithm):
    weights, _, [message] = simulate("", **ALGORITHMS[algorithm])
    assert_close(weights, one_process())
    assert "no_sync()" in message and "gradient_accumulation_steps" in message


def test_passes_whose_gradients_are_cleared_are_no_accumulation():
    assert not simulate("", clears=True, algorithm="all-reduce")[2]
