"""Properties that make the numbers of an experiment trustworthy, over generated settings."""

import argparse
import collections
import contextlib
import dataclasses
import functools
import statistics
import time
import types
import weakref

import hypothesis
import numpy
import pytest
import torch
from helpers.training import (
    adamw,
    assert_close,
    assert_identical,
    flat,
    loss_of,
    mix,
    mlp,
    raises,
    sgd,
    train,
)
from hypothesis import strategies as st
from launching import launch
from torch import nn
from torch.nn.utils import vector_to_parameters

import gossamer
from gossamer import plot


def for_all(examples, **strategies):
    """Checks a property for a fixed set of examples, and for ten times as many in the suite `long`."""

    def decorate(check):
        @pytest.mark.parametrize("count", [examples, pytest.param(10 * examples, marks=pytest.mark.long)])
        def test(count):
            settings = hypothesis.settings(
                max_examples=count,
                derandomize=True,
                database=None,
                deadline=None,
                phases=[hypothesis.Phase.explicit, hypothesis.Phase.generate],  # shrinking takes minutes
                suppress_health_check=list(hypothesis.HealthCheck),
            )
            settings(hypothesis.given(**strategies)(check))()

        return test

    return decorate


# Measuring does not change the result

RUNS = [
    {"algorithm": "choco-sgd", "topology": "ring", "compression": {"codec": "top-k", "ratio": 0.1}},
    {"algorithm": "auto", "exact_steps": 2},
    {"algorithm": "d-psgd", "topology": "one-peer-exponential", "overlap": "delayed"},
    {"algorithm": "d-psgd", "topology": "star", "synchronization": {"local_steps": 3}},
    {"algorithm": "sgp", "topology": {"family": "ring", "directed": True}},
    {"algorithm": "all-reduce"},
    {"algorithm": "d-psgd", "topology": "ring", "membership": {"mode": "elastic"}},
]
NETWORKS = [
    {"nic_bandwidth": "1 Gbit/s", "latency": "20 ms"},
    {"compute": {"exponential": "100 ms"}, "latency": "1 ms"},
    {"stragglers": [{"peer": 1, "factor": 4}], "latency": "5 ms"},
]
SATURATED = [
    {"nic_bandwidth": "50 kbit/s", "latency": "20 ms"},
    {"nic_bandwidth": "50 kbit/s", "compute": {"exponential": "100 ms"}, "latency": {"exponential": "5 ms"}},
]


def score(model):
    """Draws random numbers and leaves the model in another mode, as careless evaluations do."""
    torch.rand(1)
    return {"loss": loss_of(model.eval(), 99, shard=0), "accuracy": flat(model).sum(), "one": 1}


def train_and_measure(how=None, every=3, steps=lambda rank: 8, **settings):
    """Returns the local weights after each step, the last local buffer, and the final weights."""
    model = nn.Sequential(mlp(norm=True), nn.Dropout(0.2))
    optimizer, history = sgd(model), [flat(model)]
    if how == "periodic":
        settings |= {"evaluate": score, "evaluate_every": every}
    with gossamer.join(model, optimizer, **settings) as gossip:
        for step in gossip.steps(steps(gossip.rank)):
            train(model, optimizer, 1, step)
            history.append(flat(model))
            if how == "block" and gossip.step % every == 0:
                with gossip.averaged_model():
                    gossip.log(accuracy=gossip.all_reduce(flat(model).sum()))
        running_mean = model[0][1].running_mean.clone()
    return torch.stack(history), running_mean, flat(model)


def assert_same_run(measured, plain):
    assert_identical(measured.values, plain.values)
    for name in "seconds", "wait_s", "bytes_sent", "bytes_received":
        assert list(measured.peers[name]) == list(plain.peers[name]), name
    columns = ["peer", "step", "seconds", "bytes_sent"]
    assert (
        measured.metrics.query("step > 0")[columns].drop_duplicates().values.tolist()
        == plain.metrics[columns].values.tolist()
    )


