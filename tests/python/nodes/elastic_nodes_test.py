"""Nodes of two processes that fail and return while the others train."""

import contextlib
import ctypes
import itertools
import json
import os
import signal
import socket
import sys
import time
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from gossamer._core import Worker
from helpers.devices import DEVICE, init_node_world, needs_gpus
from helpers.elastic_job import Job, history, read, wait_until
from helpers.elastic_job import train_until_done as train_without_a_wrapper
from helpers.hosts import move_to
from helpers.nodes import needs_fsdp
from helpers.training import adamw, flat, long, loss_of, mlp, train
from torch.distributed.fsdp import fully_shard

import gossamer
from gossamer._comm.tensors import checksum
from gossamer._runtime.loop import ExplicitLoop

sys.path.append(str(Path(__file__).parents[2] / "network"))
import sites  # noqa: E402

pytestmark = [needs_fsdp, pytest.mark.full]

SIZE = 2
CLONE_NEWUTS = 0x04000000
TUNED = {"auto": {}, "ad-psgd": {"preset": "tuned"}, "choco-sgd": {"preset": "tuned"}}


def takes(order):
    """Returns True in the one process that finds the file of this name first."""
    with contextlib.suppress(FileNotFoundError):
        Path(order).unlink()
        return True
    return False


def die_if_ordered(moment):
    node, local_rank = os.environ["GOSSAMER_RANK"], os.environ["RANK"]
    if takes(f"kill-{moment}-{node}.{local_rank}") or takes(f"kill-{moment}-any.{local_rank}"):
        os.kill(os.getpid(), signal.SIGKILL)


class Witness:
    """Travels with the state, and says where and when that was taken, and what the optimizer had then."""

    def __init__(self, optimizer):
        self.optimizer, self.step, self.received = optimizer, 0, None
        self.has_other_moments = False
        optimizer.register_load_state_dict_post_hook(lambda _: setattr(self, "has_other_moments", True))

    def moments(self):
        """The second ones, because a receiver resets the first (see momentum_test.py)."""
        return [checksum(state["exp_avg_sq"]) for state in self.optimizer.state.values()]

    def state_dict(self):
        if self.step:
            die_if_ordered("saving")  # a checkpoint, or the state for a joining node
        return {"origin": [os.environ["GOSSAMER_RANK"], self.step], "moments": self.moments()}

    def load_state_dict(self, state):
        die_if_ordered("loading")
        self.received = state

    def record_origin(self, process):
        if self.received:
            if self.has_other_moments:
                assert self.moments() == self.received["moments"]
            else:
                assert self.step, "only a process that has trained can keep its state"
                Path(f"kept-{process}").touch()
            with open(f"origins-{process}", "a") as file:
                file.write(json.dumps(self.received["origin"]) + "\n")
            self.received, self.has_other_moments = None, False


def train_until_done(algorithm="auto", sharded=True, evaluates=False, **settings):
    init_node_world()
    model = mlp(norm=True)
    if sharded:
        fully_shard(model, mesh=dist.DeviceMesh(DEVICE, list(range(SIZE))))
    optimizer = adamw(model, foreach=False)
    witness = Witness(optimizer)
    defaults = {
        "exact_steps": 2,
        "membership": {"mode": "elastic"},
        "timeouts": {"heartbeat_interval": "200 ms"},
        "checkpoint": {"every": "1 h"},
    }
    settings = defaults | TUNED[algorithm] | settings
    with gossamer.join(model, optimizer, algorithm, node_group=True, out="out", **settings) as gossip:
        gossip.register_state(witness=witness)
        gossip.resume("checkpoints")
        first_step = gossip.step
        witness.record_origin(gossip.rank)
        while Path(f"compile-{gossip.rank}").exists():  # a loop with collectives in every step has no dry run
            time.sleep(0.02)
        for step in gossip.steps(sys.maxsize):
            witness.record_origin(gossip.rank)
            optimizer.zero_grad()
            with open(f"micro-batches-{gossip.rank}", "a") as file:
                file.write(f"{step} {gossip.micro_batches}\n")
            loss_of(model, step, shard=gossip.rank).backward()
            gossip.clip_grad_norm_(1.0)
            die_if_ordered("update")
            if takes(f"corrupt-{gossip.rank}"):
                next(model.parameters()).grad.fill_(torch.nan)
            optimizer.step()
            die_if_ordered("round")  # the exchange is still running in the background
            witness.step = gossip.step
            time.sleep(0.1)
            if evaluates:
                if takes(f"suspend-{gossip.rank}"):
                    os.kill(os.getpid(), signal.SIGSTOP)
                with gossip.averaged_model():  # compares, fetches and averages the buffers
                    pass
            orders = gossip.all_gather((gossip.rank, Path("done").exists(), Path("pause").exists()))
            members, done, pause = zip(*orders, strict=True)
            while any(pause) and Path("pause").exists():
                Path(f"paused-{gossip.rank}").touch()
                time.sleep(0.02)
            with open(f"steps-{gossip.rank}", "a") as file:
                file.write(json.dumps([gossip.step, members]) + "\n")
            if any(done):
                break
    result = {"model": flat(model), "first step": first_step}
    torch.save(result, f"result-{gossip.rank}")


