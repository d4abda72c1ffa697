"""Algorithms, model averaging, metrics and common PyTorch features."""

import contextlib
import copy
import json
import math
import random
import warnings

import numpy
import pytest
import safetensors.torch
import torch
import torch.distributed as dist
from helpers.devices import DEVICE
from helpers.training import (
    LAYERWISE,
    adamw,
    assert_close,
    assert_identical,
    batch,
    flat,
    join,
    loss_of,
    mlp,
    raises,
    rank,
    scalar_model,
    sgd,
    train,
)
from launching import launch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gossamer


def train_peer(steps=10, make_optimizer=sgd, **settings):
    """Returns the last local model and the averaged model."""
    model = mlp(seed=rank())
    optimizer = make_optimizer(model)
    with join(model, optimizer, **settings):
        train(model, optimizer, steps)
        local = flat(model)
    return local, flat(model)


@pytest.mark.long_except("all-gather-2")
@pytest.mark.quick
@pytest.mark.parametrize(
    ("algorithm", "peers"),
    [
        ("all-reduce", 3),
        ("all-reduce-halving-doubling", 4),
        ("all-gather", 2),
        ("d-psgd", 4),
        ("choco-sgd", 4),
        ("ad-psgd", 4),
        ("gradient-tracking", 3),
        ("sgp", 4),
        ("relay-sgd", 4),
        ("d2", 4),
        ("qg-dsgdm", 4),
        ("parameter-server", 3),
        ("parameter-server-models", 3),
        ("parameter-server-async", 3),
        ("deep-squeeze", 4),
        ("power-gossip", 4),
        ("clipped-gossip", 4),
    ],
)
@pytest.mark.any_device
def test_algorithm_trains(algorithm, peers):
    def fit(model, optimizer, shard, after_step=lambda: None):
        """Each shard has its own labels, so the models drift apart unless they are mixed."""
        for step in range(30):
            x, y = batch(shard, step)
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), (y + shard) % 3).backward()
            optimizer.step()
            after_step()
        return flat(model)

    def run():
        model = mlp(seed=rank())
        optimizer = sgd(model)
        with join(model, optimizer, algorithm) as gossip:
            local = fit(
                model, optimizer, rank(), gossip.barrier
            )  # keeps asynchronous peers from running ahead
        return local, flat(model)

    def consensus_distance(models):
        return torch.stack(models).var(0, correction=0).sum().sqrt()

    local, results = zip(*launch(run, peers))
    isolated = [fit(model := mlp(seed=0), sgd(model), shard) for shard in range(peers)]
    assert consensus_distance(local) < 0.5 * consensus_distance(isolated)
    assert_identical(results, results[:1] * peers)
    assert 1e-2 < (results[0] - flat(mlp(seed=0))).norm() < math.inf


@pytest.mark.long_except("settings0-sgd")
@pytest.mark.parametrize(
    "make_optimizer", [lambda model: sgd(model, momentum=0.9), adamw], ids=["sgd", "adamw"]
)
@pytest.mark.parametrize(
    "settings", [{"algorithm": "all-reduce"}, LAYERWISE, {**LAYERWISE, "bucket_mib": "auto"}]
)
@pytest.mark.any_device
def test_all_reduce_equals_large_batch(make_optimizer, settings):
    model = mlp(seed=0)
    optimizer = make_optimizer(model)
    for step in range(20):
        optimizer.zero_grad()
        (sum(loss_of(model, step, shard) for shard in range(4)) / 4).backward()
        optimizer.step()
    assert_close(launch(train_peer, 4, 20, make_optimizer, **settings)[0][0], flat(model), 1e-5)


