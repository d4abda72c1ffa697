"""The default makes each host one peer. Hosts are emulated by their names; tests/cluster uses namespaces."""

import contextlib
import multiprocessing
import os
import signal
import socket
import time
import warnings
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from helpers.hosts import move_to, on_hosts
from helpers.training import (
    adamw,
    assert_close,
    assert_identical,
    flat,
    join,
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
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from gossamer import GossipDataParallel, PeerLostError, node_group
from gossamer._comm import local_group, node_reducer
from gossamer._training.node_barriers import NodeBarriers


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch):
    monkeypatch.setattr(node_reducer, "BUCKET_BYTES", 40)


def clipped_step(model, optimizer, loss, context=contextlib.nullcontext):
    optimizer.zero_grad()
    loss.backward()
    with context():
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
    optimizer.step()


def test_machines_may_have_the_same_name(tmp_path, monkeypatch):
    def count_peers():
        boot_id = tmp_path / f"boot-{rank()}"
        boot_id.write_text(socket.gethostname())
        monkeypatch.setattr("gossamer._comm.local_group._BOOT_ID", boot_id)
        socket.gethostname = lambda: "ubuntu"
        with join(mlp()) as gossip:
            return gossip.num_nodes

    assert on_hosts("aabb", count_peers) == [2] * 4


@pytest.mark.quick
@pytest.mark.parametrize("hosts", ["abab", *long("aaabbb", "abcabc")])
def test_equals_ddp_and_then_one_peer_per_host(hosts, monkeypatch):
    # The processes of a host would damp the parts of a matrix separately.
    monkeypatch.setattr("gossamer._comm.parameters._shape_in_memory", lambda tensor: [tensor.numel()])
    names = sorted(set(hosts))

    def fit(model, shards, steps):
        optimizer = sgd(model, momentum=0.9)
        for step in range(steps):
            clipped_step(model, optimizer, sum(loss_of(model, step, shard) for shard in shards) / len(shards))
            yield flat(model)

    def whole_host():
        model = mlp(seed=rank())
        with join(model, exact_steps=3, compression=None, overlap="delayed"):
            return list(fit(model, [i for i, host in enumerate(hosts) if host == names[rank()]], 8))

    def run():
        model = GossipDataParallel(
            mlp(seed=rank()), exact_steps=3, compression=None, overlap="delayed", out=None
        )
        gossip = model.gossip
        assert (gossip.rank, gossip.world_size) == (rank(), len(hosts))
        assert (gossip.node_rank, gossip.num_nodes) == (names.index(hosts[rank()]), len(names))
        assert gossip.all_gather(rank()) == list(range(len(hosts)))
        models = list(fit(model, [rank()], 8))
        model.finish()
        dist.init_process_group("gloo")  # fails if the run has initialized it
        assert_close(models[:3], list(fit(DistributedDataParallel(mlp(seed=rank())), [rank()], 3)))
        dist.barrier()
        return models

    expected = launch(whole_host, len(names))
    assert (expected[0][-1] - expected[1][-1]).abs().max() > 1e-3
    assert_close(on_hosts(hosts, run), [expected[names.index(host)] for host in hosts])


