"""The update rule with fragments, which applies part of the momentum after mixing."""

import itertools

import numpy
import pytest
import torch
from helpers.devices import DEVICE
from helpers.nodes import needs_fsdp, on_nodes, shard, unwrapped
from helpers.training import assert_close, flat, join
from torch import nn

import gossamer

SIZE = 16 * 256  # one tile per fragment; a lone vector is not damped


def simulate(function, fragments, peers=2, **settings):
    settings |= {"synchronization.fragments": fragments, "exact_steps": 0}
    return gossamer.simulate(function, peers, **settings).values


def expected_weights(gradients, fragments, lr, is_adam, slices=1):
    """The documented equations for equal gradients, where mixing does nothing."""
    x, anchor, first, second, pending = numpy.zeros((5, SIZE))
    initial_count = 2 if fragments >= 8 else 1
    for step, gradient in enumerate(gradients.double().numpy()):
        count = min(fragments, initial_count * 2 ** (step // 16))
        inner, outer = {1: (0.9, 0), 2: (0.9, 0), 4: (0.6, 0.7)}.get(count, (0.7, 0.6))
        x += outer * pending
        first = inner * first + (1 - inner) * gradient
        second = 0.999 * second + 0.001 * gradient**2
        direction = first / (1 - 0.9)
        if is_adam:
            divisor = numpy.sqrt(second / (1 - 0.999 ** (step + 1))) + 1e-8
            direction = first / (1 - inner ** (step + 1)) / divisor + 0.1 * x
        x -= (1 - outer) * lr * direction

        is_mixed = numpy.arange(SIZE) * slices * count // SIZE % count == step % count
        if outer == 0:
            anchor = x.copy()
        pending = is_mixed * (x - anchor)
        anchor[is_mixed] = x[is_mixed]
    return torch.tensor(x, dtype=torch.float32)


@pytest.mark.parametrize("is_adam", [False, True], ids=["sgd", "adamw"])
@pytest.mark.parametrize("fragments", [4, 16])
def test_follows_the_equations_and_keeps_the_settings(fragments, is_adam):
    gradients = 0.3 + torch.randn(100, SIZE, generator=torch.Generator().manual_seed(0))

    def run():
        model = nn.ParameterList([torch.zeros(SIZE)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        if is_adam:
            optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.1)
        settings = optimizer.state_dict()["param_groups"]
        with gossamer.join(model, optimizer, lr_scale=1) as gossip:
            for step in gossip.steps(len(gradients)):
                model[0].grad = gradients[step].clone()
                optimizer.step()
                assert optimizer.state_dict()["param_groups"] == settings
        return flat(model)

    assert_close(simulate(run, fragments)[0], expected_weights(gradients, fragments, 0.01, is_adam), 1e-4)


@pytest.mark.parametrize("wrap", [unwrapped, pytest.param(shard, marks=needs_fsdp)])
def test_each_process_of_a_node_has_its_own_fragments(wrap):
    gradients = 0.3 + torch.randn(45, SIZE, generator=torch.Generator().manual_seed(0))

    class Dot(nn.Module):
        def __init__(self):
            super().__init__()
            self.weight = nn.Parameter(torch.zeros(SIZE, device=DEVICE))

        def forward(self, gradient):
            return (self.weight * gradient).sum()

    def run(node):
        model = wrap(nn.Sequential(Dot()), node)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        with join(model, optimizer, node_group=node, synchronization={"fragments": 4}) as gossip:
            for step in gossip.steps(len(gradients)):
                optimizer.zero_grad()
                model(gradients[step].to(DEVICE)).backward()
                optimizer.step()
        return flat(model)

    assert_close(on_nodes(run), [expected_weights(gradients, 4, 0.01, False, slices=2)] * 4, 1e-4)


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this PyTorch version has no Muon")
@pytest.mark.parametrize(("fragments", "inner", "gain"), [(4, 0.8, 4**0.25), (8, 0.85, 3**0.25)])
def test_muon_splits_its_momentum(fragments, inner, gain):
    """With a constant gradient, all of Muon's own updates are equal."""

    def run():
        model = nn.ParameterList([torch.zeros(4, 512)])
        optimizer = torch.optim.Muon(model.parameters(), lr=0.01, weight_decay=0, ns_steps=1)
        positions = []
        with gossamer.join(model, optimizer, lr_scale=1) as gossip:
            for step in gossip.steps(120):
                model[0].grad = torch.full((4, 512), float(step < 119))
                optimizer.step()
                positions.append(model[0].mean().item())
        assert optimizer.param_groups[0]["momentum"] == 0.95
        return positions, optimizer.state[model[0]]["momentum_buffer"].mean().item()

    positions, remaining = simulate(run, fragments)[0]
    assert remaining == pytest.approx(inner, rel=1e-3)
    assert (positions[118] - positions[110]) / 8 == pytest.approx(gain * positions[0], rel=0.04)


@pytest.mark.long_except("4-0.9-2", "8-0.9-2", "16-0.95-2")
@pytest.mark.parametrize("peers", [2, 3, 4])
@pytest.mark.parametrize("momentum", [0, 0.8, 0.85, 0.9, 0.93, 0.95])
@pytest.mark.parametrize("fragments", [1, 2, 4, 8, 16])
def test_quadratics_converge_up_to_the_limit_of_one_fragment(fragments, momentum, peers):
    """Every fragment has all products of the learning rate and the curvature up to 0.9; the limit is 1."""
    curvatures = torch.linspace(0.02, 0.9, 256).repeat(16)

    def run():
        model = nn.ParameterList([torch.full((SIZE,), 100.0)])
        optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=momentum)
        norms = []
        largest = []
        with gossamer.join(model, optimizer) as gossip:
            # The slowest case is a resonance of four fragments near a product of 0.5. It halves in 165 steps.
            for step in gossip.steps(2500):
                model[0].grad = curvatures * model[0].detach()
                if step < 80:  # keeps the peers apart across all changes of the number of fragments
                    model[0].grad += 0.1 * torch.randn(SIZE)
                optimizer.step()
                norms.append(model[0].detach().norm().item())
                largest.append(model[0].detach().abs().max().item())
                if step >= 100 and step % 50 == 0:
                    has_converged = max(largest[-32:]) < max(largest[64:96]) / 1000
                    if gossip.all_reduce(float(has_converged)) > 0.99:
                        return norms
        pytest.fail(f"the largest error is still {largest[-1]}")

    for norms in simulate(run, fragments, peers):
        # The number of fragments doubles every 16 steps. The noise alone keeps a norm of up to 100.
        peaks = [max(norms[first : first + 16]) for first in range(0, 96, 16)]
        assert all(later < max(earlier, 100) for earlier, later in itertools.pairwise(peaks)), peaks


@pytest.mark.parametrize("how", ["requires_grad", "rate", "tensor rate"])
@pytest.mark.parametrize("fragments", [4, 16])
def test_weights_that_are_frozen_later_stop_moving(fragments, how):
    def run():
        model = nn.ParameterList([torch.zeros(SIZE), torch.zeros(SIZE)])
        optimizer = torch.optim.SGD([{"params": [weight]} for weight in model], lr=0.01, momentum=0.9)
        with gossamer.join(model, optimizer) as gossip:
            for step in gossip.steps(110):
                if step == 70 and how == "rate":
                    optimizer.param_groups[0]["lr"] = 0.0
                elif step == 70 and how == "tensor rate":
                    optimizer.param_groups[0]["lr"] = torch.tensor(0.0)
                elif step == 70:
                    model[0].requires_grad_(False)
                optimizer.zero_grad()
                (model[0] + model[1]).sum().backward()
                optimizer.step()
                if step == 70:  # which has applied the exchange of the last update
                    frozen = model[0].detach().clone()
        return frozen, model[0].detach()

    for frozen, final in simulate(run, fragments):
        assert_close(final, frozen, 1e-6)


@pytest.mark.parametrize("in_hook", [False, True])
def test_changes_by_the_script_are_not_amplified(in_hook):
    def run():
        model = nn.ParameterList([torch.ones(SIZE)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)

        def shift(*_):
            model[0].data += 1 / 64

        if in_hook:
            optimizer.register_step_post_hook(shift)
        with gossamer.join(model, optimizer) as gossip:
            for _ in gossip.steps(64):
                model[0].grad = torch.zeros(SIZE)
                optimizer.step()
                if not in_hook:
                    shift()
        return flat(model)

    assert (simulate(run, 4)[0] == 2).all()


def test_state_with_other_estimators_names_a_remedy():
    def train():
        model = torch.nn.Linear(2, 2)
        with gossamer.join(model, torch.optim.SGD(model.parameters(), lr=0.1), out=None) as gossip:
            state = gossip.state_dict()
            del state["parts"]["estimators"]["momentum"]
            gossip.load_state_dict(state)

    with pytest.raises(gossamer.ConfigError, match=r"another version.*start_from"):
        gossamer.simulate(train, 2)
