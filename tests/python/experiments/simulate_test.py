"""gossamer.simulate() against real processes, and the results of both."""

import _thread
import os
import pickle
import random
import re
import signal
import threading
import time

import numpy
import pandas
import pytest
import torch
import torch.distributed as dist
from helpers.training import (
    LAYERWISE,
    adamw,
    assert_identical,
    flat,
    mlp,
    raises,
    rank,
    scalar_model,
    sgd,
    train,
)
from launching import launch
from torch import nn
from torch.optim.optimizer import _global_optimizer_post_hooks
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import gossamer
from gossamer._comm.communicator import Communicator
from gossamer._framework import FrameworkGossip

ELASTIC = {"algorithm": "d-psgd", "membership": {"mode": "elastic"}}


@pytest.fixture(autouse=True)
def leaves_the_process_unchanged():
    def state():
        generators = random.getstate(), numpy.random.get_state()[1].tolist(), torch.get_rng_state().tolist()
        environment = [item for item in os.environ.items() if re.search("RANK|WORLD|GOSSAMER", item[0])]
        hooks = len(_global_optimizer_post_hooks), signal.getsignal(signal.SIGINT)
        return generators, environment, threading.enumerate(), hooks

    before = state()
    yield
    assert state() == before


def average(steps=10, size=1000, **settings):
    """Averages the ranks with NumPy."""
    model = numpy.zeros(size, numpy.float32)
    session = gossamer.Session(model, **{"algorithm": "d-psgd", "compression": None, **settings})
    model += session.rank
    for _ in range(steps):
        session.exchange(model, 0.1)
        session.log(first=model[0])
    session.finish(model)
    return model[:2].copy()


def use_everything(**settings):
    """Depends on all global generators, on the environment and on thread-local autograd state."""
    torch.manual_seed(rank())
    numpy.random.seed(rank())
    random.seed(rank())
    layers = nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 1)
    model = gossamer.GossipDataParallel(nn.Sequential(*layers), out=None, **settings)
    optimizer, gossip = adamw(model), model.gossip
    data = TensorDataset(torch.linspace(0, 1, 6 * 48).view(-1, 6).sin())
    loader = DataLoader(data, 4, sampler=DistributedSampler(data, gossip.world_size, gossip.rank))
    observed = []
    for _ in range(2):
        for (x,) in loader:
            optimizer.zero_grad()
            (model(x * numpy.random.normal()) - random.random()).square().mean().backward()
            optimizer.step()
        with torch.no_grad(), model.averaged_model():
            observed += [flat(model), gossip.all_reduce(torch.rand(3)), gossip.broadcast(torch.rand(1), 1)]
    local = flat(model)
    model.finish()
    return torch.cat([*observed, local, flat(model), torch.tensor([rank()])])


@pytest.mark.long_except("blocking", "delayed")
@pytest.mark.quick
@pytest.mark.parametrize(
    "settings",
    [
        {"exact_steps": 1, "overlap": "none"},
        {"exact_steps": 1, "overlap": "delayed"},
        {"algorithm": "choco-sgd", "topology": "ring", "compression": "sign"},
        {"algorithm": "sgp", "overlap": "delayed"},
        LAYERWISE,
    ],
    ids=["blocking", "delayed", "choco-sgd", "sgp-delayed", "all-reduce"],
)
def test_equals_real_processes(settings):
    real = launch(use_everything, 3, **settings)
    network = {"latency": {"uniform": ["1 ms", "20 ms"]}, "stragglers": [{"peer": 1, "factor": 3}]}
    faults = {"loss": 0.05, "duplicate": 0.05}
    simulated = gossamer.simulate(use_everything, 3, network=network, faults=faults, **settings)
    assert_identical(simulated.values, real)


@pytest.mark.quick
def test_seed_determines_an_asynchronous_run():
    def run():
        model = nn.Linear(6, 3)
        optimizer = sgd(model)
        draws = [torch.rand(()).item(), numpy.random.rand(), random.random()]
        with gossamer.join(model, optimizer, "ad-psgd"):
            train(model, optimizer, 8)
        return draws, flat(model).tolist()

    network = {"compute": {"exponential": "10 ms"}}
    first, again, other = (gossamer.simulate(run, network=network, seed=seed) for seed in (5, 5, 6))
    assert first.values == again.values
    pandas.testing.assert_frame_equal(first.metrics, again.metrics)
    assert first.runs.seconds[0] != other.runs.seconds[0]
    assert len({draw for draws, _ in first.values + other.values for draw in draws}) == 2 * 4 * 3


