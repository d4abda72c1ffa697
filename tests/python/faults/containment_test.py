"""A peer's bad weights, buffers or optimizer state must not reach others, checkpoints or the final model."""

import contextlib
import math
import multiprocessing
import sys

import numpy
import pytest
import safetensors.torch
import torch
from helpers.training import (
    adamw,
    assert_identical,
    batch,
    flat,
    join,
    loss_of,
    mlp,
    next_steps,
    raises,
    rank,
    scalar_model,
    sgd,
    train,
    train_in_loop,
)
from launching import launch
from torch import nn

from gossamer import Session, node_group, simulate

ELASTIC = {"mode": "elastic"}
both_kinds = pytest.mark.parametrize("algorithm", ["d-psgd", "all-reduce"])


def faulty_step(model, optimizer, fault):
    """Takes one step, during which rank 2 has the given fault."""
    fault, weight = fault if rank() == 2 else None, model[0].weight
    if fault == "weight":
        weight.data[0, 0] = math.nan
    optimizer.zero_grad()
    (loss_of(model, 0) * (math.nan if fault == "batch" else 1)).backward()
    if fault == "gradient":
        weight.grad[0, 0] = math.nan
    elif fault == "huge":
        weight.data[0, 0] = 1e6
    elif fault == "bit":
        weight.data.view(torch.int32)[0, 0] ^= 1 << 30
    optimizer.step()


def faulty_iteration(gossip, optimizer, fault):
    for _ in gossip.steps(gossip.step + 1):
        faulty_step(gossip.model, optimizer, fault)
        break  # rejoining may lower the step count
    list(gossip.steps(0))


@pytest.mark.long_except("batch-ad-psgd-torch.float32")
@pytest.mark.full
@pytest.mark.parametrize(
    ("fault", "algorithm", "dtype"),
    [
        ("gradient", "d-psgd", torch.float32),
        ("batch", "ad-psgd", torch.float32),
        ("weight", "d-psgd", torch.float32),
        ("bit", "choco-sgd", torch.float32),
        ("gradient", "choco-sgd", torch.bfloat16),
        ("huge", "clipped-gossip", torch.float32),
        ("huge", "diloco", torch.float32),
        ("huge", None, torch.bfloat16),
    ],
    ids=str,
)
def test_elastic_peer_recovers(tmp_path, fault, algorithm, dtype):
    recovered = multiprocessing.Event()

    def run():
        model = mlp().to(dtype)
        optimizer = adamw(model)
        with join(model, optimizer, algorithm, membership=ELASTIC, out=tmp_path) as gossip:
            train_in_loop(gossip, optimizer, 60)
            faulty_iteration(gossip, optimizer, fault)
            if rank() == 2:
                assert max(train_in_loop(gossip, optimizer, 5)) < 1  # an untrained model has log(3)
                recovered.set()
            while not recovered.wait(0.01):
                train_in_loop(gossip, optimizer, 1)
                assert flat(model).abs().max() < 20
        assert all(value.isfinite().all() for state in optimizer.state.values() for value in state.values())
        return flat(model)

    models = launch(run, 3)
    assert_identical(models, models[:1] * 3)
    assert models[0].abs().max() < 20
    assert (tmp_path / "incidents.jsonl").read_text().count("bad_update") == 1


@pytest.mark.full
@pytest.mark.parametrize("call", ["save", "averaged_model"])
def test_recovers_between_steps(tmp_path, call):
    """The bad peer is rank 0, and its only neighbour has no majority by itself."""
    recovered = multiprocessing.Event()

    def run():
        model = mlp()
        optimizer = adamw(model)
        with join(model, optimizer, "d-psgd", membership=ELASTIC) as gossip:
            train_in_loop(gossip, optimizer, 5)
            model[0].weight.data[0, 0] += 1e6 * (rank() == 0)
            with gossip.averaged_model() if call == "averaged_model" else contextlib.nullcontext():
                gossip.save(tmp_path)
                assert flat(model).abs().max() < 20
            if rank() == 0:
                train_in_loop(gossip, optimizer, 2)  # a joining peer may not finish while the others train
                recovered.set()
            while not recovered.wait(0.01):
                train_in_loop(gossip, optimizer, 1)

    launch(run, 2)
    saved = [safetensors.torch.load_file(path)["0.weight"] for path in tmp_path.glob("*/*.safetensors")]
    assert torch.stack(saved).abs().max() < 20


