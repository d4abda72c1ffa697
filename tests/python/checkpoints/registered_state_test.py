"""Registered state belongs to the job or to one rank, and registered schedulers follow the job's step."""

import collections
import contextlib
import shutil

import pytest
import torch
from helpers.training import raises, scalar_model, sgd
from torch.optim import lr_scheduler
from torchdata.stateful_dataloader import StatefulDataLoader

import gossamer

PEERS = 3
ELASTIC = {"membership": {"mode": "elastic"}, "timeouts": {"heartbeat": "3 s"}}
RESTART = {"crashes": [{"peer": 2, "at": "12.7 s", "restart_after": "4 s"}]}
STRAGGLER = {"compute": "100 ms", "stragglers": [{"peer": 1, "factor": 3}]}


class Values(dict):
    def state_dict(self):
        return dict(self)

    def load_state_dict(self, state):
        self.update(state)


def take_step(model, optimizer):
    optimizer.zero_grad()
    model(torch.rand(1, 1)).sum().backward()
    optimizer.step()


def read_stream(disk_of, total, bad_step=None, **settings):
    """Returns how often each sample was used. Sample ``i`` belongs to rank ``i % PEERS``."""

    def run():
        optimizer = sgd(model := scalar_model())
        with gossamer.join(model, optimizer, exact_steps=2) as gossip:
            loader = StatefulDataLoader(range(gossip.rank, 1000, PEERS), batch_size=None)
            own, common = Values(rank=gossip.rank), Values(trained=False)
            gossip.register_state(loader=loader, common=common)
            gossip.register_state(own=own, owner="rank")
            gossip.resume(disk_of(gossip.rank))
            samples = iter(loader)
            for step in gossip.steps(total):
                assert own["rank"] == gossip.rank and (common["trained"] or step == 0)
                common["trained"] = True
                uses[next(samples)] += 1
                if (gossip.rank, step, gossip.rejoined) == (2, bad_step, False):
                    model.weight.data.fill_(float("nan"))
                take_step(model, optimizer)
            return gossip.rejoined

    uses = collections.Counter()
    results = gossamer.simulate(run, PEERS, network={"compute": "500 ms"}, **settings)
    assert results.values[2] == ("faults" in settings or bad_step is not None)
    return uses


def repeats_without_gaps(uses):
    assert all(sample < PEERS or sample - PEERS in uses for sample in uses)
    return uses.total() - len(uses)


@pytest.mark.long_except("restart-auto")
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
@pytest.mark.parametrize(
    ("event", "most_repeats"),
    [
        ({"faults": RESTART}, 1),
        ({"faults": RESTART, "checkpoint": {"every": "2 steps"}}, 1),  # its own checkpoints are removed
        ({"bad_step": 25}, 0),
    ],
    ids=["restart", "frequent checkpoints", "rejoin"],
)
def test_returning_peer_continues_its_own_data(algorithm, event, most_repeats, tmp_path):
    uses = read_stream(lambda _: tmp_path, 60, algorithm=algorithm, **event, **ELASTIC)
    assert repeats_without_gaps(uses) <= most_repeats


@pytest.mark.long_except("restart")
@pytest.mark.parametrize("event", ["restart", "rejoin"])
def test_returning_peer_continues_its_shuffled_epoch_and_its_own_module(event, tmp_path):
    def run():
        optimizer, head = sgd(model := scalar_model()), scalar_model()
        with gossamer.join(model, optimizer, exact_steps=2) as gossip:
            gossip.register_state(head=head, owner="rank")
            gossip.resume(tmp_path)
            assert (head.weight.item() == 7) == gossip.rejoined
            head.weight.data.fill_(7)
            loader = StatefulDataLoader(range(gossip.rank, 60 * PEERS, PEERS), shuffle=True)
            for _, batches in gossip.epochs(loader, 1):
                for batch in batches:
                    if (event, gossip.rank, gossip.step, gossip.rejoined) == ("rejoin", 2, 25, False):
                        model.weight.data.fill_(float("nan"))
                    take_step(model, optimizer)
                    uses[batch.item()] += 1
            return gossip.rejoined

    uses = collections.Counter()
    faults = RESTART if event == "restart" else None
    assert gossamer.simulate(run, PEERS, network={"compute": "500 ms"}, faults=faults, **ELASTIC).values[2]
    assert set(uses.values()) == {1} and len(uses) > 55 * PEERS


def test_elastic_step_takes_the_state_of_a_rank_once(tmp_path):
    class Counted(Values):
        calls = 0

        def state_dict(self):
            self.calls += 1
            return super().state_dict()

    def run():
        optimizer, own, calls = sgd(model := scalar_model()), Counted(), []
        with gossamer.join(model, optimizer, exact_steps=2) as gossip:
            gossip.register_state(own=own, owner="rank")
            gossip.resume(tmp_path)
            for _ in gossip.steps(6):
                calls.append(own.calls)
                take_step(model, optimizer)
        return calls[-1] - calls[0]

    assert gossamer.simulate(run, 2, **ELASTIC).values == [5, 5]


