"""Machines that run different jobs, and jobs that find the checkpoints of another one."""

import contextlib
import itertools
import os
import signal
import time
import warnings
from pathlib import Path

import numpy
import pytest
import torch
from helpers.processes import FORK, run_peers
from helpers.training import mlp, raises, rank, sgd
from launching import launch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import gossamer
from gossamer._runtime.launch import reserve_port

ALGORITHMS = ["auto", "ad-psgd", "choco-sgd"]
ELASTIC = {"membership": {"mode": "elastic"}}
ACCEPTS = {"checkpoint.accept_changed_job": True}

# The arguments of train() in the job and on the odd machine, and the words of the error.
DIFFERENCES = {
    "text": ({"job": {"text": "a.txt"}}, {"job": {"text": "b.txt"}}, "text is 'b.txt' here, but 'a.txt'"),
    "samples": ({}, {"samples": 46}, "shared dataset is '46' here, but '48'"),
    "batch": ({}, {"batch": 4}, "is '4' here, but '2'"),
    "accumulation": ({}, {"group": 3}, "is '6' here, but '2'"),
    "more epochs": ({}, {"epochs": 9}, "epochs is '9' here, but '2'"),
    "seed": ({}, {"order": {"seed": 1}}, "the sampler is 'seed 1, "),
    "drop_last": ({}, {"order": {"drop_last": True}}, "the sampler is 'seed 0, drop_last=True"),
}


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(samples=48, batch=2, group=1, epochs=2, datasets=None, stop_at=None, order=None, **settings):
    """Runs one loop for each pair of samples and epochs. Returns the steps that this process has taken."""
    model = mlp(device="cpu")
    optimizer = sgd(model)
    taken = []
    with (
        contextlib.suppress(SystemExit),
        gossamer.join(model, optimizer, out="out", exact_steps=2, **settings) as gossip,
    ):
        for length, total in datasets or [(samples, epochs)]:
            sampler = DistributedSampler(range(length), gossip.world_size, gossip.rank, **order or {})
            loader = DataLoader(range(length), batch, sampler=sampler)
            for _, lists in gossip.epochs(loader, total, batches_per_step=group):
                for batches in lists:
                    taken.append(gossip.step)
                    optimizer.zero_grad()
                    for indices in batches:
                        (
                            sum(each.sum() for each in model.parameters()) * indices.float().mean() / 1e4
                        ).backward()
                    optimizer.step()
                    if gossip.step == stop_at:
                        gossip.request_stop()
    return taken


def refusal_or(function, **arguments):
    try:
        return function(**arguments)
    except gossamer.ConfigError as error:
        return str(error)


@pytest.mark.long_except("samples-auto", "more epochs-ad-psgd", "text-choco-sgd", "seed-auto")
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("difference", DIFFERENCES)
def test_members_train_on_without_a_machine_that_differs(difference, algorithm):
    common, odd, words = DIFFERENCES[difference]

    def run(peer):
        result = refusal_or(train, algorithm=algorithm, **ELASTIC, **(odd if peer == 1 else common))
        Path(f"result-{peer}").write_text(str(result))

    assert run_peers(run, 3) == [0, 0, 0]
    assert words in Path("result-1").read_text()
    for peer in 0, 2:
        assert Path(f"result-{peer}").read_text().endswith(" 15]")
    assert Path("out/model.safetensors").exists()


@pytest.mark.long_except("samples-False")
@pytest.mark.parametrize("in_nodes", [False, True])
@pytest.mark.parametrize("difference", ["text", "samples", "batch"])
def test_fixed_job_fails_with_both_values(difference, in_nodes):
    common, odd, words = DIFFERENCES[difference]

    def run():
        is_odd = rank() >= (2 if in_nodes else 1)
        train(node_group=in_nodes and gossamer.node_group(2), **(odd if is_odd else common))

    with raises(words):
        launch(run, 4 if in_nodes else 2)


