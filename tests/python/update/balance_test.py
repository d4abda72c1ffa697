"""The setting ``balance``, in loops that follow ``gossip.micro_batches``."""

import math

import pytest
import torch
import yaml
from helpers.training import adamw, assert_close, assert_identical, batch, flat, mlp, raises, rank, sgd
from torch import nn

import gossamer

NOMINAL = 4
HISTORY = [[0, [7, 3, 2]], [3, [1, 5, 6]], [5, [4, 4, 4]]]
SLOW_PEERS = {"compute": "10 ms", "stragglers": [{"peer": 1, "factor": 2}, {"peer": 2, "factor": 4}]}


def summed_loss(model, index):
    """The loss of a micro-batch, whose number of samples depends on its index in the job's data."""
    x, y = batch(0, index, size=2 + index % 5, device="cpu")
    return nn.functional.cross_entropy(model(x.to(next(model.parameters()).dtype)), y, reduction="sum")


def own_indices(gossip, step):
    """The micro-batches of this peer, by their positions in the job's data."""
    worker = gossip._peer.worker
    first = worker.micro_batches_before(step) + sum(worker.micro_batch_counts(step)[: gossip.rank])
    return range(first, first + gossip.micro_batches)


def train(steps, nominal=NOMINAL, make_optimizer=adamw, directory=None, dtype=torch.float32, **settings):
    """Returns the final weights, the micro-batches of each step, and the plan."""
    model = mlp(device="cpu").to(dtype)
    optimizer = make_optimizer(model)
    taken, announced = {}, {}
    with gossamer.join(model, optimizer, out=None, gradient_accumulation_steps=nominal, **settings) as gossip:
        if directory:
            gossip.resume(directory)
        worker = gossip._peer.worker
        for step in gossip.steps(steps):
            if not gossip.in_dry_run:
                taken[step] = own_indices(gossip, step)
                assert worker.last_announced_step() >= step + 4
                announced[step + 4] = worker.micro_batch_counts(step + 4)
            optimizer.zero_grad()
            for index in own_indices(gossip, step):
                (summed_loss(model, index) / (4 * nominal)).backward()
            gossip.clip_grad_norm_(0.5)
            optimizer.step()
        history = [worker.micro_batch_counts(step) for step in range(steps)]
        assert all(history[step] == counts for step, counts in announced.items() if step < steps)
        plan = gossip.plan
    return {"weights": flat(model), "taken": taken, "history": history, "plan": plan}


def simulate(steps, peers=3, params=None, **arguments):
    return gossamer.simulate(lambda: train(steps, **params or {}), peers, **arguments).values


def all_indices(*runs):
    return sorted(i for run in runs for peer in run for step in peer["taken"].values() for i in step)


@pytest.mark.parametrize("counts_tokens", [False, True])
@pytest.mark.parametrize("settings", [{"algorithm": "all-reduce"}, {"exact_steps": 8}], ids=str)
def test_averaged_gradients_equal_those_of_one_process(settings, counts_tokens):
    def size(index):
        return 2 + index % 5

    def run():
        model = mlp(device="cpu")
        optimizer = adamw(model)
        with gossamer.join(model, optimizer, out=None, gradient_accumulation_steps=NOMINAL) as gossip:
            for step in gossip.steps(7):
                indices, divisor = own_indices(gossip, step), NOMINAL
                if counts_tokens:
                    divisor = gossip.estimate_mean(torch.tensor(float(sum(map(size, indices)))))
                optimizer.zero_grad()
                for index in indices:
                    (summed_loss(model, index) / divisor).backward()
                gossip.clip_grad_norm_(0.5)
                optimizer.step()
        return flat(model)

    model = mlp(device="cpu")
    optimizer = adamw(model)
    for step in range(7):
        indices = range(12 * step, 12 * step + 12)
        divisor = sum(map(size, indices)) if counts_tokens else 3 * NOMINAL
        optimizer.zero_grad()
        (sum(summed_loss(model, index) for index in indices) / divisor).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
    assert_close(gossamer.simulate(run, 3, balance=HISTORY, **settings).values, [flat(model)] * 3, atol=1e-5)