@pytest.mark.full
def test_exit_during_recovery():
    exited = multiprocessing.Event()

    def run():
        model = mlp()
        optimizer = adamw(model)
        optimizer.register_load_state_dict_pre_hook(lambda *_: sys.exit(7))  # as a signal handler might
        with join(model, optimizer, "d-psgd", membership=ELASTIC) as gossip:
            if rank() == 2:
                with pytest.raises(SystemExit, match="7"):
                    faulty_iteration(gossip, optimizer, "gradient")
                exited.set()
            while not exited.wait(0.01):
                train_in_loop(gossip, optimizer, 1)
            return gossip.active

    assert launch(run, 3) == [True, True, False]


@pytest.mark.full
def test_elastic_job_ends_if_all_peers_diverge():
    in_step = multiprocessing.Barrier(3)

    def run():
        model = mlp()
        gossip = join(model, None, "d-psgd", membership=ELASTIC)
        train_in_loop(gossip, sgd(model), 5)
        with raises("training diverged", "jumped"):
            for step in next_steps(gossip, 1):
                in_step.wait()  # until then, a slower peer can send its healthy model
                train(model, sgd(model, 1e9), 1, step)

    launch(run, 3)


@pytest.mark.full
def test_persistent_fault_ends_peer():
    failed = multiprocessing.Event()

    def run():
        model = mlp()
        optimizer = adamw(model)
        with join(model, optimizer, "d-psgd", membership=ELASTIC) as gossip:
            if rank() == 2:
                with raises("diverged", "3 recoveries"):
                    for _ in range(4):
                        faulty_iteration(gossip, optimizer, "gradient")
                failed.set()
            while not failed.wait(0.01):
                train_in_loop(gossip, optimizer, 1)
        return flat(model).isfinite().all().item()

    assert launch(run, 3) == [True, True, False]


@pytest.mark.full
def test_final_average_excludes_bad_peer():
    def run():
        model = mlp()
        gossip = join(model, None, "d-psgd", membership=ELASTIC)
        train_in_loop(gossip, sgd(model), 5)
        if rank() == 2:
            model[0].weight.data[0, 0] = 1e6
            with raises("diverged"):
                gossip.finish()
        gossip.finish()
        return flat(model).abs().max().item() < 2

    assert launch(run, 3) == [True, True, False]


@pytest.mark.long_except("batch-all-reduce")
@pytest.mark.full
@both_kinds
@pytest.mark.parametrize("fault", ["huge", "batch", "before save"])
def test_fixed_job_keeps_good_checkpoint(tmp_path, algorithm, fault):
    saved = multiprocessing.Barrier(3)

    def fail():
        model = mlp()
        optimizer = adamw(model)
        gossip = join(model, optimizer, algorithm)
        train(model, optimizer, 5)
        gossip.save(tmp_path, keep=1)
        gossip.wait_for_checkpoint()
        good = flat(model)
        saved.wait()  # the fault would also end the wait of a slower peer
        with raises("'0.weight'", "learning rate"):
            faulty_step(model, optimizer, fault)
            if fault == "before save" and rank() == 2:
                model[0].weight.data[0, 0] = 1e6
            gossip.save(tmp_path, keep=1)
            gossip.finish()
        return good

    def resume():
        model = mlp()
        with join(model, adamw(model), algorithm) as gossip:
            gossip.resume(tmp_path)
            return flat(model)

    assert_identical(launch(fail, 3), launch(resume, 3))