class Nodes(Job):
    """Gives each node its own torch.distributed world. The keys of ``processes`` are ranks in the run."""

    def launch(self, count, *args, log=None, **settings):
        def run():
            if log:  # capfd would lose what the processes write while it is read
                os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2)
            train_until_done(*args, **settings)

        self.count = count
        self.function = run
        for node in range(count):
            self.start_node(node)
        self.wait_for_nodes(*range(count))

    def start_node(self, node):
        store = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": self.free_port(), "WORLD_SIZE": SIZE}
        for local_rank in range(SIZE):
            self.start(
                SIZE * node + local_rank, peers=self.count, GOSSAMER_RANK=node, RANK=local_rank, **store
            )

    def ranks(self, *nodes):
        return [SIZE * node + local_rank for node in nodes for local_rank in range(SIZE)]

    def wait_for_nodes(self, *nodes):
        self.wait_for_members(*self.ranks(*nodes))

    def has_exited(self, node):
        return not any(self.processes[process].is_alive() for process in self.ranks(node))

    def fail(self, moment, node, local_rank):
        """Kills one process at a moment of its step, and waits until its node is gone."""
        Path(f"kill-{moment}-{node}.{local_rank}").touch()
        wait_until(lambda: self.has_exited(node))

    def restart(self, *nodes):
        for node in nodes:
            self.start_node(node)
        self.wait_for_nodes(*range(self.count))

    def finish(self):
        """Also checks that the processes of a node had the same members, and received the same state."""
        results = super().finish()
        for node in range(self.count):
            first, second = (dict(history(process)) for process in self.ranks(node))
            assert all(first[step] == second[step] for step in first.keys() & second.keys())
            assert len({read(f"origins-{process}") for process in self.ranks(node)}) == 1
        assert results[0]["model"].isfinite().all()
        return results


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with contextlib.ExitStack() as cleanup:
        yield Nodes(cleanup)


def origins(process):
    return [json.loads(line) for line in read(f"origins-{process}").splitlines()]


def assert_never_restarted(nodes, node):
    """The node has taken every step, in the processes with which the job began."""
    for process in nodes.ranks(node):
        steps = [step for step, _ in history(process)]
        assert steps == list(range(1, len(steps) + 1)) and not origins(process)


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["auto", *long("ad-psgd", "choco-sgd")])
def test_sharded_node_returns_after_a_kill_in_a_round(nodes, algorithm):
    nodes.launch(3, algorithm)
    wait_until(lambda: len(history(0)) > 3)
    nodes.fail("round", 2, 1)
    nodes.wait_for_nodes(0, 1)
    nodes.restart(2)
    nodes.kill(*nodes.ranks(0))  # it has the rendezvous address, and writes the results
    nodes.wait_for_nodes(1, 2)
    nodes.restart(0)
    nodes.finish()
    assert_never_restarted(nodes, 1)
    assert len(origins(0)) == len(origins(4)) == 1
    assert Path("out/model.safetensors").exists()


@pytest.mark.long
@pytest.mark.parametrize("sharded", [True, *long(False)])
def test_node_returns_during_the_exact_start(nodes, sharded):
    nodes.launch(3, sharded=sharded, exact_steps=10**6)
    nodes.fail("update", 1, 0)
    nodes.wait_for_nodes(0, 2)
    nodes.restart(1)
    nodes.finish()
    assert_never_restarted(nodes, 0)


