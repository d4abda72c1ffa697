"""Scripts in fresh interpreters: launchers, exit codes, signals and elastic restarts."""

import contextlib
import os
import re
import shutil
import signal
import socket
import struct
import subprocess
import sys
import time
from pathlib import Path

import pytest
import safetensors.numpy
import torch.distributed

from gossamer._runtime.launch import reserve_port

pytestmark = pytest.mark.full

SCRIPT = """
import sys, numpy, gossamer
algorithm, topology, steps, *error = sys.argv[1:]
model = numpy.zeros(1000, "float32")
session = gossamer.Session(model, algorithm, topology, out=None)
for step in range(int(steps)):
    gradient = model - session.rank
    if algorithm == "all-reduce":
        session.gradient(gradient, 0.5)
    model -= 0.5 * gradient
    session.exchange(model, 0.5)
    if step == 3:
        print("training", flush=True)
        if error and session.rank == 1:
            raise LookupError(*error)
session.finish(model)
# Unbuffered, print() writes the newline separately, and another peer's output could extend the number.
sys.stdout.write(f"peer {session.rank} of {session.world_size} ends at {model[7]:.4f}\\n")
"""
SHORT = [sys.executable, "train.py", "d-psgd", "ring", "60"]
ENDLESS = [*SHORT[:-1], "1000000000"]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]


@pytest.fixture(autouse=True)
def script_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)


@pytest.fixture
def port():
    with reserve_port() as holder:
        yield holder.getsockname()[1]


def start(*command, **variables):
    return subprocess.Popen(
        command,
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # background jobs ignore it
    )


def start_rank(index, peers, port, *command):
    return start(
        *command, GOSSAMER_RANK=str(index), GOSSAMER_PEERS=str(peers), GOSSAMER_RENDEZVOUS=f"127.0.0.1:{port}"
    )


def output_of(process, status=0):
    output = process.communicate()[0]
    assert process.returncode == status, output
    return output


def run(*command, status=0):
    return output_of(start(*command), status)


def gossamer_run(peers, *settings):
    return ["gossamer", "run", f"--peers={peers}", *(f"--set={setting}" for setting in settings), "--"]


def wait_for_line(process, text):
    assert any(text in line for line in process.stdout)


def assert_converged(output, peers):
    """All peers must end at the mean of their optima."""
    ranks, sizes, values = zip(*sorted(re.findall(r"peer (\d+) of (\d+) ends at ([\d.]+)", output)))
    assert list(map(int, ranks)) == list(range(peers)) and set(sizes) == {str(peers)}
    assert len(set(values)) == 1 and float(values[0]) == pytest.approx((peers - 1) / 2, abs=1e-2)


def test_import_has_no_side_effects():
    script = """
import os, sys
before = sys.excepthook, dict(os.environ)
import gossamer
assert before == (sys.excepthook, dict(os.environ))
assert "join" in dir(gossamer) and "torch" not in sys.modules
"""
    assert run(sys.executable, "-c", script) == ""


def test_without_launcher():
    output = run(*SHORT)
    assert_converged(output, 1)
    assert "gossamer run --peers 4" in output


@pytest.mark.long_except("out--1")
@pytest.mark.parametrize(
    ("out", "end", "status"),
    [(None, "", 0), ("out", "", 1), ("out", "with session: sys.exit()", 1), ("out", "sys.exit(7)", 7)],
)
def test_missing_finish_fails_if_a_model_is_expected(out, end, status):
    script = f"""
import atexit, sys, gossamer, numpy
atexit.register(print, "cleaned up")
session = gossamer.Session(numpy.zeros(1, "float32"), out={out!r})
{end}
"""
    output = run(sys.executable, "-c", script, status=status)
    assert "without finish()" in output and "cleaned up" in output


def test_all_reduce_without_output_needs_no_finish():
    script = "import gossamer, numpy; gossamer.Session(numpy.zeros(1, 'float32'), 'all-reduce', out=None)"
    assert "without finish()" not in run(sys.executable, "-c", script)


@pytest.mark.long_except("os.kill(os.getpid(), 9)-0")
@pytest.mark.parametrize(("end", "status"), [("os.kill(os.getpid(), 9)", 0), ("raise LookupError", 1)])
def test_fixed_job_with_its_model_survives_a_killed_peer(end, status):
    """Rank 0 fails while it writes the final model. An error in the script still fails the job."""
    script = f"""
import os, gossamer, numpy
from gossamer._runtime import session as module
model = numpy.zeros(4, "float32")
session = gossamer.Session(model, out="out", report={{"save_models": False}})
def fail(array):
    {end}
if session.rank == 0:
    module._bytes_of = fail
model += session.rank
session.finish(model)
"""
    run(*gossamer_run(3), sys.executable, "-c", script, status=status)
    if status == 0:
        assert safetensors.numpy.load_file("out/model.safetensors")["model"].tolist() == [1] * 4


@pytest.mark.long_except("d-psgd-ring-2")
@pytest.mark.parametrize(
    ("algorithm", "topology", "peers"),
    [("d-psgd", "ring", 2), ("all-reduce", "complete", 3), ("d-psgd", "hypercube", 8)],
)
def test_gossamer_run(algorithm, topology, peers):
    assert_converged(run(*gossamer_run(peers), sys.executable, "train.py", algorithm, topology, "60"), peers)