@pytest.mark.long
def test_which_runs_are_grouped(tmp_path):
    (tmp_path / "plain.yaml").write_text("exact_steps: 5\n")
    (tmp_path / "graph.yaml").write_text("algorithm: auto\ntopology: {family: one-peer-exponential}\n")
    elastic = {"mode": "elastic"}
    cases = [
        ({}, 2, None),
        ({"algorithm": "auto"}, 2, None),
        ({"config": tmp_path / "plain.yaml"}, 2, None),
        ({"node_group": False}, 4, None),
        ({"algorithm": "d-psgd"}, 4, None),
        ({"algorithm": "ad-psgd", "preset": "tuned"}, 2, None),
        ({"algorithm": "choco-sgd", "preset": "tuned"}, 2, None),
        ({"algorithm": "choco-sgd", "preset": "tuned", "topology": "ring"}, 4, None),
        ({"algorithm": "all-reduce"}, 4, None),
        ({"algorithm": "auto", "topology": "one-peer-exponential"}, 4, None),
        ({"config": tmp_path / "graph.yaml"}, 4, None),
        ({"membership": elastic}, 4, "gossamer run --nproc-per-node"),
    ]
    with_one_world = [
        ({"membership": elastic}, 2, None),
        ({"membership": elastic, "algorithm": "ad-psgd", "preset": "tuned"}, 2, None),
        ({"membership": elastic, "algorithm": "choco-sgd", "preset": "tuned"}, 2, None),
        ({"membership": elastic, "node_group": False}, 4, None),
        ({"membership": elastic | {"min_peers": 2}}, 2, None),
        ({"membership": elastic | {"max_peers": 3}}, 3, None),  # fewer than there are processes
        ({"algorithm": "ad-psgd", "preset": "tuned"}, 2, None),
    ]

    have_left = multiprocessing.get_context("fork").Barrier(4)

    def check(model, settings, peers, warning):
        have_left.wait()  # the previous run may use the same rendezvous address
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            with join(model, **settings) as gossip:
                assert gossip.num_nodes == peers, settings
        texts = [str(item.message) for item in caught if "separate peers" in str(item.message)]
        assert len(texts) == bool(warning and rank() == 0), settings
        assert all(warning in text and "node_group=False" in text for text in texts), texts

    def run():
        move_to("aabb")
        for case in cases:
            check(mlp(), *case)
        check(nn.Linear(1, 1), {}, 4, "too few")
        with mock.patch.dict(os.environ, GOSSAMER_ALGORITHM="auto", GOSSAMER_TOPOLOGY="ring"):
            check(mlp(), {}, 4, None)
        with mock.patch.dict(os.environ, TORCHELASTIC_RUN_ID="gossamer-1"):  # as under `gossamer run`
            check(mlp(), {"membership": elastic}, 2, None)
            check(mlp(), {"membership": elastic | {"restarts": 1}}, 4, "restarts single processes")
            check(mlp(), {"membership": elastic | {"min_peers": 3}}, 4, "min_peers")
        for hosts, warning in ("aaab", "1 to 3 processes"), ("abcd", None), ("aaaa", None):
            move_to(hosts)
            check(mlp(), {}, 4, warning)
        move_to("aabb")
        dist.init_process_group("gloo")
        for case in with_one_world:
            check(mlp(), *case)

    launch(run, 4)


def test_script_owns_torch_distributed(capsys, monkeypatch):
    monkeypatch.setenv("GOSSAMER_LOG", "info")

    def run():
        del os.environ["GOSSAMER_RENDEZVOUS"]
        dist.init_process_group("gloo")
        model = mlp()
        with join(model) as gossip:
            train(model, sgd(model), 2)
            dist.barrier()
            dist.destroy_process_group()
            train(model, sgd(model), 2)
        return gossip.num_nodes

    assert on_hosts("aabb", run) == [2] * 4
    assert capsys.readouterr().out.count("each of the 2 nodes is one peer") == 1