@pytest.mark.quick
def test_virtual_time_and_bytes():
    def seconds(**network):
        network = {"compute": "1 s", "latency": "0 s", **network}
        runs = gossamer.simulate(average, topology="ring", network=network).runs
        payload = 4 * network.get("emulated_model", {}).get("parameters", 1000)
        assert 10 * 2 * payload <= runs.bytes_sent[0] < 12 * 2 * payload  # includes the first broadcast
        return runs.seconds[0]

    assert seconds() == pytest.approx(10, rel=0.01)
    assert seconds(stragglers=[{"peer": 2, "factor": 3}]) == pytest.approx(30, rel=0.01)
    assert seconds(bandwidth="8 kB/s") == pytest.approx(15, rel=0.1)
    assert seconds(bandwidth="8 MB/s", emulated_model={"parameters": 10**6}) == pytest.approx(15, rel=0.1)


@pytest.mark.parametrize("query", ["time", "neighbours"])
def test_evaluation_of_one_peer_may_ask_what_needs_no_other(query):
    def run():
        def evaluate():
            if gossip.rank == 0:
                answers.append(gossip.time() if query == "time" else gossip.neighbours(0))
            return 1.0

        optimizer, answers = sgd(model := scalar_model()), []
        with gossamer.join(model, optimizer, evaluate=evaluate, evaluate_every=2) as gossip:
            for _ in gossip.steps(6):
                model(torch.rand(1, 1)).sum().backward()
                optimizer.step()
        return answers

    assert gossamer.simulate(run, 3, topology="ring").values[0]


def test_results_keep_settings_and_metrics(tmp_path):
    path = tmp_path / "a" / "ring"
    params = {"steps": 3, "topology": "complete"}
    ring = gossamer.simulate(average, 5, params=params, topology="ring", seed=7, out=path)
    labels = {"topology": "ring", "algorithm": "d-psgd", "peers": 5, "seed": 7, "steps_setting": 3}
    for frame in ring.runs, ring.peers, ring.metrics:
        assert frame[list(labels)].drop_duplicates().to_dict("records") == [labels]
    matrix = (
        numpy.eye(5) + numpy.eye(5, k=1) + numpy.eye(5, k=-1) + numpy.eye(5, k=4) + numpy.eye(5, k=-4)
    ) / 3
    expected = [numpy.linalg.matrix_power(matrix, step) @ numpy.arange(5) for step in (1, 2, 3)]
    numpy.testing.assert_allclose(
        ring.metrics.pivot(index="step", columns="peer", values="first"), expected, 1e-6
    )
    numpy.testing.assert_allclose(pickle.loads(pickle.dumps(ring)).values, [[2, 2]] * 5, 1e-6)

    launch(average, 3, topology="star", out=tmp_path / "b" / "c" / "star")
    loaded = gossamer.results(tmp_path)
    runs = loaded.runs[["run", "topology", "peers", "seed", "steps", "finished"]]
    assert runs.values.tolist() == [["a/ring", "ring", 5, 7, 3, True], ["b/c/star", "star", 3, 1, 10, True]]
    assert [config["topology.graph.family"] for config in loaded.runs.config] == ["ring", "star"]
    assert loaded.runs.steps_setting[0] == 3
    assert loaded.metrics.groupby("topology").size().to_dict() == {"ring": 15, "star": 30}
    with raises("not empty", "force=True"):
        gossamer.simulate(average, out=path)
    gossamer.simulate(average, out=path, force=True)
    (path / "summary.json").unlink()
    assert gossamer.results(path).runs[["steps", "finished"]].values.tolist() == [[10, False]]


def test_different_graphs_get_different_labels():
    def pairs(round):
        return {"edges": {(round % 3, 3)}}

    matrices = [numpy.full((4, 4), 0.25), numpy.full((4, 4), 0.125) + numpy.eye(4) / 2]
    graphs = [*matrices, {"family": "base", "k": 1}, {"family": "base", "k": 3}, pairs]
    results = gossamer.Results.concat(
        gossamer.simulate(average, params={"steps": 1}, topology=graph) for graph in graphs
    )
    hashes = [str(gossamer.Topology(matrix)) for matrix in matrices]
    assert list(results.curves.query("final").topology) == [*hashes, "base(k=1)", "base(k=3)", "pairs"]