def test_peer_that_has_lost_its_disk_says_so(tmp_path):
    def empty_disk(rank):
        shutil.rmtree(tmp_path / str(rank), ignore_errors=True)
        return tmp_path / str(rank)

    with pytest.warns(match="rank 2 has no state of its own for loader, own"):
        read_stream(empty_disk, 45, faults=RESTART, **ELASTIC)


def test_rank_whose_state_is_from_another_step_says_so(tmp_path):
    read_stream(lambda _: tmp_path, 5, **ELASTIC)
    earlier = (tmp_path / "ranks/2").read_bytes()
    read_stream(lambda _: tmp_path, 9, **ELASTIC)
    (tmp_path / "ranks/2").write_bytes(earlier)
    (tmp_path / "9/peer-2.safetensors").unlink()
    with pytest.warns(match="from step 9, but rank 2 has its state of loader, own from step 5"):
        read_stream(lambda _: tmp_path, 10, **ELASTIC)


@pytest.mark.long_except("fixed")
@pytest.mark.parametrize("settings", [{}, ELASTIC], ids=["fixed", "elastic"])
def test_state_follows_its_rank_to_another_host(settings, tmp_path):
    uses = read_stream(lambda rank: tmp_path / str(rank), 5, **settings)
    uses += read_stream(lambda rank: tmp_path / str((rank + 1) % PEERS), 9, **settings)
    uses += read_stream(lambda rank: tmp_path / str(rank), 12, **settings)  # each finds its file of step 5
    assert uses == dict.fromkeys(range(12 * PEERS), 1)


class Prefetcher:
    def __iter__(self):
        self.items = iter(range(5))
        return self

    def __next__(self):
        return next(self.items)


@pytest.mark.parametrize("group", [None, 2])
def test_loader_may_be_its_own_iterator(group, tmp_path):
    def run(make_loader, directory, stop=None):
        with contextlib.suppress(SystemExit), gossamer.join(scalar_model(), out=None) as gossip:
            gossip.resume(tmp_path / directory)
            for _, batches in gossip.epochs(make_loader(), 2, batches_per_step=group):
                for batch in batches:
                    seen.extend(batch if group else [batch])
                    if gossip.step == stop:
                        gossip.request_stop()

    seen = []
    gossamer.simulate(lambda: run(Prefetcher, "a", stop=1), 1)
    assert len(seen) < 5
    gossamer.simulate(lambda: run(Prefetcher, "a"), 1)
    assert seen == 2 * list(range(5))
    with raises("read only once"):
        gossamer.simulate(lambda: run(lambda: iter(range(5)), "b"), 1)


class OwnSchedule(Values):
    def __init__(self, optimizer):
        self.target = optimizer

    def step(self):
        self.target.param_groups[0]["lr"] *= 0.81


@pytest.mark.long_except("9-one loop")
@pytest.mark.parametrize("totals", [[12], [6, 12]], ids=["one loop", "two loops"])
@pytest.mark.parametrize("stop", [5, 6, 9])
def test_draws_before_a_loop_do_not_change_a_resumed_run(totals, stop, tmp_path):
    def run(directory, stop):
        optimizer = sgd(model := scalar_model())
        with contextlib.suppress(SystemExit), gossamer.join(model, optimizer, exact_steps=2) as gossip:
            torch.manual_seed(gossip.rank)
            gossip.resume(directory)
            for total in totals:
                if gossip.step >= total:
                    continue
                iter(torch.utils.data.DataLoader(range(4)))  # draws a seed for its workers
                for step in gossip.steps(total):
                    if step + 1 == stop:
                        gossip.request_stop()
                    take_step(model, optimizer)
            return model.weight.item()

    def weights(directory, stop=None):
        return gossamer.simulate(lambda: run(tmp_path / directory, stop), 2).values

    assert weights("stopped", stop) == [None, None]
    assert weights("stopped") == weights("whole")


def chained(optimizer):
    return lr_scheduler.ChainedScheduler([lr_scheduler.ExponentialLR(optimizer, 0.9) for _ in range(2)])


def follow_schedule(make_scheduler, every=1, **settings):
    def run():
        scheduler = make_scheduler(optimizer := sgd(model := scalar_model()))
        with gossamer.join(model, optimizer, exact_steps=0) as gossip:
            gossip.register_state(scheduler=scheduler)
            for step in gossip.steps(30):
                assert optimizer.param_groups[0]["lr"] == pytest.approx(0.1 * 0.81 ** (step // every))
                take_step(model, optimizer)
                if (step + 1) % every == 0:
                    scheduler.step()

    gossamer.simulate(run, 2, network=STRAGGLER, **settings)


def test_scheduler_follows_the_step_of_the_job_or_is_refused():
    follow_schedule(OwnSchedule)
    follow_schedule(chained, algorithm="ad-psgd")
    for settings in ELASTIC, {"algorithm": "ad-psgd"}:
        with raises("count only its own calls", "LambdaLR"):
            follow_schedule(OwnSchedule, **settings)
    with raises("only some steps advance it"):
        follow_schedule(chained, every=2, algorithm="ad-psgd")