def assert_same_training(measured, plain):
    assert_identical(measured.values, plain.values)
    # A block is a barrier, during which connections that are being set up make progress.
    for name, once in ("seconds", 0.041), ("bytes_sent", 1000):
        assert list(measured.peers[name]) == pytest.approx(list(plain.peers[name]), 0.02, once), name


@pytest.mark.long
@pytest.mark.filterwarnings("error:the simulated times are approximate")
@for_all(
    14,
    settings=st.sampled_from(RUNS),
    network=st.sampled_from(SATURATED + NETWORKS),
    peers=st.integers(2, 5),
    every=st.integers(1, 4),
)
def test_evaluation_is_free_in_simulations(settings, network, peers, every):
    plain, measured = (
        gossamer.simulate(train_and_measure, peers, params=params, network=network, **settings)
        for params in ({}, {"how": "periodic", "every": every})
    )
    assert_same_run(measured, plain)
    sums = torch.stack([history for history, *_ in plain.values]).sum(2)
    steps = list(range(0, 9, every))
    for name, expected in ("accuracy", sums), ("averaged_accuracy", sums.mean(0).expand_as(sums)):
        logged = measured.metrics.pivot(index="peer", columns="step", values=name).dropna(axis=1)
        assert list(logged.columns) == steps
        assert_close(torch.tensor(logged.to_numpy()).float(), expected[:, steps], atol=1e-4)
    assert list(measured.curves.dropna(subset="averaged_one").step) == sorted({*steps, 8})


@pytest.mark.long
@for_all(4, settings=st.sampled_from(RUNS), network=st.sampled_from(NETWORKS), peers=st.integers(2, 5))
def test_blocks_do_not_count_as_training(settings, network, peers):
    simulate = functools.partial(gossamer.simulate, train_and_measure, peers, network=network, **settings)
    plain = simulate()
    with pytest.warns(UserWarning, match="times are approximate"):
        measured = simulate(params={"how": "block"})
    assert_same_training(measured, plain)
    sums = torch.stack([history for history, *_ in plain.values]).sum(2).mean(0)
    assert measured.curves.set_index("step").accuracy.dropna().to_dict() == pytest.approx(
        {step: sums[step].item() for step in (3, 6)}, abs=1e-4
    )


@pytest.mark.long_except("True")
@pytest.mark.parametrize("communicates", [False, True])
def test_simulated_evaluations_equal_real_ones(communicates, tmp_path):
    """The function depends on the rank, the step, BatchNorm statistics and a head that trains on."""

    def run(out=""):
        torch.manual_seed(0)
        body, head = mlp(norm=True), nn.PReLU()
        model, personal = nn.Sequential(body, head), sgd(head)

        def evaluate():
            loss = loss_of(model, 99, gossip.rank)
            return {"loss": gossip.all_reduce(loss) if communicates else loss, "at": gossip.step}

        settings = {"out": out, "evaluate": evaluate, "evaluate_every": 2}
        with gossamer.join(body, shared := sgd(body), "d-psgd", "ring", **settings) as gossip:
            gossip.register_state(head=head)
            for step in gossip.steps(6):
                train(model, shared, 1, step)
                personal.step()

    launch(run, 4, tmp_path)
    columns = ["peer", "step", "test_loss", "averaged_test_loss", "averaged_at"]
    real, simulated = gossamer.results(tmp_path), gossamer.simulate(run, 4, network=NETWORKS[1])
    assert simulated.metrics.averaged_test_loss.count() == 16
    numpy.testing.assert_allclose(simulated.metrics[columns], real.metrics[columns], atol=1e-5)


