"""Growth, partitions and hangs, with peers that are started and killed individually."""

import contextlib
import ctypes
import json
import multiprocessing
import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
import safetensors.torch
import torch
from helpers.elastic_job import TIMEOUT_S, Job, history, read, records, train_until_done, wait_until
from helpers.training import (
    assert_close,
    assert_identical,
    flat,
    join,
    mlp,
    rank,
    sgd,
    train,
    train_in_loop,
)
from launching import launch
from torch.nn.parallel import DistributedDataParallel

import gossamer
from gossamer._runtime.launch import reserve_port

sys.path.append(str(Path(__file__).parents[2] / "network"))
import sites

pytestmark = pytest.mark.full

CLONE_NEWUTS, CLONE_NEWIPC = 0x04000000, 0x08000000


def wait_for_log(text):
    """Reads pytest's capture file. readouterr() would truncate it, and lose what a peer writes meanwhile."""
    wait_until(lambda: text.encode() in Path("/proc/self/fd/2").read_bytes())


def incidents(kind):
    return [entry for entry in records("out/incidents.jsonl") if entry["kind"] == kind]


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def job():
    with contextlib.ExitStack() as cleanup:
        yield Job(cleanup)


def test_grows_to_max_peers(job):
    job.function = lambda: train_until_done(max_peers=5)
    job.start(0, 1, peers=2)
    job.wait_for_members(0, 1)
    job.start(2, peers=3)
    job.start(4, peers=5)
    job.wait_for_members(0, 1, 2, 4)
    results = job.finish()
    assert_close(results[0]["model"], torch.stack([result["local"] for result in results]).mean(0))
    assert history(4)[0][0] > 1


@pytest.mark.long_except("0")
@pytest.mark.parametrize("exact_steps", [0, 10**6])
def test_starts_with_min_peers_and_pauses_below(job, exact_steps):
    job.function = lambda: train_until_done(exact_steps=exact_steps, min_peers=3, last_call="0 s")
    job.start(0, 1, 3, peers=4)
    job.wait_for_members(0, 1, 3)
    job.kill(3)
    wait_until(lambda: incidents("quorum_loss"))
    assert list(Path("out/checkpoints").glob("*/*.safetensors"))
    job.start(2, peers=4)
    job.wait_for_members(0, 1, 2)
    job.finish()
    assert history(2)[0][0] == incidents("quorum_loss")[0]["step"] + 1


def test_joins_while_rank_0_is_down(job):
    job.rendezvous += f",127.0.0.1:{job.free_port()},127.0.0.1:{job.free_port()}"
    job.start(0, 1, 2, peers=3)
    job.wait_for_members(0, 1, 2)
    job.kill(0)
    job.wait_for_members(1, 2)
    job.kill(2)
    job.start(2, peers=3)
    job.wait_for_members(1, 2)
    job.start(0, peers=3)
    job.wait_for_members(0, 1, 2)
    job.finish()


def recorded_members(peer):
    return json.loads(read(f"disk-{peer}/members/{peer}.json") or "{}").get("ranks")


@pytest.mark.long
def test_restart_refuses_to_train_next_to_former_members(job):
    def start(*ranks, **membership):
        job.function = lambda: train_until_done(disk=f"disk-{rank()}", min_peers=2, max_peers=4, **membership)
        job.start(*ranks, peers=2 if ranks[0] == 0 else 4)

    start(0, 1)
    job.wait_for_members(0, 1)
    start(2, 3)
    job.wait_for_members(0, 1, 2, 3)
    wait_until(lambda: recorded_members(0) == [0, 1, 2, 3])
    for peer in 0, 1:
        job.kill(peer)
        survivors = list(range(peer + 1, 4))
        wait_until(lambda ranks=survivors: all(recorded_members(member) == ranks for member in ranks))
    job.wait_for_members(2, 3)

    # The survivors do not know this address, so they cannot reach the restarted peers.
    job.rendezvous, job.processes = f"127.0.0.1:{job.free_port()}", {}
    os.mkdir("other-site")
    for peer in 0, 1:
        os.rename(f"disk-{peer}", f"other-site/disk-{peer}")
    os.chdir("other-site")
    for _ in range(2):  # a refused restart must not erase the record
        start(0, 1)
        assert job.exit_codes() == [5, 5] and not history(0)
    start(0, 1, force_restart=True)
    job.wait_for_members(0, 1)

    wait_until(lambda: recorded_members(0) == [0, 1])
    job.kill(0, 1)
    start(0, 1)
    job.wait_for_members(0, 1)
    job.finish()


