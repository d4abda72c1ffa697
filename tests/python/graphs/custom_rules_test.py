"""Algorithms that a script implements: neighbours(), send(), receive() and time()."""

import contextlib
import itertools
import math

import numpy as np
import pytest
import torch
from helpers.training import assert_close, assert_identical, flat, join, loss_of, mlp, raises, sgd, train
from torch.nn.utils import vector_to_parameters

import gossamer
from gossamer import ConfigError, QueueFullError, Topology
from gossamer._comm.serialization import dumps

SLOW = {"latency": "5 ms", "bandwidth": "1 MB/s", "compute": "10 ms"}
FAULTS = {"loss": 0.1, "reorder": 0.3, "reorder_delay": "50 ms", "duplicate": 0.1, "refuse": 0.1}


def run(script, peers=2, start=gossamer.simulate, **arguments):
    """Calls ``script(gossip)`` on each peer of a custom run."""

    def peer():
        with join(mlp(), algorithm="custom") as gossip:
            return script(gossip)

    return start(peer, peers, **arguments)


def receive_all(gossip, count, **arguments):
    messages = []
    while len(messages) < count:
        messages += gossip.receive(math.inf, **arguments)
    return messages


def pairs(round):
    return {"edges": np.random.default_rng(round).permutation(6).reshape(3, 2)}


@pytest.mark.parametrize(
    "topology", ["ring", "one-peer-exponential", {"family": "star", "weights": "metropolis"}, pairs], ids=str
)
def test_rule_on_the_neighbours_equals_the_built_in_one(topology):
    def peer(algorithm):
        optimizer = sgd(model := mlp())
        with join(model, optimizer, algorithm, topology) as gossip:
            for step in gossip.steps(5):
                train(model, optimizer, 1, step)
                if algorithm == "custom":
                    edges, x = gossip.neighbours(step), flat(model)
                    received = gossip.exchange(x, edges.send_to, edges.receive_from)
                    terms = (weight * received[j] for j, weight in edges.receive_from.items())
                    vector_to_parameters(sum(terms, edges.self_weight * x), model.parameters())
            return flat(model)

    ours, built_in = (gossamer.simulate(lambda name=name: peer(name), 6) for name in ("custom", "d-psgd"))
    assert_close(ours.values, built_in.values)
    assert ours.runs.topology.item() == built_in.runs.topology.item()


@pytest.mark.parametrize(
    ("matrix", "kind"),
    [
        ([[0.9, 0.1, 0], [0.1, 0.7, 0.2], [0, 0.2, 0.8]], "explicit"),
        ([[-0.2, 0.6, 0.6], [0.6, -0.2, 0.6], [0.6, 0.6, -0.2]], "explicit"),
        ([[0, 1, 0], [0, 0, 1], [1, 0, 0]], "explicit"),
        ([[0.5, 0.5, 0], [0, 0.25, 0.75], [0.125, 0, 0.875]], "row-stochastic"),
        ([[0.5, 0, 0.125], [0.5, 0.25, 0], [0, 0.75, 0.875]], "column-stochastic"),
    ],
)
def test_neighbours_have_the_weights_of_the_matrix(matrix, kind):
    def row(gossip):
        edges = gossip.neighbours(0)
        weights = edges.receive_from | {gossip.rank: edges.self_weight}
        return [weights.get(peer, 0) for peer in range(3)]

    results = run(row, 3, topology=Topology(np.array(matrix), weights=kind))
    np.testing.assert_allclose(results.values, matrix, atol=1e-7)


def test_separate_key_declares_a_matrix_too():
    with pytest.raises(ConfigError, match="weights"):
        run(lambda _: None, 3, topology=1 - np.eye(3), **{"topology.weights": "row-stochastic"})


def test_neighbours_follow_set_topology():
    def script(gossip):
        before = gossip.neighbours(0).receive_from
        gossip.set_topology("complete")
        return sorted(before), gossip.neighbours(0).receive_from

    results = run(script, 5, topology="ring")
    assert results.values[0] == ([1, 4], pytest.approx(dict.fromkeys([1, 2, 3, 4], 0.2)))


