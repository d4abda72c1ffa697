"""Tests `gossamer run --hosts` over ssh."""

import contextlib
import re
import time
from pathlib import Path

import pytest
from hosts import wait_until
from runs import (
    GOSSAMER,
    SLOW_STEP,
    assert_reference_model,
    cluster,
    keep_only_common_checkpoints,
    ssh,
    start,
    wait_for,
)

pytestmark = pytest.mark.full


def run(out, hosts, *extra, **env):
    """Starts the launcher on the first host."""
    return start(
        GOSSAMER, "run", "--hosts", hosts, "run.yaml", "--out", out, *extra, GOSSAMER_SSH=ssh().command, **env
    )


def processes(text):
    return [process for host in cluster().hosts for process in host.processes(text)]


def test_matches_single_host_run():
    output = wait_for(run("both", "n1:2,n2:2"))
    assert "4 peers on n1 (0 to 1), n2 (2 to 3)" in output, output
    assert_reference_model("both")
    (cluster().directory / "machines").write_text("# remote hosts only\nn3 slots=3\n\nn2:1\n")
    output = wait_for(run("file", "machines"))
    assert "report: file/report.html" in output, output
    assert_reference_model("file")
    wait_for(run("one", "n2"))
    assert_reference_model("one")
    wait_for(run("shared", "n3,localhost", "--quiet"))
    assert_reference_model("shared")


def test_forwards_directory_environment_and_key():
    (cluster().directory / "report.sh").write_text("""
        key=$(cat "$GOSSAMER_KEY_FILE")
        [ "$key" = "$(cat "$1")" ] && ! grep -qa "[0]123456789abcdef" /proc/[0-9]*/cmdline && key=right
        echo "$GOSSAMER_RANK of $GOSSAMER_PEERS on $(hostname): $MY_OWN, $GOSSAMER_SEED, \
$OMP_NUM_THREADS threads, key $key" > report-$GOSSAMER_RANK
        if [ $GOSSAMER_RANK = 0 ]; then echo on standard output; fi
        [ $GOSSAMER_RANK = 3 ] || sleep 100
        until [ -s report-0 ] && [ -s report-1 ] && [ -s report-2 ]; do sleep .1; done
        echo "the batch is empty" >&2
        exit 77""")
    key = cluster().directory / "a key"
    key.write_text("0123456789abcdef" * 4)
    key.chmod(0o600)
    output = wait_for(
        start(
            GOSSAMER,
            "run",
            "--hosts",
            "n2:2,n3:2",
            "--set",
            "seed=5",
            "--",
            "sh",
            "report.sh",
            key,
            GOSSAMER_SSH=ssh().command,
            MY_OWN="it's \n mine",
            GOSSAMER_KEY_FILE=key,
            OMP_NUM_THREADS=3,
        ),
        77,
    )
    reports = [(cluster().directory / f"report-{rank}").read_text() for rank in range(4)]
    assert reports == [
        f"{rank} of 4 on n{2 + rank // 2}: it's \n mine, 5, 3 threads, key right\n" for rank in range(4)
    ], reports
    lines = output.splitlines()
    assert "on standard output" in lines and "[peer 3] the batch is empty" in lines, output
    assert lines[-1] == "gossamer: peer 3 (n3) exited with code 77; last output: the batch is empty", output


@pytest.mark.long
def test_ipv6_only_network():
    names = cluster().directory / "hosts"
    before = names.read_text()
    names.write_text(before + "".join(f"fd00::{i} six{i}\n" for i in (1, 2, 3)))
    for i, host in enumerate(cluster().hosts, 1):
        host.run("sh", "-ec", f"ip addr flush dev eth1; ip addr add fd00::{i}/64 dev eth1 nodad")
    try:
        for transport in "tcp", "ucx", "libfabric":
            wait_for(
                run(
                    f"six-{transport}",
                    "six2:2,six3:2",
                    "--set",
                    f"transport={{backend: {transport}, interface: eth1}}",
                )
            )
            assert_reference_model(f"six-{transport}")
    finally:
        names.write_text(before)
        for i, host in enumerate(cluster().hosts, 1):
            host.run("sh", "-ec", f"ip addr flush dev eth1; ip addr add 10.81.0.{i}/24 dev eth1")


def test_reports_failing_peer():
    """The root cause must be reported regardless of which host fails first."""
    wait_for(run("failing", "n1:2,n2:2", "--set", "checkpoint.every=20 steps", "--quiet"))
    for _ in range(3):
        output = wait_for(
            start(
                GOSSAMER,
                "run",
                "failing",
                "--resume",
                "--set",
                "trainer.hidden=[32]",
                "--quiet",
                GOSSAMER_SSH=ssh().command,
            ),
            2,
        )
        last = output.splitlines()[-1]
        assert "exited with code 2" in last and "the saved model does not match" in last, output