def test_restart_does_not_need_members_that_are_known_to_be_gone(job):
    timeouts = {"heartbeat": "4 s", "rejoin": "6 s"}
    job.function = lambda: train_until_done(timeouts=timeouts, disk="disk-0", min_peers=2, max_peers=4)
    job.start(0, 1, 2, 3, peers=4)
    job.wait_for_members(0, 1, 2, 3)
    wait_until(lambda: recorded_members(0) == [0, 1, 2, 3])
    for peer in 1, 2, 3:  # makes the failures simultaneous
        os.kill(job.processes[peer].pid, signal.SIGSTOP)
    job.kill(1, 2, 3)
    wait_until(lambda: not job.processes[0].is_alive())
    job.processes = {}
    job.start(0, 1, peers=2)
    job.wait_for_members(0, 1)
    job.finish()


def test_new_run_leaves_the_checkpoints_of_an_earlier_run():
    def run(steps):
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer, membership={"mode": "elastic"}, force=True) as gossip:
            if not steps:
                return gossip.resume("checkpoints")["steps"], gossip.step
            train_in_loop(gossip, optimizer, steps)
            gossip.save("checkpoints", steps=steps)

    launch(run, 2, 6)
    with pytest.raises(gossamer.Error, match="has checkpoints of another run"):
        launch(run, 2, 3)
    assert launch(run, 2, 0) == [(6, 6)] * 2


def test_restart_keeps_checkpoint_of_missing_host(job, capfd):
    def run(script):
        model = mlp()
        optimizer = sgd(model)
        membership = {"mode": "elastic", "max_peers": 2}
        with join(
            model, optimizer, membership=membership, timeouts={"heartbeat_interval": "200 ms"}
        ) as gossip:
            gossip.resume(f"disk-{rank()}")
            return script(gossip, lambda steps: train_in_loop(gossip, optimizer, steps))

    def save_at_different_steps(gossip, advance):
        for peer, steps in enumerate([5, 195]):
            advance(steps)
            if peer == rank():
                gossip.save(f"disk-{rank()}")

    def save_after_rank_1_has_joined(gossip, advance):
        advance(1)
        Path("started").touch()
        while len(gossip.all_gather(None)) < 2:
            time.sleep(0.01 * 1.1**gossip.step)  # exceeds every timeout long before step 200
            advance(1)
        for _ in range(2):
            advance(1)
            gossip.save(f"disk-{rank()}", keep=1)
        assert gossip.step < 200

    launch(run, 2, save_at_different_steps)
    shutil.rmtree("disk-0/200")  # saved by finish(); only the missing host shall have that step
    job.function = lambda: run(save_after_rank_1_has_joined)
    job.start(0, peers=1)
    wait_until(Path("started").exists)
    job.start(1, peers=2)
    assert job.exit_codes() == [0, 0]
    assert "has a checkpoint at step 200" in capfd.readouterr().err
    assert launch(run, 2, lambda gossip, _: gossip.step) == [200, 200]
    assert "has a checkpoint at step" not in capfd.readouterr().err


def test_restart_needs_only_the_disks_of_members_that_stopped_together():
    def run(stop):
        model = mlp()
        optimizer = sgd(model)
        with join(
            model,
            optimizer,
            membership={"mode": "elastic", "max_peers": 3},
            timeouts={"heartbeat_interval": "200 ms"},
        ) as gossip:
            gossip.resume(f"disk-{rank()}")
            if not stop:
                return gossip.step
            with pytest.raises(SystemExit):
                for step in gossip.steps(sys.maxsize):
                    train(model, optimizer, 1)
                    if step == 0:
                        gossip.request_stop()
                        gossip.barrier()

    launch(run, 3, True)
    for peer in 1, 2:
        shutil.copytree(f"disk-{peer}", "disk-0", dirs_exist_ok=True)
    assert launch(run, 1, False) == [1]