@pytest.mark.parametrize("synchronization", ["sync", "async"])
def test_mixes_and_sends_nothing_by_itself(synchronization):
    def peer():
        optimizer = sgd(model := mlp())
        with join(model, optimizer, "custom", "ring", synchronization=synchronization) as gossip:
            steps = [train(model, optimizer, 1, 0) for _ in gossip.steps(4)]
            return len(steps), flat(model), gossip.stats()["bytes_sent"]

    def alone(rank, steps):
        optimizer = sgd(model := mlp())
        for _ in range(steps):
            optimizer.zero_grad()
            loss_of(model, 0, rank).backward()
            optimizer.step()
        return flat(model)

    for rank, (steps, weights, sent) in enumerate(gossamer.simulate(peer, 3).values):
        assert_identical(weights, alone(rank, steps))
        assert sent == 0


@pytest.mark.parametrize(
    "arguments",
    [{"network": SLOW}, {"network": SLOW, "faults": FAULTS}, {"start": gossamer.launch}],
    ids=["slow", "faulty", "real"],
)
def test_messages_arrive_once_and_in_order(arguments):
    sizes = [0, 1, 100, 30_000, 5, 5, 70_000, 2] * 2  # the model has 83 parameters

    def message(sender, receiver, index):
        return {"index": index, "values": torch.arange(float(sizes[index])) + 10 * sender + receiver}

    def script(gossip):
        others = [rank for rank in range(3) if rank != gossip.rank]
        for index in range(len(sizes)):
            for other in others:
                gossip.send(message(gossip.rank, other, index), other)
        received = receive_all(gossip, 2 * len(sizes))
        for other in others:
            expected = [message(other, gossip.rank, index) for index in range(len(sizes))]
            assert_identical([value for sender, value in received if sender == other], expected)
        gossip.barrier()
        assert gossip.receive() == []

    run(script, 3, **arguments)


def test_sending_takes_no_time_and_counts_as_traffic():
    def script(gossip):
        start = gossip.time()
        if gossip.rank == 0:
            value = torch.zeros(50_000)
            gossip.send(value, 1)
            value += 1  # the message is a copy
        if gossip.rank == 1:
            assert gossip.receive() == []
            [(sender, value)] = gossip.receive(math.inf)
            assert sender == 0 and not value.any()
        seconds = gossip.time() - start
        gossip.barrier()
        return seconds

    results = run(script, 3, network=SLOW)
    sender, receiver, _ = results.values
    assert sender == 0 and 0.2 < receiver < 0.3
    assert 200_000 < results.peers.bytes_sent[0] < 210_000
    assert 200_000 < results.peers.bytes_received[1] < 210_000
    assert results.peers.bytes_received[2] < 1000


def test_messages_travel_while_the_peers_compute():
    def script(gossip):
        arrivals = []
        for step in gossip.steps(12):
            if step == 0:
                start = gossip.time()
            arrivals += [step - sent for _, sent in gossip.receive()]
            gossip.send(step, 1 - gossip.rank)
            gossip.end_step(0.1)
            seconds = gossip.time() - start
        return seconds, arrivals[4:]

    for seconds, delays in run(script, network=SLOW | {"latency": "1 ms"}).values:
        assert seconds == pytest.approx(0.12) and set(delays) == {1}


@pytest.mark.parametrize("synchronization", ["sync", "async"])
def test_one_model_can_walk_from_peer_to_peer(synchronization):
    """Neither the first step nor load_state_dict() waits for the other peers."""

    def peer():
        optimizer = sgd(model := mlp())
        with join(model, optimizer, "custom", synchronization=synchronization) as gossip:
            for step in range(2):
                if gossip.rank or step:
                    [(_, state)] = gossip.receive(math.inf, like=model.state_dict())
                    model.load_state_dict(state)
                train(model, optimizer, 1, step)
                gossip.send(model.state_dict(), (gossip.rank + 1) % 3)
            return flat(model)

    optimizer = sgd(model := mlp())
    for step, rank in itertools.product(range(2), range(3)):
        optimizer.zero_grad()
        loss_of(model, step, rank).backward()
        optimizer.step()
    assert_identical(gossamer.simulate(peer, 3).values[2], flat(model))