def test_adam_lr_scale():
    """The gradients do not depend on the model. The expected values were computed separately in float64."""

    def run(**settings):
        model = nn.ParameterList([torch.tensor([0.1, 0.2, 0.3])])
        optimizer = adamw(model, betas=(0.9, 0.99), weight_decay=0.1)
        with join(model, optimizer, "d-psgd", "one-peer-hypercube", **settings):
            for step in range(7):
                model[0].grad = torch.tensor([math.sin(1 + rank() + 2 * k + 3 * step) for k in range(3)])
                optimizer.step()
                group = optimizer.param_groups[0]
                assert (group["lr"], group["weight_decay"]) == (0.01, 0.1)
            return flat(model)

    expected = torch.tensor(
        [[0.086732069, 0.213489617, 0.297210517]] * 2 + [[0.088097187, 0.217299292, 0.292631921]] * 2
    )
    assert_close(torch.stack(launch(run, 4, lr_scale=2)), expected)
    assert (torch.stack(launch(run, 4, lr_scale=1)) - expected).abs().max() > 1e-3


@pytest.mark.full
@pytest.mark.parametrize("name", ["AdamWLegacy", "NAdamW", "AdaBelief"])
def test_lr_scale_keeps_third_party_weight_decay(name):
    model = scalar_model(1)
    optimizer = getattr(pytest.importorskip("timm.optim"), name)(model.parameters(), lr=0.1, weight_decay=0.1)
    with join(model, optimizer, "d-psgd", lr_scale=2):
        model.weight.grad = torch.zeros(1, 1)
        optimizer.step()
    assert_close(model.weight.item(), 0.99)


def test_optimizer_without_lr():
    class SignDescent(torch.optim.Optimizer):
        def step(self):
            for parameter in self.param_groups[0]["params"]:
                parameter.data -= parameter.grad.sign() / 100

    results = launch(
        train_peer, 2, 3, lambda model: SignDescent(model.parameters(), {"lr": None}), lr_scale=1
    )
    assert (results[0][1] - flat(mlp(seed=0))).abs().max() == pytest.approx(0.03, abs=1e-5)


@pytest.mark.any_device
def test_outer_optimizer_with_local_steps():
    """The gradients are constant at 1, 2 and 3, so two local steps move the mean by 4."""

    def run():
        model = scalar_model()
        optimizer, weights = sgd(model, lr=1), []
        settings = {"synchronization": {"local_steps": 2}, "outer": {"lr": 0.5, "momentum": 0.5}}
        with join(model, optimizer, "d-psgd", "complete", **settings):
            for _ in range(4):
                model.weight.grad = torch.tensor([[1.0 + rank()]], device=DEVICE)
                optimizer.step()
                weights.append(model.weight.item())
        assert_close(weights, [-1.0 - rank(), -2.0, -3.0 - rank(), -5.0], 1e-5)

    launch(run, 3)


@pytest.mark.parametrize("rates", [(1e-3, 0.1), (0.1, 1e-3)])
def test_per_group_lr_with_qg_dsgdm(rates):
    """Compares with the paper's update rule on a complete graph. The gradients come from a closure."""
    lr, x, momentum = torch.tensor(rates), torch.ones(2), torch.zeros(2)
    for _ in range(20):
        direction = 0.9 * momentum + (x - 0.5)
        x, momentum = x - lr * direction, 0.9 * momentum + 0.1 * direction

    def run():
        model = nn.ParameterList([torch.ones(()), torch.ones(())])
        optimizer = torch.optim.SGD([{"params": p, "lr": rate} for p, rate in zip(model, rates)])
        with join(model, optimizer, "qg-dsgdm", "complete"):
            for _ in range(20):
                optimizer.zero_grad()
                optimizer.step(closure=lambda: sum((p - rank()) ** 2 / 2 for p in model).backward())
        return flat(model)

    assert_close(launch(run, 2), [x, x], 1e-5)


@pytest.mark.quick
@pytest.mark.parametrize("mode", [contextlib.nullcontext, torch.inference_mode])
@pytest.mark.any_device
def test_averaged_model(mode):
    def run():
        model = mlp(norm=True)
        optimizer = sgd(model)
        with join(model, optimizer, "d-psgd", "ring", synchronization={"local_steps": 100}) as gossip:
            train(model, optimizer, 5)
            local = copy.deepcopy(model.state_dict())
            with mode(), gossip.averaged_model() as averaged, gossip.averaged_model():
                assert averaged is model
                assert_identical(gossip.state_dict()["model"], local)
                inside = model.state_dict()  # must stay averaged without being copied
            assert_identical(model.state_dict(), local)
            train(model, optimizer, 1)
        return local, inside

    local, averaged = zip(*launch(run, 3))
    mean = {
        name: (sum(state[name].double().cpu() for state in local) / 3).to(value)
        for name, value in local[0].items()
    }
    assert_close(averaged, [mean] * 3)
    assert not torch.equal(local[0]["1.running_mean"].cpu(), local[1]["1.running_mean"].cpu())