needs_sites = pytest.mark.skipif(bool(sites.missing()), reason=str(sites.missing()))


def start_on_hosts(job, network):
    def train_on_host():
        libc = ctypes.CDLL(None)
        with open(f"/run/netns/{network.hosts[rank()]}") as namespace:
            assert libc.setns(namespace.fileno(), 0) == 0 and libc.unshare(CLONE_NEWUTS | CLONE_NEWIPC) == 0
        socket.sethostname(f"n{rank()}")
        train_until_done(timeouts={"heartbeat": "4 s"})

    job.function = train_on_host
    ranks = range(len(network.hosts))
    for peer in ranks:
        job.start(peer, peers=len(ranks), **network.environment(peer))
    job.wait_for_members(*ranks)


@needs_sites
def test_routes_around_broken_link(job, capfd):
    with sites.Sites(4) as network:
        start_on_hosts(job, network)
        network.cut(0, 1)
        wait_for_log("continuing without this link")
        for _ in range(20):
            job.wait_for_members(0, 1, 2, 3)
        network.heal()
        wait_for_log("restored the data connection")
        wait_for_log("is reachable directly again")
        job.wait_for_members(0, 1, 2, 3)
        job.finish()
    assert all(members == [0, 1, 2, 3] for _, members in history(0)), "a peer was evicted"


@needs_sites
def test_run_forms_again_after_outage(job):
    with sites.Sites(4) as network:
        start_on_hosts(job, network)
        network.isolate_all()
        wait_until(lambda: len(list(Path("out/checkpoints").glob("*/peer-*.safetensors"))) >= 4)
        network.heal()
        job.wait_for_members(0, 1, 2, 3)
        job.finish()
    steps = [step for step, _ in history(0)]
    assert steps == sorted(set(steps)), "steps were lost"


@pytest.mark.long_except("waiting")
@pytest.mark.parametrize("in_step", [False, True], ids=["waiting", "still-in-its-step"])
def test_survivor_waits_for_restarted_majority(job, capfd, in_step):
    job.function = lambda: train_until_done(timeouts={"heartbeat": "4 s"})
    job.start(0, 1, 2, peers=3)
    job.wait_for_members(0, 1, 2)
    if in_step:
        Path("pause-2").touch()
        wait_until(Path("paused-2").exists)
    for peer in 0, 1:  # makes the failures simultaneous
        os.kill(job.processes[peer].pid, signal.SIGSTOP)
    job.kill(0, 1)
    lost_at = history(0)[-1][0]
    job.start(0, 1, peers=3)
    if in_step:
        wait_for_log("joined the run in progress")
        Path("pause-2").unlink()
    job.wait_for_members(0, 1, 2)
    job.finish()
    steps = [step for step, _ in history(0)]
    assert steps == sorted(set(steps)) and steps[-1] > lost_at


@needs_sites
@pytest.mark.parametrize(
    ("site_of", "majority"),
    [([0, 1, 1], (1, 2)), pytest.param([0, 0, 0, 0, 1, 1, 1, 1], (0, 1, 2, 3), marks=pytest.mark.long)],
)
def test_partitioned_minority_rejoins(job, site_of, majority):
    ranks = range(len(site_of))
    with sites.Sites(len(ranks), site_of) as network:
        start_on_hosts(job, network)
        network.partition()
        for _ in range(20):
            job.wait_for_members(*majority)
        steps_of_majority = [step for step, _ in history(majority[0])[-10:]]
        network.heal()
        job.wait_for_members(*ranks)
        job.finish()
    for peer in set(ranks) - set(majority):
        assert not any(step in steps_of_majority for step, _ in history(peer)), "both sides kept training"
    assert incidents("quorum_loss")


