"""Gossip on quadratics, at step sizes up to 80% of those at which averaged gradients diverge."""

import functools
import itertools
import math
from typing import NamedTuple

import pytest
import torch
from helpers.devices import DEVICE
from launching import launch
from pairwise import pairwise

import gossamer

FEATURES, OUTPUTS, STEPS = 64, 4, 300
# The momentum, whether it is Nesterov's, and the largest stable product of learning rate and curvature.
OPTIMIZERS = {"sgd": (0, False, 2), "momentum": (0.9, False, 3.8), "nesterov": (0.9, True, 3.8 / 2.8)}
WAITS = "each step now waits for its exchange"


class Problem(NamedTuple):
    optimizer: str
    share: float  # of the stability limit
    sharp: int  # directions with the largest curvature; the others have at most a tenth of it
    peers: int

    def __str__(self):
        return "-".join(map(str, self))

    def hessian(self):
        generator = torch.Generator().manual_seed(self.sharp)
        rotation = torch.linalg.qr(torch.randn(FEATURES, FEATURES, generator=generator))[0]
        curvatures = torch.linspace(0.1, 0.05, FEATURES)
        curvatures[: self.sharp] = 1
        return rotation * curvatures @ rotation.T


def noisy_gradient(weights, hessian, step, peers, ranks):
    """Returns the mean gradient of `ranks`. Each rank's noise depends only on the step."""
    noise = 1e-3 * torch.randn(peers, OUTPUTS, FEATURES, generator=torch.Generator().manual_seed(step))
    return (weights.detach() - 1) @ hessian + noise[ranks].mean(0)


def solve(problem, settings, steps=STEPS, checkpoint=None):
    """Returns the final weights, whose optimum is 1. Without settings, one process gets the mean gradient."""
    momentum, nesterov, limit = OPTIMIZERS[problem.optimizer]
    model = torch.nn.ParameterList([torch.zeros(OUTPUTS, FEATURES)])
    optimizer = torch.optim.SGD(model.parameters(), problem.share * limit, momentum, nesterov=nesterov)
    hessian = problem.hessian()

    def update(step, ranks):
        model[0].grad = noisy_gradient(model[0], hessian, step, problem.peers, ranks)
        optimizer.step()

    if settings is None:
        for step in range(steps):
            update(step, slice(None))
        return model[0].detach()
    with gossamer.join(model, optimizer, out=None, **settings) as gossip:
        if checkpoint:
            gossip.resume(checkpoint)
        for step in range(gossip.step, steps):
            update(step, [gossip.rank])
        if checkpoint:
            gossip.save(checkpoint)
    return model[0].detach()


def excess_loss(problem, steps=STEPS, **settings):
    """Returns the loss relative to that of averaged gradients, which ends at the level of the noise."""
    weights = gossamer.simulate(lambda: solve(problem, settings, steps), problem.peers).values[0]
    errors = weights - 1, solve(problem, None, steps) - 1
    loss, reference = ((error @ problem.hessian() * error).sum().item() for error in errors)
    return loss / reference


FACTORS = Problem(list(OPTIMIZERS), [0.2, 0.5, 0.8], [1, 2, 16], [2, 5, 8])
SAMPLED = pairwise(FACTORS, lambda _: True)
OTHERS = [case for case in itertools.starmap(Problem, itertools.product(*FACTORS)) if case not in SAMPLED]
problems = pytest.mark.parametrize(
    "problem", [*SAMPLED, *(pytest.param(case, marks=pytest.mark.long) for case in OTHERS)], ids=str
)


@pytest.mark.long_except("choco-sgd-sgd-0.2-1-2")
@pytest.mark.full
@problems
@pytest.mark.parametrize(
    "settings",
    [{"algorithm": "choco-sgd"}, {"overlap": "delayed"}, {}],
    ids=["choco-sgd", "delayed", "blocking"],
)
def test_converges_where_ddp_does(problem, settings):
    # Where one damped direction is not enough, the distances must first grow until the peers notice.
    steps = 500 if problem.share == 0.8 and problem.sharp > 1 else STEPS
    assert excess_loss(problem, steps, **{"algorithm": "auto", "preset": "tuned"} | settings) < 2