def drift(steps, make_optimizer, signal_of_rank):
    """Follows gradients that are mostly noise. Returns the mean of the weights, and the multipliers."""
    model = nn.ParameterList([torch.zeros(20000)])
    optimizer = make_optimizer(model)
    with gossamer.join(model, optimizer, out=None, gradient_accumulation_steps=8, exact_steps=0) as gossip:
        generator = torch.Generator().manual_seed(gossip.rank)
        positions = []
        for step in gossip.steps(steps):
            count = gossip.micro_batches
            noise = math.sqrt(count) * torch.randn(20000, generator=generator)
            model[0].grad = (noise - count * signal_of_rank[gossip.rank]) / 8
            optimizer.step()
            if step % 30 == 29:
                with gossip.averaged_model():
                    positions.append(model[0].mean().item())
    return positions


@pytest.mark.long_except("d-psgd-1", "auto-auto")
@pytest.mark.parametrize("lr_scale", [1, "auto"])
@pytest.mark.parametrize("algorithm", ["auto", "d-psgd", "choco-sgd"])
def test_every_micro_batch_has_the_same_weight(algorithm, lr_scale):
    """Only peer 0 has a signal, so the model moves in proportion to its count, also just after a change."""

    def distances(balance):
        def run():
            return drift(60, lambda model: adamw(model, 1e-3, betas=(0.5, 0.999), weight_decay=0), [0.05, 0])

        settings = {"algorithm": algorithm, "lr_scale": lr_scale, "balance": balance}
        if algorithm != "auto":
            settings["preset"] = "tuned"
        halfway, end = gossamer.simulate(run, 2, **settings).values[0]
        return halfway, end - halfway

    equal = distances("off")
    unequal = distances([[0, [2, 14]], [30, [14, 2]]])
    assert unequal[0] / equal[0] == pytest.approx(2 / 8, rel=0.2)
    assert unequal[1] / equal[1] == pytest.approx(14 / 8, rel=0.1)


def test_weight_decay_does_not_depend_on_the_share():
    def run():
        model = nn.ParameterList([torch.ones(64)])
        optimizer = adamw(model, 0.1, weight_decay=0.1)
        with gossamer.join(model, optimizer, out=None, gradient_accumulation_steps=8) as gossip:
            for _ in gossip.steps(10):
                model[0].grad = torch.zeros(64) * gossip.micro_batches
                optimizer.step()
        return flat(model)

    weights = gossamer.simulate(run, 2, balance=[15, 1], exact_steps=0).values[0]
    assert_close(weights, torch.full((64,), 0.99**10), atol=1e-4)


@pytest.mark.parametrize("noise", [0, 3])
def test_clipping_follows_a_change_without_a_spike(noise, monkeypatch):
    counts = [[0, [2, 8, 14]], [30, [14, 8, 2]]]
    spikes = []
    clip = gossamer._core.UpdateRule.settle_clipping

    def watched_clip(rule, *arguments):
        result = clip(rule, *arguments)
        spikes.append(result.spike_share is not None)
        return result

    monkeypatch.setattr(gossamer._core.UpdateRule, "settle_clipping", watched_clip)

    def run():
        model = nn.ParameterList([torch.zeros(4000)])
        optimizer = sgd(model, 1e-3)
        norms, tokens = [], []
        with gossamer.join(model, optimizer, out=None, gradient_accumulation_steps=8) as gossip:
            generator = torch.Generator().manual_seed(gossip.rank)
            for _ in gossip.steps(45):
                count = gossip.micro_batches
                tokens.append(gossip.estimate_mean(torch.tensor(100.0 * count)).item())
                model[0].grad = (
                    count + noise * math.sqrt(count) * torch.randn(4000, generator=generator)
                ) / 8
                norms.append(gossip.clip_grad_norm_(1e4).item())
                optimizer.step()
        return norms[20:], tokens[20:]

    for norms, tokens in gossamer.simulate(run, 3, balance=counts, exact_steps=3).values:
        assert norms == pytest.approx([math.sqrt(4000 * (1 + noise**2 / 24))] * 25, rel=0.25)
        assert tokens == pytest.approx([800] * 25)
    assert spikes and not any(spikes)


