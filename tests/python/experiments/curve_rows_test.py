"""A row of a curve describes one moment, in the same way for every method."""

import collections
import copy
import dataclasses
import math
import random

import numpy
import pytest
import torch
from helpers.rules import classifier, d_psgd
from numpy.testing import assert_allclose
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import gossamer

SHARD, LR = 8, 0.3
COMPUTE_S = 0.01
DIRECTED_RING = {"family": "ring", "directed": True}
HEADER_BYTES = 500  # the manual's "few hundred", with the acknowledgements


@dataclasses.dataclass
class Experiment:
    """Each batch is a whole shard, so that all ways to train have the same gradients."""

    peers: int
    steps: int
    topology: object = "ring"
    interval: int = 1
    latency_s: float = 0.001
    bytes_per_s: float = 1e6
    seed: int = 0

    def __post_init__(self):
        torch.manual_seed(self.seed)
        self.model = nn.Linear(400, 3)
        labels = torch.arange(self.peers * SHARD) * 3 // (self.peers * SHARD)
        self.data = torch.eye(3, 400)[labels] + torch.randn(len(labels), 400) / 20, labels
        self.shards = list(zip(*(each.split(SHARD) for each in self.data), strict=True))
        self.task = gossamer.Task(self.model, cross_entropy, self.shards, self.data)
        self.network = {"latency": f"{self.latency_s} s", "bandwidth": f"{self.bytes_per_s:.0f} B/s"}

    def simulate(self, code, report=(), **settings):
        report = {"interval_steps": self.interval, **dict(report)}
        settings = {"topology": self.topology, "network": self.network} | settings
        return gossamer.simulate(code, self.peers, report=report, **settings)

    def run_task(self, algorithm, **settings):
        trainer = {"steps": self.steps, "batch_size": SHARD, "optimizer": {"learning_rate": LR}}
        report = {"evaluate_every_epochs": self.interval}
        return self.simulate(self.task, report, algorithm=algorithm, trainer=trainer, **settings)

    def run_function(self, mix=None, algorithm="custom", every=None, is_shared=True, **settings):
        """``mix`` takes the handle, and returns a function of the peer's own step and its weights."""

        def train():
            model = copy.deepcopy(self.model)
            optimizer = torch.optim.SGD(model.parameters(), lr=LR)
            evaluation = {"evaluate": self.test, "evaluate_every": every or self.interval}
            with gossamer.join(model, optimizer, algorithm, **evaluation) as gossip:
                inputs, targets = self.shards[gossip.rank]
                mixed = mix(gossip) if mix else None
                for step, _ in enumerate(gossip.steps(self.steps + (not is_shared) * gossip.rank)):
                    optimizer.zero_grad()
                    loss = cross_entropy(model(inputs), targets)
                    loss.backward()
                    optimizer.step()
                    gossip.log(loss)
                    if mixed:
                        x = parameters_to_vector(model.parameters()).detach()
                        vector_to_parameters(mixed(step, x), model.parameters())

        return self.simulate(train, **settings)

    def test(self, model):
        return cross_entropy(model(self.data[0]), self.data[1]).item()

    def matrix(self):
        return torch.tensor(gossamer.Topology(self.topology, self.peers).matrices(1)[0]).float()

    def degree(self):
        return self.matrix()[0].count_nonzero().item() - 1

    def reference(self):
        """Returns the mean test loss and the consensus distance of D-PSGD after each step, from step 0."""
        matrix = self.matrix()
        models = [copy.deepcopy(self.model) for _ in self.shards]
        rows = []
        for _ in range(self.steps + 1):
            weights = torch.stack([parameters_to_vector(each.parameters()).detach() for each in models])
            distance = (weights - weights.mean(0)).square().sum(1).mean().sqrt().item()
            rows.append((numpy.mean([self.test(each) for each in models]), distance))
            for row, model, (inputs, targets) in zip(weights, models, self.shards, strict=True):
                gradients = torch.autograd.grad(cross_entropy(model(inputs), targets), [*model.parameters()])
                row -= LR * parameters_to_vector(gradients)
            for row, model in zip(matrix @ weights, models, strict=True):
                vector_to_parameters(row, model.parameters())
        return numpy.array(rows)


def generated(seed):
    draw = random.Random(seed)
    return Experiment(
        peers=draw.randint(4, 7),
        steps=draw.randint(7, 13),
        topology=draw.choice(["ring", "complete", DIRECTED_RING]),
        interval=draw.randint(1, 3),
        latency_s=draw.choice([0.0001, 0.004, 0.035]),
        bytes_per_s=draw.choice([3e5, 1e6, 1e8]),
        seed=seed,
    )