def test_timeout_and_source():
    def script(gossip):
        if gossip.rank == 0:
            start = gossip.time()
            assert gossip.receive(2.5, source=1) == []
            assert gossip.time() - start == pytest.approx(2.5)
            assert gossip.receive() == [(2, "early")]
        if gossip.rank == 2:
            gossip.send("early", 0)
        gossip.barrier()

    run(script, 3)


def test_polling_lets_virtual_time_pass():
    def script(gossip):
        gossip.send(1, 1 - gossip.rank)
        while not gossip.receive():
            pass
        while gossip.time() < 0.05:
            pass

    run(script, network=SLOW)


@pytest.mark.parametrize("start", [gossamer.simulate, gossamer.launch])
def test_finish_delivers_and_ends_the_waits(start):
    def script(gossip):
        if gossip.rank == 0:
            return [value for batch in iter(lambda: gossip.receive(math.inf), []) for _, value in batch]
        gossip.send(gossip.rank, 0)
        gossip.send("never read", 3 - gossip.rank)

    assert sorted(run(script, 3, start).values[0]) == [1, 2]


def test_waiting_for_each_other_is_a_deadlock():
    with raises("deadlock", "needs another peer's send()"):
        run(lambda gossip: gossip.receive(math.inf))


@pytest.mark.parametrize("start", [gossamer.simulate, gossamer.launch])
def test_failure_of_the_sender_ends_the_wait(start):
    with raises("ZeroDivisionError"):
        run(lambda gossip: 1 / 0 if gossip.rank else gossip.receive(math.inf), start=start)


@pytest.mark.parametrize(
    ("value", "capacity"),
    [(0, 1024), pytest.param(torch.zeros(5 << 20), 3, marks=pytest.mark.long)],
    ids=type,
)
def test_queue_is_bounded(value, capacity):
    def script(gossip):
        if gossip.rank == 0:
            for _ in range(capacity):
                gossip.send(value, 1)
            with pytest.raises(QueueFullError, match="peer 1"):
                gossip.send(value, 1)
        gossip.barrier()
        if gossip.rank == 1:
            assert len(gossip.receive()) == capacity
            [(sender, again)] = gossip.receive(math.inf)  # there was room again
            assert sender == 0 and torch.equal(torch.as_tensor(again), torch.as_tensor(value))
            return
        while True:
            with contextlib.suppress(QueueFullError):
                return gossip.send(value, 1)
            gossip.receive(0.01)

    run(script)


@pytest.mark.parametrize("synchronization", ["sync", "async"])
def test_checkpoint_keeps_unread_messages(synchronization, tmp_path):
    def script(gossip):
        gossip.resume(tmp_path)
        if gossip.step:
            return gossip.receive()
        for _ in gossip.steps(2):
            gossip.end_step(0.1)
        for value in "first", torch.full([20_000], gossip.rank):
            gossip.send(value, 1 - gossip.rank)
        gossip.save(tmp_path)

    run(script, network=SLOW, synchronization=synchronization)
    for rank, messages in enumerate(run(script, synchronization=synchronization).values):
        (first_sender, first), (second_sender, second) = messages
        assert (first_sender, first, second_sender) == (1 - rank, "first", 1 - rank)
        assert_identical(second, torch.full([20_000], 1 - rank))


@pytest.mark.parametrize(("peers", "topology"), [(4, "complete"), (3, "ring"), (5, "ring")])
def test_resume_that_would_lose_unread_messages_is_refused(peers, topology, tmp_path):
    def script(gossip):
        gossip.resume(tmp_path)
        if gossip.step:
            return len(gossip.receive())
        for _ in gossip.steps(2):
            gossip.end_step(0.1)
        if gossip.rank == 0:
            gossip.send(0.5, 3)
        gossip.save(tmp_path)

    run(script, 4, topology="ring")
    with pytest.raises(ConfigError, match="has messages that your rule has not received"):
        run(script, peers, topology=topology)
    assert run(script, 4, topology="ring").values == [0, 0, 0, 1]
    accepted = run(script, peers, topology=topology, checkpoint={"accept_changed_job": True})
    assert accepted.values == [0] * peers


class PushSumWeight:
    value = 1.0

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