def train_with_head(how, every=None, registers=True):
    """``how`` says how the evaluation uses the personal head. Returns the weights and buffers."""
    torch.manual_seed(0)
    body, head = mlp(), nn.Sequential(nn.BatchNorm1d(3), nn.Dropout(0.5), nn.PReLU())
    model, shared, personal = nn.Sequential(body, head), sgd(body), sgd(head)

    def evaluate():
        if how == "tensors":
            return head[2].weight + head[0].running_mean.sum()
        return loss_of(model.eval() if how == "eval" else model, 99)

    settings = {"evaluate": evaluate, "evaluate_every": every} if how else {}
    with gossamer.join(body, shared, "d-psgd", "ring", **settings) as gossip:
        if registers:
            gossip.register_state(head=head)
        for step in gossip.steps(4):
            head.zero_grad()
            loss_of(model, step).backward()
            personal.step()
            shared.step()
    return [tensor.clone() for tensor in model.state_dict().values()]


@pytest.mark.long_except("eval-2")
@pytest.mark.filterwarnings("error:.*outside the joined model")
@pytest.mark.parametrize("every", [None, 2])
@pytest.mark.parametrize("how", ["eval", "forward", "tensors"])
def test_evaluation_leaves_personal_heads_alone(how, every):
    plain, measured = (
        gossamer.simulate(train_with_head, 4, params=params, network=NETWORKS[2])
        for params in ({"how": None}, {"how": how, "every": every})
    )
    assert_identical(measured.values, plain.values)
    if how == "tensors" and every:  # the result does not depend on the shared model
        assert measured.metrics.test_loss.count() == 12
        numpy.testing.assert_array_equal(measured.metrics.averaged_test_loss, measured.metrics.test_loss)


def test_warns_about_unregistered_personal_heads():
    with pytest.warns(UserWarning, match="(?s)outside the joined model.*register_state"):
        gossamer.simulate(train_with_head, 2, params={"how": "forward", "registers": False})


@for_all(4, settings=st.sampled_from(RUNS), accuracies=st.lists(st.floats(0, 1), min_size=2, max_size=5))
def test_final_results_are_means_over_the_peers(settings, accuracies):
    def run():
        def evaluate():
            return {"accuracy": accuracies[gossip.rank], **({"loss": 0.1} if gossip.rank else {})}

        model = mlp()
        with gossamer.join(model, optimizer := sgd(model), evaluate=evaluate, evaluate_every=2) as gossip:
            for step in gossip.steps(4):
                train(model, optimizer, 1, step)

    results = gossamer.simulate(run, len(accuracies), **settings)
    measured = [results.runs.accuracy[0], *results.curves.accuracy.dropna()]
    assert measured == pytest.approx([statistics.fmean(accuracies)] * 4)
    assert results.runs.test_loss[0] == 0.1


def test_asynchronous_simulations_have_an_averaged_curve():
    def simulate(how):
        params = {"how": how, "steps": lambda rank: 12}
        return gossamer.simulate(
            train_and_measure, 3, params=params, network=NETWORKS[2], algorithm="ad-psgd"
        )

    measured = simulate("periodic")
    # A slow peer also evaluates at steps that it has jumped to, which have no record of training.
    trained = dataclasses.replace(measured, metrics=measured.metrics.dropna(subset="learning_rate"))
    assert_same_run(trained, simulate(None))
    by_mean = measured.metrics.groupby("averaged_step").averaged_accuracy
    assert len(by_mean) == 5 and (by_mean.nunique() == 1).all()
    assert by_mean.first().iloc[0] == pytest.approx(measured.values[0][0][0].sum().item(), abs=1e-4)
    # The final model also has the exchanges that were in flight when the loops ended.
    final_weights = measured.values[0][2]
    assert by_mean.first().iloc[-1] == pytest.approx(final_weights.sum().item(), abs=0.05)


