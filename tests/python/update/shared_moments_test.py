"""A synchronous run shares Adam's second moments, and replaces them if its agreement with DDP stays poor."""

import pytest
import torch
from helpers.devices import DEVICE
from helpers.nodes import needs_fsdp, on_nodes, shard, unwrapped
from helpers.training import assert_close, assert_identical, flat, join, long
from launching import launch
from torch import nn

import gossamer

SHAPE = 48, 64
ANNOUNCEMENT = "replace Adam's second moments"


class Distance(nn.Module):
    def __init__(self, device, dtype):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(SHAPE, device=device, dtype=dtype))

    def forward(self, target):
        return (self.weight - target).square().sum()


def fit(
    node=None,
    wrap=unwrapped,
    *,
    steps=170,
    is_skewed=True,
    directory=None,
    device="cpu",
    dtype=torch.float32,
    **settings,
):
    """Peer 0 has samples around 0 with a weight of 8, and the others around 1. Two peers average 1/9.

    Adam alone would divide the weights out, and end near 1/2. Returns the model and its second moments.
    """
    model = wrap(nn.Sequential(Distance(device, dtype)), node)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.02, betas=(0.9, 0.99))
    if node:
        settings["node_group"] = node
    with join(model, optimizer, **settings) as gossip:
        if directory:
            gossip.resume(directory)
        is_first = gossip.rank < (node.size() if node else 1)
        weight, centre = (8, 0) if is_first else (1, 1)
        if not is_skewed:
            weight, centre = 1, 1 / 9
        for step in gossip.steps(steps):
            noise = torch.randn(SHAPE, generator=torch.Generator().manual_seed(8 * step + gossip.rank))
            optimizer.zero_grad()
            (weight * model((centre + 0.5 * noise).to(device, dtype))).backward()
            optimizer.step()
    squares = optimizer.state[model[0].weight]["exp_avg_sq"]
    if wrap is shard:
        squares = squares.to_local()
    return flat(model).float(), squares.float().cpu()


@pytest.mark.parametrize("dtype", [torch.float32, *long(torch.bfloat16)], ids=str)
def test_skewed_shards_reach_the_optimum_of_ddp(dtype, capfd):
    weights, _ = launch(lambda: fit(dtype=dtype), 2)[0]
    assert weights.mean().item() == pytest.approx(1 / 9, abs=0.03)
    assert capfd.readouterr().out.count(ANNOUNCEMENT) == 1


@pytest.mark.parametrize(
    "settings",
    [{"is_skewed": False}, *long({"mixing": {"optimizer_state_every": 1000}}, {"algorithm": "ad-psgd"})],
    ids=str,
)
def test_other_runs_do_not_replace_their_moments(settings, capfd):
    launch(lambda: fit(**settings), 2)
    assert ANNOUNCEMENT not in capfd.readouterr().out


@pytest.mark.parametrize(
    "settings",
    long(
        {"synchronization": {"fragments": 4}},
        {"algorithm": "choco-sgd", "preset": "tuned"},
        {"algorithm": "d-psgd", "preset": "tuned", "synchronization": {"local_steps": 2}},
    ),
    ids=str,
)
def test_other_synchronous_runs_share(settings):
    weights, _ = gossamer.simulate(lambda: fit(steps=400, **settings), 2).values[0]
    assert weights.mean().item() == pytest.approx(1 / 9, abs=0.05)


@pytest.mark.long_except("2-1")
@pytest.mark.parametrize(("peers", "fragments"), [(2, 1), (3, 1), (5, 1), (5, 4)])
def test_sharing_adds_at_most_a_quarter_to_the_traffic(peers, fragments):
    """The model has the tensors of the benchmark's ``skewed-adamw``, and the shards of ``fit()``."""

    def late_bytes():
        model = nn.ParameterList(torch.zeros(shape) for shape in [(128, 196), (128,), (10, 128), (10,)])
        optimizer = torch.optim.Adam(model.parameters(), lr=0.02, betas=(0.9, 0.99), fused=True)
        sent = []
        with join(model, optimizer, synchronization={"fragments": fragments}) as gossip:
            weight, centre = (8, 0) if gossip.rank == 0 else (1, 1)
            generator = torch.Generator().manual_seed(gossip.rank)
            for _ in gossip.steps(200):
                for parameter in model:
                    target = centre + 0.5 * torch.randn(parameter.shape, generator=generator)
                    parameter.grad = weight * (parameter.detach() - target)
                optimizer.step()
                sent.append(gossip.stats()["bytes_sent"])
        return sent[-1] - sent[-65]

    shared = gossamer.simulate(late_bytes, peers).values
    unshared = gossamer.simulate(late_bytes, peers, mixing={"optimizer_state_every": 1000}).values
    for with_moments, without in zip(shared, unshared, strict=True):
        assert 1.005 < with_moments / without <= 1.25