def is_stopped(process):
    return read(f"/proc/{process.pid}/stat").rpartition(") ")[2].startswith("T")


@pytest.mark.long_except("others training", "averaging")
@pytest.mark.parametrize("moment", ["others training", "others finished", "averaging"])
def test_eviction_during_finish(job, moment):
    """Peer 0, which would write the results, is suspended until the others have evicted it."""

    def suspend():
        if rank() == 0 and not Path("suspended").exists():
            Path("suspended").touch()
            signal.raise_signal(signal.SIGSTOP)
        return 0.0

    def run():
        model = mlp()
        optimizer = sgd(model)
        gossip = gossamer.join(
            model,
            optimizer,
            "d-psgd",
            out="out",
            evaluate=(lambda: gossip.step and suspend()) if moment == "averaging" else None,
            membership={"mode": "elastic"},
            timeouts={"heartbeat": "4 s", "heartbeat_interval": "200 ms"},
        )
        train_in_loop(gossip, optimizer, 3)
        gossip.barrier()
        if moment != "averaging":
            suspend()
        if moment == "others training" and rank() != 0:
            gossip.barrier()  # ends with the eviction
            Path("evicted").touch()
            while not incidents("join"):
                train_in_loop(gossip, optimizer, 1)
            train_in_loop(gossip, optimizer, 5)  # past the step at which peer 0 has returned
        gossip.finish()
        torch.save(flat(model), f"result-{rank()}")

    job.function = run
    job.start(0, 1, 2, peers=3)
    wait_until(lambda: is_stopped(job.processes[0]))
    if moment == "others training":
        wait_until(Path("evicted").exists)
    else:
        wait_until(lambda: not job.processes[1].is_alive() and not job.processes[2].is_alive())
    os.kill(job.processes[0].pid, signal.SIGCONT)
    assert job.exit_codes() == [0, 0, 0]

    exported = mlp()
    safetensors.torch.load_model(exported, "out/model.safetensors")
    assert_identical(flat(exported), torch.load("result-1"))
    if moment == "others training":
        assert_identical(torch.load("result-0"), flat(exported))
    else:
        assert not Path("result-0").exists(), "the script has continued without the final model"
        assert list(Path("out/checkpoints").glob("3/peer-0*.safetensors"))


def finish_with_fault(fault, mode, everyone_has_model, **arguments):
    """Trains, and calls ``fault`` when all peers are about to save the final model."""
    model, exports = mlp(), []

    def before_export(*_):
        exports.append(None)
        if len(exports) == 2:  # the first one is the local model
            torch.save(flat(model), f"result-{rank()}")
            everyone_has_model.wait(TIMEOUT_S)
            fault()

    optimizer = sgd(model)
    with join(model, optimizer, "d-psgd", out="out", membership={"mode": mode}, **arguments) as gossip:
        gossip.resume("checkpoints")
        train_in_loop(gossip, optimizer, 3 - gossip.step)
        model.register_state_dict_pre_hook(before_export)


def exported_model():
    model = mlp(seed=9)
    safetensors.torch.load_model(model, "out/model.safetensors")
    return flat(model)


@pytest.mark.long_except("process-fixed")
@pytest.mark.parametrize("mode", ["fixed", "elastic"])
@pytest.mark.parametrize("lost", ["process", "disk"])
def test_another_peer_saves_the_final_model(job, mode, lost):
    def fault():
        if rank() == 0 and lost == "process":
            signal.raise_signal(signal.SIGKILL)
        if rank() == 0:
            resource.setrlimit(resource.RLIMIT_FSIZE, (100, 100))

    barrier = multiprocessing.Barrier(3)
    job.function = lambda: finish_with_fault(fault, mode, barrier)
    job.start(0, 1, 2, peers=3)
    assert job.exit_codes() == [-signal.SIGKILL if lost == "process" else 0, 0, 0]
    assert_identical(exported_model(), torch.load("result-0"))


