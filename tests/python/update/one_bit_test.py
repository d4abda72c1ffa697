"""The default algorithm past its exact start: one-bit gossip and lookahead."""

import collections
import functools

import numpy
import pytest
import torch
from helpers.devices import DEVICE
from helpers.training import (
    adamw,
    assert_close,
    assert_identical,
    can_clip_sparse_gradients,
    flat,
    long,
    loss_of,
    mlp,
    raises,
    rank,
    sgd,
    train,
)
from launching import launch
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer

import gossamer

TILE = 256
SIZE = 8 * TILE
GAINS = numpy.array([1, 1.5, 2, 3, 4, 6, 8, 12])


def scale_of(distance, gains):
    weight = (gains**2).sum(1, keepdims=True)
    same_norm = numpy.sqrt((distance**2).sum(1, keepdims=True) / weight)
    least_squares = (gains * numpy.abs(distance)).sum(1, keepdims=True) / weight
    return torch.from_numpy(numpy.minimum(same_norm, 1.5 * least_squares)).bfloat16().double().numpy()


class Edge:
    """What both ends of an edge know, with one row per tile."""

    def __init__(self, model):
        tiles = model.reshape(-1, TILE)
        self.store(tiles, scale=0, levels=numpy.zeros(tiles.shape, int), signs=0)

    def store(self, reference, scale, levels, signs):
        step = 2.0 ** numpy.ceil(numpy.log2(numpy.abs(reference).max(1, keepdims=True) / 32767))
        has_history = scale >= 16 * step
        step, limit = numpy.where(has_history, 32 * step, step), numpy.where(has_history, 1023, 32767)
        self.reference = numpy.round(reference / step).clip(-limit, limit) * step
        self.levels, self.signs = levels * has_history, signs * has_history

    def exchange(self, models):
        """Returns the parts of both payloads that move the models."""
        distances, gains = models.reshape(2, -1, TILE) - self.reference, GAINS[self.levels]
        scale = sum(scale_of(distance, gains) for distance in distances) / 2
        signs = numpy.where(distances < 0, -1, 1)
        payloads = scale * gains * signs
        trend = (signs * self.signs).sum(0) // 2
        self.store(self.reference + payloads.mean(0), scale, (self.levels + trend).clip(0, 7), signs)
        return (payloads * (3 + trend) / 4).reshape(2, -1)


def initial_model():
    return 0.05 * numpy.random.default_rng(0).standard_normal(SIZE, numpy.float32)


def update_of(peer, step):
    return 0.01 * numpy.random.default_rng([peer, step]).standard_normal(SIZE, numpy.float32)


def models_by_the_equations(matrices, hops, momentum, steps, switches=()):
    """Returns the models after ``steps``, without the correction that is still pending.

    ``switches`` maps steps to the matrices of the graph that is set before them.
    """
    peers = len(matrices[0])
    models = numpy.tile(initial_model().astype(float), (peers, 1))
    edges = collections.defaultdict(functools.partial(Edge, initial_model().astype(float)))
    correction = numpy.zeros_like(models)
    for step in range(steps):
        if step in switches:
            matrices, edges = switches[step], collections.defaultdict(functools.partial(Edge, models.mean(0)))
        updates = numpy.stack([update_of(peer, step) for peer in range(peers)])
        models += correction + updates
        predicted = models + momentum * updates
        mixed = predicted.copy()
        for hop in range(hops):
            matrix, sent = matrices[(step * hops + hop) % len(matrices)], mixed.copy()
            for i, j in zip(*numpy.triu(matrix, 1).nonzero()):
                own, theirs = edges[i, j].exchange(sent[[i, j]])
                mixed[i] += matrix[i, j] * (theirs - own)
                mixed[j] -= matrix[i, j] * (theirs - own)
        correction = mixed - predicted
    return models


@pytest.mark.long_except("matchings-2-1-0.9")
@pytest.mark.parametrize("momentum", [0, 0.9])
@pytest.mark.parametrize(
    "graph, peers, hops", [("matchings", 2, 1), ("matchings", 5, 3), ("matchings", 8, 3), ("ring", 6, 2)]
)
def test_follows_its_equations(graph, peers, hops, momentum):
    def run():
        model = initial_model()
        with gossamer.Session(model, "auto", graph, exact_steps=0, overlap="delayed") as session:
            for step in range(4):
                session.begin_update(model, momentum)
                model += update_of(session.rank, step)
                session.exchange(model, 0.1)
            return model.copy()

    matrices = gossamer.Topology(graph, peers).matrices()
    errors = numpy.abs(
        gossamer.simulate(run, peers).values - models_by_the_equations(matrices, hops, momentum, 4)
    )
    # Rounding can flip the sign of a distance near zero, which changes that element by about an update.
    assert numpy.quantile(errors, 0.95) < 1e-4


