"""With balance, each peer gets its own number of batches per step, and no sample is lost or repeated."""

import collections
import contextlib
import itertools
import json
import math
import multiprocessing
import operator
import os
import random
import re
import warnings
from pathlib import Path

import pytest
import torch
from helpers.training import assert_close, flat, raises, sgd
from launching import launch
from pairwise import pairwise
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

import gossamer
from gossamer._data.deal import Deal
from gossamer._data.orders import SampleOrder

NOMINAL, EPOCHS, BATCH = 4, 2, 2
FIXED = [[0, [6, 2]]]
CHANGING = [[0, [6, 2]], [2, [1, 7]], [3, [4, 4]], [9, [7, 1]], [11, [3, 5]]]


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def counts_in(history, step):
    return [counts for first, counts in history if first <= step][-1]


def draw_shares(generator, peers, nominal):
    """Returns any counts whose total is within 5 % of the nominal one."""
    total = peers * nominal + generator.randint(-(peers * nominal // 20), peers * nominal // 20)
    bounds = [0, *sorted(generator.sample(range(1, total), peers - 1)), total]
    return [end - begin for begin, end in itertools.pairwise(bounds)]


@pytest.mark.quick
def test_dealing_uses_each_item_once_in_the_steps_of_ddp():
    generator = random.Random(0)
    for _ in range(300):
        peers, node_size, size = (generator.randint(1, limit) for limit in (5, 3, 3))
        nominal, drop_last = generator.randint(2, 12), generator.random() < 0.5
        ranks = generator.sample(range(peers * node_size), peers * node_size)
        nodes = [ranks[peer::peers] for peer in range(peers)]
        samples = range(generator.randint(len(ranks) * size, 1000))
        of_ddp = BatchSampler(DistributedSampler(samples, len(ranks), 0), size, drop_last)
        items = SampleOrder(of_ddp).count_items(len(ranks), padded=False)
        deal = Deal(items, size, drop_last, nominal, False, nodes)
        used = due = steps = 0
        while deal.remaining(used):
            if not steps or generator.random() < 0.2:
                shares = draw_shares(generator, peers, nominal)
            division, step = deal.divide(used, due, shares), []
            for peer, node in enumerate(nodes):
                lists = [deal.batches(used, division, peer, rank) for rank in node]
                [length] = set(map(len, lists))  # FSDP2 needs that within a node
                sizes = {len(batch) for batches in lists for batch in batches}
                assert length and sizes <= set(range(1, size + 1))
                assert sizes == {size} or (division.is_last and not drop_last)
                step += [position for batches in lists for batch in batches for position in batch]
            assert sorted(step) == list(range(used, used + division.items))
            used, due, steps = used + division.items, due + deal.nominal_items(shares), steps + 1
        assert steps == math.ceil(len(of_ddp) / nominal)
        if drop_last:
            assert (
                used <= len(samples)
                and 0 <= len(of_ddp) * size * len(ranks) - used < len(ranks) + size * node_size
            )
        else:
            assert 0 <= used - len(samples) < node_size


def test_keeping_pace_wastes_little_time():
    """One of 16 nodes is 2.26 times slower, so its share is 1 and each step lacks 3 of 64 batches."""
    shares, seconds_per_batch = [4] * 15 + [1], [1] * 15 + [2.26]
    deal = Deal(64 * 500, 1, False, 4, False, [[rank] for rank in range(16)])
    used = seconds = 0
    for step in range(500):
        division = deal.divide(used, 64 * step, shares)
        used += division.items
        seconds += max(map(operator.mul, division.counts, seconds_per_batch))
    assert used == deal.items
    assert used / seconds > 0.99 * sum(shares) / 4


class Stream(IterableDataset):
    def __init__(self, rank, length):
        self.items = range(1000 * rank, 1000 * rank + length)

    def __iter__(self):
        return iter(random.sample(self.items, len(self.items)))


def make_loader(gossip, kind, samples, batch_size=BATCH, **options):
    place = gossip.world_size, gossip.rank
    shard = range(1000 * gossip.rank, 1000 * gossip.rank + samples)
    if kind == "sampler":
        sampler = DistributedSampler(range(samples), *place)
        return DataLoader(range(samples), batch_size, sampler=sampler, **options)
    if kind == "stateful sampler":
        sampler = StatefulDistributedSampler(range(samples), *place)
        return StatefulDataLoader(range(samples), batch_size, sampler=sampler, **options)
    if kind == "shard":
        return DataLoader(shard, batch_size, shuffle=True, **options)
    if kind == "stateful shard":
        return StatefulDataLoader(shard, batch_size, shuffle=True, **options)
    return DataLoader(Stream(gossip.rank, samples), batch_size, **options)


def loss_of(model, samples):
    inputs = torch.stack([samples.sin(), samples.cos()], 1)
    return (model(inputs)[:, 0] - samples % 3).square().mean()


def new_model():
    torch.manual_seed(0)
    return nn.Linear(2, 8)


def train(kind, samples, balance, stop_at=None, fail=None, node_size=1, options=(), **settings):
    """Appends each step's batches to a file. Returns the weights and the warnings."""
    model = new_model()
    optimizer = sgd(model, 0.05)
    settings = {"out": "out", "exact_steps": 2, **settings} if "algorithm" not in settings else settings
    node = gossamer.node_group(node_size) if node_size > 1 else False
    with (
        warnings.catch_warnings(record=True) as caught,
        contextlib.suppress(SystemExit),
        gossamer.join(model, optimizer, balance=balance, node_group=node, **settings) as gossip,
        open(f"steps-{gossip.rank}", "a", buffering=1) as record,
    ):
        warnings.simplefilter("always")
        random.seed(gossip.rank)
        torch.manual_seed(gossip.rank)
        loader = make_loader(gossip, kind, samples, **dict(options))
        for epoch, lists in gossip.epochs(loader, EPOCHS, batches_per_step=NOMINAL):
            for batches in lists:
                step = gossip.step
                assert len(batches) == gossip.micro_batches
                if fail:
                    fail(gossip)
                optimizer.zero_grad()
                for batch in batches:
                    (loss_of(model, batch.float()) / NOMINAL).backward()
                optimizer.step()
                print(json.dumps([step, epoch, [batch.tolist() for batch in batches]]), file=record)
                if step == stop_at:
                    gossip.request_stop()
    return flat(model), [str(item.message) for item in caught if "weighs more" in str(item.message)]


def steps_of(rank):
    return [json.loads(line) for line in Path(f"steps-{rank}").read_text().splitlines()]


def uses():
    ranks = range(len(list(Path().glob("steps-*"))))
    records = itertools.chain.from_iterable(map(steps_of, ranks))
    return collections.Counter(
        (epoch, x) for _, epoch, batches in records for batch in batches for x in batch
    )


def each_once(samples):
    return {(epoch, sample): 1 for epoch in range(EPOCHS) for sample in range(samples)}


Case = collections.namedtuple("Case", "kind samples shares stop_at workers drop_last node_size")
FACTORS = Case(
    kind=["sampler", "stateful sampler"],
    samples=[96, 114, 131],
    shares=["fixed", "changing"],
    stop_at=[None, 1, 5],
    workers=["none", "prefetching", "persistent"],
    drop_last=[False, True],
    node_size=[1, 2],
)
CASES = pairwise(FACTORS, lambda case: True)


@pytest.mark.parametrize(
    "case",
    [pytest.param(case, marks=[pytest.mark.long] * (index > 1)) for index, case in enumerate(CASES)],
    ids=lambda case: "-".join(map(str, case)),
)
def test_epoch_uses_each_sample_once(case):
    history = FIXED if case.shares == "fixed" else CHANGING
    options = {"drop_last": case.drop_last}
    if case.workers != "none":  # they load further ahead than the shares are announced
        options.update(num_workers=1, prefetch_factor=40, persistent_workers=case.workers == "persistent")
    processes, samples = 2 * case.node_size, case.samples * case.node_size
    for stop_at in dict.fromkeys([case.stop_at, None]):
        results = launch(
            train, processes, case.kind, samples, history, stop_at, None, case.node_size, options
        )
        assert not any(messages for _, messages in results)

    if case.drop_last:
        for epoch in range(EPOCHS):
            used = [count for (other, _), count in uses().items() if other == epoch]
            assert set(used) == {1} and samples - len(used) < BATCH * processes
    else:
        assert uses() == each_once(samples)
    for rank in range(processes):
        steps = steps_of(rank)
        assert [step for step, _, _ in steps] == list(range(len(steps_of(0))))
        for _, of_epoch in itertools.groupby(steps, lambda record: record[1]):
            *earlier, (_, _, last_batches) = of_epoch
            missing = [counts_in(history, s)[rank // case.node_size] - len(b) for s, _, b in earlier]
            # Every process needs a batch in the last step, for which the step before may have to leave one.
            assert not any(missing[:-1])
            assert missing[-1] == 0 or (missing[-1], len(last_batches)) == (1, 1)


def test_equal_shares_give_each_rank_the_batches_of_its_sampler():
    launch(train, 2, "sampler", 48, [1, 1])
    for rank, epoch in itertools.product(range(2), range(EPOCHS)):
        sampler = DistributedSampler(range(48), 2, rank)
        sampler.set_epoch(epoch)
        batches = [batch for _, other, batches in steps_of(rank) if other == epoch for batch in batches]
        assert batches == [batch.tolist() for batch in DataLoader(range(48), BATCH, sampler=sampler)]


def test_all_reduce_equals_one_process_on_the_same_samples():
    weights, _ = launch(train, 2, "sampler", 101, CHANGING, algorithm="all-reduce", out=None)[0]
    model = new_model()
    optimizer = sgd(model, 0.05)
    for (_, _, first), (_, _, second) in zip(steps_of(0), steps_of(1), strict=True):
        optimizer.zero_grad()
        for batch in first + second:
            (loss_of(model, torch.tensor(batch).float()) / (2 * NOMINAL)).backward()
        optimizer.step()
    assert_close(weights, flat(model), atol=1e-5)


@pytest.mark.long_except("processes")
@pytest.mark.parametrize("change", ["shares", "processes", "batch size", "turned on", "turned off"])
def test_resumed_job_may_divide_the_rest_in_another_way(change):
    launch(train, 2, "sampler", 120, "off" if change == "turned on" else [3, 1], stop_at=1)
    assert 0 < uses().total() < 120
    balance = {"shares": [1, 3], "processes": [1, 2, 3], "turned off": "off"}.get(change, [3, 1])
    options = {"batch_size": 3} if change == "batch size" else {}
    settings = {"options": options, "checkpoint": {"accept_changed_job": change == "batch size"}}
    launch(train, 3 if change == "processes" else 2, "sampler", 120, balance, **settings)
    assert uses() == each_once(120)


def fail_in(step):
    arrived = multiprocessing.Barrier(2)

    def fail(gossip):
        if gossip.step == step:
            arrived.wait()  # a peer that is still in the previous step would save before it
            if gossip.rank == 1:
                raise NameError("a bug")

    return fail


@pytest.mark.long_except("stop-3-shard")
@pytest.mark.parametrize("kind", ["shard", "stateful shard"])
@pytest.mark.parametrize(("event", "step"), [("stop", 1), ("stop", 3), ("stop", 4), ("failure", 3)])
def test_private_shards_are_read_at_each_peers_pace(kind, event, step):
    """A shard has 17 batches, so an epoch has five steps. Rank 0 ends its shard in the step that fails."""
    if event == "stop":
        [(_, [message]), (_, others)] = launch(train, 2, kind, 34, [3, 1], stop_at=step)
        assert "faster peers' data weighs more" in message and not others
    else:
        with raises("NameError"):
            launch(train, 2, kind, 34, [3, 1], fail=fail_in(step - 1), exact_steps=100)
    launch(train, 2, kind, 34, [3, 1], exact_steps=2 if event == "stop" else 100)
    for rank, count in enumerate([6, 2]):
        steps = steps_of(rank)
        assert [(epoch, len(batches)) for _, epoch, batches in steps] == [(0, count)] * 5 + [(1, count)] * 5
        samples = [sample for _, _, batches in steps for batch in batches for sample in batch]
        passes = [samples[start : start + 34] for start in range(0, len(samples), 34)]
        if (event, rank) != ("failure", 1):  # that process has saved nothing, not even its random state
            assert all(len(set(samples)) == len(samples) for samples in passes)
        assert passes[1] != passes[0][: len(passes[1])]


@pytest.mark.long_except("3")
@pytest.mark.parametrize("stop_at", [1, 3, 4])
def test_streams_resume_at_each_peers_position(stop_at):
    """The streams are as long as the shares, and both end with a short list."""

    def run(stop_at):
        return train("stream", (58, 18)[int(os.environ["RANK"])], [3, 1], stop_at)

    launch(run, 2, stop_at)
    launch(run, 2, None)
    samples = [*range(58), *range(1000, 1018)]
    assert uses() == {(epoch, sample): 1 for epoch in range(EPOCHS) for sample in samples}
    assert [len(batches) for _, _, batches in steps_of(0)] == [6, 6, 6, 6, 5] * EPOCHS


@pytest.mark.long_except("off")
@pytest.mark.parametrize("later", ["off", [1, 1, 2]], ids=["off", "processes"])
def test_position_in_private_shards_is_not_guessed(later):
    launch(train, 2, "shard", 80, [3, 1], stop_at=1)
    with raises("ConfigError", "with balance", "repeat_epoch=True"):
        launch(train, 2 if later == "off" else 3, "shard", 80, later)


@pytest.mark.parametrize(
    ("per_step", "problem"), [(None, "as batches_per_step"), (3, "gradient_accumulation_steps is 4")]
)
def test_epochs_needs_the_nominal_count(per_step, problem):
    def run():
        with gossamer.join(new_model(), balance=[3, 1], gradient_accumulation_steps=4, out=None) as gossip:
            next(gossip.epochs(range(8), 1, batches_per_step=per_step))

    with raises(problem):
        gossamer.simulate(run, 2)


def simulate_elastic(samples, faults, balance="auto", stop_at=None, membership=(), **settings):
    """Trains three peers for one epoch. Returns the samples of each peer's completed steps."""
    used = collections.defaultdict(list)

    def run():
        model = new_model()
        optimizer = sgd(model, 0.01)
        with contextlib.suppress(SystemExit), gossamer.join(model, optimizer) as gossip:
            gossip.resume("checkpoints")
            loader = make_loader(gossip, "sampler", samples)
            for _, lists in gossip.epochs(loader, 1, batches_per_step=NOMINAL):
                for batches in lists:
                    optimizer.zero_grad()
                    for batch in batches:
                        (loss_of(model, batch.float()) / NOMINAL).backward()
                    optimizer.step()
                    used[gossip.rank] += torch.cat(batches).tolist()
                    if gossip.step == stop_at:
                        gossip.request_stop()

    if settings.get("algorithm") != "all-reduce":
        settings["exact_steps"] = 2
    membership = {"mode": "elastic", **dict(membership)}
    network = {"compute": "1 s"}
    gossamer.simulate(
        run, 3, network=network, faults=faults, balance=balance, membership=membership, **settings
    )
    return used


WITHOUT_PEER_1 = {
    "faults": {"late_starts": [{"peer": 1, "at": "1000 s"}]},
    "membership": {"min_peers": 2, "last_call": "1 s"},
}
PER_STEP = NOMINAL * BATCH  # samples of one peer


def test_rank_that_is_absent_at_the_start_gets_no_samples():
    used = simulate_elastic(240, **WITHOUT_PEER_1)
    assert sorted(used[0] + used[2]) == list(range(240))


@pytest.mark.long
def test_rank_that_is_absent_at_a_resume_gets_no_samples():
    first = simulate_elastic(400, None, stop_at=3)
    second = simulate_elastic(400, **WITHOUT_PEER_1)
    assert first[1] and second[0]
    assert sorted(itertools.chain(*first.values(), *second.values())) == list(range(400))


def assert_all_used_despite_crashes(used, samples, lost):
    """Only the last two steps of a lost peer are repeated, because its updates may not have left it."""
    uses = collections.Counter(itertools.chain(*used.values()))
    assert sorted(uses) == list(range(samples)) and max(uses.values()) <= 2
    repeated = {sample for sample, count in uses.items() if count > 1}
    assert repeated <= {sample for peer in lost for sample in used[peer][-2 * PER_STEP :]}


@pytest.mark.long_except("0-auto")
@pytest.mark.parametrize("algorithm", ["auto", "all-reduce"])
@pytest.mark.parametrize("lost", [0, 2])
def test_samples_of_a_crashed_peer_are_dealt_again(lost, algorithm, caplog):
    """Peer 0 is the one that proposes the changes."""
    used = simulate_elastic(480, {"crashes": [{"peer": lost, "at": "5.5 s"}]}, algorithm=algorithm)
    assert 0 < len(used[lost]) <= 6 * PER_STEP
    assert_all_used_despite_crashes(used, 480, [lost])
    assert "skipped" not in caplog.text


@pytest.mark.long
@pytest.mark.parametrize("stop_at", [13, 14, 15, 17])
def test_samples_that_are_dealt_again_survive_a_resume(stop_at):
    settings = {"membership": WITHOUT_PEER_1["membership"]}
    used = simulate_elastic(640, {"crashes": [{"peer": 1, "at": "3.5 s"}]}, stop_at=stop_at, **settings)
    used["later"] = list(
        itertools.chain(*simulate_elastic(640, WITHOUT_PEER_1["faults"], **settings).values())
    )
    assert used["later"]
    assert_all_used_despite_crashes(used, 640, [1])


@pytest.mark.long_except("auto")
@pytest.mark.parametrize("balance", ["auto", [[0, [5, 3, 4]]]], ids=["auto", "fixed"])
def test_run_says_how_many_samples_it_has_skipped(balance, caplog):
    """The epoch ends before new shares could apply."""
    used = simulate_elastic(240, {"crashes": [{"peer": 2, "at": "4.5 s"}]}, balance)
    skipped = 240 - len(set(itertools.chain(*used.values())))
    [reported] = re.findall(r"skipped at least (\d+) samples, which were dealt to peer 2", caplog.text)
    assert 0 < skipped - 2 * PER_STEP <= int(reported) <= skipped
    assert caplog.text.count(f"each step skips its {PER_STEP} samples") == (balance != "auto")


@pytest.mark.long
@pytest.mark.parametrize("kind", ["sampler", "shard"])
def test_automatic_shares_follow_a_peer_that_fails_and_returns(kind):
    records = collections.defaultdict(list)

    def run():
        model = new_model()
        optimizer = sgd(model, 0.01)
        with gossamer.join(model, optimizer, balance="auto", membership="elastic", exact_steps=2) as gossip:
            loader = make_loader(gossip, kind, 1200 if kind == "sampler" else 400)
            for epoch, lists in gossip.epochs(loader, 3, batches_per_step=NOMINAL):
                for batches in lists:
                    if not gossip.in_dry_run:
                        records[gossip.rank].append((gossip.step, epoch, batches))
                    optimizer.zero_grad()
                    for batch in batches:
                        (loss_of(model, batch.float()) / NOMINAL).backward()
                    optimizer.step()
            return gossip.step

    network = {"compute": "1 s", "stragglers": [{"peer": 1, "factor": 3}]}
    # The first epoch has enough steps left to deal the lost samples again. The return is in the second one.
    faults = {"crashes": [{"peer": 2, "at": "60 s", "restart_after": "70 s"}]}
    results = gossamer.simulate(run, 3, network=network, faults=faults)
    assert len(set(results.values)) == 1 and len(records[2]) < len(records[0])
    assert len({(step, epoch) for steps in records.values() for step, epoch, _ in steps}) == len(records[0])
    assert len(records[1][-2][2]) < len(records[2][-2][2])
    if kind == "sampler":
        for epoch in range(3):
            lists = (batches for steps in records.values() for _, other, batches in steps if other == epoch)
            used = torch.cat([torch.cat(batches) for batches in lists]).tolist()
            lost, repeated = 1200 - len(set(used)), len(used) - len(set(used))
            # The step of the crash and the two before it are dealt again. The returning peer repeats a batch
            # in each step until its share is announced.
            before_crash = [batches for _, other, batches in records[2] if other == 0][-3:]
            allowed = [sum(map(len, before_crash)) * BATCH, 10 * BATCH, 0]
            assert lost == 0 and repeated <= allowed[epoch]