@pytest.mark.long
def test_balanced_node_returns(nodes):
    nodes.launch(2, balance="auto", gradient_accumulation_steps=2)
    wait_until(lambda: len(history(0)) > 3)
    nodes.fail("round", 1, 1)
    nodes.wait_for_nodes(0)
    alone_since = len(history(0))
    wait_until(lambda: len(history(0)) > alone_since + 10)
    nodes.restart(1)
    wait_until(lambda: origins(2) and read("micro-batches-2").split()[-1] != "1")
    nodes.finish()
    first, second = (read(f"micro-batches-{process}").splitlines() for process in nodes.ranks(1))
    assert first == second
    assert any(line.endswith(" 1") for line in first)  # until it had a share again


def test_kill_during_a_checkpoint_and_restart_of_the_job(nodes):
    nodes.launch(3, checkpoint={"every": "3 steps"})
    nodes.fail("saving", 1, 1)
    nodes.wait_for_nodes(0, 2)
    nodes.restart(1)
    assert_never_restarted(nodes, 0)
    wait_until(lambda: len(history(0)) > 9)
    reached = len(history(0))
    nodes.kill(*nodes.ranks(0, 1, 2))
    nodes.restart(0, 1, 2)
    (resumed,) = {result["first step"] for result in nodes.finish()}
    assert reached - 6 <= resumed and resumed % 3 == 0


@pytest.mark.long
def test_node_learns_of_its_donor_while_that_computes(nodes):
    """Each further step boundary that it had to wait for would cost it a step."""
    nodes.launch(3, log="log")
    nodes.kill(*nodes.ranks(2))
    nodes.wait_for_nodes(0, 1)
    Path("pause").touch()
    wait_until(lambda: all(Path(f"paused-{process}").exists() for process in nodes.ranks(0, 1)))
    nodes.start_node(2)
    wait_until(lambda: read("log").count("requesting the model") >= SIZE)
    Path("pause").unlink()
    nodes.wait_for_nodes(0, 1, 2)
    nodes.finish()


@pytest.mark.long
@pytest.mark.parametrize("loses_donor", [False, *long(True)])
def test_nodes_train_while_a_process_of_a_new_one_compiles(nodes, loses_donor):
    nodes.launch(3, evaluates=True)
    nodes.kill(*nodes.ranks(2))
    nodes.wait_for_nodes(0, 1)
    Path("compile-5").touch()
    nodes.start_node(2)
    wait_until(lambda: origins(5))
    for _ in range(5):
        nodes.wait_for_nodes(0, 1)
    if loses_donor:
        donor = int(origins(5)[0][0])
        nodes.kill(*nodes.ranks(donor))
        nodes.start_node(donor)
    Path("compile-5").unlink()
    nodes.wait_for_nodes(0, 1, 2)
    nodes.finish()


@pytest.mark.long
@pytest.mark.parametrize(("algorithm", "sharded"), [("choco-sgd", True), ("ad-psgd", False)])
def test_node_on_another_host_downloads_after_its_dry_run(nodes, algorithm, sharded):
    if reason := sites.missing():
        pytest.skip(reason)

    def run():
        init_node_world()
        torch.manual_seed(0)
        model = torch.nn.Linear(1024, 512)
        if sharded:
            fully_shard(model, mesh=dist.DeviceMesh("cpu", list(range(SIZE))))
        optimizer, initial, seen = adamw(model), checksum(model.weight), []
        assert ctypes.CDLL(None).unshare(CLONE_NEWUTS) == 0
        socket.sethostname(f"127.0.0.{1 + int(os.environ['GOSSAMER_RANK'])}")
        # A tuned preset would measure the link, and find it fast.
        settings = {"exact_steps": 2, "membership": {"mode": "elastic"}}
        with gossamer.join(model, optimizer, algorithm, node_group=True, out=None, **settings) as gossip:
            torch.manual_seed(gossip.rank)
            for step in gossip.steps(sys.maxsize):
                seen.append((gossip.in_dry_run, checksum(model.weight) == initial, not optimizer.state))
                optimizer.zero_grad()
                model(torch.randn(1024) * (torch.nan if gossip.in_dry_run else 1)).square().mean().backward()
                optimizer.step()
                time.sleep(0.1)
                if step % 3 == 0:
                    members, done = zip(*gossip.all_gather((gossip.rank, Path("done").exists())), strict=True)
                    with open(f"steps-{gossip.rank}", "a") as file:
                        file.write(json.dumps([gossip.step, members]) + "\n")
                    if any(done):
                        break
            assert not gossip.rejoined or seen[:2] == [(True, True, True), (False, False, False)]
        torch.save({"model": flat(model)}, f"result-{gossip.rank}")

    nodes.count, nodes.function = 2, run
    nodes.restart(0, 1)
    nodes.kill(*nodes.ranks(1))
    nodes.wait_for_nodes(0)
    nodes.restart(1)
    nodes.finish()


