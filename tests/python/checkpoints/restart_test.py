"""The life cycle of a job: whatever interrupts it, the same command continues it correctly.

The model has one weight per sample, and training on a sample adds 1 to the mean of that weight over the
peers. Gossip preserves the mean, so the final model counts the samples that have contributed to it.
"""

import collections
import contextlib
import itertools
import os
import signal
import time
import traceback
from pathlib import Path
from typing import NamedTuple

import numpy
import pytest
import safetensors.numpy
import torch
from helpers.training import adamw, assert_close, assert_identical, flat, join, mlp, raises, rank, sgd, train
from launching import launch
from pairwise import pairwise
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

import gossamer

SAMPLES, BATCH, EPOCHS, PEERS = 24, 2, 3, 2
EPOCH_STEPS = SAMPLES // BATCH // PEERS


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Case(NamedTuple):
    front_end: str
    membership: str
    loader: str
    event: str
    moment: str


FACTORS = Case(
    ["join", "wrapper", "session"],
    ["fixed", "elastic"],
    ["steps", "distributed", "shuffled", "stream", "stateful", "registered", "torchdata"],
    ["signal", "kill", "pause", "exception", "rerun", "resize"],
    ["exact", "gossip", "evaluation", "uneven", "after"],
)


def is_possible(case):
    return not (
        (case.front_end == "session" and case.loader != "steps")
        or (case.event == "resize" and case.loader == "steps")  # the script derives the batch from the step
        # The peer that has finished is inside finish(), so it cannot join an event of the whole job.
        or (case.moment == "uneven" and case.event not in ("pause", "rerun"))
    )


class Stream(IterableDataset):
    def __init__(self, shard):
        self.shard = shard

    def __iter__(self):
        return iter(self.shard)


class StatefulLoader:
    """Like torchdata's loader, it continues where its state was taken, and has its own generator."""

    def __init__(self, shard):
        self.shard, self.position, self.passes = shard, 0, 0

    def __iter__(self):
        order = numpy.random.default_rng(self.passes).permutation(self.shard)
        while self.position < len(order):
            self.position += BATCH
            yield torch.tensor(order[self.position - BATCH : self.position])
        self.position, self.passes = 0, self.passes + 1

    def state_dict(self):
        return {"position": self.position, "passes": self.passes}

    def load_state_dict(self, state):
        self.position, self.passes = state["position"], state["passes"]


def make_loader(kind, world_size):
    shard = list(range(rank(), SAMPLES, world_size))
    if kind == "distributed":
        return DataLoader(
            range(SAMPLES), BATCH, sampler=DistributedSampler(range(SAMPLES), world_size, rank())
        )
    if kind == "torchdata":
        return StatefulDataLoader(shard, BATCH, shuffle=True)
    if kind == "shuffled":
        return DataLoader(shard, BATCH, shuffle=True)
    return DataLoader(Stream(shard), BATCH) if kind == "stream" else StatefulLoader(shard)


class Counter(nn.Module):
    def __init__(self):
        super().__init__()
        self.model = nn.Parameter(torch.zeros(SAMPLES))

    def forward(self, batch):
        return -self.model[batch].sum()