@pytest.mark.parametrize("peers, hops", [(4, 1), (5, 3)])
def test_edges_of_a_random_graph_start_from_the_common_model(peers, hops):
    def run():
        model = initial_model()
        settings = {"overlap": "delayed", "mixing": {"hops": hops, "lookahead": True}}
        with gossamer.Session(model, "one-bit-gossip", "random-matching", **settings) as session:
            for step in range(4):
                session.begin_update(model, 0.9)
                model += update_of(session.rank, step)
                session.exchange(model, 0.1)
            return model.copy()

    matrices = gossamer.Topology("random-matching", peers).matrices(4 * hops)
    expected = models_by_the_equations(matrices, hops, 0.9, 4)
    assert numpy.quantile(numpy.abs(gossamer.simulate(run, peers).values - expected), 0.95) < 1e-4


@pytest.mark.parametrize("peers", [5, *long(2, 6, 32)])
def test_blocking_hops_follow_their_equations(peers):
    def run():
        model = initial_model()
        session = gossamer.Session(model, exact_steps=0)
        for step in range(3):
            model += update_of(session.rank, step)
            session.exchange(model, 0.1)
        local = model.copy()
        session.finish(model)
        return local

    graph = gossamer.Topology({"family": "matchings", "reaches_all": True}, peers).matrices()
    # A delayed round without momentum is a blocking one whose result the next step adds, before its update.
    last_updates = numpy.stack([update_of(peer, 3) for peer in range(peers)])
    expected = models_by_the_equations(graph, len(graph), 0, 4) - last_updates
    assert numpy.quantile(numpy.abs(gossamer.simulate(run, peers).values - expected), 0.95) < 1e-4


@pytest.mark.gpu
@pytest.mark.parametrize("dtype", [torch.bfloat16, *long(torch.float32, torch.float16)], ids=str)
def test_blocking_hops_mix_the_model_itself_as_they_would_mix_a_copy(dtype):
    """With `buffer_mib`, each hop updates an fp32 copy of a small chunk."""

    def fit(**settings):
        torch.manual_seed(0)
        model = nn.ParameterList(torch.randn(size).to(dtype) for size in (700, 3, 300)).to(DEVICE)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        torch.manual_seed(rank())
        with gossamer.join(model, optimizer, exact_steps=0, node_group=False, out=None, **settings):
            for _ in range(3):
                for parameter in model:
                    parameter.grad = torch.randn(parameter.shape).to(parameter)
                optimizer.step()
            return flat(model).cpu()

    results = launch(lambda: (fit(), fit(buffer_mib=0.02)), 3)
    assert not torch.equal(results[0][0], results[1][0])
    for in_place, copied in results:
        assert_identical(in_place, copied)


@pytest.mark.long_except("{2: 'ring'}-16")
@pytest.mark.parametrize("buffer_mib", [0.01, 16])
@pytest.mark.parametrize(
    "graphs", [{2: "ring"}, {0: "path", 3: "matchings"}, {1: "star", 2: "complete"}], ids=str
)
def test_set_topology_starts_the_edges_from_the_mean(graphs, buffer_mib):
    peers, hops = 7, 3

    def run():
        model = initial_model()
        with gossamer.Session(model, exact_steps=0, overlap="delayed", buffer_mib=buffer_mib) as session:
            for step in range(4):
                if step in graphs:
                    session.set_topology(graphs[step])
                session.begin_update(model, 0.9)
                model += update_of(session.rank, step)
                session.exchange(model, 0.1)
            return model.copy()

    first = gossamer.Topology("matchings", peers).matrices()
    switches = {step: gossamer.Topology(graph, peers).matrices() for step, graph in graphs.items()}
    expected = models_by_the_equations(first, hops, 0.9, 4, switches)
    assert numpy.quantile(numpy.abs(gossamer.simulate(run, peers).values - expected), 0.95) < 1e-4