@both_kinds
def test_accepts_loaded_weights(tmp_path, algorithm):
    def run():
        for resuming in False, True:
            model = mlp()
            optimizer = adamw(model)
            with join(model, optimizer, algorithm) as gossip:
                gossip.resume(tmp_path)
                train(model, optimizer, 5)
                if not resuming:
                    model.load_state_dict({name: 1e14 * value for name, value in model.state_dict().items()})
                    gossip.save(tmp_path)
                train(model, optimizer, 1)
        return gossip.step

    assert launch(run, 2) == [11, 11]


@pytest.mark.long_except("rejoin-choco-sgd")
@pytest.mark.parametrize("algorithm", ["auto", "d-psgd", "ad-psgd", "choco-sgd"])
@pytest.mark.parametrize("event", ["resume", "resume elastic", "resume with fewer peers", "rejoin"])
def test_scales_outlast_a_restart(tmp_path, algorithm, event):
    """The weight is near zero at the restart, and then returns to its former size."""

    def run():
        with Session(model := numpy.full(1, 0.01, numpy.float32)) as session:
            session.resume(tmp_path / "checkpoints")
            for step in session.steps(total):
                model[0] = 1e-4 if 5 <= step < 90 else 5
                session.exchange(model, 0.1)
            session.finish(model)
        return model[0]

    settings = {"algorithm": algorithm, "exact_steps": 2, "network": {"compute": "100 ms"}}
    if event in ("resume elastic", "rejoin"):
        settings["membership"] = ELASTIC
    if event == "rejoin":
        settings["faults"] = {"crashes": [{"peer": 1, "at": "5 s", "restart_after": "1 s"}]}
    else:
        total = 80
        simulate(run, 4, checkpoint={"every": "40 steps"}, **settings)
    total, peers = 120, 3 if event == "resume with fewer peers" else 4
    results = simulate(run, peers, out=tmp_path / "out", **settings)
    assert results.values == pytest.approx([5] * peers, rel=0.5)
    assert all("bad_update" not in path.read_text() for path in tmp_path.rglob("incidents.jsonl"))


def test_accepts_large_solution_with_warmup():
    """Only rank 0 has data, so the others' weights grow through mixing."""

    def run():
        model = scalar_model()
        optimizer = sgd(model, 0.5)
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1e-9)
        with join(model, optimizer, "d-psgd", "path"):
            for _ in range(100):
                optimizer.zero_grad()
                ((model.weight - 1e8).square() if rank() == 0 else model.weight).sum().backward()
                optimizer.step()
                scheduler.step()
        return model.weight.item()

    assert launch(run, 4)[0] == pytest.approx(1e8, rel=0.01)


def test_accepts_trainable_mask():
    def run():
        model = nn.Sequential(mlp(), nn.Softmax(1))
        model[0][2].bias.data[0] = -math.inf
        with join(model, None, "all-reduce"):
            train(model, sgd(model), 30)
        return model[0][2].bias.isfinite().tolist()

    assert launch(run, 2) == [[False, True, True]] * 2


def test_size_limit_can_be_disabled():
    def run():
        model = mlp()
        optimizer = adamw(model)
        join(model, optimizer, "d-psgd", max_weight_growth=0)
        train(model, optimizer, 5)
        model[0].bias.data[0] = -1e30
        optimizer.step()
        model[0].bias.data[0] = -math.inf
        with raises("'0.bias' became NaN or infinite"):
            optimizer.step()

    launch(run, 1)


@pytest.mark.parametrize("factor", [1e30, 1e10])
def test_bad_moment_is_not_averaged(factor):
    def run():
        model = scalar_model()
        optimizer = adamw(model)
        with raises("'exp_avg"), join(model, optimizer, "d-psgd", mixing={"optimizer_state_every": 1}):
            for step in range(25):
                model.weight.grad = torch.full((1, 1), factor if (rank(), step) == (1, 20) else 1.0)
                optimizer.step()
        return optimizer.state[model.weight]["exp_avg_sq"].item() < 1

    assert launch(run, 2) == [True, False]