def test_takes_the_number_of_peers_from_the_topology(tmp_path):
    (file := tmp_path / "graph.yaml").write_text("peers: 3\nedges: [[0, 1], [1, 2]]")
    for topology in file, {"family": "ring", "peers": 3}, gossamer.Topology("ring", 3), numpy.ones((3, 3)):
        assert len(gossamer.simulate(average, topology=topology).values) == 3
        with raises("3 nodes", "5 peers", kind=gossamer.ConfigError):
            gossamer.simulate(average, 5, topology=topology)


def test_final_results():
    def run():
        model = scalar_model()
        optimizer = sgd(model, lr=1)
        with gossamer.join(model, optimizer, "d-psgd", "ring", None, evaluate=lambda: (model.weight, 0.5)):
            model.weight.grad = torch.full((1, 1), -3.0 * rank())
            optimizer.step()

    results = gossamer.simulate(run)
    assert list(results.peers.test_loss) == pytest.approx([4, 3, 6, 5])
    assert results.runs[["test_loss", "accuracy"]].values.tolist() == [[pytest.approx(4.5), 0.5]]


def count_to(steps):
    model = mlp()
    optimizer = sgd(model)
    with gossamer.join(model, optimizer) as gossip:
        first = gossip.step
        for step in gossip.steps(steps):
            train(model, optimizer, 1, step)
    return first, flat(model)


@pytest.mark.quick
def test_crashes():
    crashes = [{"peer": 0, "at": "55 ms", "restart_after": "50 ms"}, {"peer": 2, "at": "155 ms"}]
    late = {"peer": 3, "at": "255 ms", "restart_after": "200 ms"}  # the others have finished by then
    arguments = {"params": {"steps": 30}, "faults": {"crashes": [*crashes, late]}, **ELASTIC}
    results, again = (gossamer.simulate(count_to, 5, **arguments) for _ in range(2))
    assert list(results.peers.finished) == [True, True, False, False, True]
    restarted, survivor, crashed, too_late, _ = results.values
    assert restarted[0] > 5 and survivor[0] == 0 and crashed is None and too_late is None
    assert_identical([restarted[1], again.values[1][1]], [survivor[1]] * 2)
    with raises("peer 2", kind=gossamer.PeerLostError):
        gossamer.simulate(count_to, params={"steps": 30}, faults={"crashes": crashes[1:]})


def test_resumes_a_checkpoint(tmp_path, caplog):
    def run(directory, steps):
        model = nn.Sequential(nn.Linear(6, 3), nn.Dropout())
        optimizer = adamw(model)
        with gossamer.join(model, optimizer, "choco-sgd") as gossip:
            gossip.resume(tmp_path / directory)
            while gossip.step < steps:
                train(model, optimizer, 1, gossip.step)
                if gossip.step % 3 == 0:
                    gossip.save(tmp_path / directory)
        return flat(model)

    def simulate(directory, steps):
        return gossamer.simulate(run, 3, params={"directory": directory, "steps": steps})

    whole, again = simulate("a", 7), simulate("b", 7)
    assert list(whole.metrics.seconds) == list(again.metrics.seconds)
    simulate("c", 4)
    assert "continues" not in caplog.text
    resumed = simulate("c", 7)
    assert "continues from step 3" in caplog.text
    assert resumed.metrics.step.min() == 4
    assert_identical(resumed.values, whole.values)


@pytest.mark.parametrize("step", [None, 0, 3])
def test_exception_ends_the_simulation(step):
    def run():
        if step is None and rank() == 2:
            raise KeyError("mistake")
        model = mlp()
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, **LAYERWISE):
            train(model, optimizer, step or 0)
            if rank() == 2:
                raise KeyError("mistake")
            train(model, optimizer, 10**9)

    with pytest.raises(gossamer.Error, match="peer 2 failed: KeyError: 'mistake'") as caught:
        gossamer.simulate(run)
    assert isinstance(caught.value.__cause__, KeyError)