@pytest.mark.parametrize("mode", ["fixed", "elastic"])
def test_failed_export_is_an_error_and_loses_no_training(job, mode, capfd):
    barrier = multiprocessing.Barrier(2)
    obstacle = Path("out/model.safetensors")
    job.function = lambda: finish_with_fault(lambda: obstacle.mkdir(exist_ok=True), mode, barrier)
    job.start(0, 1, peers=2)
    assert job.exit_codes() == [1, 1]
    assert capfd.readouterr().err.count("Error: the final model could not be saved") == 2
    expected = torch.load("result-0")
    assert len(list(Path("checkpoints/3").glob("peer-*.safetensors"))) == 2

    obstacle.rmdir()
    job.function = lambda: finish_with_fault(lambda: None, mode, barrier)
    job.start(0, 1, peers=2)
    assert job.exit_codes() == [0, 0]
    assert "resuming from step 3" in capfd.readouterr().err
    assert_close(exported_model(), expected)


def test_eviction_after_the_average_is_not_a_failure(job):
    barrier = multiprocessing.Barrier(3)
    job.function = lambda: finish_with_fault(
        lambda: rank() == 2 and signal.raise_signal(signal.SIGSTOP),
        "elastic",
        barrier,
        timeouts={"heartbeat": "4 s", "heartbeat_interval": "200 ms"},
    )
    job.start(0, 1, 2, peers=3)
    wait_until(lambda: not job.processes[0].is_alive() and not job.processes[1].is_alive())
    os.kill(job.processes[2].pid, signal.SIGCONT)
    assert job.exit_codes() == [0, 0, 0]
    assert_identical(exported_model(), torch.load("result-2"))


@pytest.mark.parametrize("finishes", [True, False])
def test_waiting_peer_succeeds_only_if_the_run_does(job, capfd, finishes):
    job.start(0, 1, peers=2, GOSSAMER_LOG="debug")
    job.wait_for_members(0, 1)
    members = list(job.processes.values())
    job.processes = {}
    job.start(1, peers=2)  # waits for the previous peer 1 to exit
    wait_for_log("is waiting to rejoin")
    if finishes:
        Path("done").touch()
    else:
        for number in signal.SIGSTOP, signal.SIGKILL:
            for member in members:
                os.kill(member.pid, number)
    assert job.exit_codes() == [0 if finishes else 6]
    assert Path("out/model.safetensors").exists() == finishes


def test_peer_with_foreign_disk_cannot_join(job, capfd):
    with join(mlp()) as gossip:
        gossip.save("disk-1")
    job.function = lambda: train_until_done(disk=f"disk-{rank()}", max_peers=2)
    job.start(0, peers=1)
    job.wait_for_members(0)
    job.start(1, peers=2)
    wait_until(lambda: not job.processes[1].is_alive())
    assert job.processes.pop(1).exitcode == 1
    assert "but this peer is joining run" in capfd.readouterr().err
    job.wait_for_members(0)
    job.finish()


def test_evicted_peer_does_not_join_another_run(job, capfd):
    def start(*ranks):
        for peer in ranks:
            job.function = lambda: train_until_done(timeouts={"heartbeat": "2 s"}, max_peers=2)
            job.start(peer, peers=1 + peer)

    start(0)
    job.wait_for_members(0)
    start(1)
    job.wait_for_members(0, 1)
    os.kill(job.processes[1].pid, signal.SIGSTOP)
    job.wait_for_members(0)
    job.kill(0)
    shutil.rmtree("out/checkpoints")
    start(0)  # a new run at the same address
    job.wait_for_members(0)
    os.kill(job.processes[1].pid, signal.SIGCONT)
    wait_until(lambda: not job.processes[1].is_alive())
    assert job.processes.pop(1).exitcode == 1
    assert "this peer belongs to run" in capfd.readouterr().err
    job.finish()


def test_quorum_loss_during_finish_is_a_failure(job):
    def run():
        model = mlp()
        optimizer = sgd(model)
        timeouts = {"heartbeat": "4 s", "rejoin": "6 s"}
        with join(model, optimizer, "d-psgd", membership={"mode": "elastic"}, timeouts=timeouts) as gossip:
            train_in_loop(gossip, optimizer, 3)
            gossip.barrier()
            if rank() == 0:
                wait_until(Path("finishing").exists)
                signal.raise_signal(signal.SIGKILL)
            Path("finishing").touch()

    job.function = run
    job.start(0, 1, peers=2)
    assert job.exit_codes() == [-signal.SIGKILL, 5]