@pytest.mark.quick
def test_buffer_types(tmp_path):
    def run():
        model = mlp(norm=True)
        constants = {
            "rope": torch.polar(torch.ones(3), torch.ones(3)),
            "mask": torch.tensor([-math.inf, torch.finfo().min]),
            "positions": torch.arange(3).expand(2, 3),
            "adjacency": torch.eye(3).to_sparse(),
            "count": torch.tensor(100000020.0, dtype=torch.float64),
            "batches": torch.tensor(500),
            "empty": torch.zeros(0),
        }
        for name, value in constants.items():
            model.register_buffer(name, value * 0 if rank() else value)
        with join(model, None, "d-psgd", out=tmp_path / "out") as gossip:
            assert_identical(dict(model.named_buffers(recurse=False)), constants)
            model.count = model.count + 2 * rank()
            with gossip.averaged_model():
                assert model.count.item() == 100000021
            assert model.count.item() == 100000020 + 2 * rank()
            gossip.save(tmp_path / "checkpoints")
        assert_identical(
            dict(model.named_buffers(recurse=False)), {**constants, "count": constants["count"] + 1}
        )
        with join(model, None, "d-psgd") as gossip:
            gossip.resume(tmp_path / "checkpoints")
            assert model.count.item() == 100000020 + 2 * rank()

    launch(run, 2)
    assert (tmp_path / "out/model.safetensors").exists()


@pytest.mark.long_except("True-d-psgd")
@pytest.mark.parametrize("algorithm", ["all-reduce", "d-psgd"])
@pytest.mark.parametrize("parametrized", [False, True])
def test_spectral_norm_survives_averaging(algorithm, parametrized):
    def run():
        model = mlp(seed=rank())
        (nn.utils.parametrizations if parametrized else nn.utils).spectral_norm(model[0])
        with join(model, None, algorithm):
            for vector in model.buffers():
                vector *= (-1) ** rank()  # equally valid singular vectors
            train(model, sgd(model, lr=0.01), 20)
            before = loss_of(model.eval(), 99).item()
        assert_close(loss_of(model, 99).item(), before, 1e-2)

    launch(run, 2)


@pytest.mark.any_device
def test_master_weights_accumulate_small_corrections():
    """Each correction is below half the bfloat16 spacing, so rounding alone would never reach consensus."""

    def run():
        model = scalar_model(1).bfloat16()
        optimizer = sgd(model)
        with join(model, optimizer, "choco-sgd", {"edges": [[0, 1, 0.02]], "weights": "explicit"}, None):
            model.weight.data += rank() / 8
            for _ in range(100):
                optimizer.step()
            return model.weight.item()

    assert launch(run, 2) == [1.0625, 1.0625]


class Tied(nn.Module):
    def __init__(self, seed=1):
        super().__init__()
        self.net = mlp(seed, norm=True)
        self.first = self.net[0]

    def forward(self, x):
        return self.net(x)