@pytest.mark.long_except("auto")
@pytest.mark.parametrize("algorithm", ["auto", "all-reduce", "choco-sgd"])
def test_auto_follows_the_speeds_and_can_be_replayed(algorithm):
    settings = {"algorithm": algorithm, "params": {"nominal": 7}}
    if algorithm == "choco-sgd":
        settings["preset"] = "tuned"
    peers = simulate(32, network=SLOW_PEERS, balance="auto", **settings)
    assert all(peer["history"] == peers[0]["history"] for peer in peers)
    assert peers[0]["history"][0] == [7, 7, 7] and peers[0]["history"][14:] == [[12, 6, 3]] * 18
    assert all_indices(peers) == list(range(32 * 21))
    assert "12 : 6 : 3" in peers[0]["plan"]

    choices = yaml.safe_load(peers[0]["plan"].split("to repeat these choices, add ")[1])
    replayed = simulate(32, **settings, **choices)
    assert_identical(replayed[0]["weights"], peers[0]["weights"])


def test_slow_first_step_does_not_hide_the_speeds():
    changes = [{"at": "0 s", "compute_factor": 8}, {"at": "50 ms"}]
    peers = simulate(20, params={"nominal": 7}, network=SLOW_PEERS | {"changes": changes}, balance="auto")
    assert {tuple(counts) for counts in peers[0]["history"]} == {(7, 7, 7), (12, 6, 3)}


def test_evaluations_do_not_make_a_peer_look_slow():
    def run():
        model = mlp(device="cpu")
        optimizer = adamw(model)
        with gossamer.join(model, optimizer, out=None, gradient_accumulation_steps=NOMINAL) as gossip:
            for step in gossip.steps(24):
                with gossip.averaged_model():
                    for _ in range(5000 if gossip.rank == 1 else 0):  # polling the clock takes virtual time
                        gossip.time()
                optimizer.zero_grad()
                for index in own_indices(gossip, step):
                    summed_loss(model, index).backward()
                optimizer.step()
            return gossip.micro_batches

    with pytest.warns(UserWarning, match="the simulated times are approximate"):
        results = gossamer.simulate(run, 3, balance="auto", network={"compute": "10 ms"})
    assert results.values == [NOMINAL] * 3


@pytest.mark.long
def test_auto_keeps_equal_shares_on_equal_machines():
    def run():
        model = nn.ParameterList([torch.zeros(8)])
        optimizer = sgd(model)
        counts = set()
        with gossamer.join(model, optimizer, out=None, gradient_accumulation_steps=32) as gossip:
            for _ in gossip.steps(100):
                counts.add(gossip.micro_batches)
                model[0].grad = torch.ones(8)
                optimizer.step()
        return counts

    network = {"compute": {"lognormal": "1 s", "sigma": 0.094}}
    balanced, plain = (gossamer.simulate(run, 4, network=network, balance=value) for value in ("auto", "off"))
    assert balanced.values == [{32}] * 4
    assert balanced.runs.seconds[0] <= 1.02 * plain.runs.seconds[0]


@pytest.mark.long_except("0-auto")
@pytest.mark.parametrize("algorithm", ["auto", "all-reduce"])
@pytest.mark.parametrize("lost", [0, 2])
def test_auto_follows_the_members(lost, algorithm):
    """Peer 0 is the one that proposes the changes."""
    faults = {"crashes": [{"peer": lost, "at": "700 ms", "restart_after": "250 ms"}]}
    settings = {"balance": "auto", "membership": "elastic", "algorithm": algorithm}
    peers = simulate(80, network=SLOW_PEERS, faults=faults, **settings)
    history = peers[0]["history"]
    assert all(peer["history"] == history for peer in peers)
    assert any(counts[lost] == 0 and sum(counts) == 2 * NOMINAL for counts in history)
    fastest = [8, 3, 1], [7, 3, 2]  # both take the time of 8 micro-batches on peer 0
    assert history[20] in fastest and history[-1] in fastest
    for index, peer in enumerate(peers):
        assert all(len(indices) == max(history[step][index], 1) for step, indices in peer["taken"].items())


