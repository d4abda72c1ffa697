"""Single features of the training step. composed_loops_test.py combines them."""

import contextlib
import copy
import functools
import itertools
import math
import multiprocessing
import warnings
from unittest import mock

import pytest
import torch
from helpers.hosts import on_hosts
from helpers.loop_parts import Container, Model
from helpers.training import (
    adamw,
    assert_close,
    assert_identical,
    flat,
    join,
    loss_of,
    mlp,
    raises,
    scalar_model,
    sgd,
)
from launching import launch
from torch import nn

import gossamer
from gossamer._comm import large_buffers

ALGORITHMS = [{"exact_steps": 2}, {"algorithm": "choco-sgd"}, {"algorithm": "gradient-tracking"}]


def messages(function, peers, fragment, **settings):
    """Returns the warnings of a simulation that contain ``fragment``."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        gossamer.simulate(function, peers, **settings)
    return [str(item.message) for item in caught if fragment in str(item.message)]


def saliency_map(model):
    model(torch.full((16,), 100.0, requires_grad=True)).sum().backward()


@pytest.mark.long_except("aa-{'algorithm': 'all-reduce'}")
@pytest.mark.parametrize(
    ("hosts", "settings"),
    [("aabb", {"exact_steps": 2}), ("aabb", {"exact_steps": 20}), ("aa", {"algorithm": "all-reduce"})],
    ids=str,
)
def test_pass_on_one_rank_is_refused_unless_it_is_local(hosts, settings):
    def run(is_local, when):
        model = nn.Linear(16, 1, bias=when == 5)
        nn.init.zeros_(model.weight)
        optimizer = sgd(model)
        with join(model, optimizer, **settings) as gossip:
            for step in range(8):
                optimizer.zero_grad(set_to_none=when != 4)
                model(torch.ones(16)).sum().backward()
                optimizer.step()
                if gossip.rank == 0 and step == when:
                    with gossip.no_sync() if is_local else contextlib.nullcontext():
                        saliency_map(model)
        return model.weight.mean().item()

    assert on_hosts(hosts, run, True, 3) == pytest.approx([-0.8] * len(hosts), abs=1e-3)
    for when in 3, 4, 5:
        with raises("no_sync()"):
            on_hosts(hosts, run, False, when)


def test_processes_of_a_node_may_accumulate_different_numbers_of_passes():
    def run():
        model = nn.Linear(16, 1)
        nn.init.zeros_(model.weight)
        optimizer = sgd(model, lr=1)
        with join(model, optimizer) as gossip:
            assert gossip.num_nodes == 2
            for _ in range(1 + gossip.local_rank):
                model(torch.ones(16)).sum().backward()
            optimizer.step()
        return model.weight.mean().item()

    assert on_hosts("aabb", run) == pytest.approx([-1.5] * 4)


@pytest.mark.long_except("7-True-{'exact_steps': 2}")
@pytest.mark.parametrize("settings", ALGORITHMS, ids=str)
@pytest.mark.parametrize("explicit", [False, True])
@pytest.mark.parametrize("spike_at", [7, 9, 19])
def test_one_peer_skips_a_spike_before_an_evaluation(settings, explicit, spike_at):
    def run():
        model = mlp(device="cpu")
        optimizer, skipped, counts = sgd(model, lr=0.01), [], []
        with gossamer.join(model, optimizer) as gossip:
            for step in gossip.steps(20) if explicit else range(20):
                optimizer.zero_grad()
                factor = 1e4 if (step, gossip.rank) == (spike_at, 1) else 1
                (factor * loss_of(model, step, gossip.rank)).backward()
                if gossip.clip_grad_norm_(1.0) > 100:
                    optimizer.zero_grad(set_to_none=step != 9)
                    skipped.append(step)
                    if not explicit:
                        gossip.skip_step()
                else:
                    optimizer.step()
                if step % 10 == 9:
                    with gossip.averaged_model():
                        counts.append(gossip.step)
        return counts, skipped

    results = gossamer.simulate(run, 2, **settings).values
    assert [counts for counts, _ in results] == [[10, 20]] * 2
    assert spike_at in results[1][1]


def test_skip_step_needs_no_backward_pass_and_counts_an_overflow_once():
    def run():
        model = mlp(device="cpu")
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, exact_steps=2) as gossip:
            for step in range(8):
                optimizer.zero_grad()
                if gossip.rank == 0 or step % 3 == 0:
                    loss_of(model, step, gossip.rank).backward()
                    optimizer.step()
                else:
                    if step == 5:
                        (math.inf * loss_of(model, step)).backward()
                    gossip.skip_step()
                assert gossip.all_gather(gossip.step) == [step + 1] * 2

    gossamer.simulate(run, 2)


def test_measuring_the_norm_after_a_step_is_not_a_skip():
    def run():
        model = mlp(device="cpu")
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, exact_steps=0) as gossip:
            for step in range(5):
                loss_of(model, step, gossip.rank).backward()
                optimizer.step()
                gossip.clip_grad_norm_(math.inf)
                optimizer.zero_grad()
            return gossip.step

    assert gossamer.simulate(run, 2).values == [5, 5]


AVERAGING = [{"algorithm": "all-reduce"}, {"exact_steps": 20}]


def count_reductions(gossip):
    """Returns a list that grows with every average of the gradients."""
    average, calls = gossip._comm.average_gradient, []
    gossip._comm.average_gradient = lambda segments: calls.append(average(segments))
    return calls


@pytest.mark.parametrize("settings", AVERAGING, ids=str)
@pytest.mark.parametrize("set_to_none", [False, True])
def test_clipping_cleared_gradients_is_free_or_an_error(settings, set_to_none):
    def run(explicit):
        model = mlp(device="cpu")
        optimizer = sgd(model)
        with gossamer.join(model, optimizer) as gossip:
            reductions = count_reductions(gossip)
            for step in gossip.steps(4) if explicit else range(4):
                loss_of(model, step, gossip.rank).backward()
                optimizer.step()
                optimizer.zero_grad(set_to_none)
                assert gossip.clip_grad_norm_(0.1) == 0
            return len(reductions)

    assert gossamer.simulate(lambda: run(True), 2, **settings).values == [4, 4]
    with raises("no rank has gradients", "before zero_grad()"):
        gossamer.simulate(lambda: run(False), 2, **settings)


@pytest.mark.parametrize("settings", AVERAGING, ids=str)
@pytest.mark.parametrize("source", ["graph under no_sync()", "graph", "backward pass on rank 0"])
def test_clipping_reduces_gradients_that_this_rank_has_not_seen(settings, source):
    """Like a CUDA graph, a write through ``.data`` runs no hook and leaves the tensor's version alone."""

    def run():
        model = nn.Linear(2, 1, bias=False)
        nn.init.zeros_(model.weight)
        optimizer = sgd(model, lr=1)
        with gossamer.join(model, optimizer) as gossip:
            reductions = count_reductions(gossip)
            model.weight.grad = torch.zeros(1, 2)
            for _ in range(3):
                if source.startswith("graph"):
                    with contextlib.nullcontext() if source == "graph" else gossip.no_sync():
                        model.weight.grad.data[0] = torch.tensor([[6.0, 0], [0, 8]][gossip.rank])
                else:
                    optimizer.zero_grad()
                    if gossip.rank == 0:
                        model(torch.tensor([6.0, 8])).backward()
                gossip.clip_grad_norm_(1)
                optimizer.step()
            return len(reductions), model.weight[0].tolist()

    if source == "graph":
        with raises("CUDA graph", "no_sync()"):
            gossamer.simulate(run, 2, **settings)
    else:
        assert gossamer.simulate(run, 2, **settings).values == [(3, pytest.approx([-1.8, -2.4]))] * 2