@pytest.mark.long
def test_kill_during_a_recovery(nodes):
    """First the joining node loses a process, and then its donor does."""
    nodes.launch(3)
    nodes.kill(*nodes.ranks(2))
    nodes.wait_for_nodes(0, 1)
    nodes.start_node(2)
    nodes.fail("loading", 2, 1)
    Path("origins-4").unlink(missing_ok=True)  # its sibling may have begun its dry run
    nodes.wait_for_nodes(0, 1)
    Path("kill-saving-any.1").touch()
    nodes.start_node(2)
    wait_until(lambda: nodes.has_exited(0) or nodes.has_exited(1))
    nodes.restart(0 if nodes.has_exited(0) else 1)
    nodes.finish()


@pytest.mark.gpu
@pytest.mark.long
@pytest.mark.parametrize(
    ("test", "args"),
    [
        (test_sharded_node_returns_after_a_kill_in_a_round, ["auto"]),
        (test_node_returns_during_the_exact_start, [True]),
        (test_kill_during_a_checkpoint_and_restart_of_the_job, []),
        (test_kill_during_a_recovery, []),
    ],
    ids=["round", "exact-start", "checkpoint", "recovery"],
)
def test_kills_on_gpus(fork_server, tmp_path, monkeypatch, test, args):
    """Unlike Gloo, NCCL does not notice that a process has exited."""
    needs_gpus(SIZE)
    monkeypatch.chdir(tmp_path)

    def run():
        with contextlib.ExitStack() as cleanup:
            test(Nodes(cleanup), *args)

    fork_server.call(run)


@pytest.mark.long
@pytest.mark.parametrize("local_rank", [1, *long(0)])
@pytest.mark.parametrize("collective", [3, *long(*range(4, 10))])
def test_run_finishes_while_a_node_connects(nodes, collective, local_rank, monkeypatch):
    """One process stalls after a collective of its node. The leader has connected before the third."""

    def create_worker(options, all_gather):
        calls = itertools.count(1)

        def gather_and_stall(message):
            messages = all_gather(message)
            if (next(calls), dist.get_rank()) == (collective, local_rank):
                Path("done").touch()
                wait_until(Path("finished").exists)
            return messages

        return Worker(options, gather_and_stall)

    nodes.launch(2)
    nodes.fail("round", 1, 0)
    monkeypatch.setattr("gossamer._comm.node.Worker", create_worker)
    nodes.start_node(1)
    wait_until(lambda: nodes.has_exited(0))
    Path("finished").touch()
    assert nodes.exit_codes() == [0] * 4


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd"])
@pytest.mark.parametrize("exact_steps", [2, 10**6])
@pytest.mark.parametrize("size", [1, SIZE])
def test_early_stop_while_a_peer_is_admitted(nodes, size, exact_steps, algorithm, monkeypatch):
    """The members decide to stop between the state transfer to a new peer and its first step."""
    late = 2

    def wait_for_decision(_):
        Path("done").touch()
        wait_until(Path("decided").exists)

    def report_admission(loop, confirm=ExplicitLoop.confirm_iteration):
        if Path("decided").exists():
            Path("admitted").touch()
        return confirm(loop)

    monkeypatch.setattr(ExplicitLoop, "confirm_iteration", report_admission)

    def run():
        settings = TUNED[algorithm] | {"membership": {"mode": "elastic"}, "timeouts": {"stall": "1 s"}}
        if size > 1:
            init_node_world()
            settings["node_group"] = True
        model = mlp()
        optimizer = adamw(model)
        optimizer.register_load_state_dict_post_hook(wait_for_decision)
        with gossamer.join(
            model, optimizer, algorithm, exact_steps=exact_steps, out="out", **settings
        ) as gossip:
            gossip.resume("checkpoints")
            for step in gossip.steps(sys.maxsize):
                if (step, gossip.node_rank, gossip.rejoined) == (4, late, False):
                    os.kill(os.getpid(), signal.SIGKILL)
                assert not gossip.rejoined, "it trains on alone"
                train(model, optimizer, 1, step)
                time.sleep(0.2)
                if any(gossip.all_gather(Path("done").exists())):
                    break
            Path("decided").touch()
            wait_until(Path("admitted").exists)

    def start(peer):
        if size > 1:
            nodes.start_node(peer)
        else:
            nodes.start(peer, peers=3)

    nodes.count, nodes.function = 3, run
    for peer in range(3):
        start(peer)
    wait_until(lambda: not any(nodes.processes[late * size + index].is_alive() for index in range(size)))
    start(late)
    assert nodes.exit_codes() == [0] * 3 * size
    assert Path("out/model.safetensors").exists()