@pytest.mark.long
@pytest.mark.parametrize("difference", ["text", "more epochs"])
def test_all_processes_of_an_elastic_node_are_refused(difference):
    common, odd, words = DIFFERENCES[difference]

    def run_process(node, local_rank, port):
        os.environ.update(
            RANK=str(local_rank), LOCAL_RANK=str(local_rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2"
        )
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
        result = refusal_or(train, node_group=True, **ELASTIC, **(odd if node == 2 else common))
        Path(f"result-{node}.{local_rank}").write_text(str(result))

    def run_node(node):
        with reserve_port() as store:
            port = store.getsockname()[1]
            processes = [FORK.Process(target=run_process, args=[node, index, port]) for index in range(2)]
            for process in processes:
                process.start()
            for process in processes:
                process.join()

    assert run_peers(run_node, 3) == [0, 0, 0]
    for index in range(2):
        assert words in Path(f"result-2.{index}").read_text()
        for node in 0, 1:
            assert Path(f"result-{node}.{index}").read_text() == str(list(range(8)))


def descend(total, until=lambda session: True, **settings):
    """Takes its last step only once ``until`` holds."""
    model = numpy.zeros(4, "float32")
    with gossamer.Session(model, out="out", exact_steps=2, **settings) as session:
        for step in session.steps(total):
            if not until(session):
                time.sleep(0.01)
            model += 0.01 * session.rank
            session.exchange(model, 0.1)
            if session.rank == 1 and step >= 10 and not session.rejoined:
                signal.raise_signal(signal.SIGTERM)
        session.finish(model)


@pytest.mark.long_except("more steps-auto")
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"total": 9000}, "steps is '9000' here, but '1500'"),
        ({"total": 1400}, "steps is '1400' here, but '1500'"),
        ({"total": 5}, "steps is '5' here, but '1500'"),
        ({"job": {"model": "large"}}, "model is 'large' here, but 'small'"),
    ],
    ids=["more steps", "fewer steps", "past steps", "model"],
)
def test_returning_machine_is_refused(arguments, words, algorithm):
    common = {"total": 1500, "job": {"model": "small"}, "algorithm": algorithm, **ELASTIC}
    refusal = Path("refusal")

    def run(peer):
        if peer != 1:
            return descend(until=lambda _: refusal.exists(), **common)
        first = FORK.Process(target=descend, kwargs=common)
        first.start()
        first.join()
        refusal.write_text(str(refusal_or(descend, **{**common, **arguments})))

    assert run_peers(run, 3) == [0, 0, 0]
    assert words in refusal.read_text()
    assert Path("out/model.safetensors").exists()


def files():
    return {path: path.read_bytes() for path in Path("out/checkpoints").glob("[0-9]*/*")}


@pytest.mark.long_except("text-fixed-None", "samples-elastic-5")
@pytest.mark.parametrize("stop_at", [5, None])
@pytest.mark.parametrize("mode", ["fixed", "elastic"])
@pytest.mark.parametrize("difference", ["text", "samples", "batch", "accumulation"])
def test_resume_that_differs_names_the_setting_that_allows_it(difference, mode, stop_at):
    common, odd, words = DIFFERENCES[difference]
    launch(lambda: train(stop_at=stop_at, membership={"mode": mode}, **common), 2)
    before = files()
    changed = {"epochs": 3, "membership": {"mode": mode}, **odd}
    with raises(words, "checkpoint.accept_changed_job"):
        launch(lambda: train(**changed), 2)
    assert files() == before
    if stop_at is None:  # epochs() has its own rules for the rest of an interrupted epoch
        assert launch(lambda: train(**changed, **ACCEPTS), 2)[0][0] == 24
        assert launch(lambda: train(**{**changed, "epochs": 4}), 2)[0]  # the checkpoints now have the new job


@pytest.mark.long_except("24")
@pytest.mark.parametrize("stop_at", [5, 24, 26, 32])
def test_each_loop_is_compared_with_its_own_data(stop_at):
    datasets = [(48, 2), (16, 4)]
    first = launch(lambda: train(datasets=datasets, stop_at=stop_at), 2)[0]
    second = launch(lambda: train(datasets=datasets), 2)[0]
    assert first + second == list(range(32))
    with raises("'20' here, but '16'"):
        launch(lambda: train(datasets=[(48, 2), (20, 5)]), 2)


def test_resume_may_change_the_length_and_the_division_of_a_step():
    launch(lambda: train(batch=4, job={"steps": 12, "text": "here sha256:ab"}), 2)
    job = {"steps": 18, "text": "there sha256:ab", "added": 1}
    assert launch(lambda: train(batch=2, group=2, epochs=3, job=job), 2)[0] == list(range(12, 18))


def test_members_may_resume_a_new_epoch_with_another_seed():
    launch(lambda: train(epochs=1, **ELASTIC), 2)
    assert launch(lambda: train(order={"seed": 1}, **ELASTIC), 2)[0] == list(range(12, 24))