def test_node_is_replaced_as_one_member(job):
    def start_node(node):
        store = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": job.free_port(), "WORLD_SIZE": 2}
        for local_rank in range(2):
            job.start(2 * node + local_rank, peers=2, GOSSAMER_RANK=node, RANK=local_rank, **store)

    job.function = lambda: train_until_done(node_group=True)
    start_node(0)
    start_node(1)
    job.wait_for_members(0, 1, 2, 3)
    job.kill(3)
    job.wait_for_members(0, 1)
    wait_until(lambda: not job.processes[2].is_alive())
    start_node(1)
    job.wait_for_members(0, 1, 2, 3)
    results = job.finish()
    for name in "local", "moment":
        assert_identical(results[2][name], results[3][name])


@pytest.mark.long
def test_elastic_nodes_match_fixed_nodes_and_resume():
    def run(mode, steps):
        node = gossamer.node_group(2)
        model = DistributedDataParallel(mlp(seed=rank()), process_group=node)
        optimizer = sgd(model, momentum=0.9)
        with join(model, optimizer, "d-psgd", node_group=node, membership={"mode": mode}) as gossip:
            gossip.resume(mode)
            train_in_loop(gossip, optimizer, steps)
            if steps:
                gossip.save(mode)
            assert gossip.step == 5 and gossip.broadcast(gossip.rank, src=3) == 3
            with gossip.averaged_model():
                return flat(model)

    expected = launch(run, 4, "fixed", 5)
    assert_close(launch(run, 4, "elastic", 5), expected)
    assert_close(launch(run, 4, "elastic", 0), expected)


def hang_holding_the_gil():
    ctypes.PyDLL(None).sleep(3600)


def hang_beside_changing_stacks():
    def recurse(depth):
        if depth > 0:
            recurse(depth - 1)

    while True:
        thread = threading.Thread(target=recurse, args=[500])
        thread.start()
        thread.join()


def hang_on_a_full_stderr():
    _, unread_pipe = os.pipe()
    os.dup2(unread_pipe, 2)
    while True:
        os.write(2, bytes(4096))


@pytest.mark.long_except("fixed-d-psgd-codes0-hang_holding_the_gil")
@pytest.mark.parametrize("hang", [hang_holding_the_gil, hang_beside_changing_stacks, hang_on_a_full_stderr])
@pytest.mark.parametrize(
    ("mode", "algorithm", "codes"),
    [("fixed", "d-psgd", [6, 6]), ("elastic", "d-psgd", [0, 6, 0]), ("elastic", "ad-psgd", [0, 6, 0])],
)
def test_hung_peer_is_reported_with_stack(job, mode, algorithm, codes, hang):
    def run():
        model = mlp()
        optimizer = sgd(model)
        with join(
            model, optimizer, algorithm, out="out", membership={"mode": mode}, timeouts={"hang": "3 s"}
        ) as gossip:
            train_in_loop(gossip, optimizer, 3)
            if rank() == 1:
                hang()
            train_in_loop(gossip, optimizer, 3)

    job.function = run
    job.start(*range(len(codes)), peers=len(codes))
    assert job.exit_codes() == codes
    [incident] = incidents("hang")
    assert incident["peer"] == 1 and f"in {hang.__name__}" in incident["text"]


def test_long_evaluation_is_not_a_hang():
    def run():
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer, "d-psgd", timeouts={"hang": "2 s"}) as gossip:
            train(model, optimizer, 1)
            time.sleep(3)  # no peer is waiting
            with gossip.extend_timeout(60):
                time.sleep(3 if rank() == 1 else 0)
            train(model, optimizer, 1)
            return gossip.step

    assert launch(run, 2) == [2, 2]


