"""Parameters and rows that few batches use, compared with one process that trains on the combined batch."""

import contextlib
import warnings

import pytest
import torch
from helpers.training import assert_identical
from torch import nn

import gossamer

PEERS, ROWS = 6, 1024
OPTIMIZERS = {"SparseAdam": torch.optim.SparseAdam, "Adagrad": torch.optim.Adagrad, "Adam": torch.optim.Adam}
BATCHES = torch.randint(1, ROWS, (80, PEERS, 16), generator=torch.Generator().manual_seed(0))
BATCHES[..., 0] = 0  # every batch uses this row


def train(name, distributed, steps=80):
    """Returns how far each row has moved since step 10. A row's gradient is constant whenever it is used."""
    model = nn.Embedding.from_pretrained(torch.zeros(ROWS, 2), freeze=False, sparse=name != "Adam")
    optimizer, start = OPTIMIZERS[name](model.parameters(), lr=1e-3), 0
    gossip = distributed and gossamer.join(model, optimizer, exact_steps=10)
    for step in range(steps):
        if step == 10:
            start = model.weight.detach().clone()
        optimizer.zero_grad()
        model(BATCHES[step, gossip.rank] if gossip else BATCHES[step]).mean().backward()
        optimizer.step()
    if gossip:
        gossip.finish()
    return (start - model.weight.detach()).mean(1)


@pytest.mark.long_except("SparseAdam")
@pytest.mark.parametrize("name", ["SparseAdam", "Adagrad"])
def test_rare_rows_move_as_under_ddp(name):
    expected, actual = train(name, False), gossamer.simulate(lambda: train(name, True), PEERS).values[0]
    assert actual[1:].mean() / expected[1:].mean() == pytest.approx(1, abs=0.25)
    assert actual[0] / expected[0] == pytest.approx(1, abs=0.05)


# The gradients are about 1, so the large constants make an optimizer partly or nearly linear.
SETTINGS = {
    "SparseAdam": lambda p: torch.optim.SparseAdam(p),
    "SparseAdam, short memory": lambda p: torch.optim.SparseAdam(p, betas=(0.5, 0.95), maximize=True),
    "SparseAdam, no momentum": lambda p: torch.optim.SparseAdam(p, betas=(0.0, 0.99)),
    "SparseAdam, eps": lambda p: torch.optim.SparseAdam(p, eps=1.0),
    "Adagrad": lambda p: torch.optim.Adagrad(p, lr=1e-3),
    "Adagrad, eps": lambda p: torch.optim.Adagrad(p, eps=10.0),
    "Adagrad, small sum": lambda p: torch.optim.Adagrad(p, initial_accumulator_value=1.0),
    "Adagrad, large sum": lambda p: torch.optim.Adagrad(p, initial_accumulator_value=1000.0),
}
# The probability that a batch uses a row, in the first and in the second half of the run.
FREQUENCIES = [(1, 1), (0.3, 0.3), (0.05, 0.05), (0.01, 0.01), (0, 1), (0.02, 1), (1, 0.05)]


def long_cases(*cases):
    return [pytest.param(*case, marks=pytest.mark.long) for case in cases]


def displacements(optimizers, gradients, present, *, sparse=1):
    """Trains one table per optimizer. Returns the tables' movement in the second half, and that under DDP.

    ``gradients`` and ``present`` are indexed by step and peer. The latter says whether there is a gradient.
    ``sparse`` is its number of sparse dimensions.
    """
    steps, peers, *shape = gradients.shape
    gradients = gradients * present[..., None, None]

    def fit(distributed):
        model = nn.ParameterList(torch.zeros(shape) for _ in optimizers)
        instances = [make([table]) for make, table in zip(optimizers, model, strict=True)]
        # After a shorter start, the damping causes a lag, for which weight decay makes up in the second half.
        gossip = distributed and gossamer.join(model, instances, exact_steps=25)
        for step in range(steps):
            if step == steps // 2:
                with gossip.averaged_model() if gossip else contextlib.nullcontext():
                    start = torch.stack(list(model)).detach()
            gradient = gradients[step, gossip.rank] if gossip else gradients[step].mean(0)
            gradient = gradient.to_sparse(sparse) if sparse else gradient
            used = present[step, gossip.rank] if gossip else present[step].any()
            for table in model:
                table.grad = gradient.clone() if used else None
            for optimizer in instances:
                optimizer.step()
        if gossip:
            gossip.finish()
        return torch.stack(list(model)).detach() - start

    return gossamer.simulate(lambda: fit(True), peers).values[0], fit(False)