@pytest.mark.quick
def test_output_directory(tmp_path):
    def run():
        model = Tied()
        optimizer = sgd(model)
        x, y = batch(99, 0, 100)

        def evaluate():
            logits = model.eval()(x)
            return nn.functional.cross_entropy(logits, y), (logits.argmax(1) == y).float().mean()

        compression = {"codec": "qsgd", "bits": 4}
        with join(
            model, optimizer, "choco-sgd", "ring", compression, out=tmp_path, evaluate=evaluate
        ) as gossip:
            for step in range(20):
                gossip.log(loss=train(model, optimizer, 1, step)[0])
            optimizer.param_groups[0]["lr"] = 0  # a scheduler's final value must not be recorded
            stats = gossip.stats()
            assert stats["rounds"] == 20 and stats["bytes_sent"] > 0 and len(stats["staleness"]) == 2
            assert (stats["consensus_distance"] is None) == (rank() != 0)
            assert {type(value) for value in gossip.metrics().values()} == {float}
        return model.state_dict(), evaluate()[0].item()

    state, loss = launch(run, 4)[0]
    rows = [json.loads(line) for line in (tmp_path / "peer-3.jsonl").read_text().splitlines()]
    assert {row["learning_rate"] for row in rows} == {0.1}
    assert len(rows) >= 20 and rows[3]["loss"] > 0
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert_close(summary["mean_model"]["loss"], loss)
    assert 0 < summary["mean_model"]["accuracy"] <= 1 and summary["peers"][2]["loss"] > 0
    assert (tmp_path / "report.html").stat().st_size > 10_000
    fresh = Tied(seed=77)
    safetensors.torch.load_model(fresh, tmp_path / "model.safetensors")
    assert_identical(fresh.state_dict(), state)
    with raises("not empty", "force"):
        join(mlp(), out=tmp_path)


@pytest.mark.parametrize("before_step", [True, False])
@pytest.mark.any_device
def test_logged_values_belong_to_their_step(tmp_path, before_step):
    model = mlp()
    optimizer = sgd(model)
    with join(model, optimizer, out=tmp_path) as gossip:
        for step in range(1, 6):
            if before_step:
                gossip.log(loss=step)
            train(model, optimizer, 1)
            if not before_step:
                gossip.log(loss=torch.tensor(float(step)))
            gossip.log(accuracy=step / 10 if step in (2, 5) else None, grad_norm=-step)
    rows = gossamer.results(tmp_path).metrics.fillna({"accuracy": -1})
    assert list(rows.step) == list(rows.loss) == list(-rows.grad_norm) == [1, 2, 3, 4, 5]
    assert list(rows.accuracy) == [-1, 0.2, -1, -1, 0.5]


@pytest.mark.long_except("d-psgd")
@pytest.mark.parametrize("algorithm", ["d-psgd", "ad-psgd"])
def test_values_between_records_keep_their_steps(tmp_path, algorithm):
    def run():
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer, algorithm, out=tmp_path, report={"interval_steps": 40}) as gossip:
            gossip.log(test_loss=9)
            for step in range(1, 86):
                train(model, optimizer, 1)
                gossip.log(loss=step, always=step, often=step if step != 50 else None)
                if step in (3, 4, 40, 75) and rank() == 1:
                    gossip.log(accuracy=step, rare=-step)

    launch(run, 2)
    first, second = (rows.set_index("step") for _, rows in gossamer.results(tmp_path).metrics.groupby("peer"))
    assert list(first.index) == [0, 40, 80, 85] and list(second.index) == [0, 3, 4, 40, 75, 80, 85]
    assert second.test_loss.dropna().to_dict() == {0: 9}
    for column in second.accuracy, -second.rare:
        assert column.dropna().to_dict() == {3: 3, 4: 4, 40: 40, 75: 75}
    for column in second.loss, second.always:
        assert column.dropna().to_dict() == {40: 20.5, 80: 60.5, 85: 83}
    assert second.often[80] == pytest.approx((40 * 60.5 - 50) / 39)
    assert second.seconds.is_monotonic_increasing and second.bytes_sent.is_monotonic_increasing


@pytest.mark.quick
def test_collectives():
    def run():
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer) as gossip:
            while not gossip.all_reduce(rank() == 1 and gossip.step >= 3, "max"):
                train(model, optimizer, 1)
            assert (gossip.step, gossip.local_rank, gossip.local_world_size) == (3, rank(), 3)
            assert gossip.all_reduce(123456788 + rank()) == 123456789
            assert gossip.all_reduce(2**60 + rank(), "sum") == 3 * 2**60 + 3
            assert gossip.all_reduce(torch.tensor([[rank(), 2.0], [3, 4 * rank()]])).tolist() == [
                [1, 2],
                [3, 4],
            ]
            assert_close(gossip.all_reduce(torch.full((50, 50), float(rank()))), torch.ones(50, 50))
            assert gossip.broadcast({"best": (1, "a")} if rank() == 2 else None, src=2) == {"best": (1, "a")}
            assert_identical(gossip.all_gather(torch.arange(rank())), [torch.arange(n) for n in range(3)])
            gossip.barrier()

    launch(run, 3)