@pytest.mark.long
def test_returning_node_does_not_decide_alone(nodes):
    def run():
        init_node_world()
        model = mlp()
        fully_shard(model, mesh=dist.DeviceMesh(DEVICE, list(range(SIZE))))
        optimizer = adamw(model, foreach=False)
        settings = {"membership": {"mode": "elastic"}, "exact_steps": 3, "out": None}
        with gossamer.join(model, optimizer, node_group=True, **settings) as gossip:
            for step in gossip.steps(sys.maxsize):
                train(model, optimizer, 1, step)
                time.sleep(0.1)
                if (step, gossip.node_rank, gossip.rejoined) == (6, 2, False):
                    os.kill(os.getpid(), signal.SIGKILL)
                if any(gossip.all_gather(gossip.rejoined)):
                    break
        Path(f"result-{gossip.rank}").write_text(f"{step} {checksum(flat(model))}")

    nodes.count, nodes.function = 3, run
    for node in range(3):
        nodes.start_node(node)
    wait_until(lambda: nodes.has_exited(2))
    nodes.start_node(2)
    assert nodes.exit_codes() == [0] * 3 * SIZE
    assert len({read(f"result-{process}") for process in nodes.ranks(0, 1, 2)}) == 1


def test_node_fails_while_the_others_leave(nodes):
    """Its second process aborts, which must not pass for a release from the final barrier."""

    def run():
        init_node_world()
        model = mlp()
        gossip = gossamer.join(model, node_group=True, out="out", membership={"mode": "elastic"})
        exports = itertools.count()

        def fail_in_final_export(*_):
            if next(exports) == 0:  # the local model
                return
            if gossip.local_rank == 0:
                os.kill(os.getpid(), signal.SIGKILL)
            wait_until(lambda: all(Path(f"leaving-{process}").exists() for process in nodes.ranks(0, 1)))

        if gossip.node_rank == 2:
            model.register_state_dict_pre_hook(fail_in_final_export)
        gossip._export = Path(f"leaving-{gossip.rank}").touch  # the last call before the barrier
        gossip.finish()

    nodes.count, nodes.function = 3, run
    for node in range(3):
        nodes.start_node(node)
    assert nodes.exit_codes() == [0, 0, 0, 0, -signal.SIGKILL, 5]
    assert Path("out/model.safetensors").exists()


@pytest.mark.long
def test_bad_update_of_one_shard_replaces_the_state_of_its_node(nodes):
    nodes.launch(2)
    wait_until(lambda: len(history(0)) > 3)
    Path("corrupt-3").touch()
    wait_until(lambda: origins(2))
    nodes.wait_for_nodes(0, 1)
    nodes.finish()
    assert_never_restarted(nodes, 0)


@pytest.mark.long
def test_eviction_of_one_process_during_an_evaluation(nodes):
    """Its sibling is still a member, but must not go on to other collectives than the remaining nodes."""
    nodes.launch(3, log="log", evaluates=True, timeouts={"heartbeat_interval": "200 ms", "heartbeat": "5 s"})
    wait_until(lambda: len(history(0)) > 3)
    Path("suspend-5").touch()
    wait_until(lambda: f"(pid {nodes.processes[5].pid}) is gone" in read("log"))
    os.kill(nodes.processes[5].pid, signal.SIGCONT)
    wait_until(lambda: origins(4) or any(map(nodes.has_exited, range(3))))
    nodes.wait_for_nodes(0, 1, 2)
    nodes.finish()
    assert Path("kept-4").exists() == Path("kept-5").exists()


