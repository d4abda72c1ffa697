"""What a peer downloads when it returns to an elastic run, and when it stops."""

import functools
import multiprocessing
import re
import signal
import sys
import time
from pathlib import Path

import numpy
import pytest
import torch
from helpers.elastic_job import wait_until
from helpers.training import join, rank
from launching import launch
from torch import nn

import gossamer

pytestmark = [pytest.mark.full, pytest.mark.timeout(180)]

WIDTH = 512
PARAMETERS = WIDTH * WIDTH
ELASTIC = {"mode": "elastic"}


def layer():
    torch.manual_seed(0)
    module = nn.Linear(WIDTH, WIDTH, bias=False)
    torch.manual_seed(1 + rank())  # for the batches
    return module


def take_step(model, optimizer):
    optimizer.zero_grad()
    model(torch.randn(2, WIDTH)).square().mean().backward()
    optimizer.step()


class Table:
    """Registered state that is large, but not a module."""

    def __init__(self):
        self.values = torch.zeros(2048)

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, state):
        self.values = state["values"]


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def launch_with_replacement(run):
    """Runs two peers. The first process of rank 1 must kill itself, and is then replaced."""

    def supervise():
        if rank() == 1:
            process = multiprocessing.get_context("fork").Process(target=run)
            process.start()
            process.join()
            assert process.exitcode == -signal.SIGKILL
        return run()

    return launch(supervise, 2)


def test_dry_run_has_the_whole_state_on_a_fast_link():
    def run():
        model, teacher, table, seen = layer(), layer(), Table(), []
        model.register_buffer("scales", torch.ones(2048))
        initial = model.weight.detach().clone()
        optimizer = torch.optim.Adam(model.parameters())
        gossip = join(model, optimizer, membership=ELASTIC, exact_steps=0)
        gossip.register_state(teacher=teacher, table=table)
        for step in gossip.steps(sys.maxsize):
            if gossip.rejoined:
                state = optimizer.state[model.weight]
                arrived = {
                    "weights": not model.weight.equal(initial),
                    "buffer": not model.scales.eq(1).all(),
                    "module": not teacher.weight.equal(initial),
                    "moment": state["exp_avg_sq"].any(),
                    "counter": state["step"] > 0,
                    "object": table.values.all(),
                }
                seen.append((gossip.in_dry_run, {name for name, value in arrived.items() if value}))
            elif (rank(), step) == (1, 3):
                signal.raise_signal(signal.SIGKILL)
            else:
                for tensor in (model.scales, teacher.weight.data, table.values):
                    tensor.fill_(2)
            take_step(model, optimizer)
            time.sleep(0.02)
            if len(seen) == 3:
                Path("done").touch()
            if Path("done").exists():
                break
        gossip.finish()
        return seen

    dry_run, as_member, _ = launch_with_replacement(run)[1]
    assert dry_run == (True, {"weights", "buffer", "module", "moment", "counter", "object"})
    assert as_member == (False, dry_run[1])


@pytest.mark.parametrize("missed_steps", [0, 60])
def test_state_is_sent_once_and_only_an_outdated_model_again(missed_steps):
    """The model counts the steps, so it shows its age."""

    def run():
        model, table, seen = numpy.zeros(100, "float32"), numpy.zeros(PARAMETERS, "float32"), []
        began = time.monotonic()
        session = gossamer.Session(model, "d-psgd", state={"table": table}, membership=ELASTIC, exact_steps=0)
        joining_time = time.monotonic() - began
        is_replacement = bool(table.all())
        for step in session.steps(sys.maxsize):
            table[:] = 1
            if is_replacement:
                seen.append((step, model[0]))
            elif (rank(), step) == (1, 3):
                signal.raise_signal(signal.SIGKILL)
            else:
                Path(f"step-{step}").touch()
            if len(seen) == 1:
                wait_until(Path(f"step-{step + missed_steps}").exists)
                time.sleep(joining_time)  # a model is outdated only after more time than its transfer
            model += 1
            session.exchange(model, 0.1)
            time.sleep(0.05)
            if len(seen) == 2:
                Path("done").touch()
            if Path("done").exists():
                break
        copies = session.stats()["bytes_sent"] / table.nbytes
        session.finish(model)
        return copies, seen

    (copies, _), (_, [(first_step, first_model), (_, second_model)]) = launch_with_replacement(run)
    assert copies == pytest.approx(1, abs=0.1)
    assert first_model == first_step and second_model >= first_step + missed_steps