class Irregular(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(20, 6, sparse=True)
        self.never, self.sometimes, self.shared = (nn.Linear(6, 6) for _ in range(3))
        self.half_precision = nn.Linear(6, 6).bfloat16()

    def forward(self, step):
        x = self.embedding(torch.tensor([rank(), step + 5]))
        x = self.sometimes(x) if (rank() + step) % 3 == 0 else x
        for _ in range(1 + rank() % 2):
            x = checkpoint(self.shared, x, use_reentrant=True)
        return self.half_precision(x.bfloat16()).float().square().mean()


@pytest.mark.parametrize("exact_steps", [0, *long(4)])
def test_averages_irregular_gradients(exact_steps):
    def run():
        model, reference = Irregular(), Irregular()
        optimizer = sgd(model)
        with join(model, optimizer, exact_steps=exact_steps) as gossip:
            ranks = range(4) if exact_steps else [rank() & 2, rank() | 1]
            for step in range(4):
                reference.load_state_dict(model.state_dict())
                for module in model, reference:
                    module.zero_grad()
                    module(step).backward()
                everyone = gossip.all_gather([p.grad for p in reference.parameters()])
                for index, parameter in enumerate(model.parameters()):
                    used = [everyone[i][index] for i in ranks if everyone[i][index] is not None]
                    assert (parameter.grad is None) == (not used)
                    if used:
                        assert parameter.grad.is_sparse == used[0].is_sparse
                        expected = sum(gradient.to_dense().float() for gradient in used) / len(ranks)
                        tolerance = 1e-6 if parameter.dtype == torch.float32 else expected.abs().max() / 64
                        assert_close(parameter.grad.to_dense().float(), expected, float(tolerance))
                optimizer.step()

    on_hosts("aabb", run)


def test_averages_what_the_hooks_leave():
    def halve(parameter):
        parameter.grad.data.mul_(0.5)

    def replace(parameter):
        parameter.grad = parameter.grad.clamp(-0.01, 0.01)

    def gradients(model, kind, shard):
        parameters = list(model.parameters())
        if kind == "earlier":  # changes a gradient whose bucket has been sent
            hooks = [parameters[0].register_post_accumulate_grad_hook(lambda _: replace(parameters[-1]))]
        else:
            hook = {"in place": halve, "replaced": replace}[kind]
            hooks = [parameter.register_post_accumulate_grad_hook(hook) for parameter in parameters]
        model.zero_grad()
        loss_of(model, 0, shard).backward()
        for handle in hooks:
            handle.remove()
        return torch.cat([parameter.grad.flatten() for parameter in parameters])

    def run():
        model, reference = mlp(), mlp()
        optimizer = torch.optim.SGD(model.parameters(), lr=0)
        with join(model, optimizer, exact_steps=0):
            for kind in "in place", "replaced", "earlier":
                shards = [rank() // 2 * 2, rank() // 2 * 2 + 1]
                expected = sum(gradients(reference, kind, shard) for shard in shards) / 2
                assert_close(gradients(model, kind, rank()), expected)

    on_hosts("aabb", run)


def test_reduces_during_the_backward_pass():
    def run():
        layers, early = nn.Sequential(*(nn.Linear(6, 6) for _ in range(5))), []
        model = nn.ModuleList([layers, nn.Linear(6, 6)])  # the unused layer is in the first bucket
        optimizer = sgd(model)
        with join(model, optimizer) as gossip:
            train(layers, optimizer, 1)
            group = gossip._comm.node.group
            with mock.patch.object(group, "start_sum", wraps=group.start_sum) as sums:
                layers[0].weight.register_hook(lambda _: early.append(sums.call_count))
                train(layers, optimizer, 1)
        return *early, sums.call_count

    assert on_hosts("aabb", run) == [(5, 6)] * 4


@pytest.mark.long
@pytest.mark.parametrize(("exact_steps", "overlap"), [(6, "delayed"), (0, "delayed"), (0, "none")])
@pytest.mark.parametrize("lengths", [(0, 9, 8, 4), (9, 5, 9, 9)])
def test_processes_may_skip_steps_and_finish_early(lengths, exact_steps, overlap):
    def has_batch(shard, step):
        return step < lengths[shard] and (shard, step) != (3, 2)

    def undamped():
        """Makes the reference follow the rule that a node damps only the steps of all its processes."""
        return mock.patch.object(NodeBarriers, "all_update", return_value=False)

    def fit(shards, divisor):
        torch.manual_seed(1)
        # Each process's slice is one layer, because the parts of a matrix would be damped separately.
        model = nn.Sequential(nn.Linear(6, 6), nn.ReLU(), nn.Linear(6, 6))
        optimizer = sgd(model)
        with join(model, optimizer, exact_steps=exact_steps, overlap=overlap, compression=None) as gossip:
            for step in gossip.steps(max(lengths[shard] for shard in shards)):
                optimizer.zero_grad()
                if losses := [loss_of(model, step, shard) for shard in shards if has_batch(shard, step)]:
                    with undamped() if len(losses) < len(shards) else contextlib.nullcontext():
                        # By the node's own norm, because an estimate lacks the processes that skip.
                        clipped_step(model, optimizer, sum(losses) / divisor, gossip.no_sync)
        return flat(model)

    expected = launch(lambda: fit([2 * rank(), 2 * rank() + 1], 2), 2)[0]
    assert_close(on_hosts("aabb", lambda: fit([rank()], 1)), [expected] * 4)


@pytest.mark.long
def test_uneven_epochs_with_adam_and_checkpoints(tmp_path):
    def run():
        model = mlp().bfloat16()
        optimizer = adamw(model)
        with join(model, optimizer, exact_steps=2, checkpoint={"every": "2 steps"}) as gossip:
            gossip.resume(tmp_path)
            first = gossip.step
            for _, batches in gossip.epochs(range([0, 4, 3, 4][rank()]), 3, allow_uneven=True):
                for _ in batches:
                    train(model, optimizer, 1, gossip.step)
        return first, flat(model)

    models = [model for _, model in on_hosts("aabb", run)]
    assert_identical(models, models[:1] * 4)
    assert models[0].isfinite().all() and not torch.equal(models[0], flat(mlp().bfloat16()))
    assert {first for first, _ in on_hosts("aabb", run)} <= {10, 12}


@pytest.mark.long
def test_requeued_job_resumes_on_any_hosts(tmp_path):
    def run(name, total):
        model = mlp()
        optimizer = adamw(model)
        with join(model, optimizer, exact_steps=2) as gossip:
            gossip.resume(tmp_path / name)
            first, loaded = gossip.step, flat(model)
            for step in gossip.steps(total):
                train(model, optimizer, 1, step)
            gossip.save(tmp_path / name)
        return first, loaded, flat(model)

    on_hosts("aabb", run, "resumed", 5)
    result = on_hosts("ccdd", run, "resumed", 9)[0]
    assert_identical(result[2], on_hosts("aabb", run, "whole", 9)[0][2])
    for hosts, total in ("aaa", 10), ("aabb", 11):
        previous, result = result, on_hosts(hosts, run, "resumed", total)[0]
        assert result[0] == total - 1
        assert_close(result[1], previous[2], 0.02)


@pytest.mark.long
def test_one_process_may_extend_the_timeout():
    def run():
        model = mlp()
        with join(model, timeouts={"hang": "4 s"}) as gossip:
            if rank() == 0:
                with gossip.extend_timeout(600):
                    time.sleep(8)
            train(model, sgd(model), 4)

    on_hosts("aabb", run)


def test_mistakes_are_reported():
    def different_models():
        join(nn.Linear(*[(6, 8), (8, 6)][rank() % 2], bias=False))

    def late_collective():
        with join(mlp()) as gossip, gossip.averaged_model() if rank() % 2 else contextlib.nullcontext():
            pass

    with raises("shape of weight"):
        on_hosts("aabb", different_models)
    with raises("has called finish()", "is in a collective"):
        on_hosts("aabb", late_collective)


@pytest.mark.long
def test_all_reduce_is_grouped_beyond_its_ring():
    def run():
        model = mlp()
        with join(model, None, "all-reduce", timeouts={"heartbeat": "120 s"}) as gossip:
            train(model, sgd(model), 2 + (rank() == 0))
        return gossip.num_nodes, flat(model)

    model = mlp()
    optimizer = sgd(model)
    for step, shards in enumerate([35, 35, 1]):
        optimizer.zero_grad()
        (sum(loss_of(model, step, shard) for shard in range(shards)) / 35).backward()
        optimizer.step()
    assert_close(on_hosts("abcde" * 7, run), [(5, flat(model))] * 35)


class StalledSibling:
    """Rank 1 stalls in ``arrive()`` until rank 0, which gets Ctrl-C soon after it, has left the block."""

    def __init__(self, directory):
        os.mkfifo(directory / "pipe")
        self._pipe, self._cleanup = directory / "pipe", contextlib.ExitStack()

    def arrive(self, *_):
        if rank() == 1:
            self._pipe.read_bytes()
            raise InterruptedError
        if rank() == 0:
            self._cleanup.enter_context(self._pipe.open("wb"))
            signal.signal(signal.SIGALRM, signal.default_int_handler)
            signal.setitimer(signal.ITIMER_REAL, 0.3)

    def error_of(self, function):
        with self._cleanup, pytest.raises((KeyboardInterrupt, InterruptedError, PeerLostError)) as caught:
            function()
        return caught.type


@pytest.mark.long_except("False-backward")
@pytest.mark.parametrize("place", ["backward", "gather"])
@pytest.mark.parametrize("own_group", [False, *long(True)])
def test_ctrl_c_does_not_wait_for_stalled_process(tmp_path, place, own_group):
    sibling, gather = StalledSibling(tmp_path), local_group.start_gather

    def gather_after_arrival(group, output, own):
        if output.dtype == torch.float32:  # the processes have passed the node barrier
            sibling.arrive()
        return gather(group, output, own)

    def run():
        model = mlp()
        with join(model, optimizer := sgd(model), **{"node_group": node_group(2)} if own_group else {}):
            if place == "backward":  # leaves buckets in flight
                model[0].weight.register_hook(sibling.arrive)
            else:
                local_group.start_gather = gather_after_arrival
            train(model, optimizer, 3)

    errors = on_hosts("aabb", sibling.error_of, run)
    assert errors == [KeyboardInterrupt, InterruptedError, PeerLostError, PeerLostError]


def test_ctrl_c_interrupts_creation_of_node_group(tmp_path):
    sibling = StalledSibling(tmp_path)

    def run():
        dist.init_process_group("gloo")
        sibling.arrive()
        node_group()

    assert launch(sibling.error_of, 2, run) == [KeyboardInterrupt, InterruptedError]
