"""The default algorithm, the learning-rate multiplier and the averaging of optimizer state."""

import functools
import json
import warnings

import numpy
import pytest
import torch
from helpers.training import (
    adamw,
    assert_close,
    assert_identical,
    flat,
    join,
    long,
    mlp,
    raises,
    rank,
    scalar_model,
    sgd,
    train,
)
from launching import launch
from torch import nn

import gossamer
from gossamer import register_optimizer
from gossamer._optim.optimizers import _BUILT_IN, has_no_known_correction, traits_of


class Lion(torch.optim.Optimizer):
    """Stands in for the third-party implementations."""

    def __init__(self, params, lr, weight_decay=0):
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                momentum = self.state[parameter].setdefault("exp_avg", torch.zeros_like(parameter))
                update = momentum.lerp(parameter.grad, 0.1).sign() + group["weight_decay"] * parameter
                parameter -= group["lr"] * update
                momentum.lerp_(parameter.grad, 0.01)


register_optimizer(Lion, adaptive=True, weight_decay="decoupled", momentum=0.97)


def optimizer_class(name):
    if name != "Lion" and not hasattr(torch.optim, name):
        pytest.skip(f"this PyTorch version has no {name}")
    return Lion if name == "Lion" else getattr(torch.optim, name)


def distance_moved(kind, signal, noise, lr, distributed):
    """Returns how far the averaged model moves in the last 50 of 400 steps."""
    torch.manual_seed(0)
    model = nn.Linear(32, 32, bias=False)
    optimizer = kind(model.parameters(), lr=lr, weight_decay=0)
    gossip = join(model, optimizer) if distributed else None
    direction = torch.randn(32, 32)
    for step in range(400):
        if step == 350:
            start = flat(model)
        gradients = signal * direction + noise * torch.randn(4, 32, 32)
        model.weight.grad = gradients[rank()] if gossip else gradients.mean(0)
        optimizer.step()
    moved = flat(model) - start
    if gossip:
        moved = torch.stack(gossip.all_gather(moved)).mean(0)
        gossip.finish()
    return moved.norm().item()


@pytest.mark.long
@pytest.mark.parametrize("name", ["AdamW", "Muon", *long("Adafactor", "Adagrad", "RMSprop", "Lion")])
@pytest.mark.parametrize("signal, noise, lr", [(0, 1, 3e-3), (1, 0.01, 2e-5)], ids=["noisy", "fine-tuning"])
def test_moves_as_far_as_ddp(name, signal, noise, lr):
    """A fixed multiplier is off by a factor of 2 in one of the two cases."""
    args = optimizer_class(name), signal, noise, lr
    ratio = launch(distance_moved, 4, *args, True)[0] / distance_moved(*args, False)
    print(f"{name}, noise {noise}: {ratio:.2f} times DDP's distance")
    assert 0.85 < ratio < 1.1


@pytest.mark.long
@pytest.mark.parametrize("name", ["Adafactor", "Lion", *long("AdamW", "Muon", "RMSprop")])
@pytest.mark.parametrize("signal", [0.3, 3])
def test_does_not_overshoot_with_signal_and_noise(name, signal):
    args = optimizer_class(name), signal, 1, 1e-4
    assert 0.75 < launch(distance_moved, 4, *args, True)[0] / distance_moved(*args, False) < 1.1


def test_optimizers_that_share_parameters_have_separate_multipliers():
    def run():
        torch.manual_seed(rank())
        shared, steady, noisy = model = nn.ParameterList(torch.zeros(size) for size in (4, 256, 256))
        optimizers = [torch.optim.Adam([shared, head], lr=0.01) for head in (steady, noisy)]
        with join(model, optimizers) as gossip:
            for _ in gossip.steps(40):
                shared.grad, steady.grad, noisy.grad = torch.ones(4), -torch.ones(256), torch.randn(256)
                for optimizer in optimizers:
                    optimizer.step()
            return steady.mean().item(), gossip.metrics()["lr_scale"]

    # Equal gradients need no multiplier, and the noise of two peers needs sqrt(2).
    for result in launch(run, 2):
        assert result == pytest.approx((40 * 0.01, 2**0.5), rel=0.05)