def weighted_sum(edges, x, received):
    return edges.self_weight * x + sum(weight * received[j] for j, weight in edges.receive_from.items())


def by_exchange(gossip):
    def mix(step, x):
        edges = gossip.neighbours(step)
        return weighted_sum(edges, x, gossip.exchange(x, edges.send_to, edges.receive_from))

    return mix


def by_messages(gossip):
    queues = collections.defaultdict(collections.deque)

    def mix(step, x):
        edges = gossip.neighbours(step)
        for rank in edges.send_to:
            gossip.send(x, to=rank)
        while not all(queues[rank] for rank in edges.receive_from):
            for sender, theirs in gossip.receive(math.inf):
                queues[sender].append(theirs)
        return weighted_sum(edges, x, {rank: queues[rank].popleft() for rank in edges.receive_from})

    return mix


def assert_possible_traffic(results, experiment):
    for table in results.metrics, results.peers, results.curves:
        # Rank 0 starts its clock one latency before the others.
        capacity = experiment.degree() * experiment.bytes_per_s * (table.seconds + experiment.latency_s)
        assert (table.bytes_received <= capacity).all()
    assert (results.curves.bytes_received <= results.curves.bytes_sent).all()
    assert results.peers.bytes_received.sum() <= results.peers.bytes_sent.sum()


@pytest.mark.long_except("0", "1", "2")
@pytest.mark.parametrize("seed", range(20))
def test_one_algorithm_has_one_curve(seed):
    experiment = generated(seed)
    runs = {
        "built-in": experiment.run_task("d-psgd"),
        "rule": experiment.run_task(d_psgd),
        "function": experiment.run_function(by_exchange),
        "asynchronous function": experiment.run_function(by_messages, synchronization="async"),
    }
    steps = numpy.array([*range(0, experiment.steps, experiment.interval), experiment.steps])
    test_losses, distances = experiment.reference()[steps].T
    built_in = runs["built-in"].curves
    headers = HEADER_BYTES * steps  # on each link
    # The first message of a function takes a further round trip, and rank 0 starts first.
    extra_s = 3 * experiment.latency_s + headers / experiment.bytes_per_s
    for name, results in runs.items():
        rows = results.curves
        assert list(rows.step) == list(steps), name
        assert_allclose(rows.local_test_loss, test_losses, atol=1e-5, err_msg=name)
        assert_allclose(rows.test_loss.iloc[-1], built_in.test_loss.iloc[-1], atol=1e-5, err_msg=name)
        if name != "built-in":  # it tests the averaged model only at the end
            assert_allclose(rows.test_loss, runs["rule"].curves.test_loss, atol=1e-5, err_msg=name)
        assert_allclose(rows.loss, built_in.loss, atol=1e-5, err_msg=name)
        # All but the last are estimated from sketches.
        assert_allclose(rows.consensus_distance, distances, rtol=0.2, atol=1e-5, err_msg=name)
        assert (abs(rows.bytes_sent - built_in.bytes_sent) <= experiment.degree() * headers).all(), name
        assert (abs(rows.seconds - built_in.seconds) <= extra_s).all() and rows.seconds[0] == 0, name
        assert_possible_traffic(results, experiment)
        totals = results.metrics.groupby("step")[["bytes_sent", "bytes_received"]].sum()
        assert (totals.bytes_received <= totals.bytes_sent).all(), name


@pytest.mark.parametrize("network", [{}, {"in_order": False}], ids=["lockstep", "engine"])
def test_sweep_gives_a_rule_the_rows_of_the_built_in_algorithm(network, tmp_path):
    """Peers far from the straggler are steps ahead of it, and each tests on only a part of the samples."""
    task = classifier(width=400)
    task = dataclasses.replace(task, test=(torch.randn(2500, 6), torch.arange(2500) % 3))
    network = network | {"stragglers": [{"peer": 1, "factor": 4}]}
    rows = gossamer.sweep(
        task,
        grid={"algorithm": {"built-in": "d-psgd", "rule": d_psgd}},
        **{"peers": 6, "topology": "ring", "network": network, "steps": 14, "batch_size": 4, "points": 4},
        **{"seeds": 1, "jobs": 1, "out": tmp_path},
    ).set_index("algorithm")
    ours, theirs = rows.loc["rule"], rows.loc["built-in"]
    assert list(ours.step) == list(theirs.step) == [0, 3, 6, 9, 12, 14]
    for column in "loss", "test_loss", "local_test_loss":
        assert_allclose(ours[column], theirs[column], atol=1e-5, err_msg=column)
    assert_allclose(ours.consensus_distance, theirs.consensus_distance, rtol=0.2, atol=1e-5)
    for column in "bytes_sent", "bytes_received":
        assert_allclose(ours[column], theirs[column], rtol=0.02, err_msg=column)
    for each in ours, theirs:
        assert_allclose(each.seconds, 4 * COMPUTE_S * each.step, rtol=0.02)


