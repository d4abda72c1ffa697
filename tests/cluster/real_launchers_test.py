"""Runs `gossamer peer` under real launchers. The model must be bitwise identical to a single-host run."""

import importlib.util
import json
import re
import sys

import pytest
from hosts import require, wait_until
from runs import (
    GOSSAMER,
    SLOW_STEP,
    assert_reference_model,
    cluster,
    keep_only_common_checkpoints,
    peer,
    slurm,
    ssh,
    start,
    wait_for,
)

pytestmark = pytest.mark.full


def run_manually(out, *extra, host="n1"):
    """Starts four peers on two hosts without a launcher, with the rendezvous at `host`."""
    peers = [
        start(
            *peer(out, "--rank", rank, "--peers", 4, "--rendezvous", f"{host}:7000", *extra), host=rank // 2
        )
        for rank in range(4)
    ]
    for item in peers:
        wait_for(item)
    assert_reference_model(out)


def tx_bytes(interface):
    """Returns the bytes that the first host has sent on an interface."""
    return int(cluster().hosts[0].run("cat", f"/sys/class/net/{interface}/statistics/tx_bytes"))


def test_models_bypass_control_plane():
    """Neither the initial nor the final model may be sent over the control network."""
    before = tx_bytes("eth0")
    args = (
        "--set",
        "trainer={task: quadratic, dimension: 1000000, steps: 1}",
        "--set",
        "transport.interface=eth1",
        "--out",
        "million",
    )
    peers = [
        start(
            GOSSAMER,
            "peer",
            "run.yaml",
            "--quiet",
            "--rank",
            rank,
            "--peers",
            2,
            "--rendezvous",
            "n1:7000",
            *args,
            host=rank,
        )
        for rank in range(2)
    ]
    for item in peers:
        wait_for(item)
    assert (cluster().directory / "million/model-1.safetensors").stat().st_size > 4e6
    assert tx_bytes("eth0") - before < 1e6


def test_control_and_data_on_different_networks():
    before = tx_bytes("eth0"), tx_bytes("eth1")
    run_manually("networks", "--set", "transport.interface=10.81.0.0/16")
    control, data = tx_bytes("eth0") - before[0], tx_bytes("eth1") - before[1]
    assert 0 < control < data / 4, (control, data)
    # Move both planes to eth1, although the host names resolve to eth0.
    before = tx_bytes("eth0")
    run_manually(
        "second", "--set", "transport.interface=eth1", "--set", "control.interface=eth1", host="10.81.0.1"
    )
    assert tx_bytes("eth0") - before < 1000, "a few bytes of ARP at most"


@pytest.mark.long
def test_late_dns_resolution():
    """A Kubernetes pod's name may not resolve at start-up, even inside that pod."""
    names = cluster().directory / "hosts"
    peers = [
        start(*peer("late", "--rank", rank, "--peers", 4, "--rendezvous", "train-0:7000"), host=rank % 2)
        for rank in range(4)
    ]
    wait_until(lambda: all(host.processes("train-0:7000") for host in cluster().hosts[:2]), "the peers")
    with names.open("a") as file:
        file.write("10.80.0.1 train-0\n")
    for item in peers:
        wait_for(item)
    assert_reference_model("late")


@pytest.mark.long
def test_concurrent_srun_steps():
    """Two steps of one job must get separate rendezvous ports and output directories."""
    step = f"srun --overlap -n 4 {GOSSAMER} peer run.yaml --quiet & "
    output = wait_for(
        start(
            "salloc",
            "-N",
            "3",
            "-n",
            "4",
            "sh",
            "-c",
            f"{step} first=$!; {step} wait $! && wait $first",
            **slurm().env,
        )
    )
    job = re.search(r"job allocation (\d+)", output)[1]
    assert_reference_model(f"out/run-{job}.0")
    assert_reference_model(f"out/run-{job}.1")


@pytest.mark.long
@pytest.mark.parametrize("outer", ["srun -N 2 -n 2", "mpirun --allow-run-as-root -n 1"])
def test_torchrun_inside_another_launcher(outer):
    require(("mpirun", "openmpi-bin"))
    name = outer.split()[0]
    layout = {
        "srun": "--nnodes 2 --nproc-per-node 2 --rdzv-backend c10d --rdzv-endpoint n1:29400",
        "mpirun": "--standalone --nproc-per-node 4",
    }[name]
    torchrun = sys.executable, "-m", "torch.distributed.run", *layout.split(), "--no-python"
    wait_for(start(*outer.split(), *torchrun, *peer(f"inside-{name}"), **slurm().env))
    assert_reference_model(f"inside-{name}")