def distance_along_weak_gradient(distributed):
    """Fine-tunes weights that are 1,000 times as large as the learning rate."""
    torch.manual_seed(0)
    model = nn.ParameterList([0.05 * torch.randn(4096)])
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5, weight_decay=0)
    gossip = join(model, optimizer) if distributed else None
    for step in range(300):
        if step == 150:
            start = flat(model)
        gradients = 0.3 + torch.randn(6, 4096)
        model[0].grad = gradients[rank()] if gossip else gradients.mean(0)
        optimizer.step()
    moved = (start - flat(model)).mean().item()
    if gossip:
        gossip.finish()
    return moved


@pytest.mark.long
def test_follows_a_weak_persistent_gradient_as_far_as_ddp():
    ratio = launch(distance_along_weak_gradient, 6, True)[0] / distance_along_weak_gradient(False)
    print(f"{ratio:.2f} times DDP's distance")
    assert 0.8 < ratio < 1.1


def distances_by_group(distributed):
    """Returns the final steps' size for a noisy group with large decaying weights, and for a clean one."""
    torch.manual_seed(0)
    model = nn.ParameterList([torch.zeros(2**16), 3 * torch.randn(1024), torch.zeros(16)])
    frozen, noisy, clean = model
    groups = [{"params": [frozen], "lr": 0}, {"params": [noisy], "weight_decay": 0.2}, {"params": [clean]}]
    optimizer = torch.optim.AdamW(groups, lr=3e-3, weight_decay=0)
    gossip = join(model, optimizer) if distributed else None
    for step in range(200):
        if step == 150:
            start = torch.cat([noisy * (1 - 3e-3 * 0.2) ** 50, clean]).detach()
        noise = torch.randn(4, 1024)
        noisy.grad, clean.grad = noise[rank()] if gossip else noise.mean(0), torch.ones(16)
        optimizer.step()
    moved = torch.cat([noisy, clean]).detach() - start
    if gossip:
        moved = torch.stack(gossip.all_gather(moved)).mean(0)
        gossip.finish()
    return torch.stack([part.norm() for part in moved.split(1024)])


@pytest.mark.full
def test_each_group_moves_as_far_as_ddp():
    ratios = launch(distances_by_group, 4, True)[0] / distances_by_group(False)
    assert ratios.tolist() == pytest.approx([1, 1], abs=0.12)


def gradients_of_all_peers(step, peers):
    """Returns one row per peer. The elements have different signals and amounts of noise."""
    signal, noise = numpy.random.default_rng(0).uniform([[-0.6], [0.5]], [[0.6], [2]], (2, 512))
    return (signal + noise * numpy.random.default_rng(1 + step).normal(size=(peers, 512))).astype("float32")


def true_multiplier(steps, peers, exact_steps):
    """Compares the divisor of a peer's Adam with the one that the true mean gradients give."""
    local = mean = 0
    for step in range(steps):
        gradients = gradients_of_all_peers(step, peers)
        seen, beta2 = gradients.mean(0), 0.99
        if step >= exact_steps:
            seen, beta2 = gradients[0], 1 - 0.01 / peers
        local, mean = beta2 * local + (1 - beta2) * seen**2, 0.99 * mean + 0.01 * gradients.mean(0) ** 2
    return (mean / (1 - 0.99**steps) / (local / (1 - beta2**steps))).mean() ** -0.5


@pytest.mark.long_except("local steps")
@pytest.mark.parametrize(
    "settings",
    [
        {"exact_steps": 0},
        {"exact_steps": 60},
        {"algorithm": "sgp", "topology": {"family": "ring", "directed": True}},
        {"algorithm": "d-psgd", "topology": "star", "synchronization": {"local_steps": 3}},
        {"algorithm": "ad-psgd", "network": {"stragglers": [{"peer": 1, "factor": 1.5}]}},
    ],
    ids=["default", "after the exact start", "directed", "local steps", "asynchronous"],
)
def test_multiplier_matches_the_true_mean_gradient(settings):
    def run():
        model = nn.ParameterList([torch.zeros(512)])
        optimizer = adamw(model, betas=(0.9, 0.99))
        with gossamer.join(model, optimizer, lr_scale="auto") as gossip:
            for step in range(100):
                model[0].grad = torch.from_numpy(gradients_of_all_peers(step, 6)[gossip.rank])
                optimizer.step()
            return gossip.metrics()["lr_scale"]

    expected = true_multiplier(100, 6, settings.get("exact_steps", 0))
    assert gossamer.simulate(run, 6, **settings).values == pytest.approx([expected] * 6, rel=0.06)