def test_blocking_steps_keep_the_mean_of_sgd_on_the_path_of_ddp():
    """Gradients and SGD are both linear here, so the distances between the peers cannot matter."""
    problem = Problem("momentum", 0.5, 16, 4)
    weights = gossamer.simulate(lambda: solve(problem, {"exact_steps": 2}, 30), problem.peers).values[0]
    torch.testing.assert_close(weights, solve(problem, None, 30), rtol=0, atol=1e-4)


def test_all_peers_follow_the_first_that_waits(capfd):
    """The differences between the first pair cancel in the first hop, and so never reach the other peers."""

    def run():
        model = torch.nn.ParameterList([torch.zeros(300)])
        optimizer = torch.optim.SGD(model.parameters(), lr=1)
        with gossamer.join(
            model, optimizer, compression="none", exact_steps=0, overlap="delayed", out=None
        ) as gossip:
            for step in range(12):
                model[0].grad = torch.full((300,), [1, -1, 0, 0][gossip.rank] * 4.0 ** (step - 12))
                optimizer.step()
                assert gossip.rank < 2 or not model[0].any()

    gossamer.simulate(run, 4)
    assert "".join(capfd.readouterr()).count(WAITS) == 4


@pytest.mark.long_except("60-one-bit-gossip-torch.float32", "60-choco-sgd-torch.bfloat16")
@pytest.mark.any_device
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("algorithm", ["one-bit-gossip", "choco-sgd", "d-psgd"])
@pytest.mark.parametrize("steps_apart", [0, 60])
def test_peers_that_stay_apart_mix_the_midpoints_of_their_updates(algorithm, dtype, steps_apart):
    """Two peers without a codec average exactly, and all values are representable in bf16."""

    def run():
        # The matrix makes this a run with damping, which leaves so long a vector alone.
        model = torch.nn.ParameterList([torch.zeros(300), torch.zeros(2, 2)]).to(DEVICE, dtype)
        model[1].grad = torch.zeros_like(model[1])
        optimizer = torch.optim.SGD(model.parameters(), lr=1)
        settings = {"preset": "tuned", "compression": "none", "exact_steps": 0, "out": None}
        with gossamer.join(model, optimizer, algorithm, **settings) as gossip:
            sign = 1 - 2 * gossip.rank
            growing = [sign * 4.0**power for power in range(-10, 0)]
            for update in growing + [sign / 4] * steps_apart + [0, 0, 4 + 2 * sign]:
                model[0].grad = torch.full_like(model[0], -update)
                optimizer.step()
            return set(model[0].tolist())

    # The last updates are 6 and 2. With midpoints, each peer keeps its own second half.
    assert launch(run, 2) == ([{2 + 3}, {2 + 1}] if steps_apart else [{4}, {4}])


@pytest.mark.parametrize(("batch_size", "lr"), [(16, 0.8), (4, 0.3)])
def test_waiting_suffices_for_batches_with_their_own_curvature(batch_size, lr, capfd):
    """These rates are stable only for the combined batch, so mixing midpoints would diverge."""

    def run():
        model = torch.nn.Linear(FEATURES, OUTPUTS, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr)
        with gossamer.join(model, optimizer, "d-psgd", preset="tuned", overlap="delayed", out=None) as gossip:
            generator = torch.Generator().manual_seed(gossip.rank)
            for _ in gossip.steps(STEPS):
                inputs = torch.randn(batch_size, FEATURES, generator=generator)
                optimizer.zero_grad()
                errors = model(inputs) - inputs.sum(1, keepdim=True)
                (errors.square().mean(0).sum() / 2).backward()
                optimizer.step()
        return (model.weight - 1).abs().max().item()

    assert gossamer.simulate(run, 4).values[0] < 0.01
    assert WAITS in "".join(capfd.readouterr())


@pytest.mark.long
@pytest.mark.parametrize(
    "problem",
    [
        pytest.param(case, marks=() if case in SAMPLED and case.peers == 5 else pytest.mark.long)
        for case in SAMPLED + OTHERS
    ],
    ids=str,
)
def test_ad_psgd_converges_or_fails(problem):
    try:
        assert excess_loss(problem, algorithm="ad-psgd", preset="tuned") < 2
    except gossamer.Error as error:
        assert problem.share > 0.2 and "diverged" in str(error), error


@pytest.mark.long_except("1-False")
@pytest.mark.parametrize(("sharp", "waits"), [(1, False), (16, True)])
def test_waits_only_if_damping_is_not_enough(sharp, waits, capfd):
    excess_loss(Problem("momentum", 0.8, sharp, 2), overlap="delayed")
    assert "".join(capfd.readouterr()).count(WAITS) == 2 * waits