def assert_unchanged_by_joining(script, algorithm):
    """With equal batches on all peers, script(join) must give the same model as without Gossamer."""
    expected = script(lambda *_: contextlib.nullcontext())
    actual = launch(script, 2, lambda model, optimizer: join(model, optimizer, algorithm, lr_scale=1))
    assert_close(actual, [expected] * 2)


both_kinds = pytest.mark.parametrize("algorithm", ["d-psgd", "all-reduce"])


@both_kinds
@pytest.mark.any_device
def test_scheduler_accumulation_and_clipping(algorithm):
    def script(maybe_join):
        model = mlp()
        optimizer = adamw(model)
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=6)
        with maybe_join(model, optimizer):
            for step in range(6):
                for shard in range(2):
                    loss_of(model, step, shard).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
        return flat(model)

    assert_unchanged_by_joining(script, algorithm)


@both_kinds
def test_two_optimizers_and_tied_weights(algorithm):
    def script(maybe_join):
        torch.manual_seed(1)
        model = nn.Sequential(nn.Embedding(9, 5), nn.Linear(5, 5), nn.Linear(5, 9, bias=False))
        model[2].weight = model[0].weight
        optimizers = [sgd(model[0]), adamw(model[1])]
        with maybe_join(model, optimizers) as gossip:
            for _ in range(5):
                model.zero_grad()
                nn.functional.cross_entropy(model(torch.arange(9)), torch.arange(9)).backward()
                for optimizer in optimizers:
                    optimizer.step()
            assert gossip is None or gossip.stats()["rounds"] == 5
        assert model[2].weight is model[0].weight
        return flat(model)

    assert_unchanged_by_joining(script, algorithm)


def test_alternating_optimizers():
    def run(algorithm):
        pair = nn.ModuleList([mlp(1), mlp(2)])
        optimizers = [sgd(model) for model in pair]
        with join(pair, optimizers, algorithm):
            for step in range(5):
                for model, optimizer in zip(pair, optimizers):
                    train(model, optimizer, 1, step)
            return flat(pair)

    models = launch(run, 3, "all-reduce")
    assert_identical(models, models[:1] * 3)
    with raises("finish all backward passes before the first optimizer.step()"):
        launch(run, 2, "gradient-tracking")


@both_kinds
def test_idle_optimizer(algorithm):
    def run():
        model = mlp()
        first, second = sgd(model[0]), sgd(model[2])
        with join(model, [first, second], algorithm) as gossip:
            train(model, first, 10)
            assert gossip.step == 10
            for step in range(5):
                train(model, first, 1, step)
                second.step()
            assert gossip.step == 15
            return flat(model)

    assert_close(*launch(run, 2))


def test_wrapped_and_replaced_optimizers():
    class Subclass(torch.optim.SGD):
        def step(self):
            super().step()

    class Wrapper(torch.optim.Optimizer):
        def __init__(self, optimizer):
            self.optimizer, self.step, self.zero_grad = optimizer, optimizer.step, optimizer.zero_grad

    model, unrelated = mlp(), mlp()
    wrapper = Wrapper(sgd(model))
    with join(model, wrapper) as gossip:
        train(model, wrapper, 3)
        train(model, sgd(model), 3)
        train(model, Subclass(model.parameters(), lr=0.1), 3)
        train(unrelated, sgd(unrelated), 3)
        assert gossip.step == 9


