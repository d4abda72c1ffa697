"""Tests CUDA graphs. tests/gpu/scripts/graphs.py compares more jobs with and without them."""

import contextlib
import itertools
import math

import pytest
import torch
from helpers.devices import FAKE_GPUS
from helpers.training import assert_identical, batch, flat, join, mlp, raises, rank, sgd
from launching import launch
from torch import nn

import gossamer

pytestmark = pytest.mark.gpu


def capture_backward(model):
    """Returns a function that replays a forward and a backward pass on a step's batch."""
    static = batch(0, 0)
    torch.autograd.grad(nn.functional.cross_entropy(model(static[0]), static[1]), list(model.parameters()))
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        nn.functional.cross_entropy(model(static[0]), static[1]).backward()

    def replay(step):
        for target, value in zip(static, batch(rank(), step), strict=True):
            target.copy_(value)
        graph.replay()

    return replay


def backward(model, step):
    x, y = batch(rank(), step)
    nn.functional.cross_entropy(model(x), y).backward()


def addresses(model):
    return [tensor.data_ptr() for tensor in (*model.parameters(), *model.buffers())]


@pytest.mark.skipif(not FAKE_GPUS, reason="tests the stand-in for graphs")
def test_stand_in_knows_only_addresses():
    def run():
        weights, graph = torch.ones(3, device="cuda"), torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            assert torch.cuda.is_current_stream_capturing()
            doubled = 2 * weights.add_(1)
        assert weights.tolist() == [1] * 3 and doubled.isnan().all()
        version = weights._version
        graph.replay()
        assert weights.tolist() == [2] * 3 and doubled.tolist() == [4] * 3 and weights._version == version

        weights.data = weights.clone()
        with raises("has been freed", kind=RuntimeError):
            graph.replay()
        with raises("not permitted", kind=RuntimeError), torch.cuda.graph(torch.cuda.CUDAGraph()):
            weights.sum().item()

    launch(run, 1)


@pytest.mark.parametrize("algorithm", [None, "d-psgd", "choco-sgd", "gradient-tracking", "all-reduce"])
def test_nothing_moves_the_model(algorithm, tmp_path):
    def run():
        model = mlp(norm=True)
        optimizer, original = sgd(model), addresses(model)
        with join(model, optimizer, algorithm) as gossip:
            for step in range(3):
                optimizer.zero_grad()
                backward(model, step)
                optimizer.step()
                assert addresses(model) == original
            with gossip.averaged_model():
                assert addresses(model) == original
            gossip.save(tmp_path)
        assert addresses(model) == original

        with join(model, optimizer, algorithm) as gossip:
            gossip.resume(tmp_path, read_only=True)
            assert addresses(model) == original

    launch(run, 2)


@pytest.mark.parametrize("is_graphed_first", [True, False], ids=["before joining", "after joining"])
def test_graphed_module_trains_as_without_graphs(is_graphed_first):
    def fit(graphed):
        model = mlp(norm=True)
        optimizer = sgd(model)
        if graphed and is_graphed_first:
            torch.cuda.make_graphed_callables(model, (batch(0, 0)[0],))
        with join(model, optimizer, exact_steps=2):
            if graphed and not is_graphed_first:
                torch.cuda.make_graphed_callables(model, (batch(0, 0)[0],))
            for step in range(6):
                optimizer.zero_grad()
                backward(model, step)
                optimizer.step()
        return flat(model)

    launch(lambda: assert_identical(fit(True), fit(False)), 2)


@pytest.mark.parametrize("keeps_gradients", [False, True], ids=["new gradients", "existing gradients"])
@pytest.mark.parametrize("nodes", [False, True], ids=["peers", "nodes"])
def test_replayed_gradients_are_corrected_after_the_warm_up(nodes, keeps_gradients):
    def fit(graphed, node):
        model = mlp()
        optimizer, replay = sgd(model), None
        with join(model, optimizer, "gradient-tracking", exact_steps=4, node_group=node) as gossip:
            for step in range(8):
                if replay is None or keeps_gradients:
                    optimizer.zero_grad(set_to_none=not keeps_gradients)
                if graphed and step == 2:
                    replay = capture_backward(model)
                if replay:
                    with gossip.no_sync():
                        replay(step)
                else:
                    backward(model, step)
                optimizer.step()
        return flat(model)

    def run():
        node = False
        if nodes:
            torch.distributed.init_process_group("gloo")
            node = gossamer.node_group(2)
        assert_identical(fit(True, node), fit(False, node))

    launch(run, 4 if nodes else 2)


