"""Code that assumes identical replicas either works, or causes an error or one warning."""

import contextlib
import copy
import pickle
import warnings

import pytest
import safetensors.torch
import torch
import torch.distributed as dist
from helpers.training import (
    adamw,
    assert_close,
    assert_identical,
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
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.utils import prune

from gossamer import GossipDataParallel, node_group, register_optimizer


@contextlib.contextmanager
def messages(fragment=""):
    """Yields a list that receives the block's warnings that contain ``fragment``."""
    found = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield found
    found += [str(warning.message) for warning in caught if fragment in str(warning.message)]


class Sharded(torch.optim.Optimizer):
    """Has the communication pattern of distributed Muon: each rank updates one of the matrices."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.1})

    @torch.no_grad()
    def step(self):
        params = self.param_groups[0]["params"]
        own = params[rank()]
        dist.all_gather(params, own - 0.1 * own.grad)


def zero_redundancy(params):
    return ZeroRedundancyOptimizer(list(params), torch.optim.SGD, lr=0.1)


@pytest.mark.long
@pytest.mark.parametrize("make_optimizer", [Sharded, zero_redundancy])
def test_optimizer_that_communicates_needs_all_reduce(make_optimizer):
    def fit(algorithm, steps, **settings):
        model = nn.ParameterList(torch.zeros(4, 4) for _ in range(2))
        optimizer = make_optimizer(model.parameters())
        with join(model, optimizer, algorithm, **settings):
            for _ in range(steps):
                optimizer.zero_grad()
                sum((weight - rank()).square().sum() / 2 for weight in model).backward()
                optimizer.step()
        return flat(model)

    def run():
        dist.init_process_group("gloo")
        assert_close(fit("all-reduce", 60), torch.full((32,), 0.5), 1e-3)
        fit("auto", 1, lr_scale=1)

    with raises("step() runs torch.distributed collectives", "single-device"):
        launch(run, 2)


@pytest.mark.long
def test_groups_across_nodes_count_whatever_their_size():
    def run():
        dist.init_process_group("gloo")
        node, (across, _) = node_group(2), dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])
        model = mlp()
        groups = [node]

        class Communicating(torch.optim.SGD):
            def step(self):
                dist.barrier(groups[-1])

        optimizer = Communicating(model.parameters())
        optimizer.register_step_pre_hook(lambda *_: dist.barrier(across))  # hooks are the script's code
        optimizer.register_step_post_hook(lambda *_: dist.barrier(across))
        with join(model, optimizer, node_group=node, lr_scale=1):
            train(model, optimizer, 3)
            groups.append(across)
            with raises("runs torch.distributed collectives"):
                train(model, optimizer, 3)

    launch(run, 4)


@pytest.mark.long_except("2-5-0")
@pytest.mark.parametrize(("every", "exact_steps", "count"), [(1, 5, 1), (2, 5, 0), (1, 40, 0)])
def test_warns_about_collectives_in_every_step(every, exact_steps, count):
    """The collectives are in a closure, which is not the optimizer's code."""

    def run():
        dist.init_process_group("gloo")
        model = mlp()
        optimizer = sgd(model)

        def closure():
            for _ in range(3 * (gossip.step % every == 0)):
                dist.all_reduce(torch.ones(1))
            optimizer.zero_grad()
            loss_of(model, gossip.step).backward()

        with messages("3 torch.distributed collectives per step\neach makes all 2 processes wait") as found:
            with join(model, optimizer, exact_steps=exact_steps) as gossip:
                for _ in range(40):
                    optimizer.step(closure)
        return len(found)

    assert launch(run, 2) == [count, 0]


class MasterSgd(torch.optim.SGD):
    """Updates a float32 copy and then overwrites the parameters, as fused mixed-precision optimizers do."""

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                master = self.state[parameter].setdefault("master", parameter.float().clone())
                parameter.copy_(master.sub_(parameter.grad, alpha=group["lr"]))


class Unknown(torch.optim.SGD):
    def step(self, closure=None):
        return super().step(closure)


def fit_own_rank(kind, dtype=torch.float32, closure=False):
    """Each peer's optimum is its rank, so in the end every step returns to the weight before mixing."""
    model = scalar_model().to(dtype)
    optimizer = kind(model.parameters(), lr=0.05)

    def backward():
        optimizer.zero_grad()
        (model.weight - rank()).square().sum().div(2).backward()

    with join(model, optimizer, "d-psgd", "path"):
        for _ in range(100):
            optimizer.step(backward) if closure else (backward(), optimizer.step())
        return model.weight.item()


@pytest.mark.long_except("True")
@pytest.mark.parametrize("registered", [False, True])
def test_rejects_optimizer_that_discards_mixing(registered):
    def run():
        if registered:
            register_optimizer(MasterSgd, adaptive=False)
        model = mlp()
        optimizer = MasterSgd(model.parameters(), lr=0.1)
        with join(model, optimizer, lr_scale=1):
            train(model, optimizer, 30)

    with raises("MasterSgd.step() overwrites the weights", "weight_copy"):
        launch(run, 2)
    with raises("MasterSgd.step() overwrites the weights"):
        launch(fit_own_rank, 3, MasterSgd)


class Clipped(torch.optim.SGD):
    def step(self):
        super().step()
        self.param_groups[0]["params"][0].data.clamp_(-0.01, 0.01)


def test_accepts_optimizers_that_erase_most_of_a_probe():
    """The peers have opposite gradients, so every step undoes the mixing."""

    def fit(kind, dtype, **options):
        torch.manual_seed(0)
        model, gradient = nn.ParameterList([torch.randn(16, 16)]).to(dtype), torch.randn(16, 16).to(dtype)
        model[0].data[0] *= 1e-5  # only these weights notice a tiny update
        optimizer = kind(model.parameters(), **options)
        with join(model, optimizer, "d-psgd", "ring"):
            for _ in range(30):
                model[0].grad = gradient * (2 * rank() - 1)
                optimizer.step()
                assert kind is not Clipped or model[0].abs().max() <= 0.0101

    def run():
        fit(Unknown, torch.bfloat16, lr=1e-6)
        fit(Unknown, torch.float32, lr=0.5, weight_decay=1.9)
        for lr in 0.1, 0.003:
            fit(Clipped, torch.float32, lr=lr)

    launch(run, 2)


@pytest.mark.long
def test_master_weights_and_unknown_optimizers_match_sgd():
    def run():
        register_optimizer(MasterSgd, adaptive=False, weight_copy="master")
        expected = fit_own_rank(torch.optim.SGD)
        for closure in False, True:
            assert fit_own_rank(Unknown, closure=closure) == pytest.approx(expected, abs=1e-5)
        assert fit_own_rank(MasterSgd) == pytest.approx(expected, abs=1e-5)
        assert fit_own_rank(MasterSgd, torch.bfloat16) == pytest.approx(expected, abs=0.05)

    launch(run, 3)


def test_master_weights_resume_from_the_average(tmp_path):
    def run():
        register_optimizer(MasterSgd, adaptive=False, weight_copy="master")
        model = scalar_model()
        optimizer = MasterSgd(model.parameters(), lr=1)
        with join(model, optimizer, "d-psgd", "empty") as gossip:
            gossip.resume(tmp_path)
            model.weight.grad = torch.full((1, 1), -2.0 * rank())
            optimizer.step()
            gossip.save(tmp_path)
            return model.weight.item()

    assert launch(run, 2) == [0, 2]
    assert launch(run, 1) == [1]


@pytest.mark.long
def test_schedule_free_optimizer(tmp_path):
    schedulefree = pytest.importorskip("schedulefree")

    def fit(algorithm, evaluates=False):
        torch.manual_seed(0)
        model, teacher = nn.Linear(32, 1, bias=False), torch.randn(32, 1) / 6
        optimizer = schedulefree.AdamWScheduleFree(model.parameters(), lr=0.02)
        out = tmp_path / f"{algorithm}-{evaluates}"
        with join(
            model, optimizer, algorithm, exact_steps=10 if algorithm == "auto" else None, out=out
        ) as gossip:
            torch.manual_seed(1 + rank())
            optimizer.train()
            for step in range(1, 151):
                x = torch.randn(16, 32)
                optimizer.zero_grad()
                (model(x) - x @ teacher - torch.randn(16, 1)).square().mean().backward()
                optimizer.step()
                if evaluates and step % 50 == 0:
                    with gossip.averaged_model():
                        optimizer.eval()
                        evaluated = flat(model)
        result = flat(model)
        optimizer.eval()
        assert_identical(flat(model), result)
        if evaluates:
            assert_close(evaluated, result)
        return result, (result - teacher[:, 0]).square().sum().item()

    def run():
        (weights, error), (_, expected) = fit("auto"), fit("all-reduce")
        assert error < 2 * expected
        assert_identical(fit("auto", evaluates=True)[0], weights)
        return weights

    models = launch(run, 4)
    assert_identical(models, models[:1] * 4)
    assert_identical(
        safetensors.torch.load_file(tmp_path / "auto-False/model.safetensors")["weight"][0], models[0]
    )


def test_schedule_free_variants_agree_after_averaging():
    schedulefree = pytest.importorskip("schedulefree")

    def fit(name, algorithm):
        model = mlp()
        optimizer = getattr(schedulefree, name)(model.parameters(), lr=0.01)
        with join(model, optimizer, algorithm) as gossip:
            getattr(optimizer, "train", int)()
            for _ in range(8):
                optimizer.zero_grad()
                optimizer.step(torch.enable_grad()(lambda: loss_of(model, gossip.step).backward()))
                before = flat(model)
                with gossip.averaged_model():
                    getattr(optimizer, "eval", int)()
                assert_identical(flat(model), before)
        return flat(model), optimizer.state[model[0].weight]["z"]

    def run():
        closures = [f"{base}ScheduleFreeClosure" for base in ("AdamW", "RAdam", "SGD")]
        results = [fit(name, "d-psgd") for name in ("AdamWScheduleFreePaper", *closures)]
        return [*results, fit("AdamWScheduleFree", "all-reduce")]

    assert_identical(*launch(run, 2))


def test_parameter_groups_may_follow_different_rules():
    """As in Muon with an auxiliary Adam, whose groups have different keys."""

    class Hybrid(torch.optim.Optimizer):
        def step(self):
            seen.extend({**group, "params": None} for group in self.param_groups)

    register_optimizer(
        Hybrid,
        adaptive=True,
        weight_decay="decoupled",
        momentum="momentum",
        second_moment="betas",
        epsilon="eps",
    )
    model, seen = nn.Linear(2, 2), []
    groups = [
        {"params": model.weight, "momentum": 0.9},
        {"params": model.bias, "betas": (0.9, 0.9), "eps": 1},
    ]
    optimizer = Hybrid(groups, {"lr": 1})

    def run(lr_scale):
        with join(model, optimizer, lr_scale=lr_scale):
            model(torch.randn(2)).sum().backward()
            optimizer.step()
        return [(group["lr"], group.get("eps")) for group in seen]

    assert launch(run, 2, 2)[0] == [(2, None), (2, 2)]
    assert launch(run, 2, "auto")[0] == [(1, None), (1, 1)]


def evaluate(model):
    with torch.no_grad():
        loss_of(model.eval(), 0)
    model.train()


@pytest.mark.long_except("state_dict")
@pytest.mark.parametrize("use", [evaluate, nn.Module.state_dict, pickle.dumps])
def test_warns_once_about_local_model(use):
    def count(averages=False, **settings):
        model = GossipDataParallel(mlp(), out=None, **settings)
        optimizer = sgd(model)
        with messages("local model") as found:
            for _ in range(3):
                train(model, optimizer, 3)
                with model.averaged_model() if averages else contextlib.nullcontext():
                    use(model.module)
            model.finish()
            use(model.module)
        return len(found)

    def run():
        return count(exact_steps=4), count(True, exact_steps=4), count(), count(algorithm="all-reduce")

    assert launch(run, 2) == [(1, 0, 0, 0), (0, 0, 0, 0)]


@pytest.mark.parametrize("averages", [False, True])
def test_moving_average_must_be_averaged(averages):
    def run():
        model = mlp()
        ema, optimizer = copy.deepcopy(model), sgd(model)
        with messages("local model") as found, join(model, optimizer, exact_steps=2) as gossip:
            for step in range(6):
                train(model, optimizer, 1, step)
                for average, value in zip(
                    ema.state_dict().values(), model.state_dict().values(), strict=True
                ):
                    average.lerp_(value, 0.1)
            if averages:
                gossip.average_module(ema)
        return ["average_module(ema)" in message for message in found]

    assert launch(run, 2) == [[] if averages else [True], []]


@pytest.mark.quick
@pytest.mark.parametrize("averages", [False, True])
def test_pruning_keeps_masks_binary(averages):
    def run():
        model = mlp()
        optimizer, weight = adamw(model, 0.1), model[0].weight
        with messages("mask") as found, join(model, optimizer, "d-psgd", "empty") as gossip:
            for _ in range(2):
                train(model, optimizer, 10)
                with gossip.averaged_model() if averages else contextlib.nullcontext():
                    prune.l1_unstructured(model[0], "weight", amount=0.5, importance_scores=weight)
                assert model[0].weight_mask.unique().tolist() == [0, 1]
        return model[0].weight_mask, len(found)

    masks, counts = zip(*launch(run, 3), strict=True)
    assert_identical(masks, masks[:1] * 3)
    assert masks[0].unique().tolist() == [0, 1] and masks[0].sum() == 12
    assert counts == (not averages, 0, 0)


def test_averaged_model_restores_reassigned_buffers():
    def run():
        model = mlp()
        model.register_buffer("level", torch.zeros(2))
        with join(model, None, "d-psgd") as gossip:
            model.level += 2 * rank()
            with gossip.averaged_model():
                model.level = model.level + 10
                assert model.level.tolist() == [11, 11]
            return model.level.tolist()

    assert launch(run, 2) == [[0, 0], [2, 2]]


class Counter(nn.Identity):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return x

    def get_extra_state(self):
        return self.calls

    def set_extra_state(self, state):
        self.calls = state


def test_averaged_model_restores_extra_state_and_conversions():
    def run():
        model = nn.Sequential(mlp(norm=True), Counter())
        model.register_buffer("frequencies", torch.rand(3), persistent=False)
        optimizer = sgd(model)
        with join(model, optimizer, "d-psgd", "empty") as gossip:
            train(model, optimizer, 3)
            before = flat(model), [buffer.clone() for buffer in model.buffers()]
            with gossip.averaged_model():
                evaluate(model)
                model.bfloat16()
            assert_identical((flat(model), list(model.buffers())), before)
            train(model, optimizer, 1)
        return model[1].calls

    assert launch(run, 2) == [4, 4]
