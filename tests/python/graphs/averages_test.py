"""What averages and broadcasts of whole models send, and how accurate they are."""

import collections
import copy
import functools
import json
import zlib
from pathlib import Path

import numpy
import pytest
import safetensors.torch
import torch
from helpers.training import assert_identical, flat, long, rank, sgd
from launching import launch
from torch import nn

import gossamer

SIZE = 2**18 + 1  # enough for a plan, and no multiple of anything
SLOW = {"nic_bandwidth": "1 Mbit/s", "compute": "1 s"}
FAST = SLOW | {"nic_bandwidth": "40 Gbit/s"}
ELASTIC = {"mode": "elastic"}

pytestmark = pytest.mark.filterwarnings("ignore:the simulated times are approximate")


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def all_reduce_bytes(peers):
    """What all peers send together in a float32 all-reduce."""
    return 2 * (peers - 1) * 4 * SIZE


def traffic_share(results, peers, averages):
    return results.metrics.evaluation_bytes.sum() / averages / all_reduce_bytes(peers)


def pretrained():
    return (0.02 * numpy.random.default_rng(0).standard_normal(SIZE)).astype("float32")


def learn(model, lr, step, peer):
    """Moves the weights in a direction that is partly common to all peers."""
    common, own = numpy.random.default_rng([1, step]), numpy.random.default_rng([2, step, peer])
    model += lr * (common.standard_normal(SIZE, "float32") + own.standard_normal(SIZE, "float32"))


def relative_error(actual, exact, start):
    return numpy.linalg.norm(actual - exact) / numpy.linalg.norm(exact - start)


@pytest.mark.parametrize(("membership", "steps_before"), [("elastic", 0), ("fixed", 0), ("fixed", 2)])
def test_identical_models_are_not_sent(membership, steps_before):
    """Scripts often evaluate before the first step. The models are also identical during the exact start."""

    def run():
        model = pretrained()
        session = gossamer.Session(model, membership={"mode": membership}, exact_steps=3)
        for step in session.steps(5):
            if step == steps_before:
                with session.averaged_model() as mean:
                    assert numpy.array_equal(mean, model)
            learn(model, 0.01, step, session.rank if step >= 3 else 0)
            session.exchange(model, 0.01)
        session.finish(model)

    assert traffic_share(gossamer.simulate(run, 3, network=SLOW), peers=3, averages=1) < 0.01


@pytest.mark.parametrize(
    ("peers", "membership", "lr", "exact_steps"),
    [
        (2, "fixed", 5e-7, 0),
        (3, "elastic", 1e-2, 2),
        pytest.param(5, "fixed", 1e-5, 2, marks=pytest.mark.long),
        pytest.param(16, "elastic", 5e-7, 0, marks=pytest.mark.long),
    ],
)
def test_slow_link_carries_a_quarter_of_the_bytes_at_any_learning_rate(peers, membership, lr, exact_steps):
    def run():
        model, pairs = pretrained(), []
        session = gossamer.Session(model, membership={"mode": membership}, exact_steps=exact_steps)
        for step in session.steps(exact_steps + 2):
            learn(model, lr, step, session.rank)
            session.exchange(model, lr)
            if step >= exact_steps:
                with session.averaged_model() as mean:
                    pairs.append((model.copy(), mean))
        session.finish(model)
        return pairs

    results = gossamer.simulate(run, peers, network=SLOW)
    previous = pretrained()
    for evaluation in zip(*results.values, strict=True):
        models, means = zip(*evaluation, strict=True)
        assert all(mean.tobytes() == means[0].tobytes() for mean in means)
        exact = numpy.mean(models, 0, "float64")
        assert relative_error(means[0], exact, previous) < 0.02
        previous = exact
    assert 0.25 < traffic_share(results, peers, averages=2) < 0.27