@pytest.mark.parametrize("manual_gradients", [False, True])
def test_counts_nested_steps_after_an_exception(manual_gradients):
    class Failing(torch.optim.SGD):
        failures = 1

        def step(self):
            for _ in range(2):
                super().step()
            if self.failures:
                self.failures -= 1
                raise MemoryError

    model = mlp()
    sgd(model)  # makes PyTorch run the hooks in the base class, too
    optimizer = Failing(model.parameters(), lr=0.1)
    with join(model, optimizer) as gossip:
        kept = []
        try:
            train(model, optimizer, 1)
        except MemoryError as error:
            if not manual_gradients:
                kept.append(error)
        for _ in range(3):
            optimizer.step() if manual_gradients else train(model, optimizer, 1)
        assert gossip.step == 3


def test_views_from_inside_averaged_model():
    def run():
        model = Tied()
        with join(model, None, "d-psgd") as gossip:
            nn.init.constant_(model.first.weight, rank())
            with warnings.catch_warnings():
                warnings.simplefilter("error")
                with gossip.averaged_model():
                    tied, part = model.state_dict(), model.first.state_dict()
                    copy.deepcopy(model).state_dict()
            assert tied["first.weight"].data_ptr() == tied["net.0.weight"].data_ptr()
            assert tied["first.weight"].mean() == part["weight"].mean() == 0.5
            with pytest.warns(UserWarning, match="clone it"), gossip.averaged_model():
                view = model.first.weight.detach()
            assert view.mean() == rank()

    launch(run, 2)


def test_frozen_parameters_are_not_exchanged():
    def run():
        model = mlp(seed=rank())
        model[0].requires_grad_(False)
        optimizer = sgd(model[2])
        with join(model, optimizer, "d-psgd") as gossip:
            assert_identical(flat(model), flat(mlp(seed=0)))
            before = gossip.stats()["bytes_sent"]
            train(model, optimizer, 3)
            payload = 3 * 4 * (8 * 3 + 3)
            assert payload <= gossip.stats()["bytes_sent"] - before < payload + 3000
            model[0].requires_grad_(True)
            with raises("frozen", "join again"):
                train(model, optimizer, 1)
            model[0].requires_grad_(False)

    launch(run, 2)


def test_freezing_after_join():
    def run():
        model = mlp()
        optimizer = adamw(model)
        with join(model, optimizer, "all-reduce"):
            train(model, optimizer, 3)
            before = flat(model[0].requires_grad_(False))
            train(model, optimizer, 3)
            assert_identical(flat(model[0]), before)

    launch(run, 2)


def test_reassigned_data_is_exchanged():
    def run():
        model = mlp()
        with join(model, None, "d-psgd"):
            for parameter in model.parameters():
                parameter.data = parameter.data.clone()
            train(model, sgd(model), 2)
            return flat(model)

    assert_close(*launch(run, 2))


@pytest.mark.long_except("False-gradient-tracking")
@pytest.mark.parametrize("algorithm", ["d-psgd", "all-reduce", "gradient-tracking"])
@pytest.mark.parametrize("attach", [True, False])
@pytest.mark.any_device
def test_overflow_on_one_peer(algorithm, attach):
    """The barrier would deadlock if the peer that skips a step fell behind by a round."""

    def run():
        dist.init_process_group("gloo")
        model = mlp()
        optimizer, scaler = sgd(model), torch.amp.GradScaler(DEVICE, 1024)
        with join(model, optimizer if attach else None, algorithm) as gossip:
            for step in range(6):
                optimizer.zero_grad()
                for part in range(2):
                    overflow = rank() == 1 and (step, part) in [(0, 0), (1, 1), (3, 0), (4, 0)]
                    scaler.scale(loss_of(model, step) * (math.inf if overflow else 1)).backward()
                scaler.step(optimizer)
                scaler.update()
                dist.barrier()
                with gossip.averaged_model():
                    assert flat(model).isfinite().all()
            return gossip.step, scaler.get_scale()

    assert launch(run, 2) == ([(2, 64), (2, 64)] if algorithm == "all-reduce" else [(6, 1024), (6, 64)])