def test_update_after_a_step_was_counted_as_skipped_is_an_error():
    model = mlp()
    optimizer = sgd(model)
    with raises("a collective after zero_grad()", "no_sync()"), join(model, optimizer) as gossip:
        for step in gossip.steps(2):
            loss_of(model, step).backward()
            optimizer.zero_grad()
            gossip.barrier()
            loss_of(model, step).backward()
            optimizer.step()


@pytest.mark.parametrize(
    ("settings", "explicit"),
    list(itertools.product([{"algorithm": "all-reduce"}, {"exact_steps": 20}], [False, True])),
    ids=str,
)
def test_optimizers_that_step_at_different_rates_add_no_reduction(settings, explicit):
    def run():
        model = mlp(device="cpu")
        always, sometimes = sgd(model[0]), sgd(model[2])
        with gossamer.join(model) as gossip:
            calls = count_reductions(gossip)
            for step in gossip.steps(9) if explicit else range(9):
                model.zero_grad()
                loss_of(model, step, gossip.rank).backward()
                for optimizer in [always, sometimes] if step % 3 == 0 else [always]:
                    gossip.clip_grad_norm_(0.1, parameters=optimizer.param_groups[0]["params"])
                    optimizer.step()
            return len(calls), gossip.step, flat(model)

    first, second = gossamer.simulate(run, 2, **settings).values
    assert first[:2] == (9, 9)
    assert_identical(first, second)


