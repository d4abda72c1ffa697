"""An evicted peer continues with its own state, unless that is too stale, or replicas must be identical."""

import contextlib

import numpy
import pytest
import torch

import gossamer

pytestmark = pytest.mark.filterwarnings("ignore:the simulated times are approximate")

ELASTIC = {"membership": {"mode": "elastic"}, "checkpoint": {"every": "never"}}
GOSSIP = {
    "auto": {"exact_steps": 3},
    "d-psgd": {"algorithm": "d-psgd", "preset": "tuned", "exact_steps": 3},
    "ad-psgd": {"algorithm": "ad-psgd", "preset": "tuned", "exact_steps": 3},
    "choco-sgd": {"algorithm": "choco-sgd", "preset": "tuned", "exact_steps": 3},
}
NETWORK = {"compute": "1 s", "latency": "20 ms"}


def suspension(seconds, at=10.5):
    return {"pauses": [{"peer": 1, "at": f"{at} s", "length": f"{seconds} s"}]}


def learning_rate(step):
    return 0.05 / (1 + step / 10)


def train(steps):
    """Returns the steps that this process has taken, the number that its optimizer has, and its loss."""
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 32)
    optimizer = torch.optim.Adam(model.parameters(), lr=learning_rate(0))
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: learning_rate(step) / learning_rate(0)
    )
    taken = []
    with gossamer.join(model, optimizer) as gossip:
        gossip.register_state(scheduler=scheduler)
        torch.manual_seed(1 + gossip.rank)
        for step in gossip.steps(steps):
            assert optimizer.param_groups[0]["lr"] == pytest.approx(learning_rate(step))
            optimizer.zero_grad()
            model(torch.randn(16, 64)).square().mean().backward()
            optimizer.step()
            scheduler.step()
            taken.append(step)
    (updates,) = {int(state["step"]) for state in optimizer.state.values()}
    return taken, updates, model(torch.randn(256, 64)).square().mean().item()


def keeps_its_optimizer(faults, steps, peers=3, network=NETWORK, **settings):
    results = gossamer.simulate(
        train, peers, params={"steps": steps}, network=network, faults=faults, **ELASTIC, **settings
    )
    taken, updates, loss = results.values[1]
    assert taken[0] == 0 and taken[-1] >= steps - 3 and len(taken) < steps - 4, (
        "it was not evicted, or is lost"
    )
    assert loss < 0.02
    return updates == len(taken)


@pytest.mark.long_except("auto-3", "ad-psgd-3")
@pytest.mark.parametrize("peers", [2, 3])
@pytest.mark.parametrize("algorithm", GOSSIP)
def test_peer_keeps_its_state_after_a_short_absence(algorithm, peers):
    assert keeps_its_optimizer(suspension(20), 40, peers, **GOSSIP[algorithm])


@pytest.mark.long_except("auto")
@pytest.mark.parametrize("algorithm", GOSSIP)
def test_peer_downloads_a_state_after_a_long_absence(algorithm):
    assert not keeps_its_optimizer(suspension(60), 80, **GOSSIP[algorithm])


@pytest.mark.long_except("all-reduce")
@pytest.mark.parametrize(
    "settings", [{"algorithm": "all-reduce"}, {"exact_steps": 35}], ids=["all-reduce", "exact start"]
)
def test_peer_downloads_a_state_if_replicas_are_identical(settings):
    assert not keeps_its_optimizer(suspension(20), 40, **settings)


@pytest.mark.long
@pytest.mark.parametrize("absence, is_kept", [(200, True), (280, True), (400, False)])
def test_absence_is_short_while_a_download_would_take_longer(absence, is_kept):
    def run():
        model, origin = numpy.zeros(2**14, numpy.float32), numpy.zeros(2048)
        settings = {"exact_steps": 0, "synchronization": {"fragments": 4}, **ELASTIC}
        session = gossamer.Session(model, state={"origin": origin}, **settings)
        origin += session.rank
        for _ in session.steps(200):
            session.exchange(model, 0.01)
        session.finish(model)
        return origin[0]

    # At half of this rate, the weights and the second moments of GPT-2 take 300 s.
    network = {"nic_bandwidth": "40 Mbit/s", "emulated_model": {"parameters": 124_000_000, "compute": "4 s"}}
    results = gossamer.simulate(run, 3, network=network, faults=suspension(absence, at=150))
    assert (results.values[1] == 1) == is_kept


def test_short_absence_from_a_large_emulated_model_costs_only_its_length():
    network = NETWORK | {"nic_bandwidth": "400 kbit/s", "emulated_model": {"parameters": 1_000_000}}
    results = gossamer.simulate(
        train, 3, params={"steps": 150}, network=network, faults=suspension(25, at=150), **ELASTIC
    )
    taken, updates, _ = results.values[1]
    assert 150 - 25 <= updates == len(taken) < 150 - 10