class Script:
    """One process of a job that never calls resume(). It appends its steps and samples to a file."""

    def __init__(self, case, attempt):
        self.case, self.attempt = case, attempt
        settings = {
            "algorithm": "d-psgd",
            "exact_steps": 4,
            "out": "out",
            "membership": {"mode": case.membership},
            "checkpoint": {"every": "5 steps"},
        }
        if case.moment == "uneven":  # elastic members would otherwise compare the totals of their loops
            settings["job"] = {"steps": EPOCHS * EPOCH_STEPS, "epochs": EPOCHS}
        if case.front_end == "session":
            self.array = numpy.zeros(SAMPLES, "float32")
            self.handle = gossamer.Session(self.array, **settings)
            return
        self.module = Counter()
        self.optimizer = sgd(self.module)
        if case.front_end == "wrapper":
            self.module = gossamer.GossipDataParallel(self.module, **settings)
            self.handle = self.module.gossip
            self.handle.attach(self.optimizer)
        else:
            self.handle = gossamer.join(self.module, self.optimizer, **settings)

    def run(self):
        handle, epochs = self.handle, epochs_of(self.case, rank())
        with handle:
            if self.case.loader == "steps":
                for step in handle.steps(epochs * EPOCH_STEPS):
                    first = (step % EPOCH_STEPS * PEERS + rank()) * BATCH
                    self.train(list(range(first, first + BATCH)))
                    if (step + 1) % EPOCH_STEPS == 0:
                        self.evaluate(step // EPOCH_STEPS)
            else:
                loader = make_loader(self.case.loader, handle.world_size)
                if self.case.loader == "registered":
                    handle.register_state(loader=loader)
                for epoch, batches in handle.epochs(loader, epochs):
                    for batch in batches:
                        self.train(batch.tolist())
                    self.evaluate(epoch)
            self.reach("after")
            handle.finish(*([self.array] if self.case.front_end == "session" else []))

    def train(self, batch):
        step = self.handle.stats()["step"]
        self.reach({1: "exact", 8: "gossip", 15: "uneven"}.get(step))
        with open(f"samples-{self.attempt}-{rank()}", "a") as file:
            print(step, *batch, file=file)
        if self.case.front_end == "session":
            self.array[batch] += PEERS
            self.handle.exchange(self.array, 1)
        else:
            self.optimizer.param_groups[0]["lr"] = self.handle.world_size
            self.optimizer.zero_grad()
            self.module(batch).backward()
            self.optimizer.step()

    def evaluate(self, epoch):
        if epoch == 1:
            with getattr(self.handle, "averaged_model", contextlib.nullcontext)():
                self.reach("evaluation")

    def reach(self, moment):
        event = self.case.event
        if moment != self.case.moment or self.attempt > 0:
            return
        if event == "pause" and rank() == 1:
            signal.raise_signal(signal.SIGSTOP)
        if event in ("kill", "exception"):
            self.handle._peer.checkpointer.wait()
        if event not in ("pause", "rerun"):
            self.handle.barrier()
            Path(f"arrived-{rank()}").touch()  # a peer that is still in the barrier would save alone
            while not Path(f"arrived-{1 - rank()}").exists():
                time.sleep(0.01)
        if event == "exception":
            raise NameError("a bug")
        if event == "kill":
            signal.raise_signal(signal.SIGKILL)
        if event in ("signal", "resize"):
            signal.raise_signal(signal.SIGTERM)


def epochs_of(case, peer):
    return EPOCHS - (case.moment == "uneven" and peer == 0)


def supervise(case, attempt):
    """Runs the script in a child process, ends its pause, and returns its exit code."""
    if (pid := os.fork()) == 0:
        code = 0
        try:
            Script(case, attempt).run()
        except SystemExit as stop:
            code = stop.code
        except BaseException as error:
            Path(f"error-{attempt}-{rank()}").write_text(traceback.format_exc())
            code = getattr(error, "exit_code", 1)
        os._exit(code)
    while os.WIFSTOPPED(status := os.waitpid(pid, os.WUNTRACED)[1]):
        time.sleep(0.5)
        os.kill(pid, signal.SIGCONT)
    return os.waitstatus_to_exitcode(status)


def steps_of(attempt):
    """Returns a list [step, *samples] for each step of each process."""
    files = Path().glob(f"samples-{attempt}-*")
    return [list(map(int, line.split())) for file in files for line in file.read_text().splitlines()]


def errors_of(attempt):
    return "".join(file.read_text() for file in Path().glob(f"error-{attempt}-*"))


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, id="-".join(case), marks=[pytest.mark.long] if index >= 8 else [])
        for index, case in enumerate(pairwise(FACTORS, is_possible))
    ],
)
def test_same_command_continues_the_job(case):
    codes = set(launch(supervise, PEERS, case, 0))
    if case.event in ("pause", "rerun"):
        assert codes == {0}, errors_of(0)
    elif case.event in ("signal", "resize"):
        assert codes == ({0} if case.moment == "after" else {130}), errors_of(0)
    else:
        assert 0 not in codes
    assert Path("out/model.safetensors").exists() == (codes == {0})
    model = safetensors.numpy.load_file("out/model.safetensors") if codes == {0} else None

    peers = PEERS + (case.event == "resize")
    codes = set(launch(supervise, peers, case, 1))
    first, second = steps_of(0), steps_of(1)
    if peers != PEERS and case.loader != "distributed" and codes != {0}:
        assert "repeat_epoch=True" in errors_of(1) and not second and case.moment != "after"
        second, codes = None, set(launch(supervise, PEERS, case, 2))
    assert codes == {0}, errors_of(1) + errors_of(2)
    second = steps_of(2) if second is None else second

    taken = 1 + max(step for step, *_ in first)
    resumed = min((step for step, *_ in second), default=taken)
    if case.event in ("pause", "rerun") or case.moment == "after":
        assert not second
    elif case.event in ("kill", "exception"):
        assert resumed >= {"exact": 0, "gossip": 5, "evaluation": 10}[case.moment]
    else:
        assert resumed == taken
    used = collections.Counter(
        sample for _, *batch in [*(row for row in first if row[0] < resumed), *second] for sample in batch
    )
    # Like DistributedSampler's padding, dividing the rest of an epoch again may repeat less than one per
    # peer.
    repeated = used.total() - sum(epochs_of(case, peer) for peer in range(PEERS)) * SAMPLES // PEERS
    assert repeated in range(peers if peers != PEERS else 1)
    counts = [used[sample] for sample in range(SAMPLES)]
    assert min(counts) == epochs_of(case, 0) and max(counts) == EPOCHS + (repeated > 0)
    # An elastic run resumes from the models of its newest step, which the shorter peer has not saved.
    if (case.membership, case.moment) != ("elastic", "uneven"):
        model = safetensors.numpy.load_file("out/model.safetensors")
    numpy.testing.assert_allclose(model["model"], counts, atol=1e-4)