def read_sampler(total, batch=2, group=2, seed=0, **settings):
    """Returns the samples that this process has used up to that step. An epoch has 96."""
    model = mlp(device="cpu")
    optimizer = sgd(model)
    used = []
    with gossamer.join(
        model, optimizer, out="out", exact_steps=2, gradient_accumulation_steps=group, **settings
    ) as gossip:
        sampler = gossamer.DealtSampler(gossip, range(96), batch, seed=seed)
        batches = itertools.chain.from_iterable(itertools.repeat(sampler))
        for _ in gossip.steps(total):
            optimizer.zero_grad()
            for indices in itertools.islice(batches, gossip.micro_batches):
                used += indices
                (sum(each.sum() for each in model.parameters()) / 1e4).backward()
            optimizer.step()
    return used


@pytest.mark.long_except("more peers")
@pytest.mark.parametrize(
    ("first", "peers", "second", "words"),
    [
        ({}, 3, {}, "the batch of the whole job is '12' here, but '8'"),
        ({}, 2, {"seed": 1}, "'seed 1' here, but 'seed 0'"),
        ({"balance": [3, 1]}, 4, {"balance": "auto", "batch": 1}, "'4 peers with 2 batches of 1' here"),
    ],
    ids=["more peers", "seed", "balanced"],
)
def test_sampler_refuses_a_resume_that_would_lose_its_position(first, peers, second, words):
    launch(lambda: read_sampler(5, **first), 2)
    with raises(words, "checkpoint.accept_changed_job"):
        launch(lambda: read_sampler(12, **second), peers)
    assert all(launch(lambda: read_sampler(6, **second, **ACCEPTS), peers))


@pytest.mark.long
@pytest.mark.parametrize(
    ("peers", "second"), [(4, {"batch": 1}), (2, {"batch": 1, "group": 4}), (2, {"balance": [3, 1]})]
)
def test_sampler_completes_its_epoch_if_the_steps_keep_their_samples(peers, second):
    used = launch(lambda: read_sampler(5), 2) + launch(lambda: read_sampler(12, **second), peers)
    assert sorted(itertools.chain(*used)) == list(range(96))


@pytest.mark.long
def test_sampler_refuses_peers_with_different_orders():
    with raises("'seed 1' here, but 'seed 0'"):
        launch(lambda: read_sampler(12, seed=rank()), 2)


def simulate(job_of_rank, **settings):
    def run():
        model = numpy.zeros(4, "float32")
        with gossamer.Session(model, job=job_of_rank(next(ranks))) as session:
            for _ in range(30):
                session.exchange(model, 0.1)
            session.finish(model)

    ranks = iter(range(3))
    return gossamer.simulate(run, 3, **settings)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_plain_loop_is_compared(algorithm):
    simulate(lambda _: {"context": 512, "unknown": None}, algorithm=algorithm)
    with raises("context is '256' here, but '512'"):
        simulate(lambda peer: {"context": 256 if peer == 2 else 512}, algorithm=algorithm)


def test_value_of_another_peer_is_escaped():
    with raises(r"but '\x1b[2J\x0aforged'"):
        simulate(lambda peer: {"text": "a" if peer else "\x1b[2J\nforged"})


@pytest.mark.parametrize(
    ("job", "words"),
    [
        ("model", "must be a dict"),
        ({"data": torch.zeros(1)}, "strings or numbers"),
        ({"text": "x" * 513}, "longer than 512 bytes"),
        ({str(index): index for index in range(33)}, "the limit is 32"),
    ],
    ids=["string", "tensor", "long", "many"],
)
def test_invalid_job_is_rejected(job, words):
    with raises(words):
        simulate(lambda _: job)


def simulate_sampler(nominal, reads, passes, ahead, ahead_of_passes=0, other_samples=0):
    """Like a DataLoader with workers, each pass reads ``ahead``."""

    def prefetch(sampler, ahead=ahead):
        source = iter(sampler)
        queue = list(itertools.islice(source, ahead))
        for indices in source:
            queue.append(indices)
            yield queue.pop(0)
        yield from queue

    def run():
        model = mlp(device="cpu")
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, gradient_accumulation_steps=nominal) as gossip:
            sampler = gossamer.DealtSampler(gossip, range(96), 2)
            batches = itertools.chain.from_iterable(map(prefetch, itertools.repeat(sampler)))
            batches = prefetch(batches, ahead_of_passes)
            if other_samples:
                gossamer.DealtSampler(gossip, range(other_samples), 2)
            for _ in gossip.steps(12):
                optimizer.zero_grad()
                for _ in itertools.islice(batches, reads or gossip.micro_batches):
                    for _ in range(passes):
                        (sum(each.sum() for each in model.parameters()) / 1e4).backward()
                optimizer.step()

    gossamer.simulate(run, 2, exact_steps=0)