@pytest.mark.parametrize("crash_seconds", [2.5, 7.5, 19.5])
@pytest.mark.parametrize("synchronization", ["sync", "async"])
def test_resume_after_a_crash_conserves_what_the_messages_carry(synchronization, crash_seconds, tmp_path):
    def push_sum(gossip):
        gossip.register_state(owner="rank", weight=(weight := PushSumWeight()))
        gossip.resume(tmp_path)
        for _ in gossip.steps(30):
            gossip.end_step(0.1)
            weight.value = (weight.value + sum(value for _, value in gossip.receive())) / 2
            gossip.send(weight.value, (gossip.rank + 1) % 4)
        gossip.barrier()
        return weight.value + sum(value for _, value in gossip.receive())

    settings = {"synchronization": synchronization, "checkpoint.every": "5 steps"}
    settings["network"] = {"compute": "1 s", "latency": "50 ms"}
    with pytest.raises(gossamer.Error):
        run(push_sum, 4, faults={"crashes": [{"peer": 2, "at": f"{crash_seconds} s"}]}, **settings)
    assert sum(run(push_sum, 4, **settings).values) == pytest.approx(4)


@pytest.mark.parametrize(
    "value",
    [torch.zeros(4), torch.zeros(3).double(), np.zeros(3, "float32"), [torch.zeros(3)], None, {"x": 1}],
    ids=str,
)
def test_receiver_decides_the_form(value):
    def script(gossip):
        gossip.send(value, 1 - gossip.rank)
        gossip.receive(math.inf, like=torch.zeros(3))

    with raises("receive() expects"):
        run(script)


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"\x80\x04N.",
        b"[" * 100_000,
        dumps(torch.zeros(3))[:-1],
        dumps(torch.zeros(3)).replace(b"[3]", b"[3000000000000]"),
        dumps(torch.zeros(3).to_sparse()),
    ],
    ids=["empty", "pickle", "nested", "truncated", "huge shape", "sparse"],
)
def test_malformed_message_names_its_sender(message):
    def script(gossip):
        if gossip.rank == 1:
            return gossip._comm.exchange.send(0, [message])
        gossip.receive(math.inf)

    with raises("peer 1 sent an invalid message"):
        run(script)


def test_invalid_calls_leave_the_run_usable():
    def script(gossip):
        other = 1 - gossip.rank
        for call, fragment in [
            (lambda: gossip.send(1, gossip.rank), "another peer"),
            (lambda: gossip.send(1, 2), "ranks from 0 to 1"),
            (lambda: gossip.send(torch.zeros(3).to_sparse(), other), "only dense tensors"),
            (lambda: gossip.send(object(), other), "object"),
            (lambda: gossip.send(np.ma.array([1, 2], mask=[0, 1]), other), "MaskedArray"),
            (lambda: gossip.receive(-1), "timeout"),
            (lambda: gossip.receive(math.nan), "timeout"),
            (lambda: gossip.receive(source=gossip.rank), "another peer"),
            (lambda: gossip.neighbours(-1), "round"),
        ]:
            with raises(fragment, kind=ConfigError):
                call()
        gossip.send(1, other)
        assert gossip.receive(math.inf) == [(other, 1)]

    run(script)


def test_messages_need_the_custom_algorithm():
    with raises("set algorithm"):
        run(lambda gossip: gossip.receive(), algorithm="d-psgd")


@pytest.mark.parametrize(
    "settings",
    [
        {"compression": "fp16"},
        {"overlap": "delayed"},
        {"synchronization": {"local_steps": 2}},
        {"synchronization": "stale"},
        {"membership": "elastic"},
    ],
    ids=str,
)
def test_settings_of_the_built_in_mixing_are_refused(settings):
    with raises("custom", kind=ConfigError):
        run(lambda gossip: None, **settings)


def test_results_name_the_rule_and_a_changed_graph():
    def script(gossip, changes):
        for step in gossip.steps(4):
            if changes and step == 2:
                gossip.set_topology(Topology("complete"))
            gossip.end_step(0.1)

    for changes, label in (False, "ring"), (True, "ring (changed)"):
        results = run(
            lambda gossip, changes=changes: script(gossip, changes), 4, name="Ours", topology="ring"
        )
        assert results.runs[["algorithm", "topology"]].values.tolist() == [["Ours", label]]