@pytest.mark.parametrize("membership", ["fixed", *long("elastic")])
def test_fast_link_averages_exactly_with_the_bytes_of_a_float32_all_reduce(membership):
    def run():
        model = pretrained()
        session = gossamer.Session(model, membership={"mode": membership}, exact_steps=0)
        for step in session.steps(2):
            learn(model, 0.01, step, session.rank)
            session.exchange(model, 0.01)
            with session.averaged_model() as mean:
                own = model.copy()
        session.finish(model)
        return own, mean

    results = gossamer.simulate(run, 3, network=FAST)
    models, means = zip(*results.values, strict=True)
    assert all(mean.tobytes() == means[0].tobytes() for mean in means)
    error = numpy.abs(means[0] - numpy.mean(models, 0, "float64"))
    assert (error <= 2**-23 * numpy.abs(models).max(0)).all()
    assert traffic_share(results, 3, averages=2) == pytest.approx(1, abs=0.01)


def vector_model(dtype=torch.float32):
    return nn.ParameterList([torch.from_numpy(pretrained()).to(dtype)])


def descend(model, optimizer, target):
    optimizer.zero_grad()
    (model[0] - target - torch.randn(SIZE)).square().sum().backward()
    optimizer.step()


@pytest.mark.parametrize(
    ("algorithm", "lr", "dtype"),
    [
        ("auto", 5e-7, torch.float32),
        pytest.param("auto", 1e-3, torch.bfloat16, marks=pytest.mark.long),
        pytest.param("ad-psgd", 5e-7, torch.float32, marks=pytest.mark.long),
        pytest.param("choco-sgd", 5e-7, torch.float32, marks=pytest.mark.long),
    ],
)
def test_averaged_model_keeps_the_gain_of_a_fine_tuning_with_loaded_weights(algorithm, lr, dtype):
    weights = (0.02 * torch.randn(SIZE, generator=torch.Generator().manual_seed(5))).bfloat16().float()

    def gain(values):
        return ((weights.double() - 1).square() - (values.double() - 1).square()).sum().item()

    def run():
        model = vector_model(dtype)
        optimizer = torch.optim.Adam(model.parameters(), lr=lr)
        gossip = gossamer.join(model, optimizer, algorithm, preset="tuned", out=None, exact_steps=0)
        model.load_state_dict({"0": weights})  # far from the initial ones
        torch.manual_seed(rank())
        for _ in gossip.steps(3):
            descend(model, optimizer, 1)
        if algorithm == "ad-psgd":  # so that the exchanges in flight do not count as the average's traffic
            with gossip._comm.updating_model():
                gossip._comm.exchange.flush(lr)
        with gossip.averaged_model():
            averaged = flat(model)
        own = flat(model)
        gossip.finish()
        return own, averaged

    results = gossamer.simulate(run, 2, network=SLOW)
    models, means = zip(*results.values, strict=True)
    assert_identical(means[0], means[1])
    exact = torch.stack(models).double().mean(0).to(dtype)
    assert gain(means[0]) / gain(exact) == pytest.approx(1, abs=0.01)
    assert traffic_share(results, 2, averages=1) < 0.27


def test_peer_that_returns_without_the_base_costs_one_exact_average():
    def run():
        model, errors = pretrained(), {}
        session = gossamer.Session(model, membership=ELASTIC, exact_steps=0, out=None)
        for step in session.steps(16):
            learn(model, 0.01, step, session.rank)
            session.exchange(model, 0.01)
            if step in (0, 14, 15):
                with session.averaged_model() as mean:
                    errors[step] = numpy.abs(mean - session.average(model)).max(), zlib.crc32(mean)
        session.finish(model)
        return errors

    faults = {"crashes": [{"peer": 2, "at": "65 s", "restart_after": "10 s"}]}
    first, second, returned = gossamer.simulate(
        run, 3, network=SLOW | {"compute": "20 s"}, faults=faults
    ).values
    assert first == second and returned == {step: first[step] for step in (14, 15)}
    assert first[14][0] < 1e-7 < 1e-5 < min(first[0][0], first[15][0])


