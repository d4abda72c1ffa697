"""The exact start and all-reduce average the gradients of a large model during the backward pass."""

import contextlib
import itertools
import time

import pytest
import torch
import torch.distributed as dist
from helpers.ddp import compare_with_ddp
from helpers.devices import DEVICE
from helpers.hosts import move_to
from helpers.training import assert_close, assert_identical, flat, join, long, rank, sgd
from launching import launch
from torch import nn
from torch.utils.checkpoint import checkpoint

import gossamer
from gossamer._comm import local_group, node_reducer

WIDTH = 512
WITH_AND_WITHOUT_OVERLAP = {"exact_steps": 20}, {"exact_steps": 20, "overlap": "none"}
EXACT = pytest.mark.parametrize(
    "settings", [{"exact_steps": 20}, {"algorithm": "all-reduce"}], ids=["exact start", "all-reduce"]
)


def on_hosts(hosts, function):
    def run():
        move_to(hosts)
        node_reducer.BUCKET_BYTES = 1 << 19
        return function()

    return launch(run, len(hosts))


class Chain(nn.Module):
    """Has 2.1M parameters. Its gradients cost one pass over them, which keeps the tests fast."""

    def __init__(self, dtype=torch.float32):
        super().__init__()
        self.layers = nn.ParameterList(torch.full((WIDTH, WIDTH + i), 0.1, dtype=dtype) for i in range(8))
        self.layers[6] = nn.Parameter(self.layers[6].detach().t().contiguous().t())
        self.to(DEVICE)

    def layer(self, index, x, sparse=False):
        weight = self.layers[index]
        if sparse:
            weight = nn.functional.embedding(torch.arange(3, device=DEVICE), weight, sparse=True)
        columns = torch.linspace(-1, 1, weight.shape[1], device=DEVICE).to(weight.dtype)
        return x.sin() + (weight * columns).mean(1).sum() * x / 16

    def forward(self, x, quirk=None, halfway=None):
        for index in range(8):
            if quirk == "reentrant" and index in (3, 7):
                x = checkpoint(self.layer, 7, x, use_reentrant=True)
            elif quirk != "unused" or index != 7:
                x = self.layer(index, x, quirk == "sparse" and index == 5)
            if halfway and index == 1:
                x.register_hook(lambda _: (halfway(), None)[1])
        return x.float().square()


def sample(step, shard):
    return torch.tensor(1 + shard / 7 + step / 11, device=DEVICE)


def wait_until(condition):
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


@pytest.mark.long_except("auto")
@pytest.mark.quick
@pytest.mark.parametrize("algorithm", ["auto", "all-reduce"])
@pytest.mark.any_device
def test_equals_ddp_with_accumulation_and_clipping(algorithm):
    def script(wrap):
        model = wrap(Chain())
        optimizer, norms = sgd(model), []
        for step in range(3):
            optimizer.zero_grad(set_to_none=step != 1)
            with model.no_sync() if step else contextlib.nullcontext():
                model(sample(step, rank())).backward()
            model(sample(step + 5, rank())).backward()
            norms.append(nn.utils.clip_grad_norm_(model.parameters(), 1).item())
            optimizer.step()
        return model, norms

    compare_with_ddp(script, 3, atol=1e-3, algorithm=algorithm)


@pytest.mark.long_except("ab-all-reduce")
@EXACT
@pytest.mark.parametrize("hosts", ["ab", "aabb"])
@pytest.mark.any_device
def test_sends_before_the_backward_pass_ends(hosts, settings):
    """From the second step on, nothing waits for the unused layer."""

    def run():
        if DEVICE == "cpu":  # otherwise it depends on timing which hook finds a node's bucket complete
            local_group.PendingSum.would_block = lambda _: False
        model = Chain()
        model.layers.append(torch.ones(3, device=DEVICE))
        optimizer = sgd(model)
        with join(model, optimizer, node_group=hosts == "aabb", **settings) as gossip:
            has_last_layers = hosts == "ab" or rank() % 2 == 1
            for step in range(3):
                before = gossip.stats()["bytes_sent"]

                def wait_for_traffic(before=before):
                    wait_until(lambda: gossip.stats()["bytes_sent"] > before + 200_000)

                optimizer.zero_grad()
                model(sample(step, rank()), halfway=step and has_last_layers and wait_for_traffic).backward()
                optimizer.step()
            return gossip.stats()["bytes_sent"] / 3 / len(flat(model))

    assert on_hosts(hosts, run) == pytest.approx([8 / len(hosts)] * len(hosts), rel=0.02)