@pytest.mark.long
@pytest.mark.parametrize(
    ("settings", "share"),
    [
        ({"mixing": {"blocking_hops": 1}}, 0.8),
        # At 0.8, three local steps multiply the differences of the momenta by 1.4 even with exact averaging.
        ({"synchronization": {"local_steps": 3}}, 0.5),
    ],
    ids=["blocking hop", "local steps"],
)
def test_default_converges_where_it_does_not_damp(settings, share):
    assert excess_loss(Problem("momentum", share, 2, 8), **settings) < 2


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd", "ad-psgd"])
def test_sharp_bias_converges_without_waiting(algorithm, capfd):
    """The bias has twice the curvature that delayed gossip can bear, and the weights have almost none."""

    def run():
        model = torch.nn.Linear(4, 32)
        optimizer = torch.optim.SGD(model.parameters(), lr=2, momentum=0.9)
        with gossamer.join(model, optimizer, algorithm, preset="tuned", out=None) as gossip:
            generator = torch.Generator().manual_seed(gossip.rank)
            for _ in gossip.steps(150):
                optimizer.zero_grad()
                errors = model(0.01 * torch.randn(16, 4, generator=generator)) - 1
                (errors.square().mean(0).sum() / 2).backward()
                optimizer.step()
        return (model.bias - 1).abs().max().item()

    assert gossamer.simulate(run, 4).values[0] < 0.05
    assert "keep growing" not in "".join(capfd.readouterr())


@pytest.mark.long
def test_waiting_depends_neither_on_timing_nor_on_restarts(tmp_path, capfd):
    problem, settings = Problem("momentum", 0.8, 16, 3), {"exact_steps": 2, "overlap": "delayed"}
    slow = {"latency": "300 ms", "stragglers": [{"peer": 1, "factor": 20}]}
    expected = gossamer.simulate(lambda: solve(problem, settings, 20), 3, network=slow).values[0]
    assert WAITS in "".join(capfd.readouterr())
    for steps in 6, 9, 10, 11, 15, 20:
        weights = launch(solve, 3, problem, settings, steps, tmp_path)[0]
    assert torch.equal(weights, expected)


@pytest.mark.long
def test_midpoints_depend_neither_on_timing_nor_on_restarts(tmp_path, capfd):
    problem, settings = Problem("momentum", 0.8, 16, 5), {"exact_steps": 25, "overlap": "delayed"}
    slow = {"latency": "300 ms", "stragglers": [{"peer": 1, "factor": 20}]}
    expected = gossamer.simulate(lambda: solve(problem, settings, 100), 5, network=slow).values[0]
    assert "stay far apart" in "".join(capfd.readouterr())
    for steps in 50, *range(78, 88), 100:
        params = {"problem": problem, "settings": settings, "steps": steps, "checkpoint": tmp_path}
        weights = gossamer.simulate(functools.partial(solve, **params), 5).values[0]
    assert torch.equal(weights, expected)


@pytest.mark.long
@pytest.mark.parametrize("peers", [5, 3])
def test_elastic_job_resumes_without_drifting_apart_again(peers, tmp_path):
    problem = Problem("momentum", 0.8, 16, 5)

    def largest_errors(steps):
        model = torch.nn.ParameterList([torch.zeros(OUTPUTS, FEATURES)])
        momentum, _, limit = OPTIMIZERS[problem.optimizer]
        optimizer = torch.optim.SGD(model.parameters(), problem.share * limit, momentum)
        hessian, errors = problem.hessian(), []
        with gossamer.join(
            model, optimizer, exact_steps=25, membership={"mode": "elastic"}, out=None
        ) as gossip:
            generator = torch.Generator().manual_seed(gossip.rank)
            gossip.resume(tmp_path)
            for _ in gossip.steps(steps):
                noise = 1e-3 * torch.randn(OUTPUTS, FEATURES, generator=generator)
                model[0].grad = (model[0].detach() - 1) @ hessian + noise
                optimizer.step()
                errors.append((model[0] - 1).abs().max().item())
            gossip.save(tmp_path)
        return errors

    first = gossamer.simulate(lambda: largest_errors(250), problem.peers).values[0]
    resumed = gossamer.simulate(lambda: largest_errors(330), peers).values[0]
    assert max(first[40:]) > 1, "the first job should drift apart"
    assert len(resumed) == 80 and max(resumed) < 0.2