@pytest.mark.long_except("AdamW-none", "AdamW-delayed")
@pytest.mark.parametrize("overlap", ["none", "delayed"])
@pytest.mark.parametrize("name", ["AdamW", "Muon"])
def test_multiplier_does_not_depend_on_timing(name, overlap):
    create = optimizer_class(name)

    def run():
        model = nn.ParameterList([torch.zeros(16, 32)])
        optimizer, scales = create(model.parameters()), []
        with gossamer.join(model, optimizer, exact_steps=3, overlap=overlap) as gossip:
            for step in range(15):
                model[0].grad = torch.from_numpy(gradients_of_all_peers(step, 4)[gossip.rank]).view(16, 32)
                optimizer.step()
                scales.append(gossip.metrics()["lr_scale"])
        return scales, flat(model).tolist()

    expected = gossamer.simulate(run, 4).values
    assert expected[0][0][-1] > 1
    slow = {"latency": "300 ms", "stragglers": [{"peer": 1, "factor": 20}]}
    assert gossamer.simulate(run, 4, network=slow).values == expected


def test_multiplier_does_not_wait_for_peers_without_gradients():
    def run():
        torch.manual_seed(rank())
        model = nn.ParameterList([torch.zeros(512)])
        optimizer = adamw(model)
        with join(model, optimizer) as gossip:
            for step in gossip.steps(20 + 10 * rank()):
                if rank() == 1 or step >= 8:
                    model[0].grad = torch.randn(512)
                    optimizer.step()
            return gossip.metrics()["lr_scale"]

    assert launch(run, 2) == pytest.approx([2**0.5] * 2, rel=0.05)


def assert_keeps_weight_decay(kind, **options):
    model = scalar_model(1)
    optimizer = kind(model.parameters(), lr=0.1, weight_decay=0.1, **options)
    with join(model, optimizer, lr_scale=2):
        model.weight.grad = torch.zeros(1, 1)
        optimizer.step()
    assert_close(model.weight.item(), 0.99)


@pytest.mark.quick
@pytest.mark.parametrize("name", ["AdamW", "Muon", "Adafactor", "Lion"])
def test_keeps_weight_decay(name):
    assert_keeps_weight_decay(optimizer_class(name))


@pytest.mark.long
def test_keeps_weight_decay_of_transformers_adafactor():
    kind = pytest.importorskip("transformers.optimization").Adafactor
    assert_keeps_weight_decay(kind, relative_step=False, scale_parameter=False)


def shrinkage(make_optimizer, lr_scale):
    """Returns how much more the weights shrink in 8 steps if weight decay is doubled."""
    means = []
    for weight_decay in 0.1, 0.2:
        torch.manual_seed(0)
        model = nn.ParameterList([torch.ones(16, 16)])
        optimizer = make_optimizer(list(model), lr=0.01, weight_decay=weight_decay)
        with join(model, optimizer, lr_scale=lr_scale):
            for _ in range(8):
                model[0].grad = torch.randn(16, 16)
                optimizer.step()
        means.append(model[0].mean().item())
    return means[0] - means[1]


@pytest.mark.long_except("adafactor", "adafactorbv", "rmsproptfc")
@pytest.mark.full
@pytest.mark.parametrize(
    "name",
    """adabelief adafactor adafactorbv adamc adamp adamwlegacy adan adanw adoptw lamb lambw laprop lion
    lionc lookahead_adamw mars muon nadamc nadamw radamlegacy radamw rmsproptfc""".split(),
)
def test_keeps_weight_decay_of_timm_optimizers(name):
    create = functools.partial(pytest.importorskip("timm.optim").create_optimizer_v2, opt=name)
    assert shrinkage(create, 2) == pytest.approx(shrinkage(create, 1), rel=0.15)