def corrupt_state(model, optimizer, fault):
    """Takes a step with a fault that leaves all weights below 100."""
    x, y = batch(rank(), 0)
    if fault == "jump":
        model[0].weight.data += 50 * torch.randn(8, 6).clamp(-1, 1)
    optimizer.zero_grad()
    loss = nn.functional.cross_entropy(model(x * 1e6 if fault == "statistics" else x), y)
    (loss * {"moments": 1e25, "nan": math.nan}.get(fault, 1)).backward()
    optimizer.step()


def recover_from(fault, out, **settings):
    """Trains an elastic run in which rank 0 has one fault, and checks the state of all peers."""
    recovered = multiprocessing.Event()

    def run():
        model = mlp(norm=True)
        optimizer = adamw(model)
        with join(model, optimizer, membership=ELASTIC, out=out, **settings) as gossip:
            for step in gossip.steps(41):
                if (rank(), step) == (0, 40):
                    corrupt_state(model, optimizer, fault)
                    break  # rejoining may lower the step count
                train(model, optimizer, 1, step)
            if rank() == 0:
                train_in_loop(gossip, optimizer, 20)
                recovered.set()
            while not recovered.wait(0.01):
                train_in_loop(gossip, optimizer, 1)
        assert all(state["exp_avg_sq"].max() < 1 for state in optimizer.state.values())
        assert flat(model).abs().max() < 10 and model[1].running_var.max() < 10
        assert loss_of(model.eval(), 0, shard=9) < 1  # an untrained model has log(3)
        return gossip.step

    assert min(launch(run, 3)) > 41
    return (out / "incidents.jsonl").read_text().count("bad_update")


@pytest.mark.long_except("statistics")
@pytest.mark.parametrize("fault", ["statistics", "moments", "jump"])
def test_elastic_peer_recovers_all_state(tmp_path, fault):
    assert recover_from(fault, tmp_path) == 1


@pytest.mark.long_except("nan")
@pytest.mark.parametrize("fault", ["nan", "moments", "statistics"])
def test_elastic_job_survives_bad_batch_in_exact_start(tmp_path, fault):
    assert recover_from(fault, tmp_path, exact_steps=1000) == 1


@pytest.mark.parametrize(("overflows", "weight", "scale"), [(1, -2 / 3, 4), (2, 0, 2)])
def test_scalers_stay_equal_in_elastic_exact_start(overflows, weight, scale):
    def run():
        model = scalar_model()
        optimizer, scaler = sgd(model, 1), torch.amp.GradScaler("cpu", 4)
        with join(model, optimizer, membership=ELASTIC, exact_steps=10) as gossip:
            for _ in gossip.steps(1):
                scaler.scale(model.weight.sum() * (math.inf if rank() < overflows else 1)).backward()
                scaler.step(optimizer)
                scaler.update()
            return model.weight.item(), scaler.get_scale()

    assert launch(run, 3) == [pytest.approx((weight, scale))] * 3


@pytest.mark.long_except("finish")
@pytest.mark.parametrize("call", ["save", "state_dict", "averaged_model", "finish"])
def test_bad_statistics_do_not_leave_fixed_peer(tmp_path, call):
    def run():
        model = mlp(norm=True)
        optimizer = adamw(model)
        with raises("buffer '1.running_", "jumped"), join(model, optimizer) as gossip:
            train(model, optimizer, 20)
            corrupt_state(model, optimizer, "statistics" if rank() else None)
            if call == "save":
                gossip.save(tmp_path)
            elif call == "state_dict":
                gossip.state_dict()
                assert rank() == 0
            with gossip.averaged_model() if call == "averaged_model" else contextlib.nullcontext():
                pass
        return model[1].running_var.max().item() < 10

    assert launch(run, 2) == [True, False]
    assert all(
        safetensors.torch.load_file(p)["1.running_var"].max() < 10 for p in tmp_path.glob("*/*.safetensors")
    )