@pytest.mark.long_except("True-5")
@pytest.mark.parametrize(("sharded", "process"), [(True, 5), (False, 5), (False, 0)])
def test_others_continue_while_one_process_of_a_node_is_frozen(nodes, sharded, process):
    """With a sharded model, its sibling waits in a collective of the script."""
    nodes.launch(3, sharded=sharded, timeouts={"heartbeat_interval": "200 ms", "heartbeat": "5 s"})
    os.kill(nodes.processes[process].pid, signal.SIGSTOP)
    steps = len(history(2))
    wait_until(lambda: len(history(2)) > steps + 10)
    os.kill(nodes.processes[process].pid, signal.SIGCONT)
    nodes.wait_for_nodes(0, 1, 2)
    nodes.finish()
    assert_never_restarted(nodes, 1)


@pytest.mark.long
def test_node_keeps_its_state_after_a_short_suspension(nodes):
    nodes.launch(3, log="log", timeouts={"heartbeat_interval": "200 ms", "heartbeat": "5 s"})
    wait_until(lambda: len(history(0)) > 3)
    for process in nodes.ranks(2):
        os.kill(nodes.processes[process].pid, signal.SIGSTOP)
    wait_until(lambda: "is gone" in read("log"))
    for process in nodes.ranks(2):
        os.kill(nodes.processes[process].pid, signal.SIGCONT)
    wait_until(lambda: origins(4) or any(map(nodes.has_exited, range(3))))
    nodes.wait_for_nodes(0, 1, 2)
    nodes.finish()
    assert Path("kept-4").exists() and Path("kept-5").exists()


@pytest.mark.long
@pytest.mark.parametrize("call", ["resume", "barrier"])
def test_node_that_freezes_before_its_first_step_rejoins(nodes, call, monkeypatch):
    resume = gossamer.Gossip.resume

    def freeze_and_resume(gossip, directory):
        if takes(f"suspend-{gossip.rank}"):
            os.kill(os.getpid(), signal.SIGSTOP)
        if call == "barrier":
            gossip.barrier()
        return resume(gossip, directory)

    monkeypatch.setattr(gossamer.Gossip, "resume", freeze_and_resume)
    nodes.count = 3
    nodes.function = lambda: train_until_done(timeouts={"heartbeat_interval": "200 ms", "heartbeat": "5 s"})
    for process in nodes.ranks(2):
        Path(f"suspend-{process}").touch()
    for node in range(3):
        nodes.start_node(node)
    nodes.wait_for_nodes(0, 1)
    for process in nodes.ranks(2):
        os.kill(nodes.processes[process].pid, signal.SIGCONT)
    nodes.wait_for_nodes(0, 1, 2)
    nodes.finish()


@pytest.mark.long
def test_node_without_a_quorum_forms_the_run_again(nodes):
    nodes.launch(2, log="log", timeouts={"heartbeat_interval": "200 ms", "heartbeat": "5 s"})
    wait_until(lambda: len(history(2)) > 3)
    nodes.kill(*nodes.ranks(0))
    wait_until(lambda: list(Path("checkpoints").glob("*/manifest-1.local-1.json")))
    assert "is gone" in read("log"), "the cause must appear before the node waits"
    nodes.restart(0)
    nodes.finish()
    assert origins(0)[0][0] == "1" and not origins(2)


@pytest.mark.long
def test_stop_request_of_one_process_saves_its_node_and_pauses_the_others(nodes):
    nodes.launch(2, membership={"mode": "elastic", "min_peers": 2})
    os.kill(nodes.processes[3].pid, signal.SIGTERM)
    wait_until(lambda: nodes.has_exited(1))
    assert [nodes.processes[process].exitcode for process in nodes.ranks(1)] == [130, 130]
    last = history(2)[-1][0]
    assert len(list(Path("checkpoints", str(last)).glob("manifest-1*.json"))) == SIZE
    nodes.restart(1)
    nodes.finish()
    assert_never_restarted(nodes, 0)
    assert origins(2)[0][1] <= last + 5