@pytest.mark.long
def test_srun_logs_the_progress_of_one_peer():
    (cluster().directory / "silent.py").write_text(
        "import time, gossamer, numpy\n"
        "model = numpy.zeros(8, 'float32')\n"
        "with gossamer.Session(model, out=None) as session:\n"
        "    for step in session.steps(30):\n"
        "        time.sleep(0.5)\n"
        "        session.exchange(model, 0.1, loss=1)\n"
        "    session.finish(model)\n"
    )
    output = wait_for(start("srun", "-N", "3", "-n", "4", sys.executable, "silent.py", **slurm().env))
    assert set(re.findall(r"\[peer (\d)\] info .* step \d+/30 ", output)) == {"0"}, output


@pytest.mark.long
def test_interactive_slurm_shell():
    """A command in the shell runs alone, but the tasks of a step that it starts form one run."""
    require(("script", "bsdutils"))
    (cluster().directory / "count.py").write_text(
        "import gossamer, numpy\n"
        "model = numpy.zeros(3, 'float32')\n"
        "with gossamer.Session(model, out=None) as session:\n"
        "    print(f'run of {session.world_size}', flush=True)\n"
        "    session.finish(model)\n"
    )
    (cluster().directory / "typed").write_text(
        f"{sys.executable} count.py\nsrun --overlap -n 2 {sys.executable} count.py < /dev/null\nexit\n"
    )
    shell = "srun -N 1 -n 2 --pty bash --norc"
    output = wait_for(start("sh", "-c", f"script -qec '{shell}' /dev/null < typed", **slurm().env))
    assert re.findall(r"run of (\d)", output) == ["1", "2", "2"], output


def test_config_mismatch_fails_all_tasks():
    output = wait_for(
        start(
            "srun",
            "-N",
            "2",
            "-n",
            "4",
            "sh",
            "-c",
            f'{GOSSAMER} peer run.yaml --set trainer.steps=$((40 + SLURM_PROCID / 3)); echo "ended with $?"',
            **slurm().env,
        )
    )
    assert output.count("trainer.steps is 41 on the joining peer but 40 on the coordinator") >= 4, output
    assert output.count("ended with 9") == 4, output


class Job:
    """A self-requeueing batch job. Its first attempt is throttled so that a test can interrupt it."""

    def __init__(self, name, settings=""):
        script = cluster().directory / f"{name}.sh"
        script.write_text(f"""#!/bin/sh
            [ "$SLURM_RESTART_COUNT" ] || export GOSSAMER_TRAINER_MIN_STEP_TIME={SLOW_STEP}
            srun {GOSSAMER} peer run.yaml {settings}
            status=$?
            if [ $status -gt 128 ]; then scontrol requeue "$SLURM_JOB_ID"; fi
            exit $status""")
        self.log = cluster().directory / f"{name}.log"
        self.id = (
            slurm()
            .run(
                "sbatch",
                "--parsable",
                "--requeue",
                "--open-mode=append",
                "-N",
                "2",
                "-n",
                "4",
                "-o",
                str(self.log),
                "-D",
                str(cluster().directory),
                str(script),
            )
            .strip()
        )
        self.out = f"out/run-{self.id}.0"
        self.directory = cluster().directory / self.out

    def wait_for_file(self, file):
        wait_until(
            lambda: (self.directory / file).exists() and (self.directory / file).stat().st_size > 0, file
        )

    def wait_for_resume(self):
        """Checks that the requeued job resumes and matches an uninterrupted run. Returns the resume step."""
        wait_until(
            lambda: "PENDING" in slurm().run("squeue", "--noheader", "--format=%T", "-j", self.id),
            "the job to be queued",
            40,
        )
        keep_only_common_checkpoints(self.out)
        # Skip Slurm's two-minute requeue delay. A node rejects a job that restarts within the same second.
        slurm().run("scontrol", "update", f"jobid={self.id}", "starttime=now+2")
        try:
            wait_until((self.directory / "model.safetensors").exists, f"the model of {self.out}", 40)
            assert_reference_model(self.out)
        except AssertionError as error:
            state = slurm().run(
                "sh",
                "-c",
                f"scontrol show job {self.id} 2>&1; tail -n 20 {slurm().directory}/slurmctld.log",
                check=False,
            )
            raise AssertionError(f"{error}\n{self.log.read_text()}{state}") from None
        output = self.log.read_text()
        assert output.count("gossamer: asked to stop") <= 1, output
        steps = re.findall(r"resuming from step (\d+) of 40", output)
        assert len(steps) == 1 and 0 < int(steps[0]) < 40, output
        assert [directory.name for directory in self.directory.parent.glob(f"*-{self.id}*")] == [
            self.directory.name
        ]
        return int(steps[0])


