"""The setting ``balance``, with four processes that form two nodes."""

import time

import pytest
from helpers.nodes import needs_fsdp, on_nodes, replicate, shard, unwrapped
from helpers.training import adamw, assert_close, assert_identical, flat, join, loss_of, mlp
from torch import nn

NOMINAL = 4
HISTORY = [[0, [6, 2]], [2, [1, 7]]]
WRAPPERS = [unwrapped, replicate, pytest.param(shard, marks=needs_fsdp)]


def train(node, wrap, steps, seconds=(0, 0), **settings):
    """Each step has 16 micro-batches. Returns the final model, and this process's counts."""
    model = wrap(mlp(), node)
    optimizer = adamw(model, foreach=False)
    counts = []
    with join(model, optimizer, node_group=node, gradient_accumulation_steps=NOMINAL, **settings) as gossip:
        for step in gossip.steps(steps):
            counts.append(gossip.micro_batches)
            first = 2 * NOMINAL - counts[-1] if gossip.node_rank else 0
            optimizer.zero_grad()
            for index in range(first, first + counts[-1]):
                time.sleep(seconds[gossip.node_rank])
                (loss_of(model, step, shard=2 * index + gossip.local_rank) / NOMINAL).backward()
            gossip.clip_grad_norm_(0.2)
            optimizer.step()
    return flat(model), counts


@pytest.mark.long_except("unwrapped")
@pytest.mark.parametrize("wrap", WRAPPERS)
@pytest.mark.any_device
def test_all_reduce_equals_one_process(wrap):
    model = mlp()
    optimizer = adamw(model)
    for step in range(4):
        optimizer.zero_grad()
        (sum(loss_of(model, step, shard=index) for index in range(16)) / 16).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.2)
        optimizer.step()
    results = on_nodes(lambda node: train(node, wrap, 4, algorithm="all-reduce", balance=HISTORY))
    assert_close([weights for weights, _ in results], [flat(model)] * 4, atol=1e-5)


@pytest.mark.long
@pytest.mark.parametrize("wrap", WRAPPERS)
def test_processes_of_a_node_follow_their_leader(wrap):
    results = on_nodes(lambda node: train(node, wrap, 30, seconds=(0, 0.1), balance="auto"))
    weights, counts = zip(*results, strict=True)
    assert counts[0] == counts[1] and counts[2] == counts[3]
    assert counts[0][-1] > NOMINAL > counts[2][-1]
    assert_identical(weights, [weights[0]] * 4)