def least_squares(algorithm, lr, steps, resume_from=None, save_to=None, **settings):
    """Returns the largest error. A peer's batch has a much higher curvature than the combined batch."""
    torch.manual_seed(0)
    model = torch.nn.Linear(FEATURES, OUTPUTS, bias=False)
    optimizer = torch.optim.SGD(model.parameters())
    settings |= {"preset": "tuned", "exact_steps": 0, "out": None}
    with gossamer.join(model, optimizer, algorithm, **settings) as gossip:
        if resume_from:
            gossip.resume(resume_from)
        optimizer.param_groups[0]["lr"] = lr
        generator = torch.Generator().manual_seed(100 * gossip.step + gossip.rank)
        for _ in gossip.steps(gossip.step + steps):
            inputs = torch.randn(4, FEATURES, generator=generator)
            optimizer.zero_grad()
            errors = model(inputs) - inputs.sum(1, keepdim=True)
            (errors.square().mean(0).sum() / 2).backward()
            optimizer.step()
        if save_to:
            gossip.save(save_to)
    return (model.weight - 1).abs().max().item()


@pytest.mark.long
def test_peers_give_up_midpoints_that_keep_them_apart(tmp_path, capfd):
    """Waiting suffices for the lower rate, but midpoints diverge."""
    train = functools.partial(least_squares, "d-psgd", overlap="delayed")
    with pytest.raises(gossamer.Error, match="diverged"):
        gossamer.simulate(lambda: train(0.42, 75, save_to=tmp_path), 4)
    assert "stay far apart" in "".join(capfd.readouterr())
    error = gossamer.simulate(lambda: train(0.3, 400, resume_from=tmp_path), 4).values[0]
    assert error < 0.01
    assert "was unstable when it saved" in "".join(capfd.readouterr())


@pytest.mark.long_except("auto-fixed", "auto-elastic")
@pytest.mark.parametrize("membership", ["fixed", "elastic"])
@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd"])
def test_run_fails_if_no_remedy_stops_the_growth(algorithm, membership):
    """An elastic peer must not take it for a bad update, and copy a neighbour that is ruined too."""
    with pytest.raises(gossamer.Error, match="distances keep growing.*algorithm: all-reduce"):
        gossamer.simulate(lambda: least_squares(algorithm, 0.33, STEPS, membership={"mode": membership}), 4)


@pytest.mark.long_except("auto")
@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd"])
def test_models_that_have_drifted_apart_save_no_emergency_checkpoint(algorithm, tmp_path, capfd):
    def run(fails):
        model = torch.nn.ParameterList([torch.zeros(300)])
        optimizer = torch.optim.SGD(model.parameters(), lr=1)
        with gossamer.join(model, optimizer, algorithm, preset="tuned", exact_steps=0, out=None) as gossip:
            gossip.resume(tmp_path)
            if not fails:
                return gossip.step
            for step in gossip.steps(100):
                if step == 2:
                    gossip.save(tmp_path)
                if step == 14 and gossip.rank == 1:
                    raise RuntimeError("the loss is too high")
                model[0].grad = torch.full_like(model[0], (1 - 2 * gossip.rank) * 2.5 ** (step - 10))
                optimizer.step()

    with pytest.raises(gossamer.Error, match="the loss is too high"):
        launch(run, 2, True)
    assert launch(run, 2, False) == [2, 2]
    assert "saves no emergency checkpoint" in "".join(capfd.readouterr())


SCHEDULES = {
    "short restarts": lambda step: (1 + math.cos(math.pi * (step % 20) / 20)) / 2,
    "long restarts": lambda step: (1 + math.cos(math.pi * (step % 100) / 100)) / 2,
    "repeated warm-up": lambda step: min((step % 60 + 0.001) / 10, 1),
    "pause": lambda step: 1e-6 if 60 <= step < 80 else 1,
}


def follow_schedule(schedule, algorithm=None, constant=0.0, **settings):
    """Returns the final error at 80% of DDP's largest rate. Without an algorithm, there is one process."""
    hessian = Problem("momentum", 0.8, 16, 4).hessian()
    model = torch.nn.ParameterList([torch.ones(OUTPUTS, FEATURES), torch.full((8,), constant)])
    model[1].grad = torch.zeros(8)
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)

    def train(ranks):
        for step in range(STEPS):
            optimizer.param_groups[0]["lr"] = 3 * schedule(step)
            model[0].grad = noisy_gradient(model[0], hessian, step, 4, ranks)
            optimizer.step()

    if algorithm is None:
        train(slice(None))
    else:
        with gossamer.join(
            model, optimizer, algorithm, preset="tuned", exact_steps=25, out=None, **settings
        ) as gossip:
            train([gossip.rank])
    return (model[0] - 1).norm().item()