def test_requeued_job_resumes():
    """Requeueing sends SIGTERM, which makes all peers write a checkpoint."""
    job = Job("requeued")
    job.wait_for_file("peer-3.jsonl")
    slurm().run("scontrol", "requeue", job.id)
    job.wait_for_resume()


@pytest.mark.long
def test_job_resumes_after_time_limit():
    """Emulates `sbatch --signal=USR1@60`, which signals the job before its time limit."""
    job = Job("timely")
    job.wait_for_file("peer-3.jsonl")
    slurm().run("scancel", "--signal=USR1", job.id)
    job.wait_for_resume()


def test_killed_job_resumes_from_checkpoint():
    job = Job("killed", '--set checkpoint.every="5 steps"')
    job.wait_for_file("checkpoints/10/manifest.json")
    slurm().run("scancel", "--signal=KILL", f"{job.id}.0")
    assert job.wait_for_resume() % 5 == 0


def test_killed_peer_rejoins_in_new_step():
    args = [
        arg
        for value in (
            "membership.mode=elastic",
            "trainer.min_step_time=50ms",
            "trainer.steps=400",  # outlasts the start of another job step
            "name=elastic",
        )
        for arg in ("--set", value)
    ]
    run = start("srun", "-N", "3", "-n", "4", GOSSAMER, "peer", "run.yaml", *args, **slurm().env)
    text = ""
    while "step" not in text:  # the status line shows that training has started
        text += run.stdout.readline()
    job, address = (
        re.search(r"output in out/elastic-(\d+)\.0", text)[1],
        re.search(r"rendezvous for 4 peers at (\S+)", text)[1],
    )
    victim = cluster().hosts[2].processes("peer run.yaml")[0].split()[0]
    cluster().hosts[2].run("kill", "-KILL", victim)
    again = start(
        "srun",
        "--jobid",
        job,
        "--overlap",
        "-n",
        "1",
        "-w",
        "n2",
        GOSSAMER,
        "peer",
        "run.yaml",
        *args,
        "--rank",
        "3",
        "--peers",
        "4",
        "--rendezvous",
        address,
        **slurm().env,
    )
    page = json.loads((cluster().directory / f"out/elastic-{job}.0/watch.json").read_text())
    url = f"http://{page['address']}/metrics?token={page['token']}"
    read = f'import urllib.request; print(urllib.request.urlopen("{url}").read())'
    wait_until(
        lambda: 'peer="3",host="n2"' in start(sys.executable, "-c", read).communicate()[0],
        "the metrics to name the new host",
    )
    wait_for(again)
    text += run.communicate(timeout=60)[0]
    assert "peer 3 is back" in text, text
    assert (cluster().directory / f"out/elastic-{job}.0/model-3.safetensors").exists(), text


def test_scancel_stops_all_peers():
    run = start(
        "srun", "-N", "3", "-n", "4", *peer("cancelled", "--set", "trainer.min_step_time=1s"), **slurm().env
    )
    wait_until((cluster().directory / "cancelled" / "peer-3.jsonl").exists, "the first metrics")
    slurm().run("scancel", "--user=root")
    run.communicate(timeout=60)
    wait_until(lambda: not any(host.processes("cancelled") for host in cluster().hosts), "the peers to exit")


def test_srun_with_task_0_on_any_host():
    (cluster().directory / "order").write_text("n3\nn1\nn3\nn2\n")
    wait_for(
        start(
            "srun",
            "-n",
            "4",
            "--distribution=arbitrary",
            *peer("arbitrary"),
            SLURM_HOSTFILE="order",
            **slurm().env,
        )
    )
    assert_reference_model("arbitrary")
    wait_for(
        start(
            "srun",
            "-n",
            "1",
            "-w",
            "n3",
            *peer("mixed"),
            ":",
            "-n",
            "3",
            "-w",
            "n1",
            *peer("mixed"),
            **slurm().env,
        )
    )
    assert_reference_model("mixed")


