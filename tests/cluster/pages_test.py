"""Runs the commands of the documentation that need several hosts, on emulated ones.

Commands run on n1 unless they end with a comment such as `# on n2`, in which case the lines of the block
run concurrently. The ordinary documentation tests skip these blocks.
"""

import functools
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from hosts import require, wait_until
from runs import ANY_SPEED, GOSSAMER, RUN, SLOW_STEP, cluster, slurm, ssh, start, wait_for

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tests" / "docs"))

import page_runner  # noqa: E402

pytestmark = pytest.mark.full

TRAIN = """
import gossamer, numpy
model = numpy.zeros(3, 'float32')
session = gossamer.Session(model, algorithm='d-psgd', out=None)
for step in range(100):
    model -= .1 * (model - session.rank)
    session.exchange(model, .1)
session.finish(model)
assert session.world_size in (4, 8) and abs(model[0] - (session.world_size - 1) / 2) < .01, model
"""
WITHOUT_RDMA = {"GOSSAMER_TRANSPORT_UCX_TLS": "tcp,sm,self"}
PAGE_NAMES = ["guides/topology-file.md", "guides/infiniband.md", "reference/clusters.md"]
PAGE = "\n".join((ROOT / "docs" / name).read_text() for name in PAGE_NAMES)
GPU_PAGE = (ROOT / "docs" / "reference/clusters.md").read_text()


@functools.cache
def prepare():
    """Writes the files that the page refers to, and returns the environment for its commands."""
    directory = cluster().directory
    (directory / "run.yaml").write_text(RUN.replace("peers: 4", "peers: 8"))
    (directory / "train.py").write_text(TRAIN)
    (directory / "examples").symlink_to(ROOT / "examples")
    return {
        "PATH": f"{Path(GOSSAMER).parent}:{os.environ['PATH']}",
        "GOSSAMER_SSH": ssh().command,
        "OMPI_MCA_plm_rsh_agent": ssh().command,
        "OMPI_ALLOW_RUN_AS_ROOT": 1,
        "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": 1,
    }


def blocks(title):
    """Yields the language, text and `not run` annotation of each code block in a section."""
    begin = PAGE.index(f"\n## {title}\n")
    section = PAGE[begin : PAGE.find("\n## ", begin + 1)]
    for block in page_runner.BLOCK.finditer(section):
        mark, language, text = block.groups()
        if mark or language == "text":
            yield language, text, mark


def at_any_speed(script):
    return script.replace("doctor --fabric", f"doctor --fabric {ANY_SPEED}")


def run(title, **env):
    """Runs a section and returns the output of its last command."""
    output = ""
    env = prepare() | env
    for language, text, mark in blocks(title):
        if language == "text":
            page_runner.compare_output(text, output)
        elif text.startswith("#!") or language == "yaml":
            (cluster().directory / re.search("# (.*)", text)[1]).write_text(text)
        elif "pages_test.py" in mark:
            text = at_any_speed(text)
            lines = [text + "# on n1", text + "# on n2"] if "on each host" in mark else text.splitlines()
            hosts = [re.search(r"# on n(\d)$", line) for line in lines]
            if not any(hosts):
                lines, hosts = [text], [None]
            running = [
                start("bash", "-euo", "pipefail", "-c", line, host=int(host[1]) - 1 if host else 0, **env)
                for line, host in zip(lines, hosts)
            ]
            output = "".join(wait_for(item) for item in running)
    return output


@pytest.mark.long
def test_cluster_check():
    with cluster().throttled(40):
        run("Check the cluster", **slurm().env)


@pytest.mark.long
def test_topology_file():
    run("Place the peers on hosts", **slurm().env)


@pytest.mark.long
def test_measure_design_and_run(build_dir):
    """Each host has two stand-in GPUs."""
    with cluster().throttled(40):
        output = run("GPUs and variables")
    assert "4 peers on n1 (0 to 1), n2 (2 to 3); results on n1" in output, output
    command = [GOSSAMER, "run", "--topology", "gpus-designed.yaml"]
    script = "echo $(hostname) $LOCAL_RANK $CUDA_VISIBLE_DEVICES $NCCL_DEBUG > placed-$RANK"
    wait_for(start(*command, "--", "sh", "-c", script, **prepare()))
    seen = [(cluster().directory / f"placed-{rank}").read_text().strip() for rank in range(4)]
    assert seen == ["n1 0 0,1", "n1 1 0,1", "n2 0 1,0 WARN", "n2 1 1,0 WARN"]
    if (build_dir / "tests/trainer/libcublas.so.13").exists():  # the build has CUDA
        libraries = {"LD_LIBRARY_PATH": f"{build_dir}/tests/cuda:{build_dir}/tests/trainer"}
        flags = ["--set=trainer.device=cuda", "--set=trainer.steps=3", "--verbose"]
        output = wait_for(start(*command, "run.yaml", *flags, **prepare(), **libraries))
        assert dict(re.findall(r"\[peer (\d)\].*training on GPU (\d)", output)) == dict(
            zip("0123", "0101")
        ), output