@pytest.mark.full
@pytest.mark.parametrize("name", ["adagrad", "adamax", "adopt", "nadam", "nadamlegacy", "radam", "rmsproptf"])
def test_does_not_change_coupled_weight_decay(name):
    """This decay is part of the gradient, so changing it would move the optimum."""
    model, seen = scalar_model(1), []
    create = pytest.importorskip("timm.optim").create_optimizer_v2
    optimizer = create(list(model.parameters()), name, lr=0.01, weight_decay=0.1)
    # PyTorch calls this right after the update. Hooks see only the script's values.
    optimizer._optimizer_step_code = lambda: seen.append(dict(optimizer.param_groups[0]))
    with join(model, optimizer, lr_scale=2):
        model.weight.grad = torch.ones(1, 1)
        optimizer.step()
    assert (seen[0]["lr"], seen[0]["weight_decay"]) == (0.02, 0.1)


@pytest.mark.full
@pytest.mark.parametrize("attached", [True, False])
def test_scales_the_optimizer_inside_lookahead(attached):
    """zero_grad() makes the wrapper's step() run hooks too, which must not make it a second optimizer."""
    model = scalar_model(1.0)
    create = pytest.importorskip("timm.optim").create_optimizer_v2
    optimizer = create(list(model.parameters()), "lookahead_adamw", lr=0.01, weight_decay=0)
    with join(model, optimizer if attached else None, lr_scale=2) as gossip:
        for _ in range(12):
            optimizer.zero_grad()
            model.weight.sum().backward()
            optimizer.step()
        assert gossip.step == 12
    # The first six steps set the slow weights, and Lookahead keeps half of the next six.
    assert model.weight.item() == pytest.approx(1 - 9 * 0.02, abs=1e-5)


@pytest.mark.full
def test_table_names_existing_classes():
    for path in _BUILT_IN.keys() - {"torch.optim.Muon"}:  # which older versions of PyTorch lack
        module, _, name = path.rpartition(".")
        kind = getattr(pytest.importorskip(module), name)
        lr = None if "transformers" in path else 0.1
        assert traits_of(kind([nn.Parameter(torch.ones(2, 2))], lr=lr)) is _BUILT_IN[path]


@pytest.mark.parametrize("library", ["torch.optim", pytest.param("timm.optim", marks=pytest.mark.full)])
def test_only_documented_optimizers_have_no_correction(library):
    classes = [kind for kind in vars(pytest.importorskip(library)).values() if isinstance(kind, type)]
    optimizers = [
        object.__new__(kind)
        for kind in classes
        if issubclass(kind, torch.optim.Optimizer) and kind.__module__.startswith(library)
    ]
    excepted = {type(each).__name__ for each in optimizers if has_no_known_correction(each)}
    assert excepted == {"torch.optim": {"Adadelta", "Rprop"}, "timm.optim": {"MADGRAD"}}[library]
    assert not {f"{library}.{name}" for name in excepted} & _BUILT_IN.keys()


def weight_after_step(kind, gradient, weight_decay=0.1, **settings):
    """Returns a weight of 1 after one step with a learning rate of 0.1."""
    model = scalar_model(1.0)
    optimizer = kind(model.parameters(), lr=0.1, weight_decay=weight_decay)
    with join(model, optimizer, **settings):
        model.weight.grad = torch.full((1, 1), gradient)
        optimizer.step()
    return model.weight.item()


@pytest.mark.parametrize(("form", "power"), [("independent", 0), ("proportional", 1), ("corrected", 2)])
def test_keeps_registered_weight_decay(form, power):
    class Sign(torch.optim.AdamW):
        def step(self):
            group = self.param_groups[0]
            (weight,) = group["params"]
            weight.data -= (
                group["lr"] ** power * group["weight_decay"] * weight + group["lr"] * weight.grad.sign()
            )

    register_optimizer(Sign, adaptive=True, weight_decay=lambda group: form)
    assert_close(weight_after_step(Sign, 3.0, lr_scale=2), 1 - 0.1**power * 0.1 - 0.2)


def test_class_names_do_not_matter():
    def run(name, base):
        torch.manual_seed(rank())
        model = nn.ParameterList([torch.zeros(1024)])
        optimizer = type(name, (base,), {})(model.parameters(), lr=0.01)
        with warnings.catch_warnings(), join(model, optimizer) as gossip:
            warnings.simplefilter("error")
            for _ in range(40):
                model[0].grad = torch.randn(1024)
                optimizer.step()
            return gossip.metrics()["lr_scale"]

    assert launch(run, 2, "BillionParamAdam", torch.optim.SGD) == [1, 1]
    assert launch(run, 2, "SGD", torch.optim.AdamW)[0] > 1.1


