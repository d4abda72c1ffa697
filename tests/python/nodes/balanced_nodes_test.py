"""The setting ``balance``, with four processes that form two nodes."""

import time

import pytest
from helpers.nodes import needs_fsdp, on_nodes, replicate, shard, unwrapped
from helpers.training import adamw, assert_close, assert_identical, flat, join, loss_of, mlp
from torch import nn

NOMINAL = 4
HISTORY = [[0, [6, 2]], [2, [1, 7]]]
WRAPPERS = [unwrapped, replicate, pytest.param(shard, marks=needs_fsdp)]


def train(node, wrap, steps, slow_rank=None, **settings):
    """Each step has 16 micro-batches. Returns the final model, and this process's counts.

    With ``auto``, it ends after the third step with unequal counts, which are the same steps on both nodes.
    """
    model = wrap(mlp(), node)
    optimizer = adamw(model, foreach=False)
    counts = []
    with join(model, optimizer, node_group=node, gradient_accumulation_steps=NOMINAL, **settings) as gossip:
        for step in gossip.steps(steps):
            counts.append(gossip.micro_batches)
            first = 2 * NOMINAL - counts[-1] if gossip.node_rank else 0
            optimizer.zero_grad()
            for index in range(first, first + counts[-1]):
                time.sleep(0.3 if gossip.rank == slow_rank else 0)
                (loss_of(model, step, shard=2 * index + gossip.local_rank) / NOMINAL).backward()
            gossip.clip_grad_norm_(0.2)
            optimizer.step()
            if settings["balance"] == "auto" and len(counts) - counts.count(NOMINAL) == 3:
                break
    return flat(model), counts


def one_process(steps):
    model = mlp()
    optimizer = adamw(model)
    for step in range(steps):
        optimizer.zero_grad()
        (sum(loss_of(model, step, shard=index) for index in range(16)) / 16).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.2)
        optimizer.step()
    return flat(model)


@pytest.mark.long_except("unwrapped")
@pytest.mark.parametrize("wrap", WRAPPERS)
@pytest.mark.any_device
def test_all_reduce_equals_one_process(wrap):
    results = on_nodes(lambda node: train(node, wrap, 4, algorithm="all-reduce", balance=HISTORY))
    assert_close([weights for weights, _ in results], [one_process(4)] * 4, atol=1e-5)


@pytest.mark.long
@pytest.mark.parametrize(("algorithm", "slow_rank"), [("auto", 3), ("all-reduce", 1)])
@pytest.mark.parametrize("wrap", WRAPPERS)
def test_automatic_shares_follow_a_node_with_one_slow_process(wrap, algorithm, slow_rank):
    """That process is not its node's leader, which alone reports the speed and hears of new shares."""
    settings = {"algorithm": algorithm, "balance": "auto"}
    if algorithm == "auto":
        settings["exact_steps"] = 2
    results = on_nodes(lambda node: train(node, wrap, 60, slow_rank, **settings))
    weights, counts = zip(*results, strict=True)
    assert counts[0] == counts[1] and counts[2] == counts[3]
    assert [first + second for first, second in zip(counts[0], counts[2], strict=True)] == [8] * len(
        counts[0]
    )
    assert counts[slow_rank][0] == NOMINAL > counts[slow_rank][-1]
    assert_identical(weights, [weights[0]] * 4)
    if algorithm == "all-reduce":
        assert_close(weights[0], one_process(len(counts[0])), atol=1e-4)