@pytest.mark.parametrize("spins", [False, True])
def test_keyboard_interrupt(spins, capsys):
    def run():
        model = numpy.zeros(3, numpy.float32)
        session = gossamer.Session(model)
        shown = ""
        while True:
            session.exchange(model, 0.1)
            if session.rank == 1 and "simulating 4 peers: step" not in shown:
                if "simulating 4 peers: step" in (shown := shown + capsys.readouterr().err):
                    _thread.interrupt_main()
                    while spins:
                        pass

    with pytest.raises(KeyboardInterrupt) as caught:
        gossamer.simulate(run, progress=True)
    assert not spins or f"peer 1 was at {__file__}" in str(caught.value.__cause__)


@pytest.mark.parametrize("presses", [2, 1000])
def test_repeated_keyboard_interrupt(presses):
    """The fixture checks that no peer outlives the call. One would abort the process when that exits."""

    def run():
        session = gossamer.Session(model := numpy.zeros(3, numpy.float32))
        session.exchange(model, 0.1)
        for _ in range(presses if session.rank == 1 else 0):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            time.sleep(0.05)
        while True:
            session.exchange(model, 0.1)

    with pytest.raises(KeyboardInterrupt):
        gossamer.simulate(run)


def test_peers_keep_their_cpu_affinity():
    cores = sorted(os.sched_getaffinity(0))

    def run():
        session = gossamer.Session(model := numpy.zeros(3, numpy.float32))
        assert os.sched_getaffinity(0) == set(cores)
        for allowed in set(cores), {cores[session.rank % len(cores)]}, set(cores):
            os.sched_setaffinity(0, allowed)
            session.exchange(model, 0.1)
            assert os.sched_getaffinity(0) == allowed
        session.finish(model)

    gossamer.simulate(run)


def test_waiting_peers_can_be_pinned_from_outside():
    core = {min(os.sched_getaffinity(0))}

    def run():
        session = gossamer.Session(model := numpy.zeros(3, numpy.float32))
        for thread in threading.enumerate():
            if session.rank == 0 and thread.name.startswith("gossamer"):
                os.sched_setaffinity(thread.native_id, core)  # as `taskset --all-tasks` does
        session.finish(model)
        return os.sched_getaffinity(0)

    assert gossamer.simulate(run, 4).values == [core] * 4


def long_loop():
    session = gossamer.Session(model := numpy.zeros(3, numpy.float32))
    for _ in session.steps(1000):
        session.exchange(model, 0.1)
    session.finish(model)


@pytest.mark.long_except("fixed-peer 0-auto")
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
@pytest.mark.parametrize(("mode", "cause"), [("elastic", "cannot rejoin"), ("fixed", "peer 0")])
def test_waiting_for_failed_peers_is_not_a_deadlock(algorithm, mode, cause):
    with pytest.raises(gossamer.Error, match=cause) as caught:
        gossamer.simulate(
            long_loop,
            algorithm=algorithm,
            exact_steps=2,
            membership={"mode": mode},
            timeouts={"heartbeat": "200 s"},
            network={"compute": "1 s"},
            faults={
                "crashes": [{"peer": peer, "at": "10 s", "noticed_after": "200 s"} for peer in (0, 1, 2)]
            },
        )
    assert "deadlock" not in str(caught.value)


def test_deadlock_is_an_error():
    with raises("deadlock", "peers 0, 1, 2, 3 at", "session"):
        gossamer.simulate(average, faults={"loss": 0.5, "repair": False})
    with raises("deadlock", "repair: true"):
        gossamer.simulate(long_loop, membership={"mode": "elastic"}, faults={"loss": 0.5, "repair": False})

    def run():
        model = numpy.zeros(3, numpy.float32)
        session = gossamer.Session(model, "d-psgd")
        if session.rank == 0:
            session.barrier()
        session.exchange(model, 0.1)
        session.finish(model)

    with raises("barrier"):
        gossamer.simulate(run)


SHARED = numpy.zeros(3, numpy.float32)
SHARED_MODEL = nn.Linear(1, 1)