def test_ssh():
    run("ssh")


def submit_trainer(step_time):
    """Submits the batch script for eight peers on two hosts, and returns the job's ID."""
    options = "--parsable", "--nodes=2", "--ntasks-per-node=4"
    command = "sbatch", *options, "examples/slurm/train.sbatch", "gossamer", "peer", "run.yaml"
    # The peers must notice a failure by themselves. requeue_test.py has the cases in which Slurm ends them.
    variables = {"GOSSAMER_TRANSPORT_BACKEND": "tcp", "SLURM_KILL_BAD_EXIT": 0}
    variables |= slurm().env | prepare() | {"GOSSAMER_TRAINER_MIN_STEP_TIME": step_time}
    return wait_for(start(*command, **variables)).strip()


def test_slurm():
    run("Slurm", **slurm().env)
    job = submit_trainer(SLOW_STEP)
    out = cluster().directory / f"out/run-{job}.0"

    def state():
        return slurm().run("squeue", "--noheader", "--format=%T", "-j", job, check=False).strip()

    def has_metrics():
        file = out / "peer-7.jsonl"
        return file.exists() and file.stat().st_size > 0

    wait_until(has_metrics, "the first metrics")
    slurm().run("scancel", "--signal=USR1", job)
    wait_until(lambda: state() == "PENDING", "the job to be queued again")
    log = cluster().directory / f"slurm-{job}.out"

    def resume_count():
        return len(re.findall(r"resuming from step [1-9]\d* of", log.read_text()))

    slurm().run("scontrol", "update", f"jobid={job}", "starttime=now+2")
    wait_until(resume_count, "the second start")
    victim = cluster().hosts[1].processes("gossamer peer run.yaml")[-1].split()[0]
    cluster().hosts[1].run("kill", "-KILL", victim)
    wait_until(lambda: state() == "PENDING", "the job to be queued again after the loss of a peer")
    assert re.findall(r"(.*)gossamer: peer \d on n2 \(pid \d+\) is gone", log.read_text()) == ["[peer 0] "], (
        log.read_text()
    )
    assert re.search(
        r"gossamer: run `gossamer peer out/run-\d+.0 --resume` to resume from step", log.read_text()
    ), log.read_text()
    slurm().run("scontrol", "update", f"jobid={job}", "starttime=now+2")
    wait_until((out / "model.safetensors").exists, "the model", 60)
    assert resume_count() == 2, log.read_text()
    wait_until(lambda: not state(), "the end of the job")
    [again] = [text for _, text, _ in blocks("Slurm") if "peer out/run-1234.0 --resume" in text]
    output = wait_for(start("bash", "-c", again.replace("1234", job), **slurm().env, **prepare()))
    assert "resuming from step" in output, output


@pytest.mark.long
def test_scancel_does_not_requeue():
    job = submit_trainer("1s")
    wait_until((cluster().directory / f"out/run-{job}.0/peer-7.jsonl").exists, "the peers")
    slurm().run("scancel", job)
    wait_until(
        lambda: not any(host.processes("gossamer peer") for host in cluster().hosts), "the peers to exit"
    )
    wait_until(lambda: "COMPLETING" not in slurm().run("scontrol", "show", "job", job), "the job to exit")
    assert "JobState=CANCELLED" in slurm().run("scontrol", "show", "job", job), slurm().run(
        "scontrol", "show", "job", job
    )


def submit(command, **env):
    """Runs an `sbatch --parsable` command to its end. Returns the job's ID, and its state and output."""
    job = wait_for(start("sh", "-c", command, **slurm().env, **prepare(), **env)).strip()
    wait_until(lambda: not slurm().run("squeue", "--noheader", "-j", job), "the job to exit", 200)
    output = (cluster().directory / f"slurm-{job}.out").read_text()
    return job, slurm().run("scontrol", "show", "job", job) + output