@pytest.mark.parametrize(
    ("algorithm", "settings", "trips"),
    [("ad-psgd", {}, 2), ("gosgd", {}, 1), ("d-psgd", {"overlap": "delayed"}, 1)],
)
@pytest.mark.parametrize("way", ["task", "function"])
def test_exchanges_that_the_last_step_leaves_open_take_time(way, algorithm, settings, trips):
    experiment = Experiment(peers=4, steps=1, latency_s=0.5)
    run = experiment.run_task if way == "task" else experiment.run_function
    results = run(algorithm=algorithm, **settings)
    assert results.curves.seconds.iloc[-1] == results.runs.seconds.item() >= COMPUTE_S + trips * 0.5
    assert_allclose(results.peers.seconds, results.peers.compute_s + results.peers.wait_s)


def test_messages_that_arrive_after_the_last_step_are_not_received():
    def flood(gossip):
        def mix(step, x):
            gossip.send(x, to=(gossip.rank + 1) % 3)
            return torch.stack([x, *(theirs for _, theirs in gossip.receive())]).mean(0)

        return mix

    experiment = Experiment(peers=3, steps=20, topology=DIRECTED_RING, bytes_per_s=1e5)
    results = experiment.run_function(flood, synchronization="async")
    assert results.runs.seconds.item() == pytest.approx(20 * COMPUTE_S, rel=0.1)
    assert_possible_traffic(results, experiment)


def run_with_history(experiment, every=None, is_shared=True, **settings):
    """Runs AD-PSGD. Each peer returns the time, the weights and the test loss at each of its own steps."""

    def train():
        model = copy.deepcopy(experiment.model)
        optimizer = torch.optim.SGD(model.parameters(), lr=LR)
        evaluation = {"evaluate": experiment.test, "evaluate_every": every} if every else {}
        history = []

        def note(seconds):
            weights = parameters_to_vector(model.parameters()).detach().numpy()
            history.append((seconds, weights, experiment.test(model)))

        with gossamer.join(model, optimizer, "ad-psgd", **evaluation) as gossip:
            inputs, targets = experiment.shards[gossip.rank]
            note(0)
            for _ in gossip.steps(experiment.steps + (not is_shared) * gossip.rank):
                optimizer.zero_grad()
                cross_entropy(model(inputs), targets).backward()
                optimizer.step()
                note(gossip.time())
        return history

    return experiment.simulate(train, **settings)


def true_state(results, seconds):
    """Returns the mean number of steps, the consensus distance and the mean test loss at a time."""
    histories = [[each for each in history if each[0] <= seconds + 1e-4] for history in results.values]
    _, weights, losses = zip(*(history[-1] for history in histories), strict=True)
    distance = math.sqrt(numpy.var(weights, axis=0).sum())
    return numpy.mean([len(history) - 1 for history in histories]), distance, numpy.mean(losses)


@pytest.mark.parametrize("is_shared", [True, False], ids=["shared steps", "own steps"])
def test_asynchronous_rows_have_the_state_at_their_time(is_shared):
    experiment = Experiment(peers=4, steps=40, interval=5, bytes_per_s=1e8, latency_s=0.0001)
    experiment.network["stragglers"] = [{"peer": 1, "factor": 1.5}, {"peer": 2, "factor": 4}]
    results = run_with_history(experiment, every=5, is_shared=is_shared)
    rows = results.curves.query("not final").dropna(subset="local_test_loss")
    assert len(rows) > 5 and rows.seconds.iloc[0] == 0
    steps, _, losses = numpy.array([true_state(results, seconds) for seconds in rows.seconds]).T
    assert_allclose(rows.step, steps, atol=1.5)
    measured = results.metrics.dropna(subset="test_loss")
    latest = [measured[measured.seconds <= t].groupby("peer").test_loss.last().mean() for t in rows.seconds]
    error, error_of_latest = (abs(numpy.divide(each, losses) - 1) for each in (rows.local_test_loss, latest))
    assert error.max() < 0.08 and error.mean() < 0.7 * error_of_latest.mean()
    assert_possible_traffic(results, experiment)