@pytest.mark.long_except("auto-epoch")
@pytest.mark.parametrize("place", ["before step", "after step", "epoch", "loop"])
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
def test_replacement_follows_a_decision_for_which_it_lacks_the_history(algorithm, place):
    def run():
        model, sizes = nn.Linear(WIDTH, 2), []
        optimizer = torch.optim.Adam(model.parameters())
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
        gossip = join(model, optimizer, algorithm, membership=ELASTIC, exact_steps=2)

        def train():
            if (rank(), gossip.rejoined) == (1, False) and gossip.step >= 5:
                signal.raise_signal(signal.SIGKILL)
            take_step(model, optimizer)
            time.sleep(0.05)

        def stops():
            sizes.append(len(gossip.all_gather(None)))
            knows_history = not gossip.rejoined or place == "before step"
            return knows_history and sizes[-2:] == [2, 2] and gossip.step > 6

        if place == "epoch":
            gossip.register_state(scheduler=scheduler)
            for epoch, batches in gossip.epochs([None], 10**6):
                assert scheduler.last_epoch == epoch
                for _ in batches:
                    train()
                scheduler.step()
                if stops():
                    break
        elif place == "loop":
            for _ in range(10**6):
                start = gossip.step
                for _ in gossip.steps(start + 4 - start % 4):
                    train()
                if stops() or gossip.step == start:
                    break
        else:
            for _ in gossip.steps(sys.maxsize):
                if place == "before step" and stops():
                    break
                train()
                if place == "after step" and stops():
                    break
        gossip.finish()
        return gossip.step, model.weight.sum().item(), sizes

    (*member, _), (*replacement, sizes) = launch_with_replacement(run)
    assert member == replacement
    assert sizes == [2, 2] or place == "loop"  # the code between loops is a part of its setup


@pytest.mark.long
def test_members_train_while_a_replacement_seeks_its_data():
    def run():
        class Stream:
            def __iter__(self):
                if gossip.rejoined:
                    wait_until(Path(f"step-{gossip.step + 5}").exists)
                yield from range(10**6)

        model = nn.Linear(WIDTH, 2)
        optimizer = torch.optim.Adam(model.parameters())
        gossip = join(model, optimizer, membership=ELASTIC, exact_steps=2)
        for _, batches in gossip.epochs(Stream(), 1):
            for batch in batches:
                assert batch == gossip.step
                Path(f"step-{batch}").touch()
                if (rank(), batch, gossip.rejoined) == (1, 4, False):
                    signal.raise_signal(signal.SIGKILL)
                take_step(model, optimizer)
                time.sleep(0.05)
                if any(gossip.all_gather(gossip.rejoined)):
                    break
        gossip.finish()
        return gossip.step

    assert len(set(launch_with_replacement(run))) == 1


@pytest.mark.long
def test_peer_that_leaves_its_loop_alone_does_not_end_the_job():
    """The very first collective of the loop falls into the dry run, so nobody could foresee it."""

    def run():
        model = numpy.zeros(100, "float32")
        session = gossamer.Session(model, membership=ELASTIC, exact_steps=0)
        is_replacement = bool(model.any())
        for step in session.steps(sys.maxsize):
            model += 1
            session.exchange(model, 0.1)
            time.sleep(0.05)
            if is_replacement:
                session.barrier()
                break
            if (rank(), step) == (1, 3):
                signal.raise_signal(signal.SIGKILL)
            if Path("done").exists():
                session.barrier()
                session.finish(model)
                return
        with pytest.raises(gossamer.Error, match="start it again"):
            session.finish(model)
        Path("done").touch()

    launch_with_replacement(run)