def assert_requires_rdma(command):
    if not list(Path("/sys/class/infiniband").glob("*")):
        _, log = submit(command)
        assert "JobState=FAILED" in log and "Restarts=0" in log and "ucx_tls" in log, log


@pytest.mark.long
def test_infiniband_example():
    [[_, command, _]] = blocks("Submit a job")
    command = command.replace("sbatch ", "sbatch --nodes=2 --ntasks-per-node=4 --parsable ", 1)
    job, log = submit(command, **WITHOUT_RDMA)
    assert "JobState=COMPLETED" in log, log
    out = cluster().directory / f"out/config-{job}.0"
    assert "two switches" in (out / "run.yaml").read_text()
    assert json.loads((out / "summary.json").read_text())["mean_model"]["accuracy"] > 0.9
    assert_requires_rdma(command)


@pytest.mark.long
def test_readme_cluster():
    """Runs the README's commands on two nodes of two processes each, without GPUs."""
    [block] = re.findall(r"^```sh\n(export .*?)^```", (ROOT / "README.md").read_text(), re.M | re.S)
    block = block.replace("=8 --ntasks-per-node=8 --gpus-per-node=8", "=2 --ntasks-per-node=2")
    transport, *commands = block.replace("=rc,", "=tcp,").splitlines()
    check, job = (f"{transport}\n{command}" for command in commands)
    with cluster().throttled(40):
        assert "Ready" in wait_for(start("sh", "-c", at_any_speed(check), **slurm().env, **prepare()))
    _, log = submit(job.replace("sbatch ", "sbatch --parsable ", 1))
    assert "JobState=COMPLETED" in log, log


@pytest.mark.long
def test_containers():
    """The stand-ins run the command on the host, and check only that the peers need no other options."""
    stand_ins = cluster().directory / "containers"
    stand_ins.mkdir()
    srun = shutil.which("srun")
    for name, text in {
        "apptainer": 'until [[ $1 == *.sif ]]; do shift; done; exec "${@:2}"',
        "srun": f'for word; do shift; [[ $word == --container-* ]] || set -- "$@" "$word"; done; '
        f'exec {srun} "$@"',
    }.items():
        (stand_ins / name).write_text(f"#!/bin/bash\n{text}\n")
        (stand_ins / name).chmod(0o755)
    run("Apptainer and Pyxis", **slurm().env, PATH=f"{stand_ins}:{prepare()['PATH']}")


@pytest.mark.long
def test_fsdp_example():
    """Runs two nodes of two processes each, without GPUs."""
    directory = cluster().directory
    (directory / "pair.yaml").write_text("peers: 2\nedges: [[0, 1]]\n")
    script = at_any_speed((ROOT / "examples/slurm/fsdp.sbatch").read_text())
    (directory / "fsdp.sbatch").write_text(script.replace("#SBATCH --gpus-per-node=8\n", ""))
    [[_, command, _]] = blocks("Shard the model")
    command = command.replace("examples/slurm/", "--nodes=2 --ntasks-per-node=2 --parsable ")
    command = command.strip() + " --topology pair.yaml --steps 30 --width 32 --layers 1"
    assert_requires_rdma(command)
    with cluster().throttled(40):
        _, log = submit(command, **WITHOUT_RDMA)
    assert "JobState=COMPLETED" in log and "Ready: no problems found." in log, log
    assert float(re.search(r"2 nodes, 4 processes: loss (\S+)", log)[1]) < 1, "guessing gives ln 64 = 4.2"