def run_cli(config, *arguments):
    """Runs the built-in trainer and returns its exit code and log."""
    Path("run.yaml").write_text(json.dumps({"algorithm": "d-psgd", **config}))
    result = subprocess.run(
        ["gossamer", "run", "run.yaml", "--out", "out", *arguments],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    return result.returncode, result.stderr


def test_builtin_trainer_reports_native_stack():
    trainer = {"task": "quadratic", "min_step_time": "1 s", "straggler": {"peer": 1, "factor": 1000}}
    code, log = run_cli({"trainer": trainer, "exact_steps": 0, "timeouts": {"hang": "3 s"}}, "--peers", "2")
    assert code == 6 and "nanosleep" in log, log


def test_launcher_starts_fewer_than_max_peers():
    config = {
        "trainer": {"task": "quadratic", "steps": 5},
        "exact_steps": 2,
        "membership": {"mode": "elastic", "max_peers": 4},
        "timeouts": {"heartbeat_interval": "100 ms"},
    }
    code, log = run_cli(config, "--peers", "5")
    assert code == 2 and "cannot start 5 peers with membership.max_peers: 4" in log, log
    code, log = run_cli(config, "--peers", "2")
    assert code == 0, log
    assert sorted(path.stem for path in Path("out").glob("model-*")) == ["model-0", "model-1"]


@pytest.mark.long_except("choco-sgd-fails")
@pytest.mark.parametrize("fate", ["fails", "restarts", "is late"])
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
def test_membership_changes_between_rendezvous_and_training(algorithm, fate, tmp_path):
    """Rank 1 is frozen in the rendezvous, which holds the others in the first collective. Rank 3 changes."""
    config = {
        "topology": {"family": "ring"},
        "algorithm": algorithm,
        "exact_steps": 2,
        "membership": {"mode": "elastic", "max_peers": 4},
        "timeouts": {"heartbeat": f"{TIMEOUT_S} s"},
        "trainer": {"task": "quadratic", "dimension": 16, "steps": 10**9},
        "report": {"interval_steps": 20},
    }
    (tmp_path / "run.yaml").write_text(json.dumps(config))

    def start(rank):
        peers = 3 if fate == "is late" and rank < 3 else 4
        launch = {"RANK": rank, "PEERS": peers, "RENDEZVOUS": f"127.0.0.1:{port}", "LOG": "debug"}
        env = os.environ | {f"GOSSAMER_{name}": str(value) for name, value in launch.items()}
        log = stack.enter_context((tmp_path / f"{rank}.log").open("w"))
        command = ["gossamer", "peer", "run.yaml", "--out", "out"]
        peer = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=env, stdout=log, stderr=log))
        stack.callback(peer.kill)
        return peer

    def wait_for(text, name):
        wait_until(lambda: (tmp_path / name).exists() and text in (tmp_path / name).read_text())

    with contextlib.ExitStack() as stack:
        port = stack.enter_context(reserve_port()).getsockname()[1]
        start(0)
        frozen = start(1)
        wait_for("joined at", "1.log")
        frozen.send_signal(signal.SIGSTOP)
        start(2)
        victim = None if fate == "is late" else start(3)
        wait_for("rank 0 of 4 peers", "0.log")
        if victim:
            victim.kill()
            wait_for("is dead", "0.log")
        if fate != "fails":
            start(3)
            wait_for("requesting the model", "3.log")
        frozen.send_signal(signal.SIGCONT)

        for index in range(3 if fate == "fails" else 4):
            wait_for('"step"', f"out/peer-{index}.jsonl")
        assert ('"failure"' in (tmp_path / "out/incidents.jsonl").read_text()) == bool(victim)


@pytest.mark.long
@needs_sites
def test_stop_during_outage_saves_instead_of_rejoining(job):
    with sites.Sites(3) as network:
        start_on_hosts(job, network)
        network.isolate_all()
        for process in job.processes.values():
            process.terminate()
        assert job.exit_codes() == [130] * 3
    assert len(list(Path("out/checkpoints").glob("*/peer-*.safetensors"))) >= 3