def test_no_shared_file_system():
    """Each host keeps the output of its own peers."""
    private = cluster().directory / "own"
    private.mkdir()
    cluster().hosts[2].run("mount", "-t", "tmpfs", "tmpfs", private)
    wait_for(run("own/run", "n1:2,n3:2"))
    assert_reference_model("own/run")
    assert sorted(path.name for path in (private / "run").glob("model-*")) == [
        "model-0.safetensors",
        "model-1.safetensors",
    ]
    assert "model-2.safetensors\nmodel-3.safetensors\n" in cluster().hosts[2].run("ls", private / "run")


def start_slow_run(out, *extra, steps=9999, step_time="50ms"):
    """Starts a throttled run and waits until it has logged metrics."""
    process = run(
        out,
        "n2:2,n1:1,n3:1",
        "--set",
        f"trainer.steps={steps}",
        *extra,
        GOSSAMER_TRAINER_MIN_STEP_TIME=step_time,
    )
    file = cluster().directory / out / "peer-3.jsonl"
    wait_until(lambda: file.exists() and file.stat().st_size > 0, "the first metrics")
    return process


def resume(out, *extra):
    """Continues a throttled run at full speed."""
    options = "--resume", "--set", "trainer.min_step_time=0s", *extra
    return start(GOSSAMER, "run", out, *options, GOSSAMER_SSH=ssh().command)


def signal_launcher(out, signal):
    """Sends a signal to the launcher of the run that writes to `out`."""
    [private] = cluster().hosts[0].processes(f"gossamer run .*--out {out} ")
    cluster().hosts[0].run("kill", f"-{signal}", private.split()[0])


def test_resume_after_sigint():
    process = start_slow_run("asked", steps=40, step_time=SLOW_STEP)
    signal_launcher("asked", "INT")
    output = wait_for(process, 130)
    assert "stopped after saving a checkpoint" in output and "\ngossamer: stopped by a signal\n" in output, (
        output
    )
    assert not processes("gossamer peer .*--out asked"), "peers must exit before the launcher"
    output = wait_for(resume("asked"))
    assert "4 peers on n2 (0 to 1), n1 (2), n3 (3) as before" in output and "resuming from step " in output, (
        output
    )
    assert_reference_model("asked")


@pytest.mark.long
def test_signal_during_startup():
    slow, probing, signalled = (cluster().directory / name for name in ("slow-ssh", "probing", "signalled"))
    wait = f"touch {probing}; until [ -e {signalled} ]; do sleep .1; done"
    slow.write_text(f'#!/bin/sh\n{wait}\nexec {ssh().command} "$@"\n')
    slow.chmod(0o755)
    process = start(
        GOSSAMER, "run", "--hosts", "n1:2,n2:2", "run.yaml", "--out", "early", "--quiet", GOSSAMER_SSH=slow
    )
    wait_until(probing.exists, "the ssh probe of n2")
    signal_launcher("early", "TERM")
    signalled.touch()
    output = wait_for(process, 143)
    assert (
        "stopped by a signal" in output
        and "did not reply" not in output
        and not (cluster().directory / "early").exists()
    ), output


def test_rejects_conflicting_peer_counts():
    output = wait_for(run("never", "n1:2,n2:1", "--set", "topology.peers=4"), 2)
    assert (
        "--hosts or --peers specifies 3 peers, which conflicts with 4 from --set topology.peers" in output
    ), output


def test_peers_exit_with_launcher():
    process = start_slow_run("killed")
    signal_launcher("killed", "KILL")
    process.wait()
    wait_until(lambda: not processes("gossamer peer .*--out killed"), "the peers to exit", 15)


@pytest.mark.long
def test_reports_killed_peer():
    process = start_slow_run("victim", "--set", "checkpoint.every=5 steps")
    wait_until(lambda: list(cluster().directory.glob("victim/checkpoints/*/manifest.json")), "a checkpoint")
    victim = cluster().hosts[2].processes("gossamer peer .*--out victim")[0].split()[0]
    cluster().hosts[2].run("kill", "-KILL", victim)
    output = wait_for(process, 5)
    cause, remedy = output.splitlines()[-2:]
    assert cause.startswith("gossamer: peer 3 (n3) was killed by signal 9 (Killed)"), output
    assert output.count("peer 3 on n3") == 1, f"exactly one peer must report the failure:\n{output}"
    assert re.fullmatch(r"gossamer: run `gossamer run victim --resume` to resume from step \d+", remedy), (
        output
    )
    assert not processes("gossamer peer .*--out victim")


