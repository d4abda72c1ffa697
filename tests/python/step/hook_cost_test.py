"""Counts the work of a step outside the gossip engine, and checks the passes that keep it small."""

import collections
import json
import math
import os
import re
import sys
from unittest import mock

import pytest
import torch
from helpers.devices import DEVICE
from helpers.hosts import on_hosts
from helpers.sketches import sketches
from helpers.training import adamw, assert_close, flat, join, loss_of, mlp, raises, rank, sgd
from launching import launch
from torch import nn
from torch.distributed._functional_collectives import AsyncCollectiveTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode

import gossamer
from gossamer._checks import all_checks
from gossamer._comm.measures import are_finite, measure_magnitudes


class OperatorCount(TorchDispatchMode):
    """Counts the calls that launch kernels on a GPU."""

    def __init__(self):
        super().__init__()
        self.calls = collections.Counter()

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        if not operator.is_view and "empty" not in operator.__name__ and operator.namespace == "aten":
            self.calls[operator.__name__] += 1
        return operator(*args, **(kwargs or {}))


def matrices(count):
    model = nn.ParameterList(torch.randn(16, 16) for _ in range(count))
    return model, torch.optim.AdamW(model.parameters(), fused=True)


def noisy_loss(model):
    return (torch.stack(list(model)) * torch.rand(16, 16)).square().sum()


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
def test_operator_calls_do_not_depend_on_the_number_of_tensors(algorithm):
    """The counted steps include those of all checks."""

    def run(tensors):
        (model, optimizer), count = matrices(tensors), OperatorCount()
        settings = {} if algorithm == "auto" else {"preset": "tuned"}
        torch.manual_seed(rank())
        with join(model, optimizer, algorithm, exact_steps=0, **settings) as gossip:
            for step in range(20):
                optimizer.zero_grad()
                noisy_loss(model).backward()
                with count if step > 1 else OperatorCount():
                    gossip.clip_grad_norm_(1e-3)
                    optimizer.step()
        return count.calls

    for few, many in launch(lambda: (run(8), run(48)), 2):
        assert few == many and many.total() <= 18 * 32


def test_single_gradients_do_not_reach_a_gossip_step():
    def calls(tensors):
        (model, optimizer), entered = matrices(tensors), []

        def note(frame, event, _):
            if event == "call" and frame.f_code.co_filename.endswith("_training/step.py"):
                entered.append(frame.f_code.co_name)

        with join(model, optimizer):
            for profile in None, note:
                sys.setprofile(profile)
                noisy_loss(model).backward()
                optimizer.step()
            sys.setprofile(None)
        return entered

    few = calls(2)
    assert "end_backward" in few and few == calls(20)


def test_each_tensor_adds_only_the_call_of_its_hook():
    def calls(tensors):
        (model, optimizer), entered = matrices(tensors), collections.Counter()
        package = os.path.dirname(gossamer.__file__)

        def note(frame, event, _):
            if event == "call" and frame.f_code.co_filename.startswith(package):
                entered[frame.f_code.co_name] += 1

        with gossamer.join(model, optimizer, exact_steps=0, check_overflow=False) as gossip:
            for step in gossip.steps(all_checks.INSPECTED_STEPS + 3):
                optimizer.zero_grad()
                sys.setprofile(note if step == all_checks.INSPECTED_STEPS + 2 else None)
                (noisy_loss(model) * (1 + gossip.rank)).backward()
                gossip.clip_grad_norm_(1e-3)
                optimizer.step()
                sys.setprofile(None)
        return entered

    few, many = (gossamer.simulate(lambda count=count: calls(count), 2).values[0] for count in (4, 44))
    assert {name for name, added in (many - few).items() if added >= 40} == {"_accumulated"}