def train_on_noise(model, gossip, optimizer, total):
    for step in gossip.steps(total):
        generator = torch.Generator().manual_seed(2 * step + gossip.rank)
        for parameter in model.parameters():
            parameter.grad = torch.randn(parameter.shape, generator=generator)
        optimizer.step()


@pytest.mark.long_except("hook")
@pytest.mark.filterwarnings("error:.*multiplier")
@pytest.mark.parametrize("kind", ["container", "nested", "parts", "unnamed", "hook", "sets its rate"])
def test_inner_optimizers_train_as_they_do_alone(kind, tmp_path):
    def run(kind, total):
        model = nn.ParameterList([torch.zeros(256), torch.zeros(256)])
        parts = [torch.optim.AdamW([parameter], betas=(0.9, 0.9)) for parameter in model]
        stepped = Container(parts)
        named = {"parts": parts, "unnamed": None}.get(kind, stepped)
        if kind == "nested":
            named = stepped = Container([Container(parts[:1]), parts[1]])
        elif kind in ("alone", "hook", "sets its rate"):
            named = parts
            stepped = type("Both", (), {"step": lambda _: [part.step() for part in parts]})()
        if kind == "hook":
            stepped = parts[0]
            stepped.register_step_post_hook(lambda *_: parts[1].step())
        if kind == "sets its rate":
            parts[0].register_step_pre_hook(lambda *_: parts[0].param_groups[0].update(lr=float("1e-3")))
        with gossamer.join(model, named, exact_steps=2) as gossip:
            if named:
                gossip.resume(tmp_path / kind)
            train_on_noise(model, gossip, stepped, total)
            return flat(model), gossip.metrics()["lr_scale"], gossip.step

    expected = gossamer.simulate(lambda: run("alone", 20), 2).values
    assert expected[0][1] > 1.1
    gossamer.simulate(lambda: run(kind, 12), 2)
    assert_close(gossamer.simulate(lambda: run(kind, 20), 2).values, expected)


def test_failed_step_leaves_the_hyperparameters_alone():
    model = scalar_model()
    optimizer = adamw(model, lr=0.1, weight_decay=0)
    with join(model, optimizer, lr_scale=2) as gossip:
        model.weight.grad = torch.ones_like(model.weight).to_sparse()
        with pytest.raises(RuntimeError, match="sparse") as failure:
            optimizer.step()
        model.weight.grad = torch.ones_like(model.weight)
        optimizer.step()
        assert failure.traceback and gossip.step == 1
    assert_close([model.weight.item(), optimizer.param_groups[0]["lr"]], [-0.2, 0.1])