def run_steps(total, out="out", lr=0.01, start_from=None, stop_at=None, **settings):
    """Returns the steps that this job has taken, the model before the first one, the rate and the result."""
    model = mlp(seed=rank(), norm=True)
    optimizer = adamw(model, lr)
    taken, initial = [], None
    with join(model, optimizer, out=out, **settings) as gossip:
        if start_from:
            gossip.start_from(start_from)
        for step in gossip.steps(total):
            initial = flat(model) if initial is None else initial
            if step == stop_at:
                gossip.request_stop()
            train(model, optimizer, 1, step)
            taken.append(step)
    return taken, initial, optimizer.param_groups[0]["lr"], flat(model)


@pytest.mark.long_except("settings3-False")
@pytest.mark.parametrize(
    ("settings", "warns"),
    [
        ({"exact_steps": 10}, True),
        ({"exact_steps": 5, "synchronization": {"local_steps": 50}}, True),
        ({"exact_steps": 0, "synchronization": {"local_steps": 4}}, False),  # a round in the first job only
        ({"exact_steps": 2}, False),
    ],
)
def test_resumed_job_warns_only_of_a_topology_that_was_never_used(settings, warns, capsys):
    def has_warned(total):
        launch(run_steps, 2, total, algorithm="d-psgd", topology="ring", **settings)
        return "the topology had no effect" in capsys.readouterr().out

    assert [has_warned(total) for total in (5, 6, 6)] == [warns, warns, False]


@pytest.mark.long_except("auto")
@pytest.mark.quick
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd"])
def test_finished_job_is_repeated_extended_or_replaced(algorithm, capsys):
    def run(total, **settings):
        return launch(run_steps, 2, total, algorithm=algorithm, exact_steps=2, **settings)[0]

    first = run(5)
    again = run(5)
    assert again[0] == [] and "trained nothing" in capsys.readouterr().out
    assert_close(again[3], first[3], atol=0 if algorithm == "auto" else 1e-6)
    with raises("ConfigError", "at step 5 is beyond the 3 steps"):
        run(3)
    extended = run(8)
    assert extended[0] == [5, 6, 7]
    assert run(8)[0] == []
    whole = run(8, force=True)
    assert whole[0] == list(range(8)) and "removing the checkpoints" in capsys.readouterr().out
    if algorithm == "auto":
        assert_identical(extended[3], whole[3])