@pytest.mark.parametrize(
    ("has_world", "node_group"),
    [
        (True, None),
        pytest.param(False, None, marks=pytest.mark.long),
        pytest.param(True, True, marks=pytest.mark.long),
    ],
)
def test_host_of_one_torchrun_job_fails_and_is_replaced(nodes, has_world, node_group):
    """The script need not ask for nodes. The replacement has a torchrun of its own."""

    def train_in_job():
        del os.environ["GOSSAMER_RANK"], os.environ["GOSSAMER_PEERS"]
        move_to("aabbcc")
        if has_world:
            dist.init_process_group("gloo")
        train_without_a_wrapper(node_group)

    def replace():
        os.environ.update(TORCHELASTIC_RUN_ID="standalone", LOCAL_WORLD_SIZE="2", GROUP_WORLD_SIZE="1")
        train_without_a_wrapper(node_group)

    nodes.count, nodes.function = 3, train_in_job
    store = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": nodes.free_port(), "WORLD_SIZE": 3 * SIZE}
    nodes.start(*nodes.ranks(0, 1, 2), peers=3, TORCHELASTIC_RUN_ID="job", GROUP_WORLD_SIZE=3, **store)
    nodes.wait_for_nodes(0, 1, 2)
    nodes.processes[3].kill()
    wait_until(lambda: nodes.has_exited(1))
    nodes.wait_for_nodes(0, 2)
    nodes.function = replace
    nodes.restart(1)
    nodes.finish()
    assert_never_restarted(nodes, 0)


@pytest.mark.long
def test_two_nodes_return_at_once(nodes):
    nodes.launch(3)
    for node in 2, 1:
        nodes.kill(*nodes.ranks(node))
        nodes.wait_for_nodes(*range(node))
    nodes.restart(1, 2)
    nodes.finish()
    assert_never_restarted(nodes, 0)


def test_process_that_is_blocked_exits_with_its_sibling(nodes):
    def block():
        with gossamer.join(mlp(), node_group=True, out=None, membership={"mode": "elastic"}):
            Path(f"joined-{os.environ['RANK']}").touch()
            time.sleep(3600)  # as in a collective of NCCL

    nodes.count, nodes.function = 1, block
    nodes.start_node(0)
    wait_until(lambda: Path("joined-0").exists() and Path("joined-1").exists())
    nodes.kill(1)
    assert nodes.exit_codes() == [5]


@pytest.mark.long
@pytest.mark.parametrize(
    ("limits", "join"),
    [({"min_peers": 2, "last_call": "5 s"}, "1 h"), ({}, "30 s")],
    ids=["min_peers", "default"],
)
def test_node_with_a_process_that_misses_the_start_leaves_at_once(limits, join, nodes, monkeypatch):
    def run():
        name = "log-{GOSSAMER_RANK}.{RANK}".format(**os.environ)
        for descriptor in 1, 2:
            os.dup2(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_APPEND), descriptor)
        train_until_done(membership={"mode": "elastic", **limits}, timeouts={"join": join})

    monkeypatch.setenv("GOSSAMER_LOG", "debug")
    nodes.function, nodes.count = run, 3
    nodes.start_node(1)
    nodes.start_node(2)
    wait_until(lambda: all("retrying" in read(f"log-{node}.0") for node in (1, 2)))
    late = nodes.processes[5].pid
    os.kill(late, signal.SIGSTOP)
    nodes.start_node(0)
    wait_until(lambda: "starting without some peers" in read("log-0.1"))
    os.kill(late, signal.SIGCONT)

    wait_until(lambda: nodes.has_exited(2))
    nodes.wait_for_nodes(0, 1)
    nodes.restart(2)
    nodes.finish()


@pytest.mark.long
def test_nodes_start_without_node_0(nodes):
    membership = {"mode": "elastic", "min_peers": 2, "last_call": "1 s"}
    nodes.function, nodes.count = lambda: train_until_done(membership=membership), 3
    nodes.rendezvous += f",127.0.0.1:{nodes.free_port()}"
    nodes.start_node(1)
    nodes.start_node(2)
    nodes.wait_for_nodes(1, 2)
    nodes.restart(0)
    nodes.finish()