class Unknown(torch.optim.AdamW):
    """Its own step() could redefine the weight decay, so AdamW's entry does not cover it."""

    def step(self):
        super().step()


@pytest.mark.long
def test_unknown_optimizer_trains_only_if_the_multiplier_is_turned_off():
    def run(kind, lr_scale, **settings):
        model = mlp()
        optimizer = kind(model.parameters())
        with join(model, optimizer, lr_scale=lr_scale, **settings):
            train(model, optimizer, 40)
        return flat(model)

    with raises("Unknown is not a known optimizer", "register_optimizer()", "lr_scale=1"):
        launch(run, 2, Unknown, "auto")
    # Its momentum is unknown too, so it neither looks ahead nor is damped, as in the published algorithm.
    known = functools.partial(run, torch.optim.AdamW, 1, algorithm="one-bit-gossip", overlap="delayed")
    unknown = functools.partial(run, Unknown, 1, overlap="delayed")
    assert_identical(launch(unknown, 2)[0], launch(known, 2)[0])


def test_rejects_scaling_an_unknown_optimizer():
    with raises("Unknown is not a known optimizer", "register_optimizer()"):
        weight_after_step(Unknown, 1.0, lr_scale=2)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"adaptive": True}, "weight_decay must be one of"),
        ({"adaptive": False, "epsilon": "eps"}, "only apply with adaptive=True"),
        ({"adaptive": True, "weight_decay": "coupled", "momentum": "beta"}, "no key 'beta'"),
        ({"adaptive": True, "weight_decay": "coupled", "second_moment": 2}, "from 0 to 1"),
        ({"adaptive": True, "weight_decay": lambda group: "l2"}, "got 'l2'"),
    ],
)
def test_rejects_wrong_registration(arguments, message):
    kind = type("Custom", (torch.optim.Adam,), {})
    with raises(message):
        register_optimizer(kind, **arguments)
        weight_after_step(kind, 1.0, lr_scale=2)


@pytest.mark.full
def test_multiplier_is_reported_and_resumed(tmp_path):
    def run(**settings):
        model = mlp()
        optimizer = adamw(model)
        with join(model, optimizer, **settings) as gossip:
            gossip.resume(tmp_path / "checkpoints")
            if gossip.step == 0:
                train(model, optimizer, 40)
                gossip.save(tmp_path / "checkpoints")
            train(model, optimizer, 60, start=40)
            return flat(model), gossip.metrics()["lr_scale"]

    uninterrupted = launch(run, 2, out=tmp_path / "out", exact_steps=20)
    assert_identical(launch(run, 2, exact_steps=20), uninterrupted)
    rows = [json.loads(line) for line in (tmp_path / "out" / "peer-0.jsonl").read_text().splitlines()]
    scales = [row["scalars"]["lr_scale"] for row in rows if "scalars" in row]
    assert 1 == scales[0] < scales[-1] <= 2**0.5


@pytest.mark.long
def test_resumes_after_adding_parameter_groups(tmp_path):
    def run(resumed):
        model = nn.ParameterList([torch.zeros(2**14) for _ in range(6)])
        groups = [{"params": [parameter]} for parameter in model]
        optimizer = torch.optim.AdamW(groups if resumed else groups[:1])
        with join(model, optimizer) as gossip:
            gossip.resume(tmp_path)
            for step in range(gossip.step, 70):
                for group in groups[1:] if step == 10 else ():
                    optimizer.add_param_group(group)
                torch.manual_seed(2 * step + rank())
                for parameter in model:
                    parameter.grad = torch.randn_like(parameter)
                optimizer.step()
                if step == 20:
                    gossip.save(tmp_path)
            return flat(model)

    uninterrupted = launch(run, 2, False)
    assert_identical(launch(run, 2, True), uninterrupted)


@pytest.mark.full
def test_new_group_does_not_reset_the_multiplier():
    def run():
        torch.manual_seed(rank())
        first, second = model = nn.ParameterList([torch.zeros(1024), torch.zeros(4)])
        optimizer = torch.optim.AdamW([first])
        with join(model, optimizer) as gossip:
            for step in range(70):
                if step == 68:
                    optimizer.add_param_group({"params": [second]})
                first.grad = torch.randn(1024)
                optimizer.step()
            return gossip.metrics()["lr_scale"]

    assert launch(run, 2)[0] > 1.3