@pytest.mark.long_except("epochs-stops4-settings4")
@pytest.mark.parametrize(
    ("unit", "stops", "settings"),
    [
        ("steps", (7, 7), {}),
        ("steps", (5, 5), {"checkpoint": {"every": "5 steps"}}),
        ("epochs", (6, 6), {"algorithm": "all-reduce"}),
        ("steps", (4, 7), {"algorithm": "ad-psgd"}),
        ("epochs", (6, 6), {"membership": {"mode": "elastic"}}),
    ],
)
def test_loop_that_is_left_early_saves_its_end(unit, stops, settings, capsys):
    def run(total, stops=(None, None), out="out", start_from=None):
        model = mlp()
        optimizer, taken = sgd(model), 0
        with join(model, optimizer, out=out, **settings) as gossip:
            if start_from:
                gossip.start_from(start_from)
            epochs = (
                gossip.epochs("ab", total)
                if unit == "epochs"
                else enumerate("a" for _ in gossip.steps(total))
            )
            for _, batches in epochs:
                if gossip.step == stops[rank()]:
                    break
                for _ in batches:
                    train(model, optimizer, 1, gossip.step + rank())
                    taken += 1
        return taken, flat(model)

    (_, final), _ = launch(run, 2, 10, stops)
    for taken, weights in [*launch(run, 2, 10), *launch(run, 2, 0, stops, "new", "out/checkpoints")]:
        assert taken == 0
        assert_close(weights, final)
    log = capsys.readouterr().out
    assert "trained nothing" in log and f"weights of step {max(stops)} in" in log
    assert launch(run, 2, 11)[0][0] == 11 * (2 if unit == "epochs" else 1) - max(stops)


def test_loop_that_an_error_ends_is_continued():
    def run(fails):
        model = mlp()
        optimizer, taken = sgd(model), []
        gossip = join(model, optimizer, out="out")
        try:
            for step in gossip.steps(6):
                if step == 3 and fails:
                    raise KeyError
                train(model, optimizer, 1, step)
                taken.append(step)
        except KeyError:
            gossip.finish()
        gossip.finish()
        return taken

    assert [launch(run, 2, fails)[0] for fails in (True, False)] == [[0, 1, 2], [3, 4, 5]]


def test_timed_checkpoints_do_not_block_the_collectives_of_the_script():
    def run():
        torch.distributed.init_process_group("gloo")
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer, exact_steps=0, out="out", checkpoint={"every": "10 ms"}) as gossip:
            for step in gossip.steps(40):
                torch.distributed.all_reduce(torch.ones(1))
                train(model, optimizer, 1, step)
                time.sleep(0.003 * rank())  # rank 0 is in the collective before rank 1 ends its step

    launch(run, 2)


@pytest.mark.quick
def test_changed_learning_rate_is_refused():
    launch(run_steps, 1, 2)
    with raises("ConfigError", "is 0.5 here, but 0.01 in the checkpoint"):
        launch(run_steps, 1, 4, lr=0.5)


def test_fine_tuning_takes_only_the_weights_and_resumes_itself():
    pretrained = launch(run_steps, 2, 9, "first", algorithm="d-psgd")[0][3]
    settings = {"lr": 1e-5, "start_from": "first/checkpoints", "force": True}
    taken, initial, lr, expected = launch(run_steps, 3, 7, "whole", **settings)[0]
    assert (taken, lr) == (list(range(7)), 1e-5)
    assert_close(initial, pretrained)
    with pytest.raises(SystemExit, match="130"):
        launch(run_steps, 3, 7, "stopped", stop_at=1, **settings)
    taken, _, _, resumed = launch(run_steps, 3, 7, "stopped", **settings)[0]
    assert taken[0] > 1
    assert_identical(resumed, expected)


@pytest.mark.parametrize(
    ("job", "counter"),
    [("SLURM_JOB_ID", "SLURM_RESTART_COUNT"), ("TORCHELASTIC_RUN_ID", "TORCHELASTIC_RESTART_COUNT")],
)
def test_restart_finds_its_default_output_directory(job, counter):
    def run(name, restarts, stop_at=None):
        os.environ.update({job: name, counter: str(restarts)})
        return run_steps(20, out="", stop_at=stop_at)[0]

    for name, stop_at in ("7", 2), ("8", 12):
        with pytest.raises(SystemExit, match="130"):
            launch(run, 1, name, 0, stop_at)
    assert launch(run, 1, "7", 1)[0][0] in (3, 4)
    assert len(os.listdir("out")) == 2