@pytest.mark.parametrize("interval", [1, 10])
@pytest.mark.parametrize("factor", [2.7, 20.3])
@pytest.mark.parametrize("is_shared", [True, False], ids=["shared steps", "own steps"])
def test_distance_is_that_at_the_time_of_its_row(interval, factor, is_shared):
    experiment = Experiment(peers=4, steps=60, interval=interval, bytes_per_s=1e8, latency_s=0.00001)
    experiment.network["stragglers"] = [{"peer": 1, "factor": factor}]
    experiment.network["compute"] = {"lognormal": "10 ms", "sigma": 0.2}
    results = run_with_history(experiment, is_shared=is_shared)
    rows = results.curves.query("not final and step > 2").dropna(subset="consensus_distance")
    steps, distances, _ = numpy.array([true_state(results, seconds) for seconds in rows.seconds]).T
    assert len(rows) >= 3
    assert_allclose(rows.step, steps, atol=4)
    assert_allclose(rows.consensus_distance, distances, rtol=0.2)  # the error of a sketch


def test_distance_follows_the_mixing_of_a_script_between_its_records():
    def train():
        model, history = nn.Linear(1, 1, bias=False), [(0, numpy.zeros(1), 0)]
        nn.init.zeros_(model.weight)
        with gossamer.join(model, algorithm="custom", synchronization="async") as gossip:
            for _ in gossip.steps(40):
                gossip.end_step(0.0)
                gossip.receive()
                model.weight.data += 1
                history.append((gossip.time(), model.weight.detach().numpy().flatten(), 0))
        return history

    experiment = Experiment(peers=3, steps=40, interval=7, latency_s=0.00001)
    experiment.network["stragglers"] = [{"peer": 1, "factor": 1.73}, {"peer": 2, "factor": 3.19}]
    results = experiment.simulate(train)
    rows = results.curves.query("not final and step > 0").dropna(subset="consensus_distance")
    assert len(rows) >= 5
    assert_allclose(rows.consensus_distance, [true_state(results, each)[1] for each in rows.seconds])


def test_sweep_and_simulate_agree_on_an_asynchronous_run_with_a_straggler():
    """The loss falls in jumps, which they sample at other times. They agree within a report interval."""
    experiment = Experiment(peers=4, steps=40, interval=2, bytes_per_s=1e8, latency_s=0.0001)
    experiment.network["stragglers"] = [{"peer": 1, "factor": 4}]
    ours = experiment.run_task("ad-psgd", seed=1).curves.dropna(subset="local_test_loss")
    settings = {"topology": "ring", "network": experiment.network, "trainer.optimizer.learning_rate": LR}
    theirs = gossamer.sweep(
        experiment.task,
        algorithm="ad-psgd",
        peers=4,
        steps=40,
        batch_size=SHARD,
        points=40,
        seeds=1,
        **settings,
    )
    before, after = (
        numpy.interp(ours.seconds + shift, theirs.seconds, theirs.local_test_loss)
        for shift in (-2 * COMPUTE_S, 2 * COMPUTE_S)
    )
    assert len(ours) > 8
    assert ours.local_test_loss.between(after - 1e-6, before + 1e-6).all()


def test_peers_that_are_two_steps_ahead_count_with_their_own_step():
    experiment = Experiment(peers=4, steps=20, interval=5, bytes_per_s=1e8, latency_s=0.0001)
    experiment.network["stragglers"] = [{"peer": 1, "factor": 1.25}]
    results = run_with_history(experiment, is_shared=False)
    rows = results.curves.query("not final and step > 7")
    assert_allclose(rows.step, [true_state(results, seconds)[0] for seconds in rows.seconds], atol=0.25)


def test_peers_of_varying_pace_keep_their_distances():
    experiment = Experiment(peers=4, steps=60, interval=10, bytes_per_s=1e8, latency_s=0.0001)
    experiment.network["compute"] = {"lognormal": "10 ms", "sigma": 0.2}
    assert experiment.run_task("ad-psgd").curves.consensus_distance.count() == 7