@pytest.mark.long
def test_elastic_example():
    """Kills one process of the second of two nodes, and cancels the job once that node has returned."""
    directory = cluster().directory
    script = (ROOT / "examples/slurm/elastic.sbatch").read_text()
    (directory / "elastic.sbatch").write_text(script.replace("#SBATCH --gpus-per-node=8\n", ""))
    [[_, command, _]] = blocks("Replace failed nodes")
    command = command.strip().replace("examples/slurm/", "--nodelist='n[1-2]' --nodes=2 --parsable ")
    command += " --steps 1000000 --width 32 --layers 1"
    job = wait_for(start("sh", "-c", command, **slurm().env, **prepare(), PROCESSES_PER_NODE=2)).strip()
    output = directory / f"slurm-{job}.out"

    def wait_for_line(text):
        wait_until(lambda: output.exists() and text in output.read_text(), f"'{text}' in {output}", 200)

    try:
        wait_for_line("the exact start has ended")
        host = cluster().hosts[1]
        for line in host.processes(f"python.* .*fsdp.py .*checkpoints-{job}"):
            pid = line.split()[0]
            if {"GOSSAMER_RANK=1", "LOCAL_RANK=1"} <= set(
                host.run("cat", f"/proc/{pid}/environ").split("\0")
            ):
                host.run("kill", "-KILL", pid)
        wait_for_line("peer 1 is a member again")
        assert re.findall(r"node (\d) on \S+ has failed", output.read_text()) == ["1"]
    finally:
        slurm().run("scancel", "--signal=KILL", "--full", job)
        wait_until(lambda: not slurm().run("squeue", "--noheader", "-j", job), "the job to exit", 200)


@pytest.mark.long
def test_sweep_job_array(console_script):
    directory = cluster().directory
    (directory / "sweep.yaml").write_text(
        "base: run.yaml\nseeds: 2\npoints: 1\nbudget: {steps: 5}\ngrid: {peers: [2, 3, 4]}\n"
    )
    path = f"{console_script.parent}:{prepare()['PATH']}"
    merge = re.search(r"Submitted batch job (\d+)", run("Sweeps as job arrays", **slurm().env, PATH=path))[1]
    wait_until((directory / "out/sweep/report.html").exists, "the merge job")
    assert "; 0 runs to do" in (directory / f"slurm-{merge}.out").read_text()
    wait_for(start(str(console_script), "sweep", "sweep.yaml", "--out", "unsharded"))
    assert (directory / "out/sweep/results.csv").read_text() == (
        directory / "unsharded/results.csv"
    ).read_text()


def test_mpi():
    require(("mpirun", "openmpi-bin"))
    run("MPI")


@pytest.mark.long
def test_torchrun():
    if not shutil.which("torchrun", path=prepare()["PATH"]):
        pytest.skip("PyTorch is not installed")
    run("torchrun")


def test_manual_launch():
    run("Manual launch")


@pytest.mark.long
def test_kubernetes():
    """Emulates each pod with the command, DNS name and environment that the Job specifies."""
    [[_, text, _]] = blocks("Kubernetes")
    command = [arg.strip(' "') for arg in re.search(r"command: \[(.*)\]", text)[1].split(",")]
    key = cluster().directory / "secret"
    subprocess.run(f"openssl rand -hex 32 > {shlex.quote(str(key))}", shell=True, check=True)
    key.chmod(0o440)  # what fsGroup makes of the Secret's mode
    mount = "unshare", "--mount", "sh", "-c", 'mount --bind -o ro "$0" "$0" && exec "$@"', key
    pods = [
        start(*mount, *command, host=rank % 3, GOSSAMER_RANK=rank, GOSSAMER_KEY_FILE=key, **prepare())
        for rank in range(4)
    ]
    with (cluster().directory / "hosts").open("a") as names:
        names.write("10.80.0.1 train-0.train\n")
    for pod in pods:
        wait_for(pod)
    assert (cluster().directory / "out/train/model.safetensors").exists()


@pytest.mark.long
def test_nodes_as_peers():
    if not shutil.which("torchrun", path=prepare()["PATH"]):
        pytest.skip("PyTorch is not installed")
    [script] = [text for _, _, text in page_runner.BLOCK.findall(GPU_PAGE) if text.startswith("# nodes.py")]
    [command] = re.findall(r"^gossamer run --hosts .*", GPU_PAGE, re.M)
    (cluster().directory / "nodes.py").write_text(script)
    output = wait_for(start("sh", "-c", command, **prepare()))
    for rank in range(4):
        assert f"process {rank} of 4, node {rank // 2} of 2: loss" in output, output
    (cluster().directory / "dies.py").write_text(
        script.replace(
            "    loss.backward()",
            "    loss.backward()\n    if step == 50 and gossip.rank == 3: import os; os.kill(os.getpid(), 9)",
        )
    )
    output = wait_for(start("sh", "-c", command.replace("nodes.py", "dies.py"), **prepare()), 5)
    assert "peer 3 (n2) was killed by signal 9" in output.splitlines()[-1], output


@pytest.mark.long
def test_several_networks():
    run("Several networks")