OUTER = {"lr": 1, "momentum": 0.8, "nesterov": False, "warmup": 0}
OUTER_RECIPES = {
    "diloco": {"algorithm": "diloco"},
    "diloco on a ring": {"algorithm": "diloco", "topology": "ring"},
    "slowmo": {"algorithm": "d-psgd", "topology": "complete"},
    "slowmo on a ring": {"algorithm": "d-psgd", "topology": "ring"},
}


@pytest.mark.long_except("slowmo")
@pytest.mark.parametrize("recipe", OUTER_RECIPES)
def test_outer_momentum_does_not_amplify_a_stale_model(recipe):
    """With constant updates, the members lose the peer's share of its missed steps and of its momentum."""
    peers, steps, local_steps, momentum = 4, 140, 2, OUTER["momentum"]

    def run():
        model, origin = numpy.zeros(64, numpy.float32), numpy.zeros(2048)
        settings = {"outer": OUTER, "synchronization": {"local_steps": local_steps}, **OUTER_RECIPES[recipe]}
        session = gossamer.Session(model, state={"origin": origin}, compression=None, **settings, **ELASTIC)
        origin += session.rank
        missed = steps
        for _ in session.steps(steps):
            model += 1
            session.exchange(model, 0.01)
            missed -= 1
        session.finish(model)
        return model[0], missed, origin[0]

    position, missed, origin = gossamer.simulate(
        run, peers, network=NETWORK, faults=suspension(35, 60.5)
    ).values[1]
    assert origin == 1 and missed > 20, "it has not kept its state, or was not evicted"

    undisturbed = velocity = 0
    for _ in range(steps // local_steps):
        velocity = momentum * velocity + local_steps
        undisturbed += velocity
    lost_steps = (undisturbed - position) / (velocity / local_steps)
    steps_in_momentum = local_steps / (1 - momentum)
    assert 0 <= lost_steps + 0.01 <= (missed + local_steps + steps_in_momentum) / peers


@pytest.mark.parametrize("stop_at", [18, *(pytest.param(step, marks=pytest.mark.long) for step in (20, 22))])
def test_checkpoint_soon_after_a_join_resumes_with_fragments(stop_at, tmp_path):
    """The new member has the outer momentum of only some fragments."""

    def run(stop_at=None):
        model = numpy.zeros(4096, numpy.float32)
        settings = {"outer": OUTER, "synchronization": {"local_steps": 8, "fragments": 4}}
        session = gossamer.Session(model, "diloco", compression=None, membership="elastic", **settings)
        session.resume(tmp_path / "saved")
        taken = []
        with contextlib.suppress(SystemExit):
            for step in session.steps(48):
                model += 1
                session.exchange(model, 0.01)
                taken.append(step)
                if step == stop_at:
                    session.request_stop()
            session.finish(model)
        return taken

    crash = {"crashes": [{"peer": 1, "at": "10 s", "restart_after": "5 s"}]}
    first = gossamer.simulate(lambda: run(stop_at), 3, network=NETWORK, faults=crash).values
    assert 0 < len(first[1]) < 8, "the returned peer has had no turn, or that of every fragment"
    for taken in gossamer.simulate(run, 3, network=NETWORK).values:
        assert taken[0] > stop_at and taken[-1] == 47


@pytest.mark.parametrize("absence", [20, *(pytest.param(each, marks=pytest.mark.long) for each in (21, 22))])
def test_returning_peer_takes_part_in_the_averages_of_the_moments(absence):
    """The absences end at each position between two averages."""

    def run():
        model = torch.nn.Linear(64, 32, bias=False)
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        moments = {}
        with gossamer.join(model, optimizer, exact_steps=3, mixing={"optimizer_state_every": 3}) as gossip:
            for step in gossip.steps(42):
                optimizer.zero_grad()
                ((1 + gossip.rank) * model.weight.sum()).backward()
                optimizer.step()
                moments[step + 1] = optimizer.state[model.weight]["exp_avg"][0, 0].item()
        return moments, int(optimizer.state[model.weight]["step"])

    values = gossamer.simulate(run, 3, network=NETWORK, faults=suspension(absence), **ELASTIC).values
    moments, updates = values[1]
    assert updates == len(moments) < 38, "it has not kept its state, or was not evicted"
    returned = min(step for step in moments if step > 3 and step - 1 not in moments)
    averages = range(returned + 1, 43)
    for step in (step for step in averages if step % 3 == 0):
        assert moments[step] == values[0][0][step] == values[2][0][step], step
    assert 1.7 < moments[42] < 2.1  # near the mean of the gradients 1, 2 and 3