@pytest.mark.long_except("d-psgd")
@both_kinds
def test_autocast_workers_and_channels_last(algorithm):
    def run():
        model = nn.Sequential(nn.Conv2d(3, 4, 3), nn.ReLU(), nn.Flatten(), nn.Linear(4 * 36, 3))
        optimizer = adamw(model.to(memory_format=torch.channels_last), fused=True)
        data = TensorDataset(torch.randn(24, 3, 8, 8), torch.randint(3, (24,)))
        with join(model, optimizer, algorithm) as gossip:
            for x, y in DataLoader(data, 8, num_workers=2):
                with torch.autocast("cpu", torch.bfloat16):
                    loss = nn.functional.cross_entropy(model(x.to(memory_format=torch.channels_last)), y)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
            assert model[0].weight.is_contiguous(memory_format=torch.channels_last)
            assert gossip.stats()["rounds"] == 3
        return flat(model)

    assert_identical(*launch(run, 2))


@pytest.mark.long_except("d-psgd")
@pytest.mark.full
@both_kinds
@pytest.mark.without_probes
def test_torch_compile(algorithm):
    def run():
        model = torch.compile(mlp(seed=rank()), backend="aot_eager")
        with join(model, None, algorithm):
            train(model, sgd(model), 10)
        return flat(model)

    assert_close(launch(run, 2)[0], launch(train_peer, 2, algorithm=algorithm)[0][1])


@pytest.mark.long_except("ad-psgd")
@pytest.mark.parametrize("algorithm", ["d-psgd", "choco-sgd", "all-reduce", "ad-psgd"])
@pytest.mark.any_device
def test_uneven_steps(algorithm):
    models = launch(lambda: train_peer(5 + 3 * rank(), algorithm=algorithm)[1], 3)
    assert_identical(models, models[:1] * 3)


def draw():
    return torch.rand(1).item(), numpy.random.rand(), random.random()


def test_join_leaves_generators_alone():
    def run(context):
        model = mlp(seed=1)
        numpy.random.seed(1)
        random.seed(1)
        with context(model):
            return draw()

    assert launch(run, 3, join) == [run(contextlib.nullcontext)] * 3


def test_launch_gives_peers_different_random_numbers():
    assert [len(set(values)) for values in zip(*launch(draw, 3))] == [3, 3, 3]


@both_kinds
@pytest.mark.parametrize("identical", [True, False])
def test_warns_about_identical_batches(algorithm, identical):
    def run():
        model = mlp()
        with warnings.catch_warnings(record=True) as caught, join(model, None, algorithm):
            warnings.simplefilter("always")
            loss_of(model, 0, shard=0 if identical else rank()).backward()
            sgd(model).step()
        return sum("identical batches" in str(warning.message) for warning in caught)

    assert launch(run, 2) == [identical, 0]


def test_lr_scale_preserves_group_state():
    class CountingOptimizer(torch.optim.Optimizer):
        def __init__(self, params, lr):
            super().__init__(params, {"lr": lr, "betas": (0.9, 0.99), "eps": 1e-8, "weight_decay": 0.1})

        def step(self):
            self.param_groups[0]["step"].add_(1)

    gossamer.register_optimizer(CountingOptimizer, adaptive=True, weight_decay="decoupled")

    def run():
        model, steps = mlp(), torch.tensor(7)
        optimizer = CountingOptimizer([{"params": model.parameters(), "step": steps}], lr=0.1)
        with join(model, optimizer, "d-psgd"):
            train(model, optimizer, 1)
        return steps.item()

    assert launch(run, 2) == [8, 8]


def test_average_module_matches_average_of_averaged_models():
    def run():
        model = mlp(norm=True)
        optimizer = sgd(model)
        actual, expected = (torch.optim.swa_utils.AveragedModel(model) for _ in range(2))
        with join(model, optimizer, "d-psgd", synchronization={"local_steps": 100}) as gossip:
            for step in range(4):
                train(model, optimizer, 1, step)
                actual.update_parameters(model)
                with gossip.averaged_model():
                    expected.update_parameters(model)
                if step % 2:
                    gossip.average_module(actual)
            with raises("use averaged_model()"):
                gossip.average_module(model)
        assert_close(actual.state_dict(), expected.state_dict())

    launch(run, 3)