def simulate_slow_return(run):
    """Returns the values of three peers, of which the last is replaced."""
    network = {"compute": "10 s", "bandwidth": "40 Mbit/s"}
    faults = {"crashes": [{"peer": 2, "at": "65 s", "restart_after": "20 s"}]}
    return gossamer.simulate(run, 3, network=network, faults=faults).values


@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
def test_dry_run_precedes_the_only_large_transfer_on_a_slow_link(algorithm):
    def run():
        model, table = numpy.zeros(PARAMETERS, "float32"), numpy.zeros(8 * PARAMETERS, "float32")
        counter, seen = numpy.zeros(1), []
        state = {"table": table, "counter": counter}
        session = gossamer.Session(model, algorithm, state=state, membership=ELASTIC, exact_steps=2)
        for _ in session.steps(16):
            seen.append((counter.any(), model.any(), table.any()))
            if session.rank < 2:
                counter[:] = table[:] = 1
                model += 1
            session.exchange(model, 0.1)
        stats = session.stats()
        session.finish(model)
        return seen[:2], (stats["bytes_sent"] - stats["bytes_received"]) / (model.nbytes + table.nbytes)

    seen, copies = zip(*simulate_slow_return(run), strict=True)
    assert seen[2] == [(True, False, False), (True, True, True)]
    assert copies[0] + copies[1] == pytest.approx(1, abs=0.3)


@pytest.mark.long_except("auto-steps")
@pytest.mark.parametrize("loop", ["steps", "epochs"])
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
@pytest.mark.filterwarnings("ignore:rank 2 has no state of its own")
def test_dry_run_on_initial_weights_leaves_no_trace(algorithm, loop):
    """The run is bitwise the same whatever the dry run's batch is, even if it overflows."""

    def run(scale_of_dry_run):
        model, ema, head = nn.Sequential(layer(), nn.BatchNorm1d(WIDTH)), layer(), nn.BatchNorm1d(WIDTH)
        model.register_buffer("sums", torch.zeros(4, WIDTH))
        optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        scaler = torch.amp.GradScaler("cpu")
        gossip = join(model, optimizer, algorithm, membership=ELASTIC, exact_steps=2)
        gossip.register_state(ema=ema, scheduler=scheduler, scaler=scaler)
        gossip.register_state(head=head, owner="rank")
        iterations = gossip.steps(15)
        if loop == "epochs":
            iterations = (batch for _, batches in gossip.epochs(range(5), 3) for batch in batches)
        dry_runs = 0
        for index in iterations:
            assert index % 5 == gossip.step % 5
            assert optimizer.param_groups[0]["lr"] == pytest.approx(1e-3 * 0.9**gossip.step)
            batch = torch.randn(4, WIDTH)
            if gossip.in_dry_run:
                assert model[0].weight.equal(ema.weight) and not optimizer.state and not model.sums.any()
                batch *= scale_of_dry_run
                dry_runs += 1
            optimizer.zero_grad()
            scaler.scale((model(batch) - batch).square().mean()).backward()
            scaler.unscale_(optimizer)
            gossip.clip_grad_norm_(1.0)
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            with torch.no_grad():
                head(batch)
                model.sums += batch
                ema.weight.lerp_(model[0].weight, 0.1)
        assert dry_runs == gossip.rejoined
        gossip.finish()
        return [part.state_dict() for part in (model, ema, head, scaler)], optimizer.state_dict()["state"]

    expected = simulate_slow_return(lambda: run(1))
    for scale in (-100, torch.inf):
        actual = simulate_slow_return(functools.partial(run, scale))
        torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("unit", "fastest", "bytes_per_parameter"), [("kbit/s", 0, 6), ("kbit/s", 1, 6), ("Mbit/s", None, 8)]
)
def test_state_is_compressed_and_from_the_fastest_member_on_slow_links(unit, fastest, bytes_per_parameter):
    def run():
        model, surplus = layer(), []
        optimizer = torch.optim.Adam(model.parameters())
        gossip = join(model, optimizer, membership=ELASTIC, exact_steps=2)
        for _ in gossip.steps(32):
            if gossip.rejoined and not gossip.in_dry_run:
                assert optimizer.state[model.weight]["exp_avg_sq"].all()
            take_step(model, optimizer)
            stats = gossip.stats()  # gossip is symmetric, so the difference is the state
            surplus.append((stats["bytes_sent"] - stats["bytes_received"]) / PARAMETERS)
        gossip.finish()
        return surplus[-1] - surplus[3]

    network = {"compute": "10 s", "bandwidth": f"320 {unit}"}
    if fastest is not None:
        link = {"from": fastest, "bandwidth": f"1600 {unit}", "both_ways": False}
        network["links"] = [{**link, "to": other} for other in range(3) if other != fastest]
    faults = {"crashes": [{"peer": 2, "at": "205 s", "restart_after": "20 s"}]}
    *sent, _ = gossamer.simulate(run, 3, network=network, faults=faults).values
    assert sum(sent) == pytest.approx(bytes_per_parameter, abs=1)
    assert fastest in (None, numpy.argmax(sent))