@pytest.mark.long_except("all-reduce")
@EXACT
def test_hides_the_transfer_in_simulated_time(settings):
    def seconds(**overlap):
        def run():
            model = Chain()
            with join(model, optimizer := sgd(model), **settings, **overlap) as gossip:
                for step in range(4):
                    model(sample(step, gossip.rank)).backward()
                    optimizer.step()

        network = {"compute": "3 s", "nic_bandwidth": "67 Mbit/s"}  # the transfer takes 1 s
        return gossamer.simulate(run, 2, network=network).runs.seconds[0] / 4

    assert seconds(overlap="none") == pytest.approx(4, abs=0.1)
    assert seconds() < 3.5


def fail():
    raise MemoryError


def irregular_step(gossip, model, step, quirk):
    """Returns whether this process has a gradient. Only the last one is irregular, except in collectives."""
    x = sample(step, gossip.rank)
    if quirk == "collective":
        model(x, halfway=lambda: gossip.all_gather(0)).backward()
    elif gossip.rank < gossip.world_size - 1 or quirk in (None, "unused", "sparse", "reentrant"):
        model(x, quirk if gossip.rank == gossip.world_size - 1 else None).backward()
    elif quirk == "modified":
        model(x, halfway=lambda: model.layers[7].grad.mul_(3)).backward()
    elif quirk == "hook":
        with model.layers[7].register_post_accumulate_grad_hook(lambda p: (p.grad.data.mul_(3), None)[1]):
            model(x).backward()
    elif quirk == "assigned":
        for parameter in model.parameters():
            parameter.grad = torch.full_like(parameter, 0.25)
    elif quirk in ("retried", "failed"):
        with pytest.raises(MemoryError):
            model(x + 1, halfway=fail).backward()
        model.zero_grad(set_to_none=False)
        if quirk == "retried":
            model(x).backward()
    return quirk not in ("failed", "skipped") or gossip.rank < gossip.world_size - 1


def fit(quirks, dtype, settings):
    """Returns a sample of the weights after each step, and the bytes sent per parameter."""
    model, history = Chain(dtype), []
    optimizer = sgd(model)
    with join(model, optimizer, **settings) as gossip:
        for step in gossip.steps(len(quirks) + (gossip.rank == 0)):
            optimizer.zero_grad()
            if irregular_step(gossip, model, step, [*quirks, None][step]):
                optimizer.step()
            history.append(flat(model)[::97])
        sent = gossip.stats()["bytes_sent"] / len(flat(model))
    return [*history, flat(model)[::97]], sent


@pytest.mark.long_except("['reentrant', 'modified', 'skipped']-torch.float32")
@pytest.mark.parametrize(
    ("quirks", "dtype"),
    [
        (["unused", None, "sparse", "hook", "assigned"], torch.bfloat16),
        (["reentrant", "modified", "skipped"], torch.float32),
        (["retried", "failed", "collective", None], torch.float32),
        *(
            pytest.param([quirk, None, quirk], dtype, marks=pytest.mark.long)
            for quirk, dtype in itertools.product(
                ["unused", "sparse", "reentrant", "retried", "failed"], [torch.bfloat16, torch.float16]
            )
        ),
    ],
    ids=str,
)
def test_overlap_never_changes_the_result(quirks, dtype):
    """The first process takes one more step than the others."""

    def run():
        return [fit(quirks, dtype, settings)[0] for settings in WITH_AND_WITHOUT_OVERLAP]

    for overlapped, expected in launch(run, 3):
        assert_identical(overlapped, expected)


@pytest.mark.long
@pytest.mark.parametrize(
    "quirks", [["unused", "skipped", "sparse", "reentrant"], *long(["retried", "assigned", None])], ids=str
)
def test_overlap_never_changes_the_result_of_nodes(quirks):
    def run():
        return [fit(quirks, torch.float32, settings)[0] for settings in WITH_AND_WITHOUT_OVERLAP]

    for overlapped, expected in on_hosts("aabb", run):
        assert_identical(overlapped, expected)


@pytest.mark.any_device
def test_nodes_overlap_while_different_processes_have_finished():
    """Each process that trains waits for one on the other host that does not."""

    def run():
        model = Chain()
        with join(model, optimizer := sgd(model, lr=1), exact_steps=9) as gossip:
            for _ in gossip.steps(rank() in (0, 3)):
                model(sample(0, rank())).backward()
                optimizer.step()
        return flat(model)

    reference = Chain()
    (sum(reference(sample(0, shard)) for shard in (0, 3)) / 4).backward()
    sgd(reference, lr=1).step()
    assert_close(on_hosts("aabb", run), [flat(reference)] * 4)


@pytest.mark.long
def test_all_reduce_equals_the_exact_start():
    quirks = [None, "unused", "sparse", "reentrant", None, "assigned", "retried", "collective", None]

    def run():
        return [fit(quirks, torch.bfloat16, s)[0] for s in ({"algorithm": "all-reduce"}, {"exact_steps": 20})]

    for all_reduce, exact_start in launch(run, 3):
        assert_identical(all_reduce, exact_start)