@pytest.mark.parametrize("algorithm", [None, "d-psgd", "all-reduce"])
def test_replays_are_unscaled_and_clipped_like_backward_passes(algorithm):
    def fit(graphed):
        model, scaler = mlp(), torch.amp.GradScaler(init_scale=4.0)
        optimizer, (x, y), scales = sgd(model), batch(0, 0), []

        def compute():
            scaler.scale(nn.functional.cross_entropy(model(x), y)).backward()

        compute()  # creates the scale
        model.zero_grad()
        if graphed:
            with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
                compute()
        with join(model, optimizer, algorithm, **({} if algorithm else {"exact_steps": 3})) as gossip:
            for step in range(9):
                for static, value in zip((x, y), batch(rank(), step), strict=True):
                    static.copy_(value)
                if rank() == 1 and step in (1, 5, 6):
                    x.fill_(math.inf)
                if graphed:
                    with gossip.no_sync():
                        graph.replay()
                else:
                    optimizer.zero_grad()
                    compute()
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                scaler.step(optimizer)
                scaler.update()
                scales.append(scaler.get_scale())
        return flat(model), scales, gossip.step

    launch(lambda: assert_identical(fit(True), fit(False)), 2)


@pytest.mark.parametrize("warm_up", ["reduced", "local", "in place"])
def test_passes_that_warm_up_for_a_capture_do_not_hide_its_replays(warm_up):
    def fit(graphed):
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer, "all-reduce") as gossip:
            with gossip.no_sync() if warm_up == "local" else contextlib.nullcontext():
                backward(model, 0)
            optimizer.zero_grad(set_to_none=warm_up != "in place")
            replay = graphed and capture_backward(model)
            for step in range(4):
                if replay:
                    optimizer.zero_grad(set_to_none=False)
                    with gossip.no_sync():
                        replay(step)
                else:
                    optimizer.zero_grad()
                    backward(model, step)
                if step == 1:  # a step that all peers skip
                    gossip.clip_grad_norm_(0.1)
                    continue
                if step != 2:
                    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
        return flat(model)

    launch(lambda: assert_identical(fit(True), fit(False)), 2)


def test_each_optimizer_of_a_step_may_have_its_own_graph():
    def fit(graphed):
        models = nn.ModuleList([mlp(1), mlp(2)])
        optimizers = [sgd(model) for model in models]
        with join(models, optimizers, exact_steps=3) as gossip:
            replays = [graphed and capture_backward(model) for model in models]
            for step, (model, optimizer, replay) in itertools.product(
                range(5), list(zip(models, optimizers, replays, strict=True))
            ):
                if replay:
                    with gossip.no_sync():
                        replay(step)
                else:
                    optimizer.zero_grad()
                    backward(model, step)
                optimizer.step()
        return flat(models)

    launch(lambda: assert_identical(fit(True), fit(False)), 2)


def test_averaged_model_keeps_reassigned_weights_and_overlapping_buffers():
    def run():
        model, table = mlp(), torch.arange(8.0, device="cuda")
        model.register_buffer("table", table)
        model.register_buffer("head", table[:2])
        address = model[0].weight.data_ptr()
        with join(model, sgd(model)) as gossip:
            with gossip.averaged_model():
                state = model.state_dict()
                model[0].weight.data = torch.full_like(model[0].weight, 7)
                gossip.state_dict()
            assert (model[0].weight == 7).all() and model[0].weight.data_ptr() == address
            assert state["table"].tolist() == table.tolist() == list(range(8))

    launch(run, 2)


def test_new_gradients_that_share_memory_on_one_rank_are_separated():
    def run():
        model = nn.ParameterList([torch.ones(2, 2), torch.ones(2, 2)]).cuda()
        first, second = model
        with join(model, sgd(model), "all-reduce"):
            total = first.t() + (2 * second.t() if rank() else second.t())
            (total * torch.ones(2, 2, device="cuda").t()).sum().backward()
            assert (first.grad == 1).all() and (second.grad == 1.5).all()

    launch(run, 2)


def test_graph_evaluates_the_averaged_model():
    def run():
        model, (x, _) = mlp(), batch(0, 0)
        optimizer, graph = sgd(model), torch.cuda.CUDAGraph()
        with torch.no_grad():
            model(x)
            with torch.cuda.graph(graph):
                output = model(x)
        with join(model, optimizer) as gossip:
            backward(model, 0)
            optimizer.step()
            with gossip.averaged_model(), torch.no_grad():
                graph.replay()
                assert_identical(output, model(x))
                averaged = output.cpu()
            graph.replay()
            assert not torch.equal(output.cpu(), averaged)
        return averaged

    assert_identical(*launch(run, 2))


@pytest.mark.parametrize("exact_steps", [0, 5])
def test_optimizer_cannot_be_captured(exact_steps):
    def run():
        model = mlp()
        optimizer = sgd(model)
        x, y = batch(0, 0)
        with raises("outside the graph"), join(model, optimizer, exact_steps=exact_steps):
            backward(model, 0)
            optimizer.step()
            with torch.cuda.graph(torch.cuda.CUDAGraph()):
                nn.functional.cross_entropy(model(x), y).backward()
                optimizer.step()

    launch(run, 2)