def test_return_during_a_short_exact_start_fetches_one_state():
    def run():
        model, loads = layer(), []
        optimizer = torch.optim.Adam(model.parameters())
        optimizer.register_load_state_dict_post_hook(loads.append)
        gossip = join(model, optimizer, membership=ELASTIC, exact_steps=4)
        for _ in gossip.steps(30):
            take_step(model, optimizer)
        gossip.finish()
        return len(loads)

    network = {"compute": "10 s", "bandwidth": "1 Mbit/s"}
    faults = {"crashes": [{"peer": 2, "at": "45 s", "restart_after": "10 s"}]}
    assert list(gossamer.simulate(run, 3, network=network, faults=faults).values) == [0, 0, 1]


def steps_after_return(loop, fast_rank):
    """Rank 1 of an asynchronous run crashes, and returns with the state of rank 0."""

    def run():
        model = torch.nn.ParameterList([torch.zeros(4000)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with gossamer.join(
            model, optimizer, "ad-psgd", exact_steps=0, membership={"mode": "elastic"}
        ) as gossip:
            if loop == "fixed order":
                epochs = gossip.epochs(torch.utils.data.DataLoader(range(20)), 2)
                iterations = (batch for _, batches in epochs for batch in batches)
            else:
                iterations = gossip.steps(100 if gossip.rank == fast_rank else 40)
            steps = []
            for _ in iterations:
                steps.append(gossip.step)
                model[0].grad = model[0].detach() - 1
                optimizer.step()
        return steps

    stragglers = [{"peer": peer, "factor": 5} for peer in range(3) if peer != fast_rank]
    network = {"compute": "20 ms", "stragglers": stragglers}
    faults = {"crashes": [{"peer": 1, "at": "1200 ms", "restart_after": "100 ms"}]}
    return gossamer.simulate(run, 3, network=network, faults=faults).values[1]


@pytest.mark.parametrize("loop", ["fixed order", "unequal totals"])
def test_asynchronous_peer_keeps_the_steps_that_nobody_else_would_take(loop):
    """The fast rank 2 has passed step 40 by then."""
    steps = steps_after_return(loop, fast_rank=2)
    assert 0 not in steps and steps[-15:] == list(range(25, 40))


@pytest.mark.parametrize("loop", ["fixed order", "unequal totals"])
def test_asynchronous_peer_warns_of_steps_that_nobody_takes(loop, capfd):
    steps_after_return(loop, fast_rank=0)
    log = "".join(capfd.readouterr())
    step, taken = map(int, re.findall(r"continues at step (\d+) .* has taken only (\d+) steps", log)[0])
    assert step >= 40 and 8 <= taken <= 12