@pytest.mark.parametrize("ahead", [0, 5])
@pytest.mark.parametrize(
    ("nominal", "reads", "passes", "words"),
    [(1, 3, 1, "would repeat"), (4, 1, 1, "would skip"), (1, 1, 2, None), (5, None, 1, None)],
)
def test_sampler_warns_if_steps_read_another_number_of_batches(nominal, reads, passes, words, ahead):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        simulate_sampler(nominal, reads, passes, ahead)
    messages = [str(item.message) for item in caught if "batches per step" in str(item.message)]
    assert [words in message for message in messages] == [True] * bool(words)


@pytest.mark.parametrize(
    ("nominal", "reads", "options", "words"),
    [
        (5, 5, {}, "in step 4, but that epoch begins with step 5"),
        (6, None, {"other_samples": 52}, "in step 10, but that epoch begins with step 8"),
        (5, None, {"ahead_of_passes": 7}, None),
        (6, 6, {"ahead_of_passes": 7}, None),
    ],
    ids=["ignored short step", "second dataset", "prefetched", "prefetched whole steps"],
)
def test_sampler_warns_if_an_epoch_begins_in_another_step(nominal, reads, options, words):
    """An epoch has 24 batches per peer."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        simulate_sampler(nominal, reads, 1, 0, **options)
    messages = [str(item.message) for item in caught if "follows from the step" in str(item.message)]
    assert [words in message for message in messages] == [True] * bool(words)


@pytest.mark.long_except("counts0")
@pytest.mark.parametrize("counts", [[15, 4], [17, 4]])
def test_sampler_refuses_to_turn_balance_off_after_unequal_shares(counts):
    launch(lambda: read_sampler(1, batch=1, group=10, balance=[[0, counts]]), 2)
    with raises("balance is 'off' here, but 'on'", "checkpoint.accept_changed_job"):
        launch(lambda: read_sampler(5, batch=1, group=10), 2)
    assert all(launch(lambda: read_sampler(2, batch=1, group=10, **ACCEPTS), 2))
    assert all(launch(lambda: read_sampler(3, batch=1, group=10), 2))


@pytest.mark.long
@pytest.mark.parametrize("stop_at", [1, 2, 4])
@pytest.mark.parametrize(("first", "second"), [("off", [[0, [15, 4]]]), ([1, 1], "off")], ids=["on", "off"])
def test_sampler_may_switch_balance_after_equal_shares(first, second, stop_at):
    used = launch(lambda: read_sampler(stop_at, batch=1, group=10, balance=first), 2)
    used += launch(lambda: read_sampler(5, batch=1, group=10, balance=second), 2)
    assert sorted(itertools.chain(*used)) == list(range(96))


class Stream(IterableDataset):
    def __init__(self, num_replicas=None):
        self.num_replicas = num_replicas

    def __iter__(self):
        return iter(range(96))


@pytest.mark.long_except("shard", "elastic stream")
@pytest.mark.parametrize(
    ("data", "mode", "is_refused"),
    [
        (range(96), "fixed", False),
        (Stream(), "fixed", False),
        (Stream(num_replicas=2), "fixed", True),
        (range(96), "elastic", True),
        (Stream(), "elastic", True),
    ],
    ids=["shard", "stream", "divided stream", "elastic shard", "elastic stream"],
)
def test_only_private_data_of_a_fixed_job_may_have_its_own_batch(data, mode, is_refused):
    def run():
        model = mlp(device="cpu")
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, out="out", exact_steps=2, membership={"mode": mode}) as gossip:
            for _, batches in gossip.epochs(DataLoader(data, 2 + 2 * gossip.rank), 1, allow_uneven=True):
                for _ in itertools.islice(batches, 12):
                    optimizer.zero_grad()
                    (sum(each.sum() for each in model.parameters()) / 1e4).backward()
                    optimizer.step()

    with raises("is '4' here, but '2'") if is_refused else contextlib.nullcontext():
        launch(run, 2)