@pytest.mark.quick
def test_equal_gradients_move_as_far_as_in_one_process():
    def run():
        torch.manual_seed(0)
        model = nn.ParameterList([torch.zeros(1024)])
        optimizer = torch.optim.AdamW(model.parameters())
        with join(model, optimizer):
            for _ in range(20):
                model[0].grad = torch.randn(1024)
                optimizer.step()
            return flat(model).norm().item()

    assert launch(run, 2) == pytest.approx([run()] * 2, rel=0.02)


@pytest.mark.parametrize("lr", [0.1, torch.tensor(0.1)], ids=["float", "tensor"])
def test_scheduler_in_step_hook_sees_the_unscaled_rate(lr):
    model = scalar_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1 * lr, weight_decay=0)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    optimizer.register_step_post_hook(lambda *_: scheduler.step())
    with join(model, optimizer, lr_scale=2):
        for _ in range(3):
            model.weight.grad = -torch.ones(1, 1)
            optimizer.step()
    assert_close([model.weight.item(), float(optimizer.param_groups[0]["lr"])], [0.35, 0.0125])
    assert len(optimizer._optimizer_step_post_hooks) == 1


class SelfScheduling(torch.optim.AdamW):
    def step(self):
        super().step()
        self.param_groups[0]["lr"] *= 0.9


register_optimizer(SelfScheduling, adaptive=True, weight_decay="decoupled")


@pytest.mark.long
def test_optimizer_that_sets_its_own_rate_is_not_scaled(tmp_path):
    def run():
        torch.manual_seed(rank())
        model = nn.ParameterList([torch.zeros(1024)])
        optimizer = SelfScheduling(model.parameters(), lr=0.01)
        with join(model, optimizer) as gossip, pytest.warns(UserWarning, match="multiplier is disabled"):
            gossip.resume(tmp_path)
            for _ in range(40):
                model[0].grad = torch.randn(1024)
                optimizer.step()
            gossip.save(tmp_path)
        return optimizer.param_groups[0]["lr"]

    for steps in 40, 80:
        assert launch(run, 2) == pytest.approx([0.01 * 0.9**steps] * 2)


@pytest.mark.parametrize("lr", [0.1, torch.tensor(0.1)], ids=["float", "tensor"])
def test_rejects_changing_a_scaled_rate(lr):
    model = mlp()
    optimizer = SelfScheduling(model.parameters(), lr=lr)
    with raises("SelfScheduling.step", "lr_scale=1"), join(model, optimizer, lr_scale=2):
        train(model, optimizer, 1)


@pytest.mark.long
def test_groups_with_one_step_size_share_the_multiplier():
    """Prodigy and D-Adaptation reject groups with different rates."""

    class Recorder(torch.optim.AdamW):
        def step(self):
            self.rates = [group["lr"] for group in self.param_groups]
            super().step()

    def run(shared):
        register_optimizer(Recorder, adaptive=True, weight_decay="decoupled", shared_lr=shared)
        torch.manual_seed(rank())
        noisy, clean = model = nn.ParameterList([torch.zeros(1024), torch.zeros(16)])
        optimizer = Recorder([{"params": [parameter]} for parameter in model], lr=1e-3)
        with join(model, optimizer):
            for _ in range(50):
                noisy.grad, clean.grad = torch.randn(1024), torch.ones(16)
                optimizer.step()
        return optimizer.rates

    separate, shared = (launch(run, 2, shared)[0] for shared in (False, True))
    assert separate[0] > separate[1]
    assert shared[0] == shared[1] > 1.1e-3