@pytest.mark.long_except("totals1")
@pytest.mark.parametrize("totals", [(5, 5, 5, 5), (3, 5, 5, 4), (3, 2, 4, 5)])
def test_nodes_with_uneven_loops_save_their_end(totals):
    def run():
        return run_steps(totals[rank()], node_group=gossamer.node_group(2))

    first, again = launch(run, 4), launch(run, 4)
    assert [len(taken) for taken, *_ in first] == list(totals)
    assert not any(taken for taken, *_ in again)
    assert_close(again[0][3], first[0][3])


def test_stop_request_of_any_process_ends_the_current_step_of_its_node():
    def run():
        run_steps(9, stop_at=2 if rank() == 1 else None, node_group=gossamer.node_group(2))

    with pytest.raises(SystemExit, match="130"):
        launch(run, 2)
    assert Path("out/checkpoints/3/manifest.json").exists()


def test_steps_before_the_loop_do_not_replace_checkpoints():
    launch(run_steps, 1, 3)
    model = mlp(norm=True)
    with raises("before its loop", "resume("), join(model, out="out") as gossip:
        train(model, sgd(model), 1)
        list(gossip.steps(5))
    assert Path("out/checkpoints/3/manifest.json").exists()


def test_interrupted_epoch_is_repeated_on_request():
    def run(stop):
        model, seen = mlp(), []
        with join(model, out="out") as gossip:
            for _, batches in gossip.epochs(range(10 * rank(), 10 * rank() + 9), 1, repeat_epoch=True):
                for batch in batches:
                    seen.append(batch)
                    if stop:
                        gossip.request_stop()
        return seen

    with pytest.raises(SystemExit, match="130"):
        launch(run, 1, True)
    assert launch(run, 2, False) == [list(range(9)), list(range(10, 19))]


def read_epochs(make, stop=None, group=None):
    """Trains for two epochs, and appends the samples to a file."""
    with join(mlp(), out="out") as gossip, open("samples", "a") as file:
        for _, batches in gossip.epochs(make(), 2, batches_per_step=group):
            for batch in batches:
                print(*(torch.cat(batch) if group else batch).tolist(), file=file)
                if gossip.step == stop:
                    gossip.request_stop()


def torchdata_loader():
    return StatefulDataLoader(range(10), BATCH, sampler=StatefulDistributedSampler(range(10), 1, 0))


@pytest.mark.parametrize(("stop", "group"), [(4, None), (5, None), (1, 3), (0, 5)])
def test_stateful_sampler_continues_at_the_end_of_an_epoch(stop, group):
    with pytest.raises(SystemExit, match="130"):
        launch(read_epochs, 1, torchdata_loader, stop, group)
    launch(read_epochs, 1, torchdata_loader, None, group)
    assert sorted(map(int, Path("samples").read_text().split())) == sorted(2 * list(range(10)))


class OwnGenerator:
    """A sampler whose random state is in no checkpoint."""

    def __init__(self, seed):
        self.generator = numpy.random.default_rng(seed)

    def __iter__(self):
        return iter(self.generator.permutation(10).tolist())

    def __len__(self):
        return 10


@pytest.mark.long_except("6-options1")
@pytest.mark.parametrize("options", [{}, {"num_workers": 1, "persistent_workers": True}])
@pytest.mark.parametrize("stop", [1, 6])
def test_sampler_that_does_not_repeat_its_order_is_rejected(stop, options):
    def loader(seed):
        return lambda: DataLoader(range(10), BATCH, sampler=OwnGenerator(seed), **options)

    with pytest.raises(SystemExit, match="130"):
        launch(read_epochs, 1, loader(0), stop)
    with raises("ConfigError", "would miss samples", "set_epoch()"):
        launch(read_epochs, 1, loader(1))
    if stop < 5:  # the same seed repeats the first epoch
        launch(read_epochs, 1, loader(0))
    samples = Path("samples").read_text().split()
    assert sorted(map(int, samples)) == sorted(2 * list(range(10))) if stop < 5 else len(samples) == 14