@pytest.mark.long
@pytest.mark.parametrize("totals", [(30, 31, 34), (34, 31, 34, 30)], ids=str)
def test_messages_that_wait_for_the_next_step_do_not_change_the_result(totals):
    """The peers finish after odd and even steps. On a ring, one can also be several steps ahead."""

    def run():
        model = mlp(device="cpu")
        with gossamer.join(model, optimizer := adamw(model)) as gossip:
            for step in gossip.steps(totals[gossip.rank]):
                optimizer.zero_grad()
                loss_of(model, step, gossip.rank).backward()
                gossip.clip_grad_norm_(0.01)
                optimizer.step()
        return flat(model).tolist()

    settings = {"algorithm": "auto", "topology": "ring", "exact_steps": 2}
    calm, disturbed = (
        gossamer.simulate(run, len(totals), network={"compute": "5 ms", **network}, **settings).values
        for network in ({}, {"control": "40 ms", "stragglers": [{"peer": 1, "factor": 20}]})
    )
    assert calm == disturbed


def test_mistake_that_begins_late_is_found_by_the_next_inspection(monkeypatch):
    monkeypatch.setattr(all_checks, "INSPECTION_PERIOD", 40)

    def run():
        model = mlp(device="cpu")
        with gossamer.join(model, optimizer := sgd(model), exact_steps=0) as gossip:
            for step in gossip.steps(66):
                optimizer.zero_grad()
                loss_of(model, step, gossip.rank).backward()
                if step > 20:
                    model[2].bias.grad /= model[2].bias.grad.norm()
                optimizer.step()

    with pytest.raises(gossamer.Error, match="rescales most gradients"):
        gossamer.simulate(run, 2)


@pytest.mark.parametrize("attached_at", [0, 20])
def test_optimizer_that_begins_to_communicate_late_is_rejected(attached_at):
    class Communicating(torch.optim.Optimizer):
        is_warm = False

        def step(self, closure=None):
            if self.is_warm:
                torch.distributed.all_reduce(torch.zeros(1))

    def run():
        torch.distributed.init_process_group("gloo")
        model = mlp(device="cpu")
        optimizers, late = [sgd(model[0])], Communicating(model[2].parameters(), {})
        with join(model, optimizers, "d-psgd") as gossip:
            for step in gossip.steps(24):
                if step == attached_at:
                    gossip.attach(late)
                    optimizers = [*optimizers, late]
                late.is_warm = step >= 20
                model.zero_grad()
                loss_of(model, step).backward()
                for optimizer in optimizers:
                    optimizer.step()

    with raises("runs torch.distributed collectives"):
        launch(run, 2)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16], ids=str)
def test_sketch_preserves_inner_products(dtype):
    torch.manual_seed(0)
    noise = [torch.randn(shape) for shape in [(3,), (64, 512), (), (37, 29)]]
    column = torch.zeros(64, 512).index_fill_(1, torch.tensor(7), 1)
    rows = noise[3] * (torch.arange(37) % 5 == 0)[:, None]
    gradients = [
        noise,
        [torch.ones_like(part) for part in noise],
        [part + 1 for part in noise],
        [None, column, None, None],
        [None, torch.randn(64, 1) * torch.randn(512), None, None],
        *(
            [None, None, None, form]
            for form in (rows, rows.to_sparse(1), rows.to_sparse(), rows.T.contiguous().T)
        ),
    ]
    whole = [[0 * n if t is None else t.to_dense() for t, n in zip(g, noise, strict=True)] for g in gradients]
    vectors = torch.stack([torch.cat([t.flatten() for t in g]) for g in whole]).to(dtype).double()
    norms = vectors.norm(dim=1, keepdim=True)
    results = launch(sketches, 1, DEVICE, dtype, gradients)[0].double()
    assert_close(results[:, :1] / norms**2, torch.ones_like(norms), 1e-5)
    directions, projected = vectors / norms, results[:, 1:] / norms
    assert_close(projected @ projected.T, directions @ directions.T, 4 * math.sqrt(2 / 512))
    assert_close(projected[-4:], projected[-1].expand(4, -1), 1e-6)


def test_sketch_reads_a_tensor_that_wraps_another():
    gradient = torch.randn(5, 7)
    plain, wrapped = sketches("cpu", torch.float32, [[gradient], [AsyncCollectiveTensor(gradient)]])
    assert torch.equal(plain, wrapped)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64], ids=str)