@pytest.mark.long_except("auto-long restarts")
@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd"])
def test_remedies_return_with_the_learning_rate(algorithm, schedule):
    error = gossamer.simulate(lambda: follow_schedule(SCHEDULES[schedule], algorithm), 4).values[0]
    assert error < 2 * follow_schedule(SCHEDULES[schedule])


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd"])
def test_steps_without_a_learning_rate_do_not_hide_a_divergence(algorithm):
    """No remedy is stable under this schedule."""
    with pytest.raises(gossamer.Error, match="diverged"):
        gossamer.simulate(
            lambda: follow_schedule(lambda step: 0 if step % 10 == 9 else 1, algorithm, overlap="delayed"), 4
        )


@pytest.mark.long
def test_huge_constant_does_not_hide_the_distances():
    error = gossamer.simulate(lambda: follow_schedule(lambda _: 1, "auto", constant=-1e30), 4).values[0]
    assert error < 2 * follow_schedule(lambda _: 1)


@pytest.mark.long_except("auto-fixed")
@pytest.mark.parametrize("membership", ["fixed", "elastic"])
@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd"])
def test_exchanges_overlap_again_at_a_lower_learning_rate(algorithm, membership, tmp_path):
    hessian = Problem("momentum", 0.8, 16, 2).hessian()

    def train(learning_rates):
        model = torch.nn.ParameterList([torch.zeros(OUTPUTS, FEATURES)])
        optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
        settings = {"preset": "tuned", "exact_steps": 0, "membership": {"mode": membership}, "out": None}
        with gossamer.join(model, optimizer, algorithm, overlap="delayed", **settings) as gossip:
            gossip.resume(tmp_path)
            generator = torch.Generator().manual_seed(100 * gossip.step + gossip.rank)
            first_step = gossip.step
            for step in gossip.steps(first_step + len(learning_rates)):
                optimizer.param_groups[0]["lr"] = learning_rates[step - first_step]
                noise = 1e-3 * torch.randn(OUTPUTS, FEATURES, generator=generator)
                model[0].grad = (model[0].detach() - 1) @ hessian + noise
                optimizer.step()
            gossip.save(tmp_path)

    def seconds_waited(learning_rates):
        network = {"compute": "100 ms", "latency": "40 ms"}
        return gossamer.simulate(lambda: train(learning_rates), 2, network=network).peers.wait_s.mean()

    seconds_waited([3] * 40)
    # A step that blocks waits for at least one latency.
    assert seconds_waited([3] * 20 + [1] * 20) > 39 * 0.04
    assert seconds_waited([0.3] * 40) < 10 * 0.04


@pytest.mark.long_except("auto-0.0003-500")
@pytest.mark.parametrize(("lr", "warm_up"), [(3e-4, 500), (5e-5, 200), (2e-3, 200)])
@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd", "ad-psgd"])
def test_warm_up_of_a_bf16_model_is_no_instability(algorithm, lr, warm_up, capfd):
    """The first updates are rounded away, so the corrections grow much faster than the learning rate."""

    def run():
        torch.manual_seed(0)
        layers = torch.nn.Linear(128, 64), torch.nn.GELU(), torch.nn.Linear(64, 10)
        model = torch.nn.Sequential(*layers).bfloat16()
        optimizer = torch.optim.AdamW(model.parameters(), lr)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: (step + 1) / warm_up)
        with gossamer.join(model, optimizer, algorithm, preset="tuned", out=None) as gossip:
            gossip.register_state(scheduler=scheduler)
            generator = torch.Generator().manual_seed(gossip.rank)
            for _ in gossip.steps(200):
                inputs = torch.randn(16, 128, generator=generator)
                optimizer.zero_grad()
                logits = model(inputs.bfloat16()).float()
                torch.nn.functional.cross_entropy(logits, inputs[:, :10].argmax(1)).backward()
                gossip.clip_grad_norm_(1.0)
                optimizer.step()
                scheduler.step()

    gossamer.simulate(run, 4)
    assert "keep growing" not in "".join(capfd.readouterr())