@pytest.mark.parametrize("algorithm", ["d-psgd", "ad-psgd"])
def test_traffic_is_that_of_the_survivors(algorithm):
    faults = {"crashes": [{"peer": 2, "at": "0.13 s"}]}
    experiment = Experiment(peers=4, steps=24, interval=4, bytes_per_s=1e8, latency_s=0.0001)
    results = experiment.run_task(algorithm, faults=faults, membership={"mode": "elastic"})
    survivors = results.metrics.query("peer != 2 and step == 20")
    row = results.curves.query("step == 20")
    assert row.bytes_sent.item() == pytest.approx(survivors.bytes_sent.mean())


@pytest.mark.parametrize("every", [None, 4])
@pytest.mark.parametrize("algorithm", ["d-psgd", "ad-psgd"])
def test_run_that_resumes_in_a_new_directory_begins_at_its_checkpoint(algorithm, every, tmp_path):
    experiment = Experiment(peers=3, steps=0, interval=2)

    def train(steps):
        model = copy.deepcopy(experiment.model)
        evaluation = {"evaluate": experiment.test, "evaluate_every": every} if every else {}
        with gossamer.join(model, algorithm=algorithm, **evaluation) as gossip:
            gossip.resume(tmp_path)
            for _ in gossip.steps(steps):
                gossip.end_step(0.0)

    for steps in 8, 16:
        results = experiment.simulate(train, params={"steps": steps}, checkpoint={"every": "8 steps"})
    rows = results.curves
    assert list(rows.step) == [8, 10, 12, 14, 16] and rows.seconds[0] == rows.bytes_sent[0] == 0
    for step, expected in (4, math.nan), (8, 0), (9, rows.bytes_sent[1] / 2):
        table = gossamer.plot.table(results, "bytes_sent", at={"step": step})
        assert_allclose(table.values[f"bytes_sent at step {step}"], expected)


def test_curve_begins_with_the_distance_of_different_initial_weights():
    def agree():
        model = nn.Linear(1, 1, bias=False)
        nn.init.constant_(model.weight, 2 * torch.randn(()).item())
        start = model.weight.item()
        with gossamer.join(model, algorithm="d-psgd", init_sync=False) as gossip:
            for _ in gossip.steps(2):
                gossip.end_step(0.0)
        return start

    results = gossamer.simulate(agree, 5, topology="ring")
    first = results.curves.iloc[0]
    assert (first.step, first.seconds, first.bytes_sent) == (0, 0, 0)
    assert first.consensus_distance == pytest.approx(numpy.std(results.values))


@pytest.mark.parametrize("algorithm", ["d-psgd", "ad-psgd"])
def test_peer_counts_in_no_row_while_it_is_away(algorithm):
    def train():
        with gossamer.join(nn.Linear(1, 1), algorithm=algorithm, membership={"mode": "elastic"}) as gossip:
            for _ in gossip.steps(60):
                gossip.end_step(0.0)
                gossip.log(rank=gossip.rank)

    faults = {"crashes": [{"peer": 3, "at": "0.105 s", "restart_after": "0.1 s"}]}
    results = gossamer.simulate(train, 4, topology="ring", faults=faults)
    returned = results.metrics.query("joined").seconds.item()
    rows = results.curves.query("not final").dropna(subset="rank")
    away, back = rows[rows.seconds.between(0.13, returned - 0.02)], rows[rows.seconds > returned + 0.02]
    assert len(away) > 3 and set(away["rank"]) == {1}
    assert len(back) > 3 and set(back["rank"]) == {1.5}


@pytest.mark.parametrize("restart", [{}, {"restart_after": "0.1 s"}], ids=["for good", "for a while"])
@pytest.mark.parametrize("algorithm", ["d-psgd", "ad-psgd"])
def test_sweep_and_simulate_count_the_same_after_a_crash(algorithm, restart):
    experiment = Experiment(peers=4, steps=60, interval=6, bytes_per_s=1e8, latency_s=0.0001)
    settings = {"faults": {"crashes": [{"peer": 1, "at": "0.2 s", **restart}]}, "membership.mode": "elastic"}
    ours = experiment.run_task(algorithm, seed=1, **settings).curves.iloc[-1]
    settings |= {"algorithm": algorithm, "topology": "ring", "network": experiment.network}
    rows = gossamer.sweep(
        experiment.task, peers=4, steps=60, batch_size=SHARD, points=10, seeds=1, **settings
    )
    assert rows.bytes_sent.is_monotonic_increasing
    assert rows.step.iloc[-1] == pytest.approx(ours.step, abs=1.5)
    assert rows.bytes_sent.iloc[-1] == pytest.approx(ours.bytes_sent, rel=0.02)