def test_magnitudes(dtype):
    values = torch.tensor([1, -7, 2, math.nan, -math.inf], dtype=dtype)
    groups = [
        [],
        [values[:0]],
        [values[:3], values[0]],
        [values[:3:2]],
        [values, values[:1]],
        [values[1::2]],
        [values[4]],
    ]
    assert str(measure_magnitudes(groups)()) == "[0.0, 0.0, 7.0, 2.0, nan, nan, inf]"
    gradients = [values[1::2], None, values, values[:3:2], values[:3]]
    assert are_finite(gradients) == [False, True, False, True, True]


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
def test_barriers_of_a_node(algorithm, tmp_path):
    """The counts leave out the steps that share their multipliers or have a metrics record."""

    def barriers(node, wraps, out):
        model, counts = mlp(), []
        model = DistributedDataParallel(model, process_group=node) if wraps else model
        settings = {"out": out, "node_group": node, "report": {"interval_steps": 100}}
        settings |= {"exact_steps": 0} | ({} if algorithm == "auto" else {"preset": "tuned"})
        with join(model, optimizer := adamw(model), algorithm, **settings) as gossip:
            group = gossip._comm.node.group
            group.start_barrier, group.count = (
                mock.Mock(wraps=group.start_barrier),
                mock.Mock(wraps=group.count),
            )
            for step in gossip.steps(8):
                counts.append(group.start_barrier.call_count + group.count.call_count)
                optimizer.zero_grad()
                loss_of(model, step).backward()
                gossip.clip_grad_norm_(0.1)
                optimizer.step()
        return (counts[7] - counts[4]) / 3

    def run():
        node = gossamer.node_group(2)
        return [
            barriers(node, wraps, out) for wraps in (True, False) for out in (None, tmp_path / str(wraps))
        ]

    job_step = algorithm == "ad-psgd"  # which the leader decides
    flags = DEVICE != "cpu"  # which cannot be read from the last bucket
    expected = [count + job_step for count in (1, 2, 3 + flags, 4 + flags)]
    assert launch(run, 4) == [expected] * 4