def fail_and_retry(route, place):
    """The script takes its reference to step() before joining, and retries while it handles the error."""
    model = scalar_model()
    optimizer = adamw(model, lr=0.1, weight_decay=0)
    if route == "scheduler":
        torch.optim.lr_scheduler.ConstantLR(optimizer, factor=1)
    step = optimizer.step
    if route == "class":
        step = functools.partial(type(optimizer).step, optimizer)
    elif route == "compiled":
        step = torch.compile(step, backend="eager")

    @torch.compiler.disable
    def fail(*_):
        raise MemoryError

    with join(model, optimizer, lr_scale=2) as gossip:
        model.weight.grad = torch.ones_like(model.weight)
        try:
            if place == "closure":
                step(fail)
            elif place == "pre-step hook":
                with optimizer.register_step_pre_hook(fail):
                    step()
            else:
                with mock.patch.object(optimizer, "_optimizer_step_code", fail):  # follows the update
                    step()
        except MemoryError:
            assert (gossip.step, optimizer.param_groups[0]["lr"]) == (0, 0.1)
            before = model.weight.item()
            optimizer.step()
        assert gossip.step == 1
        assert_close(model.weight.item() - before, -0.2)


FAILING_PLACES = ["pre-step hook", "closure", "update"]


@pytest.mark.parametrize("place", FAILING_PLACES)
@pytest.mark.parametrize("route", ["method", "scheduler", "class"])
def test_failed_step_is_undone_before_the_script_sees_its_exception(route, place):
    fail_and_retry(route, place)


@pytest.mark.without_probes
def test_failed_steps_and_profiler_scopes_under_torch_compile():
    def double(values):
        with torch.autograd.profiler.record_function("double"):
            return 2 * values

    def run():
        for place in FAILING_PLACES:
            fail_and_retry("compiled", place)
        model = scalar_model()
        with join(model, sgd(model)):
            assert torch.compile(double, backend="eager", fullgraph=True)(torch.ones(1)).item() == 2

    launch(run, 1)  # compiling in this process would break autograd in the forks of later tests


@pytest.mark.parametrize("settings", [{"algorithm": "all-reduce"}, {"exact_steps": 9}], ids=str)
def test_unchanged_buffers_need_no_collective(settings):
    """Rank 0 evaluates alone, also with other weights, and the last rank runs out of data."""

    def run():
        model = mlp(norm=True, device="cpu")
        optimizer, other = sgd(model), copy.deepcopy(model.state_dict())
        with gossamer.join(model, optimizer) as gossip:
            for step in range(4 - gossip.rank):
                optimizer.zero_grad()
                loss_of(model, step, gossip.rank).backward()
                optimizer.step()
                if gossip.rank == 0 and step == 1:
                    own = copy.deepcopy(model.state_dict())
                    model.load_state_dict(other)
                    with torch.no_grad():
                        loss_of(model, 99)
                    model.load_state_dict(own)
        return model.state_dict()

    assert_identical(*gossamer.simulate(run, 2, **settings).values)


def train_with_tables(settings, lengths, skips):
    """Returns the buffers that each forward pass has seen, and the sizes of each step's averages."""
    model, seen, sizes = mlp(norm=True, device="cpu"), [], []
    model.register_buffer("constant", torch.randn(20_000))
    model.register_buffer("queue", torch.randn(9000))
    model.register_buffer("mask", torch.zeros(17_000, dtype=torch.bool))

    def use_buffers(*_):
        seen.append([model.constant.clone(), model.queue.clone(), model.mask.clone()])
        if step in (1, 3):
            model.queue.data[step] = math.pi + gossip.rank
        if step == 3 or gossip.rank > 0:
            model.mask.data[step + gossip.rank] = True

    model[0].register_forward_pre_hook(use_buffers)
    with join(model, optimizer := sgd(model), **settings) as gossip:
        average = gossip._comm.average_gradient
        gossip._comm.average_gradient = lambda parts: (sizes[-1].append(sum(map(len, parts))), average(parts))
        for step in gossip.steps(lengths[gossip.rank]):
            sizes.append([])
            optimizer.zero_grad()
            if not (step == 1 and gossip.rank in skips):
                loss_of(model, step, gossip.rank).backward()
                optimizer.step()
    return seen, sizes