@pytest.mark.long_except("fixed")
@pytest.mark.parametrize("membership", ["fixed", "elastic"])
def test_auto_resumes_with_its_shares(membership, tmp_path):
    arguments = {"params": {"directory": tmp_path}, "balance": "auto", "membership": membership}
    first = simulate(22, network=SLOW_PEERS, **arguments)
    second = simulate(26, **arguments)  # too short to notice that the machines are now equal
    assert first[0]["history"][-1] != [4, 4, 4]
    assert second[1]["history"] == first[0]["history"] + [first[0]["history"][-1]] * 4
    assert all_indices(first, second) == list(range(26 * 12))


@pytest.mark.long_except("torch.float32")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_fixed_shares_resume_bitwise(dtype, tmp_path):
    def run(name, steps):
        params = {"directory": tmp_path / name, "dtype": dtype}
        return simulate(steps, params=params, balance=HISTORY, exact_steps=1)[0]["weights"]

    run("interrupted", 4)
    assert_identical(run("interrupted", 12), run("whole", 12))


def test_resuming_with_other_shares_keeps_the_position_in_the_data(tmp_path):
    runs = [
        simulate(steps, params={"directory": tmp_path, "nominal": nominal}, balance=balance)
        for steps, nominal, balance in [(2, 4, "off"), (4, 4, [4, 1, 1]), (6, 2, [1, 1, 4]), (8, 2, "off")]
    ]
    assert runs[-1][0]["history"][::2] == [[4, 4, 4], [8, 2, 2], [1, 1, 4], [2, 2, 2]]
    assert all_indices(*runs) == list(range(4 * 12 + 4 * 6))


def test_the_topology_file_gives_the_proportions(tmp_path):
    path = tmp_path / "topology.yaml"
    path.write_text("peers: [{name: a, share: 3}, {name: b}]\nfamily: ring\n")
    assert simulate(1, 2, topology=path)[0]["history"] == [[6, 2]]
    assert simulate(1, 2, topology=path, balance="off")[0]["history"] == [[4, 4]]


def test_the_mean_loss_is_weighted_by_samples():
    def run():
        model = nn.ParameterList([torch.zeros(8)])
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, gradient_accumulation_steps=NOMINAL) as gossip:
            for _ in gossip.steps(4):
                model[0].grad = torch.ones(8) * gossip.micro_batches
                gossip.log(10.0 * gossip.rank)
                optimizer.step()

    results = gossamer.simulate(run, 2, balance=[3, 1])
    assert list(results.curves.loss.dropna()) == pytest.approx([2.5] * 4)


def loop(passes, nominal=NOMINAL, means=0):
    model = mlp(device="cpu")
    optimizer = sgd(model)
    with gossamer.join(model, optimizer, out=None, gradient_accumulation_steps=nominal) as gossip:
        for _ in gossip.steps(2):
            for _ in range(means):
                gossip.estimate_mean(torch.ones(()))
            for index in range(passes(gossip)):
                summed_loss(model, index).backward()
            optimizer.step()


def own_count(gossip):
    return gossip.micro_batches


@pytest.mark.parametrize(
    ("run", "settings", "cause"),
    [
        (lambda: loop(lambda _: NOMINAL), {}, "must follow gossip.micro_batches"),
        (lambda: loop(lambda gossip: own_count(gossip) and NOMINAL), {"balance": [3, 1]}, "must follow"),
        (lambda: loop(own_count, nominal=1), {}, "cannot divide"),
        (lambda: loop(own_count, means=2), {}, "only once per step"),
        (lambda: loop(own_count), {"balance": [1.01, 1]}, "round to equal shares"),
        (lambda: loop(own_count), {"balance": [3, 2, 1]}, "lists 3 peers"),
        (lambda: loop(own_count), {"balance": [[1, [4, 4]]]}, "beginning with 0"),
        (lambda: loop(own_count), {"algorithm": "ad-psgd", "preset": "tuned"}, "each step together"),
        (lambda: loop(own_count), {"algorithm": "d-psgd"}, "tuned preset"),
    ],
)
def test_rejects(run, settings, cause):
    with raises(cause, kind=gossamer.ConfigError):
        gossamer.simulate(run, 2, **{"balance": "auto"} | settings)


def test_rejects_different_nominal_counts():
    with raises("nominal count", kind=gossamer.ConfigError):
        gossamer.simulate(lambda: train(4, nominal=4 + rank()), 2, balance="auto")