def test_final_results_of_unequal_shards_belong_to_the_last_step():
    def run(evaluates):
        model = mlp()
        names = ["loss", "accuracy", "f1"]
        settings = {"evaluate": lambda: dict.fromkeys(names, flat(model).sum()), "evaluate_every": 2}
        with gossamer.join(
            model, optimizer := sgd(model), "d-psgd", "ring", **settings if evaluates else {}
        ) as gossip:
            for step in gossip.steps(10 - 2 * gossip.rank):
                train(model, optimizer, 1, step)
            return flat(model)

    with pytest.warns(UserWarning, match="from step 6 on.*only the local models"):
        results = gossamer.simulate(run, params={"evaluates": True})
    assert_same_run(results, gossamer.simulate(run, params={"evaluates": False}))
    curves = results.curves
    assert list(curves.dropna(subset="averaged_f1").step) == [0, 2, 4, 10]
    numpy.testing.assert_allclose(curves[["f1", "averaged_f1"]], curves[["local_accuracy", "accuracy"]])
    for table in results.metrics, results.peers:
        numpy.testing.assert_array_equal(table.f1, table.accuracy)
    assert results.runs.averaged_f1[0] == pytest.approx(results.runs.accuracy[0])


def test_real_runs_account_for_evaluation_separately(tmp_path):
    """One peer's slow evaluation is not the others' training time, and its caught error blocks nobody."""

    def run(out, evaluates):
        model = nn.Linear(1000, 10)
        with gossamer.join(model, optimizer := sgd(model), "d-psgd", "ring", out=out) as gossip:
            for step in gossip.steps(4):
                optimizer.step()
                if evaluates and step < 3:
                    with contextlib.suppress(OSError), gossip.averaged_model():
                        if gossip.rank == 0 and step == 1:
                            time.sleep(0.5)
                        if gossip.rank == 0 and step == 2:
                            raise OSError

    for evaluates in False, True:
        launch(run, 3, tmp_path / str(evaluates), evaluates)
    plain, measured = (gossamer.results(tmp_path / str(evaluates)) for evaluates in (False, True))
    assert list(measured.peers.bytes_sent) == pytest.approx(list(plain.peers.bytes_sent), rel=0.01)
    assert (measured.peers.evaluation_bytes > 3 * 40_000).all() and not plain.peers.evaluation_bytes.any()
    assert (measured.peers.evaluation_seconds >= 0.5).all()  # a lower bound, which load cannot break


def test_collective_of_one_rank_in_the_block_is_reported():
    def run():
        model = mlp()
        with gossamer.join(model, None, "d-psgd", out=None, timeouts={"stall": "200 ms"}) as gossip:
            with gossip.averaged_model():
                if gossip.rank == 0:
                    gossip.barrier()
            train(model, sgd(model), 2)

    with raises("called barrier()", "same collective calls"):
        launch(run, 2)


def test_numpy_sessions_evaluate_the_averaged_model():
    def run(evaluates):
        session = gossamer.Session(model := numpy.zeros(1000, "float32"), "d-psgd", "ring")
        for _ in session.steps(4):
            model += session.rank
            session.exchange(model, 0.1)
            if evaluates:
                with session.averaged_model() as mean:
                    session.log(test_loss=mean[0])
        local = torch.tensor(model)
        session.finish(model)
        return local

    plain, measured = (
        gossamer.simulate(run, 5, params={"evaluates": flag}, network=NETWORKS[0]) for flag in (False, True)
    )
    assert_same_training(measured, plain)
    assert list(measured.curves.test_loss[1:]) == pytest.approx([2, 4, 6, 8])


@pytest.mark.parametrize(
    ("arguments", "message", "steps"),
    [
        ({"evaluate": lambda model, data: 0}, "functools.partial", 0),
        ({"evaluate": 0.5}, "without calling it", 0),
        ({"evaluate_every": 2}, "pass evaluate=", 0),
        ({"evaluate": lambda: None}, "dict of numbers", 1),
        ({"evaluate": lambda model: {"logits": torch.ones(2)}}, "dict of numbers", 1),
        ({"evaluate": lambda: 0, "evaluate_every": 2}, "gossip.steps(N)", 1),
    ],
)
def test_faulty_evaluation_fails_early(arguments, message, steps):
    begun = []

    def run():
        model = mlp()
        with gossamer.join(model, optimizer := sgd(model), **arguments):
            for step in range(5):
                begun.append(step)
                train(model, optimizer, 1)

    with raises(message, kind=gossamer.ConfigError):
        gossamer.simulate(run, 1)
    assert len(begun) == steps