@pytest.mark.long_except("settings1")
@pytest.mark.parametrize("settings", [{"exact_steps": 100}, {"exact_steps": 2}, {"algorithm": "d-psgd"}])
def test_stopping_elastic_peers_take_no_further_step(settings, capsys):
    def run(stop_at):
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer, membership={"mode": "elastic"}, out="out", **settings) as gossip:
            for step in gossip.steps(8):
                if step == stop_at:
                    gossip.request_stop()
                train(model, optimizer, 1, step)
                with open("steps", "a") as file:
                    print(step, file=file)

    with pytest.raises(SystemExit, match="130"):
        launch(run, 3, 4)
    launch(run, 3, None)
    assert sorted(map(int, Path("steps").read_text().split())) == sorted(3 * list(range(8)))
    assert "skip or repeat" not in capsys.readouterr().out


def test_elastic_run_that_its_aggregator_has_left_can_be_repeated(capsys):
    def run(stop_at):
        with contextlib.suppress(SystemExit):
            return run_steps(12, stop_at=stop_at if rank() == 0 else None, membership={"mode": "elastic"})[0]

    assert launch(run, 2, 2) == [None, list(range(12))]
    assert launch(run, 2, None) == [[], []] and "trained nothing" in capsys.readouterr().out


@pytest.mark.long_except("step", "epoch")
@pytest.mark.parametrize("moment", ["step", "epoch", "scheduled"])
def test_failure_of_a_peer_keeps_the_schedule_and_is_reported(moment, capsys):
    """Rank 1 fails while rank 0 waits for it, before or after the schedulers' step()."""

    def run(fails):
        model = mlp()
        optimizer, rates = sgd(model), {}
        by_step, by_epoch = (torch.optim.lr_scheduler.ExponentialLR(optimizer, rate) for rate in (0.5, 0.75))

        def reach(place):
            if fails and place == moment and gossip.step == 6:
                gossip.wait_for_checkpoint()
                gossip.barrier()
                Path(f"arrived-{rank()}").touch()
                while not Path("arrived-0").exists():
                    time.sleep(0.01)
                if rank() == 1:
                    raise NameError("a bug")
                gossip.barrier()

        with join(model, optimizer, out="out", checkpoint={"every": "4 steps"}) as gossip:
            gossip.register_state(by_step=by_step, by_epoch=by_epoch)
            for _, batches in gossip.epochs(range(3), 3):
                for _ in batches:
                    rates[gossip.step] = optimizer.param_groups[0]["lr"]
                    train(model, optimizer, 1, gossip.step)
                    reach("step")
                    by_step.step()
                reach("epoch")
                by_epoch.step()
                reach("scheduled")
        return rates

    def error_of():
        with pytest.raises((NameError, gossamer.PeerLostError)):
            run(True)

    launch(error_of, 2)
    expected = {step: 0.1 * 0.5**step * 0.75**2 for step in (6, 7, 8)}
    assert launch(run, 2, False) == [pytest.approx(expected)] * 2
    log = capsys.readouterr().out
    assert "1 of 2 peers saved step 6" in log and "remove the directories after step 4" in log


def test_rerun_keeps_the_model_of_weights_that_were_loaded_after_the_loop(capsys):
    def run(total):
        model = mlp()
        optimizer, best = sgd(model), None
        with join(model, optimizer, out="out") as gossip:
            for step in gossip.steps(total):
                best = best or mlp(seed=total).state_dict()
                train(model, optimizer, 1, step)
            if best:
                model.load_state_dict(best)

    for total in 3, 3, 5:
        launch(run, 2, total)
        saved = safetensors.numpy.load_file("out/model.safetensors")
        numpy.testing.assert_allclose(saved["0.weight"], mlp(seed=total)[0].weight.detach(), atol=1e-6)
    assert capsys.readouterr().out.count("remove the file to write it again") == 1
    os.remove("out/model.safetensors")
    launch(run, 2, 5)
    assert Path("out/model.safetensors").exists()