@pytest.mark.long
@pytest.mark.any_device
def test_set_topology_on_nodes_loses_no_correction():
    def run(switches):
        node, model = gossamer.node_group(2), nn.ParameterList([torch.zeros(3000, device=DEVICE)])
        optimizer = sgd(model, momentum=0.5)
        generator = torch.Generator().manual_seed(rank())
        with gossamer.join(model, optimizer, node_group=node, exact_steps=2, lr_scale=1, out=None) as gossip:
            for step in range(8):
                if switches and step in (1, 5):
                    gossip.set_topology("path" if step == 1 else "complete")
                optimizer.zero_grad()
                model[0].dot(torch.randn(3000, generator=generator).to(DEVICE)).backward()
                optimizer.step()
        return flat(model)

    # The gradients do not depend on the weights, so every run that preserves the mean has the same result.
    assert_close(launch(run, 4, True), launch(run, 4, False))


@pytest.mark.long
@pytest.mark.parametrize("peers, limit", [(4, 0.32), (8, 0.48), (12, 0.64)])
def test_traffic_is_bounded_despite_sparse_gradients_and_spikes(peers, limit):
    size, steps = 2**20, 6

    def run():
        model = nn.Embedding(size // 64, 64, sparse=True)
        optimizer = torch.optim.SparseAdam(model.parameters())
        with gossamer.join(model, optimizer, exact_steps=1) as gossip:
            for step in range(3 + steps):
                if step == 3:
                    start = gossip.stats()["bytes_sent"]
                optimizer.zero_grad()
                model(torch.randint(size // 64, (32,))).square().sum().backward()
                if can_clip_sparse_gradients():
                    gossip.clip_grad_norm_(1.0)
                optimizer.step()
                if step == 5 and gossip.rank == 1:
                    model.weight.data[::7] *= 3
            return (gossip.stats()["bytes_sent"] - start) / (size * steps)

    assert limit / 2 < max(gossamer.simulate(run, peers).values) <= limit


def spread_of(weights):
    return torch.stack(list(weights)).var(0, correction=0).mean().sqrt().item()


@pytest.mark.long
def test_keeps_peers_together_at_a_fine_tuning_rate():
    """The weights are 10,000 times as large as an update, which 8-bit models cannot resolve."""

    def run():
        torch.manual_seed(0)
        model = nn.ParameterList([0.15 * torch.randn(16, 256)])
        optimizer = adamw(model, lr=2e-5)
        with gossamer.join(model, optimizer, "auto", exact_steps=5) as gossip:
            torch.manual_seed(1 + gossip.rank)
            for _ in range(60):
                model[0].grad = torch.randn(16, 256)
                optimizer.step()
            return flat(model)

    alone = spread_of(gossamer.simulate(run, 4, synchronization={"local_steps": 10**6}).values)
    assert spread_of(gossamer.simulate(run, 4).values) < alone / 4


@pytest.mark.long_except("3")
@pytest.mark.parametrize("peers", [3, 4])
def test_bf16_models_come_to_rest_without_updates(peers):
    """Rounded corrections must not cause further corrections, which would move the mean at random."""

    def run():
        torch.manual_seed(0)
        model = nn.ParameterList([(0.05 * torch.randn(8, 256)).bfloat16()])
        generator, models = torch.Generator(), []
        with gossamer.join(model, optimizer := sgd(model, lr=2e-5), exact_steps=0, lr_scale=1) as gossip:
            generator.manual_seed(gossip.rank)
            for step in range(90):
                model[0].grad = (torch.randn(8, 256, generator=generator) * (step < 30)).bfloat16()
                optimizer.step()
                if step in (29, 59, 89):
                    models.append(flat(model).float())
        return torch.stack(models)

    trained, later, last = torch.stack(list(gossamer.simulate(run, peers).values), dim=1)
    assert spread_of(last) < spread_of(trained) / 2
    assert (last - later).mean(0).square().mean().sqrt() < 2e-5  # one update


def spread_with_persistent_gradients(create, **settings):
    def run():
        torch.manual_seed(0)
        model = nn.ParameterList([0.1 * torch.randn(16, 64)])
        optimizer = create(model)
        with gossamer.join(model, optimizer, exact_steps=2, lr_scale=1) as gossip:
            gradient = torch.randn(16, 64, generator=torch.Generator().manual_seed(1 + gossip.rank))
            for _ in range(40):
                model[0].grad = gradient.clone()
                optimizer.step()
            return flat(model)

    return spread_of(gossamer.simulate(run, 4, **settings).values)


@pytest.mark.long_except("sgd-whole models")
@pytest.mark.parametrize(
    "settings",
    [{}, {"compression": "bf16"}, {"algorithm": "choco-sgd", "preset": "tuned", "overlap": "delayed"}],
    ids=["default", "whole models", "choco-sgd"],
)
@pytest.mark.parametrize(
    "create", [adamw, lambda model: sgd(model, 0.001, momentum=0.9)], ids=["adamw", "sgd"]
)
def test_lookahead_cancels_the_delay(create, settings):
    delayed = spread_with_persistent_gradients(create, mixing={"lookahead": False}, **settings)
    assert spread_with_persistent_gradients(create, **settings) < 0.95 * delayed


@pytest.mark.long
def test_payloads_keep_the_stability_limit_of_the_delay():
    """Without compression, the peers stay together up to a learning rate of 1 / curvature."""

    def run():
        model, velocity = initial_model(), numpy.zeros(SIZE, numpy.float32)
        with gossamer.Session(model, exact_steps=0, overlap="delayed") as session:
            for step in range(150):
                velocity = 0.9 * velocity + model + update_of(session.rank, step)
                session.begin_update(model, 0.9)
                model -= 0.9 * velocity
                session.exchange(model, 0.9)
            return torch.tensor(model)

    assert spread_of(gossamer.simulate(run, 8).values) < 0.05  # five times the noise


@pytest.mark.long
@pytest.mark.parametrize("where", ["inside", "after"])
def test_lookahead_is_stable_with_pruning(where):
    """Pruning undoes the corrections of the pruned weights, which must not count as an update."""

    def run():
        torch.manual_seed(0)
        model = nn.ParameterList([0.1 * torch.randn(16, 64)])
        mask, optimizer = torch.rand(16, 64) < 0.5, adamw(model, weight_decay=0)

        def prune(*_):
            model[0].data.mul_(mask)

        if where == "inside":
            optimizer.register_step_post_hook(prune)
        with gossamer.join(model, optimizer, exact_steps=2) as gossip:
            torch.manual_seed(1 + gossip.rank)
            for _ in range(60):
                model[0].grad = torch.randn(16, 64) * mask
                optimizer.step()
                if where == "after":
                    prune()
            return flat(model)

    assert spread_of(gossamer.simulate(run, 8).values) < 0.02  # two updates


@pytest.mark.long_except("dtype0-3")
@pytest.mark.parametrize("peers", [3, 4])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_pruned_and_frozen_weights_stay_as_they_are(dtype, peers):
    start = torch.from_numpy(initial_model()).to(dtype).view(-1, TILE)
    kind = torch.arange(SIZE).view_as(start) % 5
    start[kind == 0] = 0
    trained = kind > 1

    def run():
        model = nn.ParameterList([start.clone()])
        optimizer = adamw(model, weight_decay=0)
        with gossamer.join(model, optimizer, exact_steps=2) as gossip:
            generator = torch.Generator().manual_seed(gossip.rank)
            for _ in range(30):
                model[0].grad = (torch.randn(start.shape, generator=generator) * trained).to(dtype)
                optimizer.step()
        return model[0].detach()

    for weights in gossamer.simulate(run, peers).values:
        assert torch.equal(weights[~trained], start[~trained])
        assert not torch.equal(weights, start)


@pytest.mark.long
@pytest.mark.parametrize("peers", [pytest.param(4, marks=pytest.mark.long), 8])
def test_mixes_peers_that_have_their_own_classes(peers):
    steps, classes, features = 300, 8, 128
    torch.manual_seed(0)
    # Each class resembles one class of another peer.
    centres = torch.randn(classes // 2, features).repeat(2, 1) + 0.15 * torch.randn(classes, features)
    each = classes // peers
    labels = torch.randint(each, (steps, peers, 256 // peers)) + each * torch.arange(peers)[:, None]
    test_labels = torch.arange(classes).repeat(1000)
    inputs, test_inputs = (centres[y] + torch.randn(*y.shape, features) for y in (labels, test_labels))

    def accuracy(distributed=True):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(features, 64), nn.ReLU(), nn.Linear(64, classes))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.03, momentum=0.9)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
        gossip = gossamer.join(model, optimizer) if distributed else None
        shards = [gossip.rank] if gossip else list(range(peers))
        for step in range(steps):
            optimizer.zero_grad()
            logits = model(inputs[step, shards].flatten(0, 1))
            nn.functional.cross_entropy(logits, labels[step, shards].flatten()).backward()
            optimizer.step()
            scheduler.step()
        if gossip:
            gossip.finish()
        return (model(test_inputs).argmax(1) == test_labels).float().mean().item()

    assert gossamer.simulate(accuracy, peers).values[0] > accuracy(distributed=False) - 0.03


@pytest.mark.filterwarnings("ignore:all peers appear to train on identical batches")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_equal_updates_keep_the_weights_of_one_process(dtype):
    def run(distributed=True):
        model = mlp().to(dtype)
        optimizer = sgd(model, momentum=0.9)
        undamped = {
            "algorithm": "one-bit-gossip",
            "overlap": "delayed",
            "mixing": {"hops": 3, "lookahead": True},
        }
        gossip = gossamer.join(model, optimizer, **undamped) if distributed else None
        for step in range(10):
            optimizer.zero_grad()
            loss_of(model, step, shard=0).backward()
            optimizer.step()
        weights = flat(model)
        if gossip:
            gossip.finish()
        return weights

    assert_identical(gossamer.simulate(run, 5).values, [run(distributed=False)] * 5)


@pytest.mark.long_except("dtype1")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_resumes_bitwise(tmp_path, dtype):
    def run(directory, steps):
        model = mlp().to(dtype)
        optimizer = sgd(model, momentum=0.9, weight_decay=0.01)
        with gossamer.join(model, optimizer, exact_steps=2, out=None) as gossip:
            gossip.resume(directory)
            for step in range(gossip.step, steps):
                optimizer.zero_grad()
                loss_of(model, step).backward()
                optimizer.step()
            gossip.save(directory)
            return flat(model)

    expected = launch(run, 3, tmp_path / "whole", 12)
    launch(run, 3, tmp_path / "parts", 7)
    assert_identical(launch(run, 3, tmp_path / "parts", 12), expected)


@pytest.mark.long
def test_sharded_optimizer_within_a_node_keeps_the_corrections():
    def run(sharded):
        node, model = gossamer.node_group(2), mlp()
        if sharded:
            optimizer = ZeroRedundancyOptimizer(
                model.parameters(), torch.optim.SGD, node, lr=0.1, momentum=0.9
            )
        else:
            optimizer = sgd(model, momentum=0.9)
        settings = {"exact_steps": 2, "out": None, "lr_scale": 1, "overlap": "delayed"}
        if not sharded:  # the same mixing without lookahead and damping
            settings |= {"algorithm": "one-bit-gossip"}
        with gossamer.join(model, optimizer, node_group=node, **settings):
            train(model, optimizer, 8)
            return flat(model)

    assert_identical(launch(run, 4, True), launch(run, 4, False))


@pytest.mark.long
@pytest.mark.parametrize("leaving", [0, 2])
def test_process_that_runs_out_of_data_loses_no_correction(leaving):
    def run(lookahead):
        node, model = gossamer.node_group(3), nn.ParameterList([torch.zeros(3000)])
        optimizer = sgd(model, momentum=0.5)
        torch.manual_seed(rank())
        settings = {"exact_steps": 0, "mixing": {"lookahead": lookahead}, "out": None}
        with gossamer.join(model, optimizer, node_group=node, **settings):
            for _ in range(4 if rank() == leaving else 10):
                optimizer.zero_grad()
                model[0].dot(torch.randn(3000)).backward()
                optimizer.step()
        return flat(model)

    # The gradients do not depend on the weights, so every run that preserves the mean has the same result.
    assert_close(launch(run, 6, True)[1], launch(run, 6, False)[1])


def test_process_that_misses_the_second_update_of_a_step_loses_no_correction():
    def run(lookahead):
        node, model = gossamer.node_group(2), nn.ParameterList([torch.zeros(2000), torch.zeros(1000)])
        optimizers = [torch.optim.SGD([parameter], lr=0.1, momentum=0.5) for parameter in model]
        torch.manual_seed(rank())
        settings = {"exact_steps": 0, "mixing": {"lookahead": lookahead}, "out": None}
        with gossamer.join(model, optimizers, node_group=node, **settings) as gossip:
            for step in gossip.steps(8):
                model.zero_grad()
                for parameter, optimizer in zip(model, optimizers, strict=True):
                    if (rank(), step) == (1, 4) and optimizer is optimizers[1]:
                        gossip.skip_step()
                        break
                    parameter.dot(torch.randn(len(parameter))).backward()
                    optimizer.step()
        return flat(model)

    assert_close(*launch(lambda: [run(True), run(False)], 4)[0])


def test_rejects_an_invalid_momentum():
    def run():
        model = initial_model()
        with gossamer.Session(model, exact_steps=0, out=None) as session:
            with raises("momentum must be from 0 to 1"):
                session.begin_update(model, 1.5)
            session.finish(model)

    launch(run, 2)