@pytest.mark.long
def test_libfabric_with_missing_network():
    cluster().hosts[2].run("ip", "link", "set", "eth1", "down")
    libfabric = (
        "n1:1,n3:3",
        "--set",
        "transport={backend: libfabric, provider: tcp}",
        "--set",
        "timeouts.join=10 min",
    )
    try:
        wait_for(run("lacks", *libfabric))
        output = wait_for(run("insists", *libfabric, "--set", "transport.interface=eth1"), 3)
    finally:
        cluster().hosts[2].run("ip", "link", "set", "eth1", "up")
    assert_reference_model("lacks")
    assert "eth1" in output, output


def test_frozen_host():
    """The launcher must not wait for a frozen host, whose processes exit once it thaws."""
    process = start_slow_run("frozen", "--set", "timeouts={heartbeat_interval: 300 ms, heartbeat: 3 s}")
    remote = [
        line.split()[0]
        for text in ("gossamer host$", "gossamer peer .*--out frozen")
        for line in cluster().hosts[2].processes(text)
    ]
    assert len(remote) == 2, remote
    cluster().hosts[2].run("kill", "-STOP", *remote)
    output = wait_for(process, 5)
    assert (
        "gossamer: lost the connection to n3; its peers may still be running\n" in output
        and "were killed" not in output
    ), output
    cluster().hosts[2].run(
        "sh", "-c", f"kill -CONT {' '.join(remote)} || true"
    )  # they may already have exited
    wait_until(lambda: not processes("gossamer peer .*--out frozen"), "its processes to exit")


@pytest.mark.long
def test_elastic_run_restarts_peer():
    process = start_slow_run("elastic", "--set", "membership={mode: elastic, restarts: 1}", steps=250)
    victim = cluster().hosts[2].processes("gossamer peer .*--out elastic")[0].split()[0]
    cluster().hosts[2].run("kill", "-KILL", victim)
    output = wait_for(process)
    assert (
        "peer 3 (n3) was killed by signal 9 (Killed); restarting it" in output and "peer 3 is back" in output
    ), output


def test_elastic_run_survives_host_loss():
    """Kills the host of peer 0, which aggregates the metrics."""
    process = start(
        GOSSAMER,
        "run",
        "--hosts",
        "n3:1,n1:1,n2:2",
        "run.yaml",
        "--out",
        "less",
        "--set",
        "membership.mode=elastic",
        "--set",
        "trainer.steps=200",
        GOSSAMER_SSH=ssh().command,
        GOSSAMER_TRAINER_MIN_STEP_TIME="50ms",
    )
    metrics = cluster().directory / "less/peer-3.jsonl"
    wait_until(lambda: metrics.exists() and metrics.stat().st_size > 0, "the first metrics")
    [remote] = cluster().hosts[2].processes("gossamer host$")
    cluster().hosts[2].run("kill", "-KILL", remote.split()[0])
    output = wait_for(process)
    assert (
        "continuing without that host if enough peers remain" in output
        and (cluster().directory / "less/model.safetensors").exists()
    ), output


@pytest.mark.long
def test_lost_ssh_connection():
    """Processes must stop on all hosts, including the disconnected one."""
    process = start(
        GOSSAMER, "run", "--hosts", "n1,n2,n3", "--peers", 3, "--", "sleep", 98765, GOSSAMER_SSH=ssh().command
    )
    wait_until(lambda: len(processes("^sleep 98765")) == 3, "the programs")
    cluster().set_links(2)
    try:
        output = wait_for(process, 5)
        assert "gossamer: lost the connection to n3" in output.splitlines()[-1], output
        wait_until(lambda: not processes("^sleep 98765"), "the programs to exit", 40)
    finally:
        cluster().set_links(2, "up")


@pytest.mark.long
def test_fixed_run_waits_for_a_silent_host():
    process = start_slow_run("silent", steps=40)
    cluster().set_links(2)
    try:
        time.sleep(27)  # longer than the launchers wait for a host of an elastic run
    finally:
        cluster().set_links(2, "up")
    wait_for(process)
    assert_reference_model("silent")


def test_resume_without_lost_host():
    process = start_slow_run(
        "lost",
        "--set",
        "checkpoint.every=5 steps",
        "--set",
        "timeouts={heartbeat_interval: 300 ms, heartbeat: 3 s}",
        steps=40,
        step_time=SLOW_STEP,
    )
    wait_until(lambda: list(cluster().directory.glob("lost/checkpoints/*/manifest.json")), "a checkpoint")
    cluster().set_links(2)
    try:
        cause, remedy = wait_for(process, 5).splitlines()[-2:]
        assert cause == "gossamer: lost the connection to n3; its peers may still be running", cause
        assert remedy.startswith("gossamer: run `gossamer run lost --resume` to resume from step "), remedy
        output = wait_for(resume("lost"), 7)
        assert "cannot reach n3 (" in output and "to use others, pass e.g. --hosts" in output, output
        keep_only_common_checkpoints("lost")
        wait_for(resume("lost", "--hosts", "n1:2,n2:2"))
        assert_reference_model("lost")
    finally:
        cluster().set_links(2, "up")