def test_each_join_of_a_script_has_its_own_run():
    def run():
        os.environ["GOSSAMER_OUT"] = "assigned"  # as by `gossamer run --out`
        return [run_steps(total, out="")[0] for total in (2, 3)]

    assert [launch(run, 1)[0] for _ in range(2)] == [[[0, 1], [0, 1, 2]], [[], []]]


def test_second_owner_of_the_data_position_is_rejected():
    loader = StatefulLoader(range(4))
    with raises("register_state()", "StatefulLoader"), join(mlp()) as gossip:
        gossip.register_state(sampler=loader)
        next(gossip.epochs(DataLoader(range(4), sampler=loader), 1))


@pytest.mark.long_except("True-elastic")
@pytest.mark.parametrize("mode", ["fixed", "elastic"])
@pytest.mark.parametrize("leaves_early", [False, True])
def test_best_weights_become_the_final_model(mode, leaves_early):
    def run():
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer, membership={"mode": mode}, out="out") as gossip:
            for step in gossip.steps(8):
                train(model, optimizer, 1, step)
                if step == 3:
                    with gossip.averaged_model():
                        best, weights = model.state_dict(), flat(model)
                if step == 6 and leaves_early:
                    break
            model.load_state_dict(best)
            with gossip.averaged_model():
                assert_close(flat(model), weights)
        assert_close(flat(model), weights)

    launch(run, 2)


def test_errors_name_load_state_dict():
    def run(ranks, **settings):
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer, timeouts={"stall": "200 ms"}, **settings) as gossip:
            for step in gossip.steps(6):
                train(model, optimizer, 1, step)
                if step == 2 and rank() in ranks:
                    model.load_state_dict(mlp(seed=5).state_dict())

    with raises("cannot go on training after load_state_dict()"):
        launch(run, 2, [0, 1], membership={"mode": "elastic"})

    def error_of(*args):
        with pytest.raises(gossamer.Error) as caught:
            run(*args)
        return str(caught.value)

    assert "load_state_dict()" in launch(error_of, 2, [0])[0]


class MergingLayer(nn.Module):
    """Adds its adapter to the frozen base in eval(), as LoRA layers do."""

    def __init__(self):
        super().__init__()
        self.base = nn.Parameter(torch.ones(6, 3), requires_grad=False)
        self.adapter = nn.Parameter(torch.zeros(6, 3))

    def train(self, mode=True):
        if mode != self.training:
            self.base.data.add_(self.adapter.detach(), alpha=-1 if mode else 1)
        return super().train(mode)

    def forward(self, x):
        return x @ (self.base + self.adapter if self.training else self.base)


def test_module_that_merges_weights_in_eval_keeps_its_base():
    def run():
        model = nn.Sequential(MergingLayer())
        layer, optimizer = model[0], sgd(model)
        with join(model, optimizer) as gossip:
            for before, inside in itertools.product([True, False], repeat=2):
                train(model, optimizer, 3, gossip.step)
                mean = gossip.all_reduce(layer.adapter.detach())
                model.train(before)
                with gossip.averaged_model():
                    assert layer.training == before
                    assert_close(model(torch.eye(6)), 1 + mean)
                    model.train(inside)
                assert layer.training == inside
                model.train()
                assert_close(layer.base, torch.ones(6, 3))
            train(model, optimizer, 3, gossip.step)
            model.eval()
        assert not layer.training
        assert_close(model.train()[0].base, torch.ones(6, 3))

    launch(run, 2)


@pytest.mark.long_except("d-psgd-True")
@pytest.mark.parametrize(("algorithm", "starts_training"), [("d-psgd", True), ("all-reduce", False)])
def test_checkpoint_in_eval_mode_has_no_merged_weights(algorithm, starts_training):
    def run(total, out):
        model = nn.Sequential(MergingLayer()).train(starts_training)
        optimizer = sgd(model)
        with join(model, optimizer, algorithm, out=out) as gossip:
            for step in gossip.steps(total):
                train(model.train(), optimizer, 1, step)
                model.eval()
            assert not model[0].training
        assert_close(model.train()[0].base, torch.ones(6, 3))
        return model[0].adapter.detach()

    launch(run, 2, 3, "extended")
    assert_close(launch(run, 2, 5, "extended")[0], launch(run, 2, 5, "whole")[0])