def test_accepts_adapters_with_warmup_and_unnormalized_data():
    """The adapter's second factor starts at zero, so the first has no gradient, and the head starts late."""

    def run():
        torch.manual_seed(0)
        model = nn.Sequential(
            nn.BatchNorm1d(6), nn.Linear(6, 2, False), nn.Linear(2, 8, False), nn.Linear(8, 3)
        )
        for tensor in model[2].weight, model[3].bias:
            nn.init.zeros_(tensor)
        optimizer = adamw(model)
        with join(model, optimizer) as gossip:
            for step in range(80):
                optimizer.param_groups[0]["lr"] = 0 if step < 20 else 1e-8 if step < 40 else 0.1
                model[3].requires_grad_(step > 50)
                x, y = batch(rank(), step)
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(1e4 * x), y).backward()
                optimizer.step()
        return gossip.step

    assert launch(run, 2) == [80, 80]


def test_average_ignores_non_finite_buffers():
    def run():
        model = mlp()
        model.register_buffer("level", torch.zeros(3), persistent=False)  # so it is not checked
        with join(model, None, "d-psgd"):
            model.level.copy_(torch.tensor([rank() or math.nan, rank(), -math.inf]))
        return model.level.tolist()

    assert launch(run, 3) == [pytest.approx([1.5, 1, -math.inf])] * 3


def test_accepts_buffers_that_grow_after_joining():
    """Quantization observers resize their buffers in place, and attention masks are often built lazily."""

    def run():
        model = mlp()
        model.register_buffer("mask", None)
        model.register_buffer("levels", torch.ones(1))
        with join(model, None) as gossip:
            model.mask = nn.Transformer.generate_square_subsequent_mask(2)
            model.levels.resize_(100).fill_(1)
            train(model, sgd(model), 16)
            with gossip.averaged_model():
                pass
            model.levels.resize_(200).fill_(1)
        return model.mask.tolist()

    assert launch(run, 2) == [[[0, -math.inf], [0, 0]]] * 2


@both_kinds
def test_failed_evaluation_keeps_the_model(tmp_path, algorithm):
    def run():
        model, divisors = scalar_model(), iter([1])  # the trial call succeeds
        with join(model, None, algorithm, out=tmp_path, evaluate=lambda: 1 / next(divisors, rank())):
            model.weight.grad = torch.full((1, 1), -2.0 * rank())
            sgd(model, 1).step()

    with raises("ZeroDivisionError"):
        launch(run, 2)
    assert safetensors.torch.load_file(tmp_path / "model.safetensors")["weight"].item() == 1


@pytest.mark.long_except("auto-nan-1", "all-reduce-1e+30-1")
@pytest.mark.parametrize("node_size", [1, 2])
@pytest.mark.parametrize("factor", [math.nan, 1e30])
@pytest.mark.parametrize("algorithm", ["auto", "all-reduce", "ad-psgd", "choco-sgd"])
def test_averaged_bad_gradient_is_blamed_on_its_source(algorithm, factor, node_size):
    def run():
        optimizer = adamw(model := mlp())
        settings = {} if algorithm == "all-reduce" else {"exact_steps": 40}
        if node_size > 1:
            settings["node_group"] = node_group(node_size)
        with raises("the gradient of peer 1 (", "in step 6 "), join(model, optimizer, algorithm, **settings):
            for step in range(40):
                optimizer.zero_grad()
                is_faulty = (rank(), step) == (2 * node_size - 1, 5)
                (loss_of(model, step) * (factor if is_faulty else 1)).backward()
                optimizer.step()

    launch(run, 2 * node_size)