# A rule in Python equals its built-in twin

OPTIMIZERS = {
    "sgd": lambda model: sgd(model, momentum=0.9),
    "adamw": adamw,
    "rmsprop": lambda model: torch.optim.RMSprop(model.parameters(), lr=1e-3),
}


@pytest.mark.quick
@for_all(
    6,
    family=st.sampled_from(["ring", "star", "complete", "one-peer-exponential", "base"]),
    peers=st.integers(3, 6),
    optimizer=st.sampled_from(["adamw", "rmsprop", "sgd"]),
    settings=st.sampled_from([{}, {"lr_scale": "auto"}]),
    is_plain=st.booleans(),
)
def test_python_rule_equals_the_built_in_one(family, peers, optimizer, settings, is_plain):
    matrices = gossamer.Topology(family, peers).matrices()

    def run(in_python):
        model = nn.Linear(6, 3)
        update = OPTIMIZERS[optimizer](model)
        with gossamer.join(
            model, update, "d-psgd", evaluate=score, evaluate_every=None if is_plain else 4
        ) as gossip:
            for step in range(10) if is_plain else gossip.steps(10):
                gossip.log(loss=train(model, update, 1, step)[0])
                if in_python:
                    mix(gossip, matrices[step % len(matrices)])
            return flat(model)

    built_in, ours = (
        gossamer.simulate(run, peers, params={"in_python": flag}, algorithm=name, topology=family, **settings)
        for flag, name in ((False, "d-psgd"), (True, "custom"))
    )
    assert_close(ours.values, built_in.values, atol=1e-5)
    assert (
        ours.runs.config[0]["lr_scale"] == built_in.runs.config[0]["lr_scale"] == settings.get("lr_scale", 1)
    )
    columns = ["step", "loss", "accuracy", "local_accuracy", "consensus_distance", "learning_rate"]
    if settings and optimizer != "sgd":
        assert ours.curves.lr_scale.max() > 1
        columns.append("lr_scale")
    numpy.testing.assert_allclose(ours.curves[columns], built_in.curves[columns], atol=1e-4)


@pytest.mark.long
@for_all(4, settings=st.sampled_from(RUNS), peers=st.integers(2, 4))
def test_hand_written_update_equals_the_optimizer(settings, peers):
    if settings.get("algorithm") == "auto":  # only an optimizer's update is damped, so compare the mixing
        settings = settings | {"algorithm": "one-bit-gossip", "overlap": "delayed"}

    def run(by_hand):
        model = mlp()
        optimizer = None if by_hand else sgd(model)
        with gossamer.join(model, optimizer) as gossip:
            for step in gossip.steps(7):
                model.zero_grad()
                loss_of(model, step).backward()
                if optimizer:
                    optimizer.step()
                    continue
                for parameter in model.parameters():
                    parameter.data.add_(parameter.grad, alpha=-0.1)
                gossip.end_step(0.1)
            return flat(model)

    ours, expected = (gossamer.simulate(run, peers, params={"by_hand": f}, **settings) for f in (True, False))
    assert_identical(ours.values, expected.values)
    assert set(ours.metrics.learning_rate) == {0.1}


def test_hand_written_update_needs_unprocessed_gradients():
    def run():
        with gossamer.join(model := mlp(), None, "gradient-tracking") as gossip:
            for step in gossip.steps(1):
                loss_of(model, step).backward()
                gossip.end_step(0.1)

    with raises("gradient-tracking", "torch.optim.Optimizer", kind=gossamer.ConfigError):
        gossamer.simulate(run, 2)