def test_new_gradients_of_a_node_are_views_and_older_ones_keep_their_memory():
    def run():
        model, reference = mlp(), mlp()
        (sum(loss_of(reference, 0, rank() // 2 * 2 + i) for i in range(2)) / 2).backward()
        expected = [parameter.grad for parameter in reference.parameters()]
        with join(model, optimizer := sgd(model, lr=0)):
            loss_of(model, 0).backward()  # the very first pass reduces only at its end
            optimizer.step()
            optimizer.zero_grad()
            loss_of(model, 0).backward()
            gradients = [parameter.grad for parameter in model.parameters()]
            assert len({gradient.untyped_storage().data_ptr() for gradient in gradients}) == 1
            assert_close(gradients, expected)
            optimizer.zero_grad(set_to_none=False)
            loss_of(model, 0).backward()
            assert all(p.grad is old for p, old in zip(model.parameters(), gradients, strict=True))
            assert_close(gradients, expected)
            for parameter, mean in zip(model.parameters(), expected, strict=True):
                optimizer.zero_grad()
                kept = parameter.grad = torch.zeros_like(parameter)
                loss_of(model, 0).backward()
                assert_close(kept, mean)

    on_hosts("aabb", run)


@pytest.mark.long_except("another batch")
@pytest.mark.parametrize("reaction", ["retry", "skip", "another batch"])
def test_update_may_fail_after_the_last_barrier_of_a_node(reaction):
    def run():
        model = mlp()
        with join(model, optimizer := adamw(model)) as gossip:
            for step in range(4):
                optimizer.zero_grad()
                loss_of(model, step).backward()
                fails = (step, rank()) == (2, 1)
                if fails:
                    failing = mock.patch.object(optimizer, "_init_group", side_effect=MemoryError)
                    with failing, pytest.raises(MemoryError):
                        optimizer.step()
                if fails and reaction == "another batch":
                    loss_of(model, 9).backward()
                gossip.skip_step() if fails and reaction == "skip" else optimizer.step()
            return gossip.step, flat(model).tolist()

    if reaction == "another batch":
        with raises("rank 1 has not completed an optimizer.step()"):
            on_hosts("aabb", run)
    else:
        first, second, *_ = on_hosts("aabb", run)
        assert first == second and first[0] == 4


@pytest.mark.parametrize("sequel", ["backward", "closure", "assigned", "collective"])
def test_plain_loop_must_announce_a_skipped_spike(sequel):
    model = mlp()
    with raises("skip_step()", "steps(N)"), join(model, optimizer := sgd(model)) as gossip:
        for _ in range(2):
            if sequel == "assigned":
                model[0].bias.grad = torch.ones_like(model[0].bias)
            else:
                loss_of(model, 0).backward()
            gossip.clip_grad_norm_(1)
            optimizer.zero_grad()
            if sequel == "closure":
                optimizer.step(lambda: pytest.fail("the closure has run"))
            if sequel == "collective":
                gossip.barrier()
                break


@pytest.mark.long_except("0-auto")
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
@pytest.mark.parametrize("latency_ms", [0, 4])
def test_speedup_estimate_has_the_simulated_times(algorithm, latency_ms, tmp_path):
    def run():
        model = nn.Linear(128, 128)
        with gossamer.join(model, optimizer := adamw(model, lr=1e-3)) as gossip:
            for _ in gossip.steps(64):
                optimizer.zero_grad()
                model(torch.randn(4, 128) + gossip.rank).square().mean().backward()
                optimizer.step()

    settings = {} if algorithm == "auto" else {"algorithm": algorithm, "preset": "tuned"}
    network = {"compute": "20 ms", "latency": f"{latency_ms} ms"}
    gossamer.simulate(run, 2, exact_steps=10, network=network, out=tmp_path, **settings)
    [summary] = tmp_path.rglob("summary.json")
    estimate = json.loads(summary.read_text())["verdict"]
    exact, gossip = map(float, re.findall(r"([\d.]+) ms with", estimate))
    expected = 20 + latency_ms * (algorithm == "choco-sgd")  # which waits for its exchange
    assert exact >= 20 + latency_ms and gossip == pytest.approx(expected, rel=0.05), estimate
    assert ("keep DDP" in estimate) == (latency_ms == 0)
    assert "% less than all-reduce\nthe agreement" in estimate
    page = summary.with_name("report.html").read_text()
    assert "<main><p><b>Result:</b> the run ended after" in page
    assert re.search(f"compared with all-reduce.*<li>{re.escape(estimate.splitlines()[0])}</li>", page)


@pytest.mark.parametrize("algorithm", ["auto", "all-reduce"])
def test_summary_counts_only_the_parameters(algorithm, tmp_path):
    def run():
        model = nn.Sequential(nn.Linear(8, 4), nn.BatchNorm1d(4))
        with gossamer.join(model, optimizer := sgd(model)) as gossip:
            for _ in gossip.steps(3):
                optimizer.zero_grad()
                model(torch.randn(4, 8)).square().mean().backward()
                optimizer.step()

    gossamer.simulate(run, 2, algorithm=algorithm, out=tmp_path)
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert (summary["parameters"], summary["all_reduce_bytes_per_peer"]) == (44, 3 * 4 * 44)


@pytest.mark.long
def test_one_process_logs_the_speedup_estimate_twice(capsys, monkeypatch):
    monkeypatch.setenv("GOSSAMER_LOG", "info")

    def run():
        model = mlp()
        with join(model, optimizer := sgd(model), exact_steps=10) as gossip:
            for step in gossip.steps(41):
                optimizer.zero_grad()
                loss_of(model, step).backward()
                optimizer.step()

    on_hosts("aabb", run)
    assert re.findall(r"step (\d+): .*gossip.*\n.* with all-reduce", capsys.readouterr().out) == ["39", "41"]