@pytest.mark.long
def test_more_local_steps_are_not_reported_as_drift(capfd):
    def run():
        torch.manual_seed(rank())
        model = nn.ParameterList([torch.ones(1024)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
        schedule = {"local_steps": 400, "local_sgd_start_step": 200}
        with join(model, optimizer, overlap="none", synchronization=schedule, report={"interval_steps": 5}):
            for _ in range(400):
                model[0].grad = torch.randn(1024)
                optimizer.step()

    launch(run, 2)
    assert "drifting" not in capfd.readouterr().err


@pytest.mark.parametrize(("algorithm", "mixes_models"), [("d-psgd", True), ("all-reduce", False)])
def test_only_mixing_has_a_correction_norm(algorithm, mixes_models):
    def run():
        model = mlp()
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, algorithm) as gossip:
            train(model, optimizer, 2)
            return gossip.stats()["correction_norm"] is not None

    assert gossamer.simulate(run, 2).values == [mixes_models] * 2


@pytest.mark.full
def test_logs_default(capfd):
    launch(lambda: join(mlp()).finish(), 2)
    assert capfd.readouterr().out.count("compression: sign, overlap: auto") == 1


@pytest.mark.parametrize("outlier", [200, -1e4, -1e9])
def test_default_rejects_outliers_that_it_cannot_resolve(outlier):
    def run():
        model = nn.ParameterDict({"masked": torch.full((16, 256), 0.02)})
        model["masked"].data[9, 7] = outlier
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, exact_steps=0):
            for _ in range(5):
                model["masked"].grad = torch.ones(16, 256)
                optimizer.step()

    with raises("parameter 'masked'", "compression: dither8"):
        gossamer.simulate(run, 4)


@pytest.mark.long_except("2-settings2")
@pytest.mark.parametrize(
    ("outlier", "settings"),
    [(2, {}), (-120, {})] + [(outlier, {"compression": "dither8"}) for outlier in (2, -1e4, -1e9)],
)
def test_outliers_do_not_turn_other_weights_into_noise(outlier, settings):
    def run():
        torch.manual_seed(0)
        model = nn.ParameterList([0.02 * torch.randn(16 * 256)])  # a vector, whose updates are not damped
        weight, optimizer = model[0], sgd(model, lr=1)
        weight.data[::256] = outlier
        share = weight.detach().double() / 4
        torch.manual_seed(rank() + 1)
        with gossamer.join(model, optimizer, exact_steps=0, **settings):
            for _ in range(20):
                weight.grad = 1e-3 * torch.randn(16 * 256)
                share -= weight.grad.double() / 4
                optimizer.step()
            local = weight.detach().clone()
        return torch.stack([share, local, weight.detach()]).view(3, 16, 256)[:, :, 1:]

    shares, local, final = torch.stack(gossamer.simulate(run, 4).values).unbind(1)
    assert_close(final[0], shares.sum(0))
    assert local.var(0).mean().sqrt() < 2e-3  # about one gradient step, as without compression


@pytest.mark.long_except("dtype1")
@pytest.mark.full
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_two_hops_with_uneven_inputs(dtype):
    def run():
        model = scalar_model().to(dtype)
        optimizer = sgd(model, lr=1)
        with join(model, optimizer):
            for _ in range(4 if rank() == 2 else 1):
                model.weight.grad = torch.full((1, 1), -6, dtype=dtype)
                optimizer.step()
        return model.weight.item()

    assert_close(launch(run, 6), [9.0] * 6, 1e-5 if dtype == torch.float32 else 0.07)


@pytest.mark.full
@pytest.mark.parametrize("mode", ["fixed", "elastic"])
def test_averages_optimizer_state(mode):
    def run():
        model = nn.ParameterList([torch.zeros(1), torch.zeros(1)])
        optimizer = adamw(model, betas=(0.5, 0.5))
        history = []
        with join(model, optimizer, mixing={"optimizer_state_every": 2}, membership={"mode": mode}) as gossip:
            for _ in gossip.steps(2):
                for parameter in model[: rank() + 1]:  # only rank 1 has state for the second parameter
                    parameter.grad = torch.tensor([2.0 + 2 * rank()])
                optimizer.step()
                history.append([optimizer.state[model[0]][key].item() for key in ("exp_avg", "exp_avg_sq")])
        return history

    # Two peers run with a beta2 of 0.75.
    assert launch(run, 2) == [[[1, 1], [2.25, 4.375]], [[2, 4], [2.25, 4.375]]]


def test_rejects_averaging_unknown_state():
    model = mlp()
    optimizer = torch.optim.Rprop(model.parameters())
    with (
        raises("Rprop", "optimizer_state_every"),
        join(model, optimizer, mixing={"optimizer_state_every": 1}),
    ):
        train(model, optimizer, 1)