def test_data_network_failure():
    """Heartbeats still arrive over the control network, so only timeouts.hang detects the failure."""
    process = start_slow_run(
        "apart",
        "--set",
        "transport.interface=eth1",
        "--set",
        "timeouts.stall=50 ms",
        "--set",
        "timeouts.hang=6 s",
        "--set",
        "checkpoint.every=5 steps",
    )
    wait_until(lambda: list(cluster().directory.glob("apart/checkpoints/*/manifest.json")), "a checkpoint")
    cluster().set_links(2, networks=[1])
    try:
        output = process.communicate(timeout=60)[0]
    finally:
        cluster().set_links(2, "up", networks=[1])
    assert process.returncode in (5, 6) and "all peers have been waiting for each other for" in output, output
    assert re.search(r"\ngossamer: run `gossamer run apart --resume` to resume from step \d+\n$", output), (
        output
    )


def test_full_disk_on_one_host():
    """A resumed job trains on despite incomplete checkpoints, and saves again once space is freed."""
    full, remote = cluster().directory / "full", cluster().hosts[2]
    full.mkdir()
    remote.run("mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", full)
    settings = "--set=trainer.hidden=[128]", "--set=checkpoint.every=10 steps"
    run = GOSSAMER, "run", "--hosts", "n1:2,n3:2", "run.yaml", "--out", "full/run", *settings
    wait_for(start(*run, "--set=trainer.steps=10", GOSSAMER_SSH=ssh().command))
    remote.run("sh", "-c", f"head -c 2M /dev/zero > {full}/filler; truncate -s -50K {full}/filler")
    process = start(
        *run,
        "--resume",
        "--set=trainer.steps=9999",
        GOSSAMER_SSH=ssh().command,
        GOSSAMER_TRAINER_MIN_STEP_TIME="20ms",
    )
    output = ""
    while output.count("failed, and earlier checkpoints are kept: peer") < 5:
        output += process.stdout.readline()
        assert process.poll() is None, output
    assert "the disk is full" in output, output
    left = [name for name in remote.run("ls", f"{full}/run/checkpoints").split() if name.isdigit()]
    assert "10" in left and len(left) <= 3, f"incomplete checkpoints were not deleted: {left}"
    remote.run("rm", f"{full}/filler")
    wait_until(lambda: len(list(full.glob("run/checkpoints/*/manifest.json"))) > 1, "another checkpoint")
    signal_launcher("full/run", "INT")
    wait_for(process, 130)


@contextlib.contextmanager
def mounted(source, target):
    """Bind-mounts `source` over `target` on the third host."""
    host = cluster().hosts[2]
    host.run("mount", "--bind", source, target)
    yield
    host.run("umount", target)


@pytest.mark.long
def test_rejects_unusable_host():
    def assert_rejected(hosts, *args, status=7, **env):
        output = wait_for(run("never", hosts, **env), status)
        assert not (cluster().directory / "never").exists()
        for item in args:
            assert item in output, f"{item} is not in:\n{output}"

    assert_rejected("n1:1,n4:1", "cannot reach n4 (", "`ssh n4 true` must work without a prompt")
    assert_rejected("n1:1,10.80.0.9:1,n5:1", "cannot reach 10.80.0.9 (", "cannot reach n5 (")
    output = wait_for(start(GOSSAMER, "run", "--hosts", "n2:1", "run.yaml", GOSSAMER_SSH="no-such-ssh -v"), 7)
    assert "cannot start ssh (" in output and "no-such-ssh: not found" in output, output
    program, other = Path(GOSSAMER), cluster().directory / "other"
    other.mkdir()
    with mounted(other, program.parent):
        assert_rejected(
            "n1:1,n3:1", "n3 cannot start gossamer (", f"install the same version there at {program}"
        )
    other = other / "program"
    other.write_text(
        '#!/bin/sh\necho "gossamer: unknown command host" >&2\necho "see: gossamer --help" >&2\nexit 2'
    )
    other.chmod(0o755)
    with mounted(other, program):
        assert_rejected("n1:1,n3:1", "n3: ", "install the same version on all hosts", status=9)


@pytest.mark.long
def test_warns_about_an_outdated_script():
    script, old = cluster().directory / "script.sh", cluster().directory / "old.sh"
    script.write_text("LR=0.1")
    old.write_text("LR=0.01")
    command = [GOSSAMER, "run", "--hosts", "n2:1,n3:1", "--", "sh", "script.sh"]
    assert "warning" not in wait_for(start(*command, GOSSAMER_SSH=ssh().command))
    with mounted(old, script):
        output = wait_for(start(*command, GOSSAMER_SSH=ssh().command))
    assert "script.sh is different or missing on n3;" in output and "results on n2" in output, output