@pytest.mark.long_except("abc-{'algorithm': 'all-reduce'}")
@pytest.mark.parametrize(
    ("hosts", "settings"),
    [
        ("abc", {"algorithm": "all-reduce"}),
        ("abc", {"exact_steps": 9}),
        ("aabb", {"exact_steps": 9}),
        ("aabb", {"exact_steps": 9, "exact_dtype": "bf16"}),
    ],
    ids=str,
)
def test_large_buffers_travel_only_when_they_change(hosts, settings):
    scripts = [([5, 5, 5, 5], []), ([5, 5, 2, 2], []), ([2, 5, 5, 5], [])]
    if "exact_steps" in settings:
        scripts.append(([5, 5, 5, 5], [2, 3]))

    def run(large_words):
        large_buffers.LARGE_WORDS = large_words
        torch.manual_seed(0)
        return [train_with_tables(settings, *script) for script in scripts]

    actual, expected = (on_hosts(hosts, run, words) for words in (large_buffers.LARGE_WORDS, math.inf))
    for results, references in zip(actual, expected, strict=True):
        assert_identical([seen for seen, _ in results], [seen for seen, _ in references])
        _, sizes = results[0]
        assert [sum(step) // 1000 for step in sizes] == [75, 18, 0, 35, 0]


def test_buffers_in_waiting_resume_bitwise(tmp_path):
    def run(name, total):
        model = Model("between steps")
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, "all-reduce") as gossip:
            gossip.resume(tmp_path / name)
            for step in gossip.steps(total):
                optimizer.zero_grad()
                loss_of(model, step, gossip.rank).backward()
                optimizer.step()
                if name.endswith("changed"):
                    model.balance += model.counts / 100
            return copy.deepcopy(model.state_dict())

    def simulate(name, total):
        return gossamer.simulate(lambda: run(name, total), 2).values

    for name in "left alone", "changed":
        simulate(f"resumed, {name}", 3)
        assert_identical(simulate(f"resumed, {name}", 5), simulate(name, 5))


def test_buffer_that_changes_on_one_rank_is_an_error():
    def run(**settings):
        model = mlp(norm=True, device="cpu")
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, **settings) as gossip:
            for step in range(3):
                loss_of(model, step, gossip.rank).backward()
                optimizer.step()
                if gossip.rank == 0:
                    model[1].running_mean.zero_()

    with raises("forward()"):
        gossamer.simulate(run, 2)
    gossamer.simulate(lambda: run(broadcast_buffers=False), 2)


@pytest.mark.long_except("common metric-{'algorithm': 'choco-sgd'}", "overflow-{'exact_steps': 2}")
@pytest.mark.parametrize("settings", ALGORITHMS[:2], ids=str)
@pytest.mark.parametrize("cause", ["local metric", "common metric", "overflow"])
def test_different_learning_rates_are_reported_at_once(settings, cause):
    def run():
        model = mlp(device="cpu")
        optimizer = sgd(model)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
        with gossamer.join(model, optimizer) as gossip:
            for step in gossip.steps(9):
                optimizer.zero_grad()
                if (cause, step, gossip.rank) == ("overflow", 4, 1):
                    continue  # and the scheduler lags from now on
                loss_of(model, step, gossip.rank).backward()
                optimizer.step()
                metric = 1.0 if cause == "overflow" else -step + 5.0 * (step == 5 and gossip.rank == 2)
                plateau.step(gossip.all_reduce(metric) if cause == "common metric" else metric)

    found = messages(run, 3, "learning rate at step", **settings)
    assert len(found) == (cause == "local metric")
    assert all("step 6 is 0.05 on rank 2, but 0.1 on rank 0" in message for message in found)