def test_personal_heads_stay_local_and_resume(tmp_path):
    def run(steps):
        model = mlp()
        body, head = model[0], model[2]
        shared, personal = sgd(body), sgd(head, momentum=0.9)
        with gossamer.join(body, shared, "d-psgd", "complete") as gossip:
            gossip.register_state(head=head, head_optimizer=personal)
            gossip.resume(tmp_path)
            for step in gossip.steps(steps):
                head.zero_grad()
                train(model, shared, 1, step)
                personal.step()
            gossip.save(tmp_path)
        return flat(model)

    models = [mlp() for _ in range(3)]
    optimizers = [(sgd(model[0]), sgd(model[2], momentum=0.9)) for model in models]
    for step in range(6):
        for rank, model in enumerate(models):
            model.zero_grad()
            loss_of(model, step, rank).backward()
            for optimizer in optimizers[rank]:
                optimizer.step()
        mean = torch.stack([flat(model[0]) for model in models]).mean(0)
        for model in models:
            vector_to_parameters(mean.clone(), model[0].parameters())
    gossamer.simulate(run, 3, params={"steps": 3})
    assert_close(gossamer.simulate(run, 3, params={"steps": 6}).values, list(map(flat, models)))


# Settings without an effect are rejected or reported


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ({"topology": "empty", "compression": "fp16"}, "the codec had no effect"),
        ({"topology": "star", "synchronization": {"local_steps": 50}}, "the topology had no effect"),
        ({"topology": "star", "compression": "fp16"}, None),
        ({"topology": "empty"}, None),
    ],
)
def test_reports_settings_that_no_round_has_used(capfd, settings, warning):
    def run():
        session = gossamer.Session(model := numpy.zeros(4, "float32"), "d-psgd")
        for _ in session.steps(3):
            session.exchange(model, 0.1)
        session.finish(model)

    gossamer.simulate(run, **settings)
    assert ((warning or "no effect") in capfd.readouterr().err) == bool(warning)


@pytest.mark.long_except("compression-values0-ratio-0.25")
@pytest.mark.parametrize(
    ("section", "values", "key", "value"),
    [
        ("compression", {"codec": "top-k", "ratio": 0.5}, "ratio", 0.25),
        ("compression", "qsgd", "bits", 2),
        ("compression", "sign", "codec", "qsgd"),
        ("topology", {"family": "circulant", "hops": [1]}, "hops", [1, 2]),
        ("synchronization", {"local_steps": 2}, "local_steps", 3),
    ],
)
def test_dotted_keys_override_their_section(section, values, key, value):
    def run(settings):
        session = gossamer.Session(model := numpy.zeros(8, "float32"), "choco-sgd", **settings)
        session.finish(model)

    def config(own, overrides):
        return gossamer.simulate(run, 5, params={"settings": own}, **overrides).runs.config[0]

    whole, dotted = {section: values}, {f"{section}.{key}": value}
    for own, overrides in (whole, dotted), (dotted | whole, {}), ({}, dotted | whole):
        resolved = config(own, overrides)
        assert resolved.get(f"{section}.{key}", resolved.get(f"{section}.graph.{key}")) == value
    assert config(dotted, whole) == config({}, whole)


def test_rejects_another_number_of_peers_than_the_function_sets():
    with raises("6", "4 peers", kind=gossamer.ConfigError):
        gossamer.simulate(lambda: gossamer.Session(numpy.zeros(1, "float32"), topology={"peers": 6}), 4)


# simulate() behaves like launch()

CONTAINERS = {
    "namespace": (lambda value: argparse.Namespace(item=value), lambda box: box.item),
    "dict": (lambda value: {"item": value}, lambda box: box["item"]),
    "tuple": (lambda value: (lambda: None, value), lambda box: box[1]),
    "dataset": (lambda value: torch.utils.data.Subset(value, [0]), lambda box: box.dataset),
}
LEAVES = {
    "list": lambda size: [0.0] * 2,
    "array": numpy.zeros,
    "columns": lambda size: numpy.zeros((2, size))[:, 0],
    "tensor": torch.zeros,
    "view": lambda size: torch.zeros(size + 1, dtype=torch.bfloat16)[1:],
}