def test_other_modules_send_differences_from_their_own_last_average():
    def run():
        model, results = vector_model(), []
        copies = [copy.deepcopy(model), copy.deepcopy(model)]
        copies[1][0].data += 1
        copies[0].register_buffer("variances", torch.tensor([1e4, 1e-6]))
        gossip = gossamer.join(model, sgd(model), out=None, exact_steps=0)
        torch.manual_seed(rank())
        for _ in range(2):
            for module in copies:
                start = flat(module)
                module[0].data += 1e-4 * torch.randn(SIZE)
                for buffer in module.buffers():
                    buffer *= 1 + rank()
                own, sent = flat(module), gossip.stats()["bytes_sent"]
                gossip.average_module(module)
                gossip.barrier()
                results.append((start, own, flat(module), gossip.stats()["bytes_sent"] - sent))
        gossip.finish()
        return results, copies[0].variances

    calls, variances = zip(*gossamer.simulate(run, 2, network=SLOW).values, strict=True)
    torch.testing.assert_close(variances[0], 1.5**2 * torch.tensor([1e4, 1e-6]), rtol=1e-6, atol=0)
    for call, share in zip(zip(*calls, strict=True), [1, 1, 0.26, 0.26], strict=True):
        starts, owns, means, sent = zip(*call, strict=True)
        assert_identical(means[0], means[1])
        assert relative_error(means[0].numpy(), torch.stack(owns).mean(0).numpy(), starts[0].numpy()) < 0.02
        assert sum(sent) / all_reduce_bytes(2) == pytest.approx(share, abs=0.01)


ONE_MODEL_PER_SECOND = {"nic_bandwidth": f"{4 * SIZE / 1e6} MB/s"}


def phases_of(run, peers, network=ONE_MODEL_PER_SECOND):
    """The seconds of each phase on the peer on which it takes longest."""
    gossamer.simulate(run, peers, network=network, out="run", force=True)
    phases = collections.defaultdict(float)
    for peer in json.loads(Path("run/summary.json").read_text())["peers"]:
        for name, seconds in peer["phases"].items():
            phases[name] = max(phases[name], seconds)
    return phases


def test_finish_takes_as_long_as_a_float32_all_reduce():
    def run():
        model = pretrained()
        session = gossamer.Session(model, algorithm="d-psgd")
        model += session.rank
        session.finish(model)
        numpy.testing.assert_allclose(model, pretrained() + 1.5, rtol=2**-22)

    assert phases_of(run, 4)["finishing"] == pytest.approx(2 * 3 / 4, rel=0.1)