@pytest.mark.long
def test_config_error_is_reported_once():
    assert "did you mean" in run(*gossamer_run(3, "algorithm=d-psdg"), *SHORT, status=1)
    assert (
        run(*gossamer_run(3), sys.executable, "train.py", "d-psdg", "ring", "9", status=1).count("Traceback")
        == 1
    )


def test_torchrun(port):
    assert_converged(run(*TORCHRUN, "--standalone", "--nproc-per-node=3", *SHORT[1:]), 3)
    options = "--nnodes=2", "--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={port}"
    agents = [start(*TORCHRUN, *options, f"--node-rank={node}", *SHORT[1:]) for node in range(2)]
    assert_converged("".join(map(output_of, agents)), 4)


@pytest.mark.long
def test_forged_address_in_torchrun_store(port):
    """Any client can list and overwrite the store's keys, so the only defence is to bypass it."""
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True)
    job = {
        "WORLD_SIZE": "2",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(store.port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
    }
    with socket.create_server(("127.0.0.1", 0)) as decoy:
        forged = f"127.0.0.1:{decoy.getsockname()[1]}"
        with socket.create_connection(("127.0.0.1", store.port)) as client:  # TCPStore.set() adds a prefix
            texts = [struct.pack("<Q", len(text)) + text.encode() for text in ("gossamer-1", forged)]
            client.sendall(struct.pack("<BIB", 0, 0x3C85F7CE, 1) + b"".join(texts))
        misled = start(*SHORT, RANK="1", GOSSAMER_TIMEOUTS_JOIN="5 s", **job)
        peers = [start(*SHORT, RANK=rank, GOSSAMER_RENDEZVOUS=f"127.0.0.1:{port}", **job) for rank in "01"]
        assert f"found no run at {forged}" in output_of(misled, status=6)
        assert_converged("".join(map(output_of, peers)), 2)


@pytest.mark.skipif(not shutil.which("mpirun"), reason="Open MPI is not installed")
def test_mpirun():
    assert_converged(run("mpirun", "--allow-run-as-root", "--oversubscribe", "-n", "3", *SHORT), 3)


def test_srun():
    if not shutil.which("sinfo") or subprocess.run(["sinfo"], capture_output=True).returncode:
        pytest.skip("Slurm is not running")
    assert_converged(run("srun", "-n", "3", *SHORT), 3)


# Peer 1 sends itself a signal at step 20. All peers stop 100 steps after it has rejoined.
ELASTIC = """
import os, pathlib, sys, time, numpy, gossamer
model = numpy.zeros(10, "float32")
session = gossamer.Session(model, "d-psgd", "complete", membership={"mode": "elastic"})
first, end, count = session.stats()["step"], pathlib.Path("end"), 0
for step in session.steps(sys.maxsize):
    if end.exists() and step >= int(end.read_text()):
        break
    if session.rank == 1 and 0 < count != step and not end.exists():  # a new process does a dry run
        print(f"received {model[0]:.0f} steps and continues at {step}", flush=True)
        pathlib.Path("end.tmp").write_text(str(step + 100))
        os.rename("end.tmp", end)
    if session.rank == 1 and step == count == 20:
        pathlib.Path("pid").write_text(str(os.getpid()))
        os.kill(os.getpid(), int(sys.argv[1]))
    if session.rank == 0 and step == 40:
        print("reached step 40", flush=True)
    model += 1
    count += 1
    time.sleep(0.01)  # stands in for computation
    session.exchange(model, 1.0)
session.finish(model)
print(f"peer {session.rank} started at {first} and lost {step - model[0]:.2f} steps", flush=True)
"""


def assert_only_the_transfer_is_lost(output, received_min):
    """The members train while peer 1 receives a model, and it has a third of the weight in the mean."""
    received, step = map(int, re.search(r"received (\d+) steps and continues at (\d+)", output).groups())
    assert received_min <= received <= step, output
    lost = list(map(float, re.findall(r"lost (\S+) steps", output)))
    assert lost == pytest.approx([(step - received) / 3] * 3, abs=0.02), output


def test_killed_peer_is_restarted():
    Path("elastic.py").write_text(ELASTIC)
    launcher = gossamer_run(3, "membership.restarts=1", "membership.restart_after=10 ms")
    output = run(*launcher, sys.executable, "elastic.py", str(int(signal.SIGKILL)))
    first = dict(re.findall(r"peer (\d) started at (\d+)", output))
    assert len(first) == 3 and first["0"] == first["2"] == "0" and int(first["1"]) >= 20, output
    assert_only_the_transfer_is_lost(output, 20)
    assert len(list(Path().glob("out/elastic-*/model-1.safetensors"))) == 1


def test_launcher_follows_membership_of_script():
    Path("train.py").write_text("""
import os, signal, numpy, gossamer
model = numpy.zeros(10, "float32")
session = gossamer.Session(model, "d-psgd", membership={"mode": "elastic"})
for step in session.steps(40):
    if (session.rank, step) == (2, 20):
        os.kill(os.getpid(), signal.SIGKILL)
    session.exchange(model, 1.0)
session.finish(model)
print("finished", flush=True)
""")
    assert run(*gossamer_run(3), sys.executable, "train.py").count("finished\n") == 2


def test_lines_stay_whole_in_a_shared_file():
    """Rank 0 ends its line only after the launcher has forwarded a line of rank 1."""
    script = """
    wait_for() { until [ -e "$1" ]; do sleep 0.01; done; }
    if [ "$GOSSAMER_RANK" = 0 ]; then
      printf 'first '; touch begun; wait_for forwarded; echo half; printf unended
    else
      wait_for begun; echo other
    fi
    """
    launcher = start(*gossamer_run(2), "sh", "-c", script)
    line = next(line for line in launcher.stdout if "other" in line)
    Path("forwarded").touch()
    rest = launcher.stdout.read().splitlines()
    assert launcher.wait() == 0
    assert line == "[peer 1] other\n" and rest[:2] == ["first half", "unended"], (line, rest)


def test_peers_behind_a_shell_die_with_the_launcher():
    command = [*gossamer_run(1), "sh", "-c", "sh -c 'echo started; exec sleep 1000'; true"]
    launcher = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    wait_for_line(launcher, "started")
    launcher.kill()
    output_of(launcher, -signal.SIGKILL)  # returns once the grandchild has closed its output


def test_evicted_peer_rejoins():
    Path("elastic.py").write_text(ELASTIC)
    launcher = gossamer_run(3, "timeouts.heartbeat=4 s", "timeouts.heartbeat_interval=200 ms")
    process = start(*launcher, sys.executable, "elastic.py", str(int(signal.SIGSTOP)))
    wait_for_line(process, "reached step 40")
    os.kill(int(Path("pid").read_text()), signal.SIGCONT)
    output = output_of(process)
    assert "rejoining" in output
    assert_only_the_transfer_is_lost(output, 20)  # after so short an absence, it may keep its own model


@pytest.mark.long
def test_preempted_job_resumes_bitwise():
    Path("job.py").write_text("""
import os, sys, torch, gossamer
torch.manual_seed(int(os.environ["RANK"]))
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
gossip = gossamer.join(model, optimizer, algorithm="choco-sgd", out=None)
gossip.resume(sys.argv[1])
print(f"starting at {gossip.step}", flush=True)
for _ in gossip.steps(int(sys.argv[2])):
    optimizer.zero_grad()
    model(torch.randn(32, 8)).square().mean().backward()
    optimizer.step()
    if gossip.step == 5:
        print("training", flush=True)
with open(f"{sys.argv[1]}-{gossip.rank}", "w") as file:
    print([value.tolist() for value in model.state_dict().values()], file=file)
gossip.finish()
""")
    command = *gossamer_run(2), sys.executable, "job.py"
    process = start(*command, "resumed", "1000000000")
    wait_for_line(process, "training")
    process.terminate()
    step = int(re.search(r"checkpoint at step (\d+)", output_of(process, 130))[1])
    assert run(*command, "resumed", str(step + 20)).count(f"starting at {step}") == 2
    run(*command, "uninterrupted", str(step + 20))
    for peer in range(2):
        assert Path(f"resumed-{peer}").read_text() == Path(f"uninterrupted-{peer}").read_text()


@pytest.mark.long
def test_root_cause_is_printed_last():
    output = run(*gossamer_run(4), *ENDLESS, "no such sample", status=1)
    last = output.strip().splitlines()[-1]
    assert "peer 1" in last and "LookupError: no such sample" in last
    assert output.count("Traceback") == 1


@pytest.mark.long_except("error1-expected1")
@pytest.mark.parametrize(
    ("error", "expected"), [(["no such sample"], [11, 1, 11]), ([], [5, -signal.SIGKILL, 5])]
)
def test_exit_code_distinguishes_error_from_lost_peer(port, error, expected):
    peers = [start_rank(index, 3, port, *ENDLESS, *error) for index in range(3)]
    if not error:
        wait_for_line(peers[1], "training")
        peers[1].kill()
    for peer, status in zip(peers, expected):
        output_of(peer, status)


@pytest.mark.parametrize(("launcher", "status"), [(gossamer_run(3), 143), ([], -signal.SIGINT)])
def test_ctrl_c_leaves_no_processes(tmp_path, launcher, status):
    process = start(*launcher, sys.executable, tmp_path / "train.py", *ENDLESS[2:])
    wait_for_line(process, "training")
    process.send_signal(signal.SIGINT)
    output_of(process, status)
    run("pgrep", "-f", tmp_path / "train.py", status=1)


def test_ctrl_c_during_rendezvous(port, monkeypatch):
    monkeypatch.setenv("GOSSAMER_TIMEOUTS_JOIN", "3600 s")
    process = start_rank(0, 2, port, *SHORT)
    while process.poll() is None:
        with contextlib.suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
            break
        time.sleep(0.05)
    process.send_signal(signal.SIGINT)
    assert "KeyboardInterrupt" in output_of(process, -signal.SIGINT)