@for_all(
    15,
    path=st.lists(st.sampled_from(list(CONTAINERS)), max_size=3),
    leaf=st.sampled_from(list(LEAVES)),
    size=st.sampled_from([2, 50_000]),
    is_bound=st.booleans(),
)
def test_peers_have_their_own_arguments(path, leaf, size, is_bound):
    def run(box, same):
        for name in reversed(path):
            box = CONTAINERS[name][1](box)
        session = gossamer.Session(model := numpy.zeros(1, "float32"), out=None)
        box[0] += session.rank + 1
        session.finish(model)
        return float(box[0]), float(same[0]), float(box[1])

    box = original = LEAVES[leaf](size)
    for name in path:
        box = CONTAINERS[name][0](box)
    params = {"box": box, "same": original}
    function = functools.partial(run, **params) if is_bound else run
    values = gossamer.simulate(function, 3, params=None if is_bound else params).values
    assert values == [(1, 1, 0), (2, 2, 0), (3, 3, 0)] and original[0] == 0


def test_peers_share_the_memory_of_arguments_that_they_only_read():
    def private_bytes():
        with open("/proc/self/status") as status:
            return next(1024 * int(line.split()[1]) for line in status if line.startswith("RssAnon"))

    def run(tensor, array):
        session = gossamer.Session(model := numpy.zeros(1, "float32"), out=None)
        assert tensor.min() == array.min() == 1
        session.barrier()
        used = private_bytes()
        session.finish(model)
        return used

    params = {"tensor": torch.ones(2**22), "array": numpy.ones(2**22, "float32")}
    before = private_bytes()
    assert max(gossamer.simulate(run, 8, params=params).values) - before < 2 * 2**25  # of 8 * 2**25


@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd", "all-reduce"])
def test_releases_the_models(algorithm):
    weights = []

    def run():
        model = mlp()
        weights.append(weakref.ref(model[0].weight))
        with gossamer.join(model, optimizer := sgd(model), algorithm):
            train(model, optimizer, 2)

    sgd(mlp()).step()  # PyTorch's lazy imports keep the frames of their first caller
    gossamer.simulate(run)
    assert [weight() for weight in weights] == [None] * 4


@for_all(
    5,
    mapping=st.sampled_from([collections.UserDict, types.MappingProxyType, collections.ChainMap]),
    sequence=st.sampled_from([collections.UserList, collections.deque, tuple]),
    topology=st.sampled_from(
        [
            {"family": "torus", "shape": [2, 2]},
            {"peers": 4, "edges": [[0, 1], [1, 2], [2, 3]]},
            [[[0.25] * 4] * 4] * 2,
        ]
    ),
)
def test_settings_accept_any_mapping_and_sequence(mapping, sequence, topology):
    def convert(value):
        if isinstance(value, dict):
            return mapping({key: convert(item) for key, item in value.items()})
        return sequence(map(convert, value)) if isinstance(value, list) else value

    def run(wrap):
        settings = wrap({"topology": topology, "synchronization": {"local_steps": 2}})
        session = gossamer.Session(model := numpy.zeros(1, "float32"), "d-psgd", **settings)
        for _ in session.steps(2):
            session.exchange(model, 0.1)
        session.finish(model)
        return session.config

    network = {"stragglers": [{"peer": 1, "factor": 2}]}
    plain, converted = (
        gossamer.simulate(
            run, params={"wrap": wrap}, network=wrap(network), compression=wrap({"codec": "bf16"})
        )
        for wrap in (lambda value: value, convert)
    )
    assert converted.values == plain.values and converted.runs.seconds[0] == plain.runs.seconds[0]


# Every logged value is kept