@pytest.mark.long_except("{'exact_steps': 2}-False")
@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("settings", [{"exact_steps": 2}, {"algorithm": "all-reduce"}], ids=str)
def test_stopping_alone_is_reported(together, settings):
    def run():
        model = mlp(device="cpu")
        optimizer = sgd(model)
        with gossamer.join(model, optimizer) as gossip:
            for total in 8, 12:
                for step in gossip.steps(total):
                    optimizer.zero_grad()
                    loss_of(model, step, gossip.rank).backward()
                    optimizer.step()
                    if step == 4 and (together or gossip.rank == 1):
                        break
                if not together:
                    break

    found = messages(run, 3, "left its training loop", **settings)
    assert len(found) == (not together)
    assert all("rank 1 left its training loop at step 5" in message for message in found)


@pytest.mark.long_except("{'exact_steps': 1}")
@pytest.mark.parametrize(
    "settings", [{"exact_steps": 1}, {"exact_steps": 20}, {"algorithm": "choco-sgd"}], ids=str
)
def test_stopping_alone_is_reported_by_a_peer_that_already_waits(settings):
    """Rank 0 stops once rank 1 is in its next step, and then blocks outside of Gossamer until the warning."""
    is_ahead, has_warned = (multiprocessing.get_context("fork").Event() for _ in range(2))

    def show(message, *_):
        if "rank 0 left its training loop at step 3" in str(message):
            has_warned.set()

    def run():
        warnings.simplefilter("always")
        warnings.showwarning = show
        model = mlp(device="cpu")
        optimizer = sgd(model)
        with join(model, optimizer, **settings) as gossip:
            for step in gossip.steps(9):
                if step == 3:
                    is_ahead.set()
                optimizer.zero_grad()
                loss_of(model, step).backward()
                optimizer.step()
                if (step, gossip.rank) == (2, 0):
                    assert is_ahead.wait(120)
                    break
            assert has_warned.wait(120)

    launch(run, 2)


def with_straggler(factor):
    return {"network": {"stragglers": [{"peer": 1, "factor": factor}]}}


ELASTIC = {"exact_steps": 2, "membership": {"mode": "elastic"}}
ASYNCHRONOUS = {"algorithm": "ad-psgd", "exact_steps": 2, **with_straggler(3)}
NOT_IN_LOCKSTEP = {
    "asynchronous": ASYNCHRONOUS,
    "elastic": ELASTIC,
    "both": {**ASYNCHRONOUS, **ELASTIC},
}


def descend(gossip, optimizer, total):
    """Yields after each step."""
    for step in gossip.steps(total):
        gossip.model.weight.grad = torch.rand(1, 1)
        optimizer.step()
        yield step


@pytest.mark.long_except("0-both")
@pytest.mark.parametrize("kind", NOT_IN_LOCKSTEP)
@pytest.mark.parametrize("odd_rank", [None, 0, 1])
def test_peers_that_are_not_in_lockstep_report_different_learning_rates(kind, odd_rank):
    def run():
        model = scalar_model(device="cpu")
        optimizer = sgd(model)
        with gossamer.join(model, optimizer) as gossip:

            def factor(step):
                if step < 24:  # with peaks that the slow peer misses
                    return (1 + step % 5) / 5
                return 0.5 if gossip.rank == odd_rank and step >= 40 else 1

            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
            gossip.register_state(scheduler=scheduler)
            for _ in descend(gossip, optimizer, 64):
                scheduler.step()

    found = messages(run, 3, "learning rate at step", **NOT_IN_LOCKSTEP[kind])
    assert bool(found) == (odd_rank is not None)
    assert all(f"is 0.05 on rank {odd_rank}, but 0.1 on" in message for message in found)


