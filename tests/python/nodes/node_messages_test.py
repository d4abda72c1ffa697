"""The barriers and short messages of a node, in shared memory and over Gloo."""

import os
import random
import signal
import time
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from helpers.hosts import move_to
from helpers.training import adamw, flat, join, long, loss_of, mlp, rank
from launching import launch

import gossamer
from gossamer import _core
from gossamer._comm import node_messages
from gossamer._comm.local_group import Call, NodeCollectives

ONE_HOST, TWO_HOSTS = "aaa", "aab"


def connect(hosts):
    move_to(hosts)
    dist.init_process_group("gloo")
    return NodeCollectives(dist.group.WORLD, dist.group.WORLD, list(range(len(hosts))), owned=False)


def gloo_collectives(group=None):
    return (group or dist.group.WORLD)._get_backend(torch.device("cpu"))._get_sequence_number_for_group()


def wait_for(path):
    while not path.exists():
        time.sleep(0.01)


def message_of(number, sender):
    generator = random.Random(f"{number} {sender}")
    return generator.randbytes(generator.choice([0, 1, 9, 4086, 4087, 70_000]))


def flags_of(number, sender):
    generator = random.Random(f"{number} {sender}")
    return [generator.random() < 0.5 for _ in range(1 + 5000 * (number % 10 == 0))]


@pytest.mark.parametrize("hosts", [ONE_HOST, TWO_HOSTS])
def test_messages_and_counts_arrive_whole_and_in_order(hosts):
    def run():
        group = connect(hosts)
        before = gloo_collectives()
        for number in range(40):
            expected = [message_of(number, sender) for sender in range(3)]
            assert group.all_gather_bytes(expected[rank()]) == expected
            flags = [flags_of(number, sender) for sender in range(3)]
            assert group.count(flags[rank()]) == list(map(sum, zip(*flags, strict=True)))
        return gloo_collectives() - before

    for collectives in launch(run, 3):
        assert collectives == 0 if hosts == ONE_HOST else collectives >= 80


def test_only_long_messages_need_gloo():
    def run():
        group, counts = connect("aa"), []
        for size in range(2**18 - 11, 2**18 + 2):
            expected, before = [b"short", random.Random(size).randbytes(size)], gloo_collectives()
            assert group.all_gather_bytes(expected[rank()]) == expected
            counts.append(gloo_collectives() - before)
        return counts

    assert launch(run, 2) == [[0] * 12 + [1]] * 2


@pytest.mark.parametrize("unable", [0, 1])
def test_all_use_gloo_if_one_cannot_map_the_memory(unable):
    def run():
        if rank() == unable:
            failing = mock.Mock(side_effect=gossamer.Error("permission denied"))
            node_messages.SharedGather = mock.Mock(create=failing, open=failing)
        group = connect(ONE_HOST)
        before = gloo_collectives()
        return group.all_gather(rank()), gloo_collectives() - before

    assert launch(run, 3) == [([0, 1, 2], 1)] * 3


@pytest.mark.parametrize("hosts", ["aa", "ab"])
def test_announced_barrier_does_not_block_and_survives_later_ones(hosts, tmp_path):
    def run():
        group = connect(hosts)
        if rank() == 1:
            wait_for(tmp_path / "announced")
        pending = group.start_barrier(Call.GRADIENTS, 7 + rank())
        (tmp_path / "announced").touch()
        later = [group.all_gather(10 * number + rank()) for number in range(3)]
        return group.complete_barrier(pending), later

    expected = ([Call.GRADIENTS] * 2, [7, 8]), [[0, 1], [10, 11], [20, 21]]
    assert launch(run, 2) == [expected] * 2


@pytest.mark.parametrize("way", ["close", "stop_alone", "drop"])
def test_process_that_leaves_fails_the_later_barriers_only(way, tmp_path):
    """It stays alive until the other one has noticed."""

    def run():
        group = connect("aa")
        last = group.start_barrier(Call.STEP, rank())
        if rank() == 1:
            group.complete_barrier(last)
            if way == "close":
                group.close(aborted=False)
            elif way == "stop_alone":
                group.stop_alone()
            else:
                del group, last
            (tmp_path / "left").touch()
            return wait_for(tmp_path / "noticed")
        wait_for(tmp_path / "left")
        assert group.complete_barrier(last)[1] == [0, 1]
        with pytest.raises(gossamer.PeerLostError) as caught:
            group.barrier()
        (tmp_path / "noticed").touch()
        return str(caught.value)

    expected = "has stopped on request" if way == "stop_alone" else "one of ranks [0, 1] has failed"
    assert expected in launch(run, 2)[0]


def test_signal_interrupts_a_barrier_which_then_fails_for_the_late_process(tmp_path):
    def run():
        group = connect("aa")
        group.barrier()  # both are done with Gloo
        if rank() == 1:
            wait_for(tmp_path / "interrupted")
            with pytest.raises(gossamer.PeerLostError):
                group.barrier()
            return

        def ring_soon():
            signal.signal(signal.SIGALRM, signal.default_int_handler)
            signal.setitimer(signal.ITIMER_REAL, 0.05)
            return mock.MagicMock()

        with pytest.raises(KeyboardInterrupt):
            group.complete_barrier(group.start_barrier(Call.STEP), while_late=ring_soon)
        (tmp_path / "interrupted").touch()

    launch(run, 2)


def test_killed_process_fails_the_round_and_the_memory_has_no_name():
    def run():
        readable, writable = os.pipe()
        if not (child := os.fork()):
            os.read(readable, 1)  # blocks
            os._exit(0)
        before = set(Path("/proc/self/maps").read_text().splitlines())
        gather = _core.SharedGather.create([os.getpid(), child])
        added = set(Path("/proc/self/maps").read_text().splitlines()) - before
        [shared] = [line for line in added if line.split()[1] == "rw-s"]
        assert shared.endswith("/memfd:gossamer (deleted)")

        gather.post(b"")
        assert gather.wait(0.01) is None
        os.kill(child, signal.SIGKILL)
        with pytest.raises(RuntimeError, match="has left the node barrier"):
            while gather.wait(0.01) is None:
                pass
        os.waitpid(child, 0)
        os.close(writable)

    launch(run, 1)


def test_forked_child_does_not_disconnect_its_parent():
    """A DataLoader's workers inherit the memory."""

    def run():
        gather = _core.SharedGather.create([os.getpid()])
        if not (child := os.fork()):
            del gather
            os._exit(0)
        os.waitpid(child, 0)
        gather.post(b"alive")
        return gather.wait(0)

    assert launch(run, 1) == [[b"alive"]]


@pytest.mark.parametrize("algorithm", long("auto", "d-psgd", "choco-sgd"))
def test_training_gives_the_same_weights_as_over_gloo(algorithm):
    def train(node):
        model = mlp()
        settings = {} if algorithm == "auto" else {"preset": "tuned"}
        with join(model, optimizer := adamw(model), algorithm, node_group=node, **settings) as gossip:
            before = gloo_collectives(node)
            for step in gossip.steps(32):
                optimizer.zero_grad()
                loss_of(model, step).backward()
                gossip.clip_grad_norm_(0.1)
                optimizer.step()
            return flat(model).tolist(), gloo_collectives(node) - before

    def run():
        node = gossamer.node_group(2)
        shared = train(node)
        with mock.patch("gossamer._comm.local_group.share_memory", return_value=None):
            return shared, train(node)

    for (weights, few), (expected, many) in launch(run, 4):
        assert weights == expected and many >= few + 2 * 32