@pytest.mark.long_except("ab-all-reduce")
@EXACT
@pytest.mark.parametrize("hosts", ["ab", "aabb"])
def test_the_backward_pass_may_block_in_a_collective(hosts, settings):
    """One process has a gradient before the collective, and the others only after it."""

    def run():
        node_reducer.BUCKET_BYTES = 1 << 22
        dist.init_process_group("gloo")
        model = Chain()
        model.layers.append(torch.ones((), device=DEVICE))
        with join(model, optimizer := sgd(model), node_group=hosts == "aabb", **settings):
            for step in range(3):
                optimizer.zero_grad()
                loss = model(sample(step, rank()))
                loss.register_hook(lambda _: dist.barrier())
                (loss * model.layers[8] if rank() == 0 else loss).backward()
                optimizer.step()
        return flat(model)[::97]

    results = on_hosts(hosts, run)
    assert_identical(results, results[:1] * len(hosts))


def test_stops_overlapping_if_gradients_keep_changing():
    def run():
        model, overlaps = Chain(), []
        with join(model, optimizer := sgd(model), "all-reduce") as gossip:
            for step in range(6):
                overlaps.append(gossip._peer.exchange.overlaps_gradient(len(flat(model))))
                model(sample(step, rank()), "reentrant").backward()
                optimizer.step()
        return overlaps

    assert launch(run, 2) == [[True] * 3 + [False] * 3] * 2


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["auto", *long("ad-psgd")])
def test_gossip_follows_and_resumes_bitwise(algorithm, tmp_path):
    """The average has used the memory of the snapshots."""

    def run(**settings):
        model = Chain()
        with join(model, optimizer := sgd(model), algorithm, exact_steps=3, **settings) as gossip:
            if any(tmp_path.glob("*/manifest.json")):
                gossip.resume(tmp_path, read_only=True)
            for step in gossip.steps(5):
                optimizer.zero_grad()
                model(sample(step, rank()), "unused" if step < 2 else None).backward()
                optimizer.step()
                if gossip.step == 1:
                    gossip.save(tmp_path)
        return flat(model)

    assert_close(launch(run, 2), launch(run, 2), 0 if algorithm == "auto" else 1e-2)


AVERAGING = [
    {"exact_steps": 9},
    {"algorithm": "choco-sgd", "exact_steps": 9},
    {"algorithm": "all-reduce"},
    {"algorithm": "all-reduce", "overlap": "none"},
    {"algorithm": "all-reduce", "overlap": "layerwise", "bucket_mib": 0.01},
]


@pytest.mark.long_except("torch.bfloat16-{'algorithm': 'all-reduce', 'overlap': 'none'}")
@pytest.mark.parametrize("settings", AVERAGING, ids=str)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_gradients_that_share_memory(settings, dtype):
    """Autograd passes views of one tensor to both terms of a sum. The last peer takes only one step."""

    def gradient(peer):
        return torch.randint(8, (1 << 20,), generator=torch.Generator().manual_seed(peer)).to(dtype)

    def run():
        model = nn.ParameterList(torch.zeros(1024, 1024, dtype=dtype) for _ in range(2))
        optimizer = torch.optim.SGD(model.parameters(), 0)
        with join(model, optimizer, **settings) as gossip:
            for step in gossip.steps(1 if rank() == 3 else 2):
                optimizer.zero_grad()
                (model[0].view(-1) + model[1].view(-1)).backward(gradient(rank()))
                expected = sum(map(gradient, range(4 - step))) / 4
                assert all(torch.equal(parameter.grad.view(-1), expected) for parameter in model)
                optimizer.step()

    gossamer.simulate(run, 4)


@pytest.mark.long_except(
    "{'algorithm': 'choco-sgd', 'exact_steps': 9}-1", "{'algorithm': 'all-reduce', 'overlap': 'none'}-2"
)
@pytest.mark.parametrize(
    ("settings", "node_size"), [*itertools.product(AVERAGING[:-1], [1, 2]), (AVERAGING[-1], 1)], ids=str
)
def test_weights_that_are_swapped_for_the_backward_pass(settings, node_size):
    """This is straight-through quantization."""

    def train(model, optimizer, peers):
        for step in range(3):
            optimizer.zero_grad()
            real, model.weight.data = model.weight.data, model.weight.data.sign()
            model(torch.tensor([[1.0 + step, peer] for peer in peers])).square().mean().backward()
            model.weight.data = real
            optimizer.step()

    def run(distributed=True):
        torch.manual_seed(0)
        model = nn.Linear(2, 4)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        if not distributed:
            train(model, optimizer, range(2 * node_size))
            return flat(model)
        group = gossamer.node_group(node_size) if node_size > 1 else False
        with join(model, optimizer, node_group=group, **settings):
            train(model, optimizer, [rank()])
        return flat(model)

    for weights in launch(run, 2 * node_size):
        assert_close(weights, run(distributed=False))