@pytest.mark.long
def test_mpirun_on_one_host_and_on_two():
    require(("mpirun", "openmpi-bin"))
    args = [
        "mpirun",
        "--allow-run-as-root",
        "--oversubscribe",
        "--mca",
        "plm_rsh_agent",
        ssh().command,
        "-n",
        "4",
    ]
    wait_for(start(*args, *peer("mpirun-1")))
    assert_reference_model("mpirun-1")
    wait_for(start(*args, "-H", "n2:3,n3:1", *peer("mpirun-2")))
    assert_reference_model("mpirun-2")
    # Emulate an Open MPI whose bundled PMIx cannot be loaded by other programs.
    wait_for(start(*args, "-H", "n1:1,n3:3", "env", "-u", "PMIX_RANK", *peer("mpirun-3")))
    assert_reference_model("mpirun-3")


def test_signal_to_mpirun_checkpoints():
    """Signal handling must work although Open MPI starts threads in each peer before training."""
    require(("mpirun", "openmpi-bin"))
    run = start(
        "mpirun",
        "--allow-run-as-root",
        "--mca",
        "plm_rsh_agent",
        ssh().command,
        "-n",
        "4",
        "-H",
        "n1:2,n2:2",
        *peer("stopped", "--set", f"trainer.min_step_time={SLOW_STEP}"),
    )
    out = cluster().directory / "stopped"
    wait_until(
        lambda: (out / "peer-3.jsonl").exists() and (out / "peer-3.jsonl").stat().st_size > 0,
        "the first metrics",
    )
    cluster().hosts[0].run("pkill", "-USR1", "mpirun")
    output = run.communicate(timeout=60)[0]
    assert run.returncode == 130, f"exited with {run.returncode}:\n{output}"
    assert list(out.glob("checkpoints/*/manifest.json")), output
    wait_for(
        start(
            "mpirun",
            "--allow-run-as-root",
            "--mca",
            "plm_rsh_agent",
            ssh().command,
            "-n",
            "4",
            "-H",
            "n1:2,n2:2",
            GOSSAMER,
            "peer",
            "stopped",
            "--resume",
            "--quiet",
            "--set",
            "trainer.min_step_time=0s",
        )
    )
    assert_reference_model("stopped")


def test_mpich_mpiexec():
    require(("mpiexec.hydra", "mpich"))
    args = ["mpiexec.hydra", "-launcher-exec", cluster().directory / "ssh-program", "-n", "4"]
    (cluster().directory / "ssh-program").write_text(f'#!/bin/sh\nexec {ssh().command} "$@"\n')
    (cluster().directory / "ssh-program").chmod(0o755)
    wait_for(start(*args, *peer("hydra-1")))
    assert_reference_model("hydra-1")
    wait_for(start(*args, "-hosts", "n2:3,n3:1", *peer("hydra-2")))
    assert_reference_model("hydra-2")


def torchrun():
    if not importlib.util.find_spec("torch"):
        pytest.skip("PyTorch is not installed")
    return [sys.executable, "-m", "torch.distributed.run", "--no-python"]


def on_nodes(count, *args):
    """Runs a torchrun agent on each of `count` hosts and returns their outputs."""
    nodes = [
        start(*torchrun(), "--nnodes", count, *(arg.replace("NODE", str(node)) for arg in args), host=node)
        for node in range(count)
    ]
    return [wait_for(node) for node in nodes]


def test_torchrun_on_two_nodes():
    on_nodes(
        2,
        "--node-rank",
        "NODE",
        "--master-addr",
        "n1",
        "--master-port",
        "29500",
        "--nproc-per-node",
        "2",
        *peer("torchrun-2"),
    )
    assert_reference_model("torchrun-2")


@pytest.mark.long
def test_torchrun_restart():
    """The restart must ignore the stale rendezvous that the failed first attempt left in the store."""
    script = '''
        if [ $RANK = 3 ] && [ ! -e failed ]; then sleep 1; touch failed; exit 9; fi
        exec "$@"'''
    on_nodes(
        2,
        "--rdzv-backend",
        "c10d",
        "--rdzv-endpoint",
        "n1:29400",
        "--max-restarts",
        "1",
        "--nproc-per-node",
        "2",
        "sh",
        "-c",
        script,
        "sh",
        *peer("again", "--force"),
    )
    assert (cluster().directory / "failed").exists()
    assert_reference_model("again")