@pytest.mark.parametrize("membership", ["fixed", "elastic"])
def test_only_the_initial_tensors_that_differ_are_sent(membership):
    def run(new_heads):
        model = nn.ParameterList(torch.zeros(size) for size in (SIZE // 4, SIZE, SIZE // 4))
        for peer, index in new_heads.items():
            model[index].data += rank() == peer
        with gossamer.join(model, None, "d-psgd", out=None, membership={"mode": membership}):
            assert [tensor.unique().tolist() for tensor in model] == [[0], [0], [int(0 in new_heads)]]

    equal, one, two = (
        sum(phases_of(functools.partial(run, heads), 3).values()) for heads in ({}, {0: 2}, {0: 2, 1: 0})
    )
    # The chain has two hops. The whole model would take 1.5 s on each.
    assert 0.25 <= one - equal < 0.55 and 0.5 <= two - equal < 1.1


@pytest.mark.parametrize(
    ("disks", "membership"),
    [("abcd", "fixed"), ("aaab", "elastic"), pytest.param("abcdefgh", "fixed", marks=pytest.mark.long)],
)
def test_saved_models_on_local_disks_are_averaged_with_one_all_reduce(disks, membership):
    peers = len(disks)

    def run(saves):
        model = vector_model()
        with gossamer.join(
            model, None, "d-psgd", out=None, membership={"mode": "fixed" if saves else membership}
        ) as gossip:
            if saves:
                model[0].data += rank() ** 2
                gossip.save(disks[rank()])
            else:
                gossip.start_from(disks[rank()])
                expected = pretrained() + numpy.mean(numpy.arange(peers) ** 2)
                numpy.testing.assert_allclose(flat(model), expected, rtol=2**-21)

    phases_of(lambda: run(saves=True), peers)
    phases = phases_of(lambda: run(saves=False), peers)
    seconds = sum(phases.values()) - phases["finishing"]
    assert seconds == pytest.approx(2 * (peers - 1) / peers, rel=0.15)


def test_elastic_resume_averages_the_remaining_models_if_a_peer_crashes_during_the_all_reduce():
    def save():
        model = vector_model()
        with gossamer.join(model, None, "d-psgd", out=None) as gossip:
            model[0].data += rank() ** 2
            gossip.save("abcc"[rank()])

    def resume():
        model = vector_model()
        with gossamer.join(model, None, "d-psgd", out=None, membership=ELASTIC) as gossip:
            gossip.start_from("abcc"[rank()])
            return flat(model)

    gossamer.simulate(save, 4)
    # The all-reduce takes 1.5 s. The crashed peer's file is also on the disk of peer 2.
    faults = {"crashes": [{"peer": 3, "at": "700 ms"}]}
    *models, crashed = gossamer.simulate(resume, 4, network=ONE_MODEL_PER_SECOND, faults=faults).values
    assert crashed is None
    for model in models:
        numpy.testing.assert_allclose(model, pretrained() + numpy.mean(numpy.arange(4) ** 2), rtol=2**-21)


@pytest.mark.long_except("fixed")
@pytest.mark.parametrize("membership", ["fixed", "elastic"])
def test_initial_broadcast_leaves_each_site_once(membership):
    def run():
        model = numpy.full(4096, rank() + 1, "float32")
        session = gossamer.Session(model, membership=membership, out=None)
        assert (model == 1).all()
        session.finish(model)

    racks = [{"peers": peers, "uplink": "100 Mbit/s", "latency": "20 ms"} for peers in ([0, 2], [1, 3])]
    phases = phases_of(run, 4, FAST | {"racks": racks, "emulated_model": {"parameters": 124_000_000}})
    # The order of the ranks would cross the first site's uplink twice. The probes take some time too.
    one_crossing = 124e6 * 32 / 100e6
    assert one_crossing < sum(phases.values()) - phases["finishing"] < 1.3 * one_crossing


@pytest.mark.long
@pytest.mark.parametrize("membership", ["fixed", "elastic"])
def test_ring_of_averages_leaves_each_site_once(membership):
    def run():
        model = nn.Linear(64, 64)
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, out=None, membership={"mode": membership}) as gossip:
            for _ in gossip.steps(4):
                model(torch.ones(64) + rank()).sum().backward()
                optimizer.step()

    def seconds(*sites):
        racks = [{"peers": peers, "uplink": "100 Mbit/s", "latency": "20 ms"} for peers in sites]
        network = FAST | {"racks": racks, "emulated_model": {"parameters": 124_000_000}}
        phases = phases_of(run, 4, network)
        return phases["exact start"] + phases["finishing"]

    assert seconds([0, 2], [1, 3]) < 1.3 * seconds([0, 1], [2, 3])


def test_every_site_of_an_invited_job_saves_the_final_model(monkeypatch):
    def run():
        model = nn.Linear(1, 1, bias=False)
        with gossamer.join(model, None, "d-psgd", out=f"site-{rank()}"):
            model.weight.data.fill_(rank())

    monkeypatch.setenv("GOSSAMER_INVITED", "1")
    launch(run, 3)
    saved = [
        safetensors.torch.load_file(path)["weight"].item() for path in Path().glob("*/model.safetensors")
    ]
    assert saved == [1, 1, 1]