def test_depends_on_neither_timing_nor_interruptions(tmp_path):
    """The stops fall before the decision, and in each stage of the turn that begins in step 96."""
    network = {"latency": {"uniform": ["1 ms", "20 ms"]}}
    for steps in 20, 96, 98, 101, 107:
        resumed = gossamer.simulate(
            fit, 3, params={"steps": steps, "directory": tmp_path}, network=network, overlap="delayed"
        ).values
    assert_identical(resumed, gossamer.simulate(fit, 3, params={"steps": 107}, overlap="delayed").values)
    assert resumed[1][1].mean() > resumed[0][1].mean() / 2


@pytest.mark.parametrize("crash", [*long("305 ms"), "985 ms"])
def test_peer_that_returns_shares_too(crash):
    faults = {"crashes": [{"peer": 1, "at": crash, "restart_after": "100 ms"}]}
    results = gossamer.simulate(
        fit, 3, membership={"mode": "elastic"}, network={"compute": "10 ms"}, faults=faults
    )
    assert results.peers.finished.all()
    weights, squares = zip(*results.values, strict=True)
    assert weights[0].mean().item() == pytest.approx(2 / 10, abs=0.05)
    assert squares[1].mean().item() == pytest.approx(squares[2].mean().item(), rel=0.03)


@pytest.mark.long
@pytest.mark.parametrize("wrap", [unwrapped, pytest.param(shard, marks=needs_fsdp)])
def test_nodes_share_and_resume_bitwise(wrap, tmp_path):
    def run(**arguments):
        return on_nodes(lambda node: fit(node, wrap, device=DEVICE, **arguments))

    whole = run(steps=130)
    assert whole[0][0].mean().item() == pytest.approx(1 / 9, abs=0.05)
    if wrap is unwrapped:
        assert_identical(whole[0], whole[1])
    run(steps=99, directory=tmp_path)
    assert_identical(run(steps=130, directory=tmp_path), whole)


@pytest.mark.gpu
def test_gpu_matches_the_cpu():
    def run(device):
        weights, squares = fit(steps=105, device=device)
        return weights.mean(), squares.mean().log()

    assert_close(launch(run, 2, "cuda"), launch(run, 2, "cpu"), 0.01)


@pytest.mark.long_except("8-200-none", "32-200-delayed")
@pytest.mark.parametrize("overlap", ["none", "delayed"])
@pytest.mark.parametrize(("peers", "steps"), [(8, 200), (32, 200), (64, 200), (64, 1000)])
def test_peers_learn_the_frequencies_of_rare_classes(peers, steps, overlap):
    """A peer sees most classes in few steps. Its own second moments would make these count for too little."""
    batch, frequencies = 64, torch.arange(1.0, 129).reciprocal().log().softmax(0)
    labels = torch.multinomial(frequencies, steps * batch, True, generator=torch.Generator().manual_seed(0))
    data = torch.ones(len(labels), 1), labels
    model = nn.Linear(1, len(frequencies), bias=False)
    nn.init.zeros_(model.weight)
    task = gossamer.Task(model, nn.functional.cross_entropy, data, data)
    optimizer = {"name": "adamw", "learning_rate": 0.1, "betas": [0.9, 0.95]}
    trainer = {
        "steps": steps,
        "batch_size": batch // peers,
        "optimizer": optimizer,
        "schedule": {"kind": "cosine"},
    }
    results = gossamer.simulate(task, peers, trainer=trainer, overlap=overlap, report={"interval_steps": 100})

    # After 200 steps, all-reduce ends 0.005 above the entropy of the labels.
    entropy = torch.special.entr(labels.bincount() / len(labels)).sum().item()
    assert results.runs.test_loss.item() == pytest.approx(entropy, abs=0.006)


def test_second_moments_keep_what_their_factors_cannot_express():
    """The noise is a chessboard, so all rows and columns have the same mean."""
    is_loud = (torch.arange(SHAPE[0])[:, None] + torch.arange(SHAPE[1])) % 2 == 0

    def run():
        model = nn.ParameterList([torch.zeros(SHAPE)])
        optimizer = torch.optim.Adam(model.parameters(), betas=(0.9, 0.99))
        with join(model, optimizer) as gossip:
            generator = torch.Generator().manual_seed(gossip.rank)
            for _ in gossip.steps(120):
                model[0].grad = (1 + 2 * is_loud) * torch.randn(SHAPE, generator=generator)
                optimizer.step()
        return optimizer.state[model[0]]["exp_avg_sq"]

    for squares in gossamer.simulate(run, 4).values:
        assert squares[is_loud].mean() / squares[~is_loud].mean() == pytest.approx(9, rel=0.05)


@pytest.mark.parametrize("peers", [3, *long(64)])
def test_peers_resume_bitwise_while_they_rescale(peers, tmp_path):
    def run(steps, **arguments):
        params = {"steps": steps, "exact_steps": 3, "is_skewed": False, **arguments}
        return gossamer.simulate(fit, peers, params=params).values

    for steps in 3, 9, 18, 21, 24:
        run(steps, directory=tmp_path)
    assert_identical(run(44, directory=tmp_path), run(44))
