"""Graphs that change during a run, neighbour exchanges and link measurements, against NumPy references."""

import numpy as np
import pytest
import torch
from helpers.training import assert_identical, flat, join, mlp, raises, sgd, train
from launching import launch

import gossamer
from gossamer import ConfigError, Topology

PEERS = 5
SLOW = {"latency": "5 ms", "bandwidth": "1 MB/s", "compute": "10 ms"}


def matching(round):
    """Averages one pair of peers, so no single round is connected."""
    matrix = np.eye(PEERS)
    pair = [round % PEERS, (round + 1 + round // PEERS % 3) % PEERS]
    matrix[np.ix_(pair, pair)] = 0.5
    return matrix


def product(matrices):
    """Returns the models after mixing, if each peer starts with its rank."""
    models = np.arange(PEERS, dtype=float)
    for matrix in matrices:
        models = matrix @ models
    return models


def mix(steps, before_step=lambda session, step: None, **settings):
    """Starts from the peer's rank, and returns the model after the last step."""
    model = np.zeros(3, np.float32)
    with gossamer.Session(model, out=None, **{"algorithm": "d-psgd", **settings}) as session:
        model += session.rank
        for step in range(steps(session.rank) if callable(steps) else steps):
            before_step(session, step)
            session.exchange(model, 0.0)
        mixed = model[0]
        session.finish(model)
    return mixed


def simulate(function, peers=PEERS, **settings):
    return gossamer.simulate(function, peers, **settings).values


def assert_close(actual, expected):
    np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-5)


class TestFunction:
    @pytest.mark.parametrize("start", [launch, simulate])
    def test_mixes_with_the_matrix_of_each_round(self, start):
        assert_close(start(lambda: mix(12, topology=matching), PEERS), product(map(matching, range(12))))

    def test_is_called_once_per_hop_and_may_return_schedules(self):
        def run():
            rounds = []

            def topology(round):
                rounds.append(round)
                return "ring" if round < 2 else Topology("one-peer-exponential")

            mixed = mix(4, topology=topology, mixing={"hops": 2}, synchronization={"local_steps": 2})
            assert rounds == [0, 1, 2, 3]
            return mixed

        ring, exponential = (Topology(name, PEERS).matrices(4) for name in ("ring", "one-peer-exponential"))
        assert_close(simulate(run), product([*ring[:2], *exponential[2:]]))

    @pytest.mark.long_except("d-psgd-{'mode': 'stale'}")
    @pytest.mark.parametrize(
        "settings",
        [
            {"algorithm": "sgp"},
            {"algorithm": "choco-sgd", "compression": {"codec": "top-k", "ratio": 0.5}},
            {"algorithm": "d-psgd", "overlap": "delayed"},
            {"algorithm": "d-psgd", "synchronization": {"mode": "stale"}},
        ],
        ids=lambda settings: "-".join(map(str, settings.values())),
    )
    def test_equals_a_precomputed_schedule(self, settings):
        # The others keep serving the last peer. Stale rounds then overlap, so their result depends on the
        # timing, which is better with a schedule.
        extra_steps = 0 if "synchronization" in settings else 1

        def run(topology):
            model = mlp()
            optimizer = sgd(model)
            with join(model, optimizer, topology=topology, **settings) as gossip:
                train(model, optimizer, 4 + extra_steps * gossip.rank)
            return flat(model)

        schedule = [matching(round) for round in range(9)]
        assert_identical(simulate(lambda: run(matching))[0], simulate(lambda: run(schedule))[0])

    @pytest.mark.parametrize("other", [np.eye(PEERS), "complete", Topology("ring", weights="lazy")], ids=type)
    @pytest.mark.parametrize("first_round", [0, 5])
    def test_disagreement(self, other, first_round):
        def run():
            ranks = []

            def topology(round):
                return other if round >= first_round and ranks[0] == 3 else "ring"

            mix(7, lambda session, _: ranks.append(session.rank), topology=topology)

        with pytest.raises(
            gossamer.Error, match=f"another graph for round {first_round}|use the same topology"
        ):
            simulate(run)

    @pytest.mark.parametrize(
        ("settings", "message"),
        [
            ({"algorithm": "d2"}, "time-varying"),
            ({"algorithm": "all-reduce"}, "all-reduce"),
            ({"membership": "elastic"}, "elastic"),
            ({"topology": "function"}, "pass the function"),
            ({"topology": lambda _: np.eye(2)}, "has 2 nodes"),
            ({"topology": lambda _: Topology("ring", 3)}, "round 0 of the topology function"),
            ({"topology": lambda _: "rink"}, "unknown topology family"),
            ({"topology": lambda _: {"edges": [[0, 1]], "directed": True}}, "stochastic"),
            ({"topology": lambda round: 1 / round}, "ZeroDivisionError"),
        ],
    )
    def test_errors(self, settings, message):
        with raises(message):
            simulate(lambda: mix(1, **{"topology": matching, **settings}))


class TestSetTopology:
    @pytest.mark.parametrize("start", [launch, simulate])
    def test_keeps_the_models_and_the_round(self, start):
        def switch(session, step):
            if step == 1:
                session.set_topology("one-peer-exponential")
            if step == 3:
                session.set_topology(Topology("star", PEERS).to_networkx())
            assert session.stats()["step"] == step

        ring, exponential, star = (
            Topology(f, PEERS).matrices(4) for f in ("ring", "one-peer-exponential", "star")
        )
        expected = product([ring[0], exponential[1], exponential[2], star[3]])
        assert_close(start(lambda: mix(4, switch, topology="ring"), PEERS), expected)

    @pytest.mark.long_except("qg-dsgdm")
    @pytest.mark.parametrize(
        "settings",
        [
            {"algorithm": "qg-dsgdm"},
            {"algorithm": "power-gossip"},
            {"algorithm": "d-psgd", "overlap": "delayed", "buffer_mib": 0.001},
            {"algorithm": "choco-sgd", "topology": lambda _: "ring"},
        ],
        ids=lambda settings: settings["algorithm"],
    )
    def test_equals_a_schedule_and_survives_a_checkpoint(self, settings, tmp_path):
        def run(steps, **overrides):
            model = mlp()
            optimizer = sgd(model)
            with join(model, optimizer, **{"topology": "ring", **settings, **overrides}) as gossip:
                if not overrides:
                    gossip.resume(tmp_path)
                for step in range(gossip.step, steps):
                    if step == 2 and not overrides:
                        gossip.set_topology("star")
                    train(model, optimizer, 1, step)
                if steps == 3:
                    gossip.save(tmp_path)
                return flat(model)

        schedule = {"schedule": [{"family": "ring", "rounds": 2}, {"family": "star", "rounds": 3}]}
        expected = simulate(lambda: run(5, topology=schedule))
        simulate(lambda: run(3))
        assert_identical(simulate(lambda: run(5)), expected)

    def test_checkpoint_lacks_private_variables(self, tmp_path, monkeypatch):
        monkeypatch.setenv("TOKEN", "s3cret-value")
        peers = [{"name": name, "env": {"TOKEN": "s3cret-value"}} for name in "abc"]

        def run(out):
            model = mlp()
            optimizer = sgd(model)
            ring = {"peers": peers, "family": "ring"}
            with join(model, optimizer, "d-psgd", topology=ring, out=tmp_path / out) as gossip:
                gossip.resume(tmp_path / "saved")
                if gossip.step == 0:
                    gossip.set_topology({"peers": peers, "family": "path"})
                train(model, optimizer, 1, gossip.step)
                gossip.save(tmp_path / "saved")
                return gossip.step

        assert launch(run, 3, "first") == [1] * 3
        for path in tmp_path.rglob("*"):
            assert path.is_dir() or b"s3cret" not in path.read_bytes(), path
        assert launch(run, 3, "second") == [2] * 3

    @pytest.mark.long_except("default-first")
    @pytest.mark.parametrize("switch_at", [0, 1, 4], ids=["first", "exact start", "gossip"])
    @pytest.mark.parametrize(
        ("settings", "dtype"),
        [
            ({"algorithm": "auto"}, torch.float32),
            ({"algorithm": "auto"}, torch.bfloat16),
            ({"algorithm": "choco-sgd", "topology": "ring"}, torch.float32),
        ],
        ids=["default", "bf16", "choco-sgd"],
    )
    def test_state_per_edge_survives_a_checkpoint(self, settings, dtype, switch_at, tmp_path):
        def run(directory, steps):
            model = mlp().to(dtype)
            optimizer = sgd(model, momentum=0.9)
            with join(model, optimizer, exact_steps=2, **settings) as gossip:
                if switch_at == 0:
                    gossip.set_topology("one-peer-hypercube")
                gossip.resume(tmp_path / directory)
                for step in range(gossip.step, steps):
                    if step == switch_at > 0:
                        gossip.set_topology("one-peer-hypercube")
                    train(model, optimizer, 1, step)
                gossip.save(tmp_path / directory)
                return flat(model)

        expected = simulate(lambda: run("whole", 8), 4)
        simulate(lambda: run("parts", 5), 4)
        assert_identical(simulate(lambda: run("parts", 8), 4), expected)

    @pytest.mark.parametrize("algorithm", ["auto", "choco-sgd"])
    def test_state_per_edge_follows_the_new_graph(self, algorithm):
        def switch(session, step):
            if step == 0:
                with raises("does not have a fixed set of edges", kind=ConfigError):
                    session.set_topology("random-matching")
                session.set_topology({"edges": [[0, 3], [1, 4]], "allow_disconnected": True})

        models = simulate(lambda: mix(60, switch, algorithm=algorithm, topology="ring", exact_steps=0))
        np.testing.assert_allclose(models, [1.5, 2.5, 2, 1.5, 2.5], atol=1e-3)

    def test_rejects_state_per_edge_that_was_saved_for_another_graph(self, tmp_path):
        def run(switches):
            model = mlp()
            with join(model, optimizer := sgd(model), "choco-sgd", topology="ring") as gossip:
                if switches:
                    gossip.set_topology("star")
                gossip.resume(tmp_path)
                train(model, optimizer, 2)
                gossip.save(tmp_path)

        simulate(lambda: run(False))
        with raises("call set_topology() after resuming"):
            simulate(lambda: run(True))

    def test_a_rejected_call_changes_nothing(self):
        def switch(session, _):
            with raises("must pass the same graph", kind=ConfigError):
                session.set_topology("star" if session.rank == 2 else "complete")
            with raises("has 3 nodes" if session.rank == 2 else "invalid graph", kind=ConfigError):
                session.set_topology(Topology("star", 3 if session.rank == 2 else PEERS))
            with raises("not connected", kind=ConfigError):
                session.set_topology(matching(0))
            with raises("only join()", kind=ConfigError):
                session.set_topology(matching)

        assert_close(
            simulate(lambda: mix(2, switch, topology="ring")), product(Topology("ring", PEERS).matrices(2))
        )

    def test_only_one_peer_calls_it(self):
        with raises("peer 1 called set_topology() at step 0"):
            simulate(lambda: mix(9, lambda session, _: session.rank == 1 and session.set_topology("star")))

    @pytest.mark.parametrize(
        ("settings", "message"),
        [
            ({"algorithm": "choco-sgd", "outer": {"momentum": 0.5}}, "join with a topology function"),
            ({"algorithm": "d2"}, "requires a static graph"),
            ({"algorithm": "all-reduce"}, "does not use the topology"),
            ({"algorithm": "ad-psgd"}, "asynchronous"),
            ({"membership": "elastic"}, "elastic"),
        ],
    )
    def test_unsupported(self, settings, message):
        with raises(message):
            simulate(lambda: mix(1, lambda session, _: session.set_topology("path"), **settings))


class TestExchange:
    @staticmethod
    def message(rank, call):
        generator = torch.Generator().manual_seed(10 * rank + call)
        values = torch.randn(rank, 100 * call, generator=generator)
        return {"values": values.bfloat16().T, "mask": values > 0, "more": (torch.tensor(rank), call)}

    @pytest.mark.long_except("simulate")
    @pytest.mark.parametrize("start", [launch, simulate])
    def test_any_tensors_between_any_peers_during_training(self, start):
        def run(exchanges):
            model = mlp()
            optimizer = sgd(model)
            with join(model, optimizer, "d-psgd", "ring", overlap="delayed") as gossip:
                rank = gossip.rank
                for call in range(PEERS):
                    train(model, optimizer, 1, call)
                    if exchanges:
                        targets, sources = ([(rank + hop) % PEERS] if call else [] for hop in (call, -call))
                        received = gossip.exchange(self.message(rank, call), targets, sources)
                        assert_identical(received, {source: self.message(source, call) for source in sources})
            return flat(model)

        assert_identical(start(lambda: run(True), PEERS), simulate(lambda: run(False)))

    def test_replaces_the_built_in_mixing(self):
        def run(algorithm):
            model = mlp()
            optimizer = sgd(model)
            with join(model, optimizer, algorithm, "ring") as gossip:
                neighbours = np.array([gossip.rank - 1, gossip.rank + 1]) % PEERS
                for step in range(3):
                    train(model, optimizer, 1, step)
                    if algorithm == "custom":
                        mean = (flat(model) + sum(gossip.exchange(flat(model), neighbours).values())) / 3
                        torch.nn.utils.vector_to_parameters(mean, model.parameters())
                return flat(model)

        torch.testing.assert_close(simulate(lambda: run("custom")), simulate(lambda: run("d-psgd")))

    def test_takes_virtual_time_and_counts_as_traffic(self):
        def run():
            model = torch.nn.Linear(500, 100)
            with join(model, algorithm="custom") as gossip:
                before = gossip.stats()
                gossip.exchange(
                    torch.zeros(50_000), [1] if gossip.rank == 0 else [], [0] if gossip.rank == 1 else []
                )
                return {key: gossip.stats()[key] - before[key] for key in ("bytes_received", "waited_s")}

        results = gossamer.simulate(run, 3, network=SLOW)
        _, receiver, bystander = results.values
        assert 200_000 < receiver["bytes_received"] < 202_000
        assert 0.2 <= receiver["waited_s"] < 0.21  # the transfer, and less than a round trip
        assert bystander["waited_s"] == 0
        assert 200_000 < results.peers.bytes_sent[0] < 202_000

    @pytest.mark.parametrize(
        ("lists", "message"),
        [
            ({0: ([1], [])}, "peer 0 has peer 1 in send_to, but peer 1 does not have peer 0"),
            ({1: ([], [0])}, "peer 0 does not have peer 1 in send_to, but peer 1 has peer 0"),
            ({0: ([1], [1]), 1: ([], [0])}, "peer 1 does not have peer 0 in send_to"),
            ({0: None, 1: ([0], [0])}, "peer 1 called a neighbour exchange|number 3"),
            ({0: ([0], [])}, "own rank"),
            ({0: ([1, 1], [])}, "rank 1 twice"),
            ({0: ([], [-1])}, "ranks from 0 to 2"),
        ],
    )
    def test_mismatch(self, lists, message):
        def run():
            with join(mlp(), algorithm="custom") as gossip:
                for call in range(3):
                    if arguments := lists.get(gossip.rank, ([], [])) if call == 2 else ([], []):
                        gossip.exchange(1, *arguments)

        with pytest.raises(gossamer.Error, match=message):
            simulate(run, 3)

    def test_rejects_an_elastic_run(self):
        def run():
            with join(mlp(), membership="elastic") as gossip:
                for call in lambda: gossip.exchange(1, []), gossip.links:
                    with raises("not supported in an elastic run", kind=ConfigError):
                        call()

        simulate(run, 2)


@pytest.mark.parametrize("inputs", [50, 2**15, 10**5])
def test_own_rule_takes_one_network_trip_per_step(inputs):
    def train(own):
        model = torch.nn.Linear(inputs, 4, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with gossamer.join(model, optimizer, "d-psgd") as gossip:
            for _ in gossip.steps(20):
                model.weight.grad = model.weight.detach() - gossip.rank / inputs
                optimizer.step()
                if own:
                    neighbours = [(gossip.rank + hop) % 4 for hop in (1, -1)]
                    others = gossip.exchange(model.weight.detach(), neighbours)
                    model.weight.data.add_(sum(others.values())).div_(3)
            return model.weight.detach().clone()

    network = {"latency": "50 ms"}
    built_in = gossamer.simulate(train, 4, params={"own": False}, topology="ring", network=network)
    own = gossamer.simulate(train, 4, params={"own": True}, algorithm="custom", network=network)
    torch.testing.assert_close(own.values, built_in.values)
    # The first large message to a peer waits for a buffer.
    ours, theirs = (each.curves.set_index("step").seconds for each in (own, built_in))
    assert ours[20] - ours[4] <= 1.01 * (theirs[20] - theirs[4]) and ours[20] <= theirs[20] + 4.01 * 0.05


def trips_per_call(call, size, **settings):
    """Returns the network trips of a steady step that passes ``size`` numbers, with a model of two."""

    def run():
        optimizer = sgd(model := torch.nn.Linear(1, 1))
        with gossamer.join(model, optimizer, "d-psgd") as gossip:
            for step in gossip.steps(8):
                model(torch.ones(1) + gossip.rank).backward()
                optimizer.step()
                base = torch.arange(float(size)) + step
                own, previous = base + gossip.rank, (gossip.rank - 1) % 3
                if call == "exchange":
                    received = gossip.exchange(own, [(gossip.rank + 1) % 3], [previous])
                    assert torch.equal(received[previous], base + previous)
                elif call == "broadcast":
                    assert torch.equal(gossip.broadcast(own, 0), base)
                elif call == "all_gather":
                    assert torch.equal(gossip.all_gather(own)[2], base + 2)
                else:
                    assert torch.equal(gossip.all_reduce(own, call), base + {"mean": 1, "max": 2}[call])

    network = {"latency": "50 ms", "compute": "1 us"}
    results = gossamer.simulate(run, 3, network=network, report={"interval_steps": 1}, **settings)
    seconds = results.metrics.groupby("step").seconds.max()
    return (seconds[7] - seconds[4]) / 3 / 0.05


@pytest.mark.long_except("200000-custom-0")
@pytest.mark.parametrize(("algorithm", "for_the_model"), [("custom", 0), ("d-psgd", 1)])
@pytest.mark.parametrize("size", [1, 200_000, 3_000_000])
def test_value_of_any_size_takes_one_network_trip(size, algorithm, for_the_model):
    trips = trips_per_call("exchange", size, algorithm=algorithm, topology="ring")
    assert trips == pytest.approx(1 + for_the_model, abs=0.1)


@pytest.mark.long_except("mean")
@pytest.mark.parametrize("call", ["broadcast", "all_gather", "mean", "max"])
def test_trips_of_a_collective_do_not_grow_with_its_value(call):
    assert trips_per_call(call, 200_000) <= trips_per_call(call, 10_000) + 0.1


@pytest.mark.long
@pytest.mark.parametrize("call", ["exchange", "broadcast", "mean"])
def test_large_values_survive_a_faulty_network(call):
    faults = {"loss": 0.1, "reorder": 0.3, "reorder_delay": "200 ms", "duplicate": 0.1}
    trips_per_call(call, 50_000, faults=faults, overlap="delayed")


def measure_links(size=25_000):
    model = np.zeros(size, np.float32)
    with gossamer.Session(model, algorithm="d-psgd", out=None) as session:
        links = session.links()
        session.finish(model)
    return links


@pytest.mark.parametrize("emulated", [{}, {"emulated_model": {"parameters": 250_000}}])
def test_links_match_the_simulated_network(emulated):
    special = [
        {"from": 0, "to": 2, "latency": "80 ms"},
        {"from": 3, "to": 1, "bandwidth": "200 kB/s", "both_ways": False},
    ]
    latency, throughput = np.full((2, PEERS, PEERS), [[[0.005]], [[1e6]]])
    latency[0, 2] = latency[2, 0] = 0.08
    throughput[3, 1] = 2e5
    np.fill_diagonal(latency, 0)
    np.fill_diagonal(throughput, np.inf)
    first, *others = simulate(measure_links, network={**SLOW, **emulated, "links": special})
    np.testing.assert_allclose(first.latency, latency, atol=0.001)  # includes the time to send the headers
    np.testing.assert_allclose(first.throughput, throughput, rtol=0.02)
    assert all(np.array_equal(other, first) for other in others)


def test_links_of_a_tiny_model():
    network = {"latency": "10 ms", "bandwidth": "100 Mbit/s"}
    links = gossamer.simulate(measure_links, 3, params={"size": 1}, network=network).values[0]
    np.testing.assert_allclose(links.throughput[~np.eye(3, dtype=bool)], 12.5e6, rtol=0.1)


def test_links_between_processes():
    first, *others = launch(measure_links, 3)
    assert np.array_equal(first.latency > 0, ~np.eye(3, dtype=bool)) and (first.throughput > 0).all()
    assert all(np.array_equal(other, first) for other in others)