@pytest.mark.long
@for_all(
    30,
    counts=st.lists(st.integers(0, 3), min_size=2, max_size=5).filter(any),
    place=st.sampled_from(["before backward", "after backward", "after step", "around step"]),
    is_plain=st.booleans(),
)
def test_losses_are_averaged_in_their_step(counts, place, is_plain):
    """``counts`` has the number of micro-batches of each step that log their loss."""

    def run():
        model, means = mlp(), {}
        with gossamer.join(model, optimizer := sgd(model), "d-psgd") as gossip:
            for step in range(len(counts)) if is_plain else gossip.steps(len(counts)):
                losses, count = [], counts[step]
                early = {"after backward": count, "around step": count - 1}.get(place, 0)
                for index in range(3):
                    losses.append(loss := loss_of(model, 3 * step + index))
                    gossip.log(loss if index < count and place == "before backward" else None)
                    loss.backward()
                    gossip.log(loss.item() if index < early else None)
                optimizer.step()
                for loss in losses[max(early, 0) : count] if place != "before backward" else ():
                    gossip.log(loss)
                if count:
                    means[step + 1] = statistics.fmean(loss.item() for loss in losses[:count])
        return means

    results = gossamer.simulate(run, 1)
    assert results.metrics.set_index("step").loss.dropna().to_dict() == pytest.approx(results.values[0])


@for_all(6, values=st.lists(st.floats(allow_nan=False), min_size=1, max_size=4), step=st.integers(0, 6))
def test_keeps_all_values_of_a_step(values, step):
    values = [*values, float("inf")]

    def run():
        session = gossamer.Session(model := numpy.zeros(4, "float32"), "d-psgd")
        for current in session.steps(7):
            for value in values if current == step else ():
                session.log(norm=value, test_loss=-value)
            session.exchange(model, 0.1)
        session.finish(model)

    logged = gossamer.simulate(run, 2, report={"interval_steps": 3}).metrics.dropna(subset="norm")
    expected = [[rank, step, value, -value] for rank in (0, 1) for value in values]
    assert logged[["peer", "step", "norm", "test_loss"]].values.tolist() == expected


@pytest.mark.long
@for_all(
    12,
    epochs=st.lists(st.integers(1, 12), min_size=2, max_size=5),
    algorithm=st.sampled_from(["d-psgd", "choco-sgd", "sgp", "all-reduce", "ad-psgd"]),
    interval=st.sampled_from([0, 1, 7]),
)
def test_keeps_the_values_of_unequal_shards(epochs, algorithm, interval):
    """``epochs`` has each peer's number of steps per epoch."""

    def run():
        session = gossamer.Session(model := numpy.zeros(4, "float32"), algorithm)
        for epoch in 1, 2, 3:
            for _ in range(epochs[session.rank]):
                session.gradient(numpy.zeros_like(model), 0.1)
                session.exchange(model, 0.1)
            session.log(accuracy=(epoch + session.rank) / 10)
        session.finish(model)

    hypothesis.assume(interval <= 1 or min(epochs) > 1)  # the values of every step are merged by design
    results = gossamer.simulate(run, len(epochs), report={"interval_steps": interval})
    logged = results.metrics.dropna(subset="accuracy")[["peer", "step", "accuracy"]].values.tolist()
    assert logged == [[r, e * size, (e + r) / 10] for r, size in enumerate(epochs) for e in (1, 2, 3)]
    final = plot.table(results, "local_accuracy").values.local_accuracy[0]
    assert final == pytest.approx((3 + (len(epochs) - 1) / 2) / 10)
    assert results.curves.step.is_monotonic_increasing


@pytest.mark.parametrize(("longest", "warns"), [(21, False), (60, True)])
def test_warns_when_a_peer_trains_on_alone(capfd, longest, warns):
    def run():
        session = gossamer.Session(model := numpy.zeros(4, "float32"), "d-psgd")
        for _ in session.steps(longest if session.rank == 2 else 20):
            session.exchange(model, 0.1)
        session.finish(model)

    gossamer.simulate(run)
    assert (f"peer 2 took {longest} steps" in capfd.readouterr().err) == warns