@pytest.mark.long_except("rank 1-elastic")
@pytest.mark.parametrize("kind", NOT_IN_LOCKSTEP)
@pytest.mark.parametrize("rule", ["rank 0", "rank 1", ">=", "all_reduce()", "averaged_model()"])
def test_peers_that_are_not_in_lockstep_report_stopping_alone(kind, rule):
    def stops(gossip, step):
        if rule.startswith("rank"):
            return step >= 12 and rule == f"rank {gossip.rank}"
        if rule == ">=" or step % 13 != 12:
            return rule == ">=" and step >= 12
        if rule == "all_reduce()":
            return gossip.all_reduce(gossip.rank) > 0
        with gossip.averaged_model():
            return gossip.model.weight.isfinite().item()

    def run():
        model = scalar_model(device="cpu")
        optimizer = sgd(model)
        with gossamer.join(model, optimizer) as gossip:
            for step in descend(gossip, optimizer, 30):
                if stops(gossip, step):
                    break
            if not rule.startswith("rank"):  # a second phase
                list(descend(gossip, optimizer, 30))
            ends.append(gossip.step)

    ends = []
    found = messages(run, 3, "left its training loop", **NOT_IN_LOCKSTEP[kind])
    assert ends.count(30) == 3 - rule.startswith("rank")
    assert bool(found) == rule.startswith("rank")
    assert all(message.startswith(rule) and "with >=" in message for message in found)


def test_elastic_members_compare_decisions_although_the_first_has_crashed():
    def run():
        model = scalar_model(device="cpu")
        optimizer = sgd(model)
        with gossamer.join(model, optimizer) as gossip:
            for step in descend(gossip, optimizer, 40):
                if (step, gossip.rank) == (25, 3):
                    break

    faults = {"crashes": [{"peer": 0, "at": "55 ms"}]}
    [message] = messages(run, 4, "left its training loop", faults=faults, **ELASTIC)
    assert message.startswith("rank 3 left its training loop in step 25")


def test_all_reduce_carries_at_most_one_reduction_into_the_next_step():
    model = mlp(device="cpu")
    optimizer = sgd(model)
    with join(model, optimizer, "all-reduce") as gossip:
        for step in range(3):
            loss_of(model, step).backward()
        optimizer.step()
        gossip._comm.step(0.1, 0)
        with raises("needs the gradients"):
            gossip._comm.step(0.1, 0)


@pytest.mark.parametrize("hosts", ["abc", "aabb"])
def test_all_reduce_of_large_tensors_is_exact_and_does_not_gather(hosts):
    def values(rank, dtype):
        numbers = torch.randint(50, (3, 2731), generator=torch.Generator().manual_seed(rank))
        return (numbers + 2**55 * (dtype == torch.int64)).to(dtype).t()

    def run():
        with join(nn.Linear(64, 64)) as gossip:
            for dtype in torch.float32, torch.float64, torch.bfloat16, torch.int64, torch.uint8, torch.bool:
                rows = torch.stack([values(rank, dtype) for rank in range(len(hosts))])
                for op, expected in ("sum", rows.sum(0)), ("min", rows.amin(0)), ("max", rows.amax(0)):
                    actual = gossip.all_reduce(rows[gossip.rank], op)
                    assert actual.dtype == expected.dtype and torch.equal(actual, expected)
            mean = gossip.all_reduce(torch.full((2000,), gossip.rank))
            assert_identical(mean, torch.full((2000,), (len(hosts) - 1) / 2, dtype=torch.float64))
            with raises("[2000] and [2001]"):
                gossip.all_reduce(torch.zeros(2000 + gossip.rank), "sum")
            before = gossip.stats()["bytes_sent"]
            gossip.all_reduce(torch.ones(1 << 16), "sum")
            gossip.barrier()
            return gossip.stats()["bytes_sent"] - before

    ring = 2 * (len(set(hosts)) - 1) * 4 * (1 << 16)
    assert sum(on_hosts(hosts, run)) == pytest.approx(ring, rel=0.1)