def random_gradients(frequencies, peers, noise, steps=240):
    """Returns the gradients of a table with 32 rows for each pair of frequencies."""
    generator = torch.Generator().manual_seed(0)
    by_step = torch.tensor(frequencies).T.repeat_interleave(steps // 2, 0).repeat_interleave(32, 1)
    used = torch.rand(steps, peers, by_step.shape[1], generator=generator) < by_step[:, None]
    return (1 + noise * torch.randn(*used.shape, 8, generator=generator)) * used[..., None]


def random_steps(probability, peers, *, together=False, steps=240):
    draws = torch.rand(steps, 1 if together else peers, generator=torch.Generator().manual_seed(1))
    return (draws < probability).expand(steps, peers)


def assert_like_ddp(names, actual, expected):
    actual, expected = (tables.view(len(names), -1, 32 * 8).mean(2) for tables in (actual, expected))
    ratios = dict(zip(names, (actual / expected).tolist(), strict=True))
    assert ratios == {name: pytest.approx([1] * actual.shape[1], abs=0.25) for name in names}


@pytest.mark.long
@pytest.mark.parametrize(
    ("peers", "noise", "names"),
    [
        (3, 2, ["SparseAdam, eps", "Adagrad, small sum"]),
        *long_cases((2, 0, SETTINGS), (8, 0, SETTINGS), (8, 2, SETTINGS)),
    ],
)
def test_rows_of_any_frequency_move_as_under_ddp(peers, noise, names):
    gradients = random_gradients(FREQUENCIES, peers, noise)
    assert_like_ddp(
        names, *displacements([SETTINGS[name] for name in names], gradients, random_steps(1, peers))
    )


@pytest.mark.long
@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize(("peers", "probability"), [(4, 0.15), *long_cases((8, 0.1), (8, 0.5))])
def test_rarely_used_table_moves_as_under_ddp(peers, probability, together):
    names = ["SparseAdam", "Adagrad", "Adagrad, large sum"]
    gradients = random_gradients([(1, 1), (0.2, 0.2)], peers, noise=0.5)
    present = random_steps(probability, peers, together=together)
    assert_like_ddp(names, *displacements([SETTINGS[name] for name in names], gradients, present))


@pytest.mark.long
@pytest.mark.parametrize(("peers", "noise"), [(4, 2), *long_cases((8, 0), (8, 2))])
def test_rows_that_all_peers_use_together_move_as_under_ddp(peers, noise, recwarn):
    names = ["SparseAdam", "Adagrad"]
    used = random_gradients([(0.05, 0.05), (0.3, 0.3), (1, 1), (0.1, 0.1)] * 2, 1, noise=0, steps=100)
    gradients = used * random_gradients([(1, 1)] * 8, peers, noise, steps=100)
    present = random_steps(1, peers, steps=100)
    assert_like_ddp(names, *displacements([SETTINGS[name] for name in names], gradients, present))
    assert not any("rows" in str(warning.message) for warning in recwarn)


@pytest.mark.long
def test_rows_that_peers_sometimes_use_together(recwarn):
    names = ["SparseAdam", "Adagrad"]
    own = random_gradients([(0.1, 0.1)] * 2, 4, noise=0, steps=100)
    gradients = own.maximum(random_gradients([(0.05, 0.05)] * 2, 1, noise=0, steps=100))
    present = random_steps(1, 4, steps=100)
    assert_like_ddp(names, *displacements([SETTINGS[name] for name in names], gradients, present))
    assert sum("share some rows" in str(warning.message) for warning in recwarn) == 1


def train_head(style, distributed, steps=100):
    """Returns how far a trunk and a head move. Each of 4 peers uses the head in a quarter of its steps."""
    generator = torch.Generator().manual_seed(0)
    gradients, present = (
        1 + torch.randn(2, steps, 4, 64, generator=generator),
        random_steps(0.25, 4, steps=steps),
    )
    model = nn.ParameterList([torch.zeros(64), torch.zeros(64)])
    trunk, head = model
    owned = [model, model] if style == "shared parameters" else [[trunk], [head]]
    first, second = (torch.optim.AdamW([{"params": [p]} for p in parameters]) for parameters in owned)
    gossip = distributed and gossamer.join(model, [first, second], exact_steps=0)
    ranks = [gossip.rank] if gossip else [0, 1, 2, 3]
    for step in range(steps):
        frozen = style == "frozen later" and step >= steps // 2
        used = present[step, ranks].any() and not frozen
        head.requires_grad_(not frozen and bool(style != "frozen if unused" or present[step].any()))
        head.grad = (gradients[1, step] * present[step, :, None])[ranks].mean(0) if used else None
        if used or style != "idle optimizer":
            updates = int(second.state[head].get("step", 0))
            second.step()
            assert head.requires_grad or second.state[head].get("step", 0) == updates
        head.requires_grad_(style != "toggled")
        trunk.grad, head.grad = gradients[0, step, ranks].mean(0), None
        first.step()
        trunk.grad = None
    assert head not in first.state
    if gossip:
        gossip.finish()
    return torch.stack([trunk.mean(), head.mean()]).detach()


@pytest.mark.long_except("shared parameters")
@pytest.mark.parametrize("style", ["toggled", "frozen if unused", "frozen later", "shared parameters"])
def test_rarely_used_head_moves_as_under_ddp(style):
    ratios = gossamer.simulate(lambda: train_head(style, True), 4).values[0] / train_head(style, False)
    assert ratios.tolist() == [pytest.approx(1, abs=0.1), pytest.approx(1, abs=0.25)]


def test_warns_once_about_an_optimizer_that_steps_only_with_gradients(recwarn):
    gossamer.simulate(lambda: train_head("idle optimizer", True, steps=160), 4)
    (message,) = (str(warning.message) for warning in recwarn if "different steps" in str(warning.message))
    assert "step() in every iteration" in message and "parameter group" not in message


def test_dense_gradients_with_large_constants():
    settings = {name: make for name, make in SETTINGS.items() if name.startswith("Adagrad")}
    settings["Adam, eps"] = lambda p: torch.optim.Adam(p, eps=10.0)
    gradients = random_gradients([(1, 1)], 4, noise=3, steps=100)
    present = random_steps(1, 4, steps=100)
    assert_like_ddp(settings, *displacements(settings.values(), gradients, present, sparse=0))


@pytest.mark.long
@pytest.mark.parametrize(
    ("peers", "probability", "together", "noise"),
    [
        (4, 0.15, False, 0.5),
        (4, 0.15, True, 0.5),
        *long_cases((8, 0.1, False, 0), (8, 0.1, False, 3), (8, 0.5, False, 1)),
    ],
)
def test_rarely_used_dense_parameter_moves_as_under_ddp(peers, probability, together, noise, recwarn):
    settings = {
        "Adam": torch.optim.Adam,
        "AdamW, strong decay": lambda p: torch.optim.AdamW(p, lr=0.01, weight_decay=1.0),
        "RMSprop": torch.optim.RMSprop,
        "Adagrad": torch.optim.Adagrad,
    }
    gradients = random_gradients([(1, 1)], peers, noise)
    present = random_steps(probability, peers, together=together)
    assert_like_ddp(settings, *displacements(settings.values(), gradients, present, sparse=0))
    assert not any("in different steps" in str(warning.message) for warning in recwarn)


@pytest.mark.long_except("True")
@pytest.mark.parametrize("on_one_peer", [True, False])
def test_rare_parameter_in_a_group_with_clean_gradients_moves_as_under_ddp(on_one_peer, recwarn):
    present = (torch.arange(4) == 1).expand(100, 4) if on_one_peer else random_steps(0.1, 4, steps=200)

    def fit(distributed):
        model = nn.ParameterList([torch.zeros(512), torch.zeros(4)])
        optimizer = torch.optim.Adam(model.parameters())
        gossip = distributed and gossamer.join(model, optimizer, exact_steps=0)
        for used in present[:, gossip.rank] if gossip else present.float().mean(1):
            model[0].grad, model[1].grad = torch.ones(512), used * torch.ones(4) if used else None
            optimizer.step()
            assert (model[1].grad is not None) == bool(used)
        if gossip:
            gossip.finish()
        return model[1].mean().item()

    assert gossamer.simulate(lambda: fit(True), 4).values[0] / fit(False) == pytest.approx(1, abs=0.25)
    # The peers that never use it cannot make up its weight decay.
    assert sum("'1' in different" in str(warning.message) for warning in recwarn) == on_one_peer


@pytest.mark.long_except("SparseAdam")
@pytest.mark.parametrize("name", ["SparseAdam", "Adagrad, small sum", "Adagrad, large sum"])
def test_every_micro_batch_of_unequal_shares_moves_rows_as_under_ddp(name):
    """The rows' gradients are mostly noise, and in each half of the columns only one peer has a signal."""
    steps, nominal, counts = 120, 8, [14, 2]
    generator = torch.Generator().manual_seed(0)
    frequencies = torch.tensor([0.5, 0.002]).repeat_interleave(512)  # per micro-batch
    used = torch.rand(steps, 2 * nominal, len(frequencies), 1, generator=generator) < frequencies[:, None]
    signal = torch.eye(2).repeat_interleave(torch.tensor(counts), 0).repeat_interleave(8, 1)[:, None]
    signal = signal * torch.where(frequencies > 0.1, 0.1, 0.5)[:, None]
    gradients = used * (signal + torch.randn(*used.shape[:3], 16, generator=generator)) / nominal

    def fit(distributed):
        model = nn.ParameterList([torch.zeros(gradients.shape[2:])])
        optimizer = SETTINGS[name](model.parameters())
        options = {"gradient_accumulation_steps": nominal, "exact_steps": 0}
        gossip = distributed and gossamer.join(model, optimizer, **options)
        for step in range(steps):
            gradient = gradients[step].sum(0) / 2
            if gossip:
                gradient = gradients[step, gossip.rank * counts[0] :][: gossip.micro_batches].sum(0)
            model[0].grad = gradient.to_sparse(1)
            optimizer.step()
        if gossip:
            gossip.finish()
        return model[0].detach().view(2, 512, 2, 8).mean((1, 3))

    ratios = gossamer.simulate(lambda: fit(True), 2, balance=counts).values[0] / fit(False)
    assert ratios.flatten().tolist() == pytest.approx([1] * 4, abs=0.25)


def test_gradient_with_two_sparse_dimensions():
    gradients = random_gradients([(0.05, 0.05)], 3, noise=0, steps=100)
    names = ["SparseAdam", "Adagrad"]
    present = random_steps(1, 3, steps=100)
    assert_like_ddp(names, *displacements([SETTINGS[name] for name in names], gradients, present, sparse=2))


@pytest.mark.long
@pytest.mark.parametrize("sharded", [False, True])
def test_warns_if_peers_use_different_rows(sharded, recwarn):
    gradients = random_gradients([(0.5, 0.5), (0.02, 0.02)] * 8, 4, noise=0, steps=84)
    if sharded:  # half of the rows belong to one peer each
        gradients[:, :, :256] *= (torch.arange(256) % 4 == torch.arange(4)[:, None])[..., None]
        gradients[:, :, 320:] = 0
    displacements([SETTINGS["Adagrad"]], gradients, random_steps(1, 4, steps=84))
    assert sum("different rows" in str(warning.message) for warning in recwarn) == sharded


@pytest.mark.quick
def test_leaves_the_gradient_as_it_was():
    def fit():
        model = nn.Embedding(ROWS, 2, sparse=True)
        optimizer = torch.optim.SparseAdam(model.parameters())
        with gossamer.join(model, optimizer, exact_steps=0) as gossip:
            for batch in BATCHES[:4, gossip.rank]:
                optimizer.zero_grad()
                model(batch).sum().backward()
                before = model.weight.grad.to_dense()
                optimizer.step()
                assert torch.equal(model.weight.grad.to_dense(), before)

    gossamer.simulate(fit, 2)


@pytest.mark.long
@pytest.mark.parametrize("maximize", [False, True])
def test_momentum_of_a_rare_row_lags_no_more_than_under_ddp(maximize):
    def fit(distributed):
        model = nn.Embedding.from_pretrained(torch.zeros(128, 2), freeze=False, sparse=True)
        optimizer = torch.optim.SparseAdam(model.parameters(), maximize=maximize)
        gossip = distributed and gossamer.join(model, optimizer, exact_steps=10)
        distances = []
        for step, batch in enumerate(BATCHES[:, :4, 1:] % 128):
            optimizer.zero_grad()
            (model(batch[gossip.rank] if gossip else batch).mean() * (1 if step < 40 else -1)).backward()
            optimizer.step()
            distances.append(model.weight.mean().abs().item())
        if gossip:
            gossip.finish()
        return distances.index(max(distances)) - 40  # the steps until the rows turn back

    expected = fit(False)
    assert expected / 2 <= gossamer.simulate(lambda: fit(True), 4).values[0] <= expected


@pytest.mark.parametrize("name", ["SparseAdam", "Adam"])
def test_resumes_bitwise(name, tmp_path):
    def run():
        model = nn.Embedding.from_pretrained(torch.zeros(32, 2), freeze=False, sparse=name != "Adam")
        optimizer = OPTIMIZERS[name](model.parameters())
        with gossamer.join(model, optimizer, exact_steps=5) as gossip:
            if any(tmp_path.glob("saved/*/manifest.json")):
                gossip.resume(tmp_path / "saved", read_only=True)
            for step in range(first := gossip.step, 30):
                if step == 20 and not first:
                    gossip.save(tmp_path / "saved")
                optimizer.zero_grad()
                if step % (2 + gossip.rank) == 0:
                    model(BATCHES[step, gossip.rank] % 32).exp().sum().backward()
                optimizer.step()
        return model.weight.detach()

    assert_identical(gossamer.simulate(run, 2).values, gossamer.simulate(run, 2).values)


@pytest.mark.parametrize(("name", "count"), [("Adam", 1), ("SparseAdam", 0)])
def test_warns_about_dense_tables(name, count):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        gossamer.simulate(lambda: train(name, True, 13), 2)
    assert sum("sparse=True" in str(warning.message) for warning in caught) == count