@pytest.mark.parametrize(
    ("function", "arguments", "fragments"),
    [
        (lambda: dist.init_process_group("gloo"), {}, ["torch.distributed", "collectives"]),
        (lambda: gossamer.join(mlp(), node_group=True), {}, ["node group", "each node as one peer"]),
        (lambda: FrameworkGossip(mlp(), {}, 4, "", ""), {}, ["framework integration", "join()"]),
        (print, {"params": {"end": threading.Lock()}}, ["argument `end`", "inside the function"]),
        (average, {"mixing": {"hops": threading.Lock()}}, ["mixing: a lock"]),
        (lambda: gossamer.simulate(print), {}, ["one simulation after the other"]),
        (lambda: gossamer.Session(SHARED), {}, ["peers 0 and 1", "inside the function"]),
        (lambda: gossamer.join(SHARED_MODEL), {}, ["peers 0 and 1", "inside the function"]),
        (lambda: rank() == 3 or average(), {}, ["peer 3 returned without joining"]),
        (lambda: (average(), average()), {}, ["only one run"]),
        (lambda: average(size=1 + rank()), {}, ["peer 1 has shape of model = [2]", "[1]"]),
        (lambda: average(topology=["ring", "star"][rank() % 2]), {}, ["star", "ring", "same settings"]),
        (average, {"steps": 3}, ["unknown key", "params={'steps': ...}"]),
        (average, {"network": {"latenzy": "1 ms"}}, ["latency"]),
        (average, {"faults": {"crashes": [{"peer": 4, "at": "1 s"}]}}, ["4"]),
        (average, {"mixing": {"optimizer_state_every": 2}}, ["optimizer_state_every", "average()"]),
        (average, {"peers": 0}, ["positive"]),
    ],
)
def test_rejects(function, arguments, fragments):
    with raises(*fragments, kind=gossamer.ConfigError):
        gossamer.simulate(function, **arguments)


@pytest.mark.long
def test_256_peers():
    results = gossamer.simulate(average, 256, params={"steps": 8}, topology="one-peer-exponential")
    assert list(results.metrics.query("step == 8")["first"]) == [127.5] * 256  # exact after log2(n) rounds


def test_peers_receive_as_many_values_at_start_and_end_however_many_they_are(monkeypatch):
    sizes = []
    all_gather = Communicator.all_gather

    def count_values(*arguments, **options):
        values = all_gather(*arguments, **options)
        sizes.append(len(values))
        return values

    def run():
        model = torch.nn.Linear(2, 1)
        with gossamer.join(model, torch.optim.SGD(model.parameters(), lr=0.1)):
            pass

    monkeypatch.setattr(Communicator, "all_gather", count_values)
    gossamer.simulate(run, 8)
    assert set(sizes) == {1}


def test_uneven_shards_can_be_evaluated_after_each_epoch():
    labels = torch.arange(96) % 3

    def run():
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with gossamer.join(model, optimizer, exact_steps=2) as gossip:
            shard = gossamer.partition(torch.rand(96, 1), 3, "dirichlet", labels=labels)[gossip.rank]
            loader = DataLoader(shard, 8, sampler=torch.utils.data.RandomSampler(shard, num_samples=32))
            for _, batches in gossip.epochs(loader, 2):
                for x in batches:
                    optimizer.zero_grad()
                    model(x).square().mean().backward()
                    optimizer.step()
                with gossip.averaged_model():
                    bias = model.bias.item()
        return len(shard), bias

    results = gossamer.simulate(run, 3)
    sizes, biases = zip(*results.values)
    assert max(sizes) - min(sizes) >= 8 and len(set(biases)) == 1
    assert list(results.peers.steps) == [8] * 3


def test_peers_have_their_own_default_arguments():
    def run(ranks=[], *, settings={}):  # noqa: B006 (the subject of the test)
        ranks.append(rank())
        settings[rank()] = True
        average()
        return ranks, list(settings)

    assert gossamer.simulate(run, 3).values == [([peer], [peer]) for peer in range(3)]


MEASUREMENTS = (
    "agreement averaged_step batch_share evaluation_bytes evaluation_seconds lr_scale topology_changed"
)


@pytest.mark.parametrize("name", ["local_accuracy", "local_test_loss", "final", *MEASUREMENTS.split()])
def test_logged_value_may_have_the_name_of_a_column(name):
    def run():
        model = numpy.zeros(2, numpy.float32)
        with gossamer.Session(model) as session:
            for _ in session.steps(3):
                session.log(**{name: 0.25})
                session.exchange(model, 0.1)
            session.finish(model)

    assert set(gossamer.simulate(run, 2).curves[f"{name}_logged"].dropna()) == {0.25}