@pytest.mark.long_except("d-psgd")
@pytest.mark.parametrize("algorithm", ["d-psgd", "all-reduce"])
def test_finish_averages_the_registered_averages_of_the_job(algorithm):
    def run():
        model = mlp(norm=True)
        optimizer = sgd(model)
        names = "job", "listed", "rank", "unregistered", "only on rank 0", "updated on rank 0"
        averages = {name: torch.optim.swa_utils.AveragedModel(model, use_buffers=True) for name in names}
        teacher = copy.deepcopy(model)
        with join(model, optimizer, algorithm) as gossip:
            gossip.register_state(ema=averages["job"], others=[averages["listed"], teacher])
            gossip.register_state(own=averages["rank"], owner="rank")
            gossip.register_state(exported=averages["updated on rank 0"])
            if gossip.rank == 0:
                gossip.register_state(lone=averages["only on rank 0"])
            for step in range(3):
                train(model, optimizer, 1, step)
                for name, average in averages.items():
                    if name != "updated on rank 0" or gossip.rank == 0:
                        average.update_parameters(model)
            if gossip.rank != 0:
                del averages["updated on rank 0"]
            nn.init.constant_(next(teacher.parameters()), gossip.rank)
            local = copy.deepcopy(averages["job"].state_dict())
        assert (next(teacher.parameters()) == gossip.rank).all()
        return local, {name: average.state_dict() for name, average in averages.items()}

    results = launch(run, 3)
    mean = {}
    for key, value in results[0][0].items():
        mean[key] = (sum(local[key].double() for local, _ in results) / 3).to(value.dtype)
    for local, final in results:
        for name, state in final.items():
            assert_close(dict(state), mean if name in ("job", "listed") else dict(local))


def test_shared_memory_is_exchanged():
    """Sending a state dict to another process also moves the parameters to shared memory."""

    def run():
        model = mlp(seed=rank())
        with join(model, None, "d-psgd"):
            train(model.share_memory(), sgd(model), 10)
        return flat(model)

    assert_identical(launch(run, 2)[0], launch(train_peer, 2, algorithm="d-psgd")[0][1])


def test_rejects_updates_without_optimizer():
    model = mlp()
    with raises("without optimizer.step()"), join(model, None, "d-psgd"):
        for step in range(10):
            loss_of(model, step).backward()
            for parameter in model.parameters():
                parameter.data -= 0.1 * parameter.grad


@pytest.mark.filterwarnings("error")
def test_accepts_broadcast_buffers_silently():
    """timm passes it."""

    def run():
        model = mlp(norm=True)
        join(model, sgd(model), broadcast_buffers=True).finish()

    launch(run, 2)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("every", [1, 3])
def test_custom_rule_may_read_and_copy_the_local_model(every):
    def run():
        model = mlp(device="cpu")
        optimizer = sgd(model)
        with join(model, optimizer, "custom") as gossip:
            for step in gossip.steps(8):
                loss_of(model, step, gossip.rank).backward()
                optimizer.step()
                if step % every == 0:
                    gossip.exchange([model.state_dict(), flat(copy.deepcopy(model))], [1 - gossip.rank])

    gossamer.simulate(run, 2)


def test_optimizers_inside_backward():
    def fit(in_backward, algorithm, **settings):
        model = mlp()
        optimizers = {parameter: torch.optim.SGD([parameter], 0.1) for parameter in model.parameters()}

        def update(parameter):
            optimizers[parameter].step()
            parameter.grad = None

        for parameter in optimizers if in_backward else ():
            parameter.register_post_accumulate_grad_hook(update)
        with join(model, list(optimizers.values()), algorithm, **settings):
            for step in range(5):
                loss_of(model, step).backward()
                for parameter in () if in_backward else optimizers:
                    update(parameter)
        return flat(model)

    def run():
        # Such updates cannot be damped, so the default only mixes.
        for overlap in "none", "delayed":
            mixed = fit(False, "one-bit-gossip", overlap=overlap)
            assert_identical(fit(True, "auto", exact_steps=0, overlap=overlap), mixed)
        fit(True, "auto")

    with raises("optimizer.step() runs during backward()", "exact_steps=0"):
        launch(run, 2)
