"""Invitations on one host. tests/network/across_sites_test.py has separate machines."""

import contextlib
import json
import os
import re
import shlex
import shutil
import socket
import subprocess
from pathlib import Path

import pytest

from gossamer._runtime.launch import reserve_port

KEY = "5a" * 32
WAITS = "python -c 'import gossamer, numpy; gossamer.Session(numpy.zeros(4, numpy.float32), out=None)'"


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", str(tmp_path))

    def start(command):
        process = subprocess.Popen(
            ["env", *shlex.split(command)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with contextlib.ExitStack() as stack:
        yield start


def read_until(process, pattern):
    output = ""
    for line in process.stdout:
        output += line
        if re.search(pattern, line):
            return output
    pytest.fail(output)


@pytest.mark.long
def test_newcomer_outlives_the_members_and_joins_their_restart(start):
    Path("train.py").write_text("""
import os, time, numpy, gossamer
model = numpy.zeros(4, "float32")
with gossamer.Session(model, exact_steps=0, out=None, timeouts={"heartbeat": "4 s"}) as session:
    for step in session.steps(3 if os.path.exists("restarted") else 10**6):
        if step == 2 or session.rank == 1:
            print("training", flush=True)
        while session.rank == 1 and not os.path.exists("restarted"):
            time.sleep(0.01)
        time.sleep(0.01)
        session.exchange(model, 0.1)
    session.finish(model)
""")
    with reserve_port() as holder:
        address = f"127.0.0.1:{holder.getsockname()[1]}"
        run = f"GOSSAMER_JOIN={KEY}@{address} gossamer run --set membership.mode=elastic"
        run += " --set membership.max_peers=2"
        first = start(f"GOSSAMER_RANK=0 {run} --peers 1 -- python train.py")
        read_until(first, "training")
        newcomer = start(f"{run} -- python train.py")
        read_until(newcomer, "training")
        first.kill()
        first.wait()
        Path("restarted").touch()
        read_until(newcomer, "this machine joins again")
        first = start(f"GOSSAMER_RANK=0 {run} --peers 2 -- python train.py")
        for process in newcomer, first:
            output = process.communicate(timeout=120)[0]
            assert process.returncode == 0, output


def test_rank_is_reserved_while_its_launcher_lives(start):
    with reserve_port() as holder:
        address = f"127.0.0.1:{holder.getsockname()[1]}"
        first = start(f"gossamer run --peers 3 --invite {address} -- {WAITS}")
        log = read_until(first, "peer 0 of 3")
        line = re.search("gossamer run .* --", log)[0]
        second = start(f"{line} sleep 600")
        assert "peer 1 of 3" in read_until(second, "this machine")
    [file] = Path().glob("gossamer-invitation-*")
    invitation = file.read_text().strip()
    assert invitation[:64] not in log and os.stat(file).st_mode & 0o077 == 0

    stranger = start(f"GOSSAMER_JOIN={KEY}@{address} gossamer run -- true")
    assert "has another key" in stranger.communicate()[0] and stranger.returncode == 9
    assert "peer 2 of 3" in read_until(start(f"{line} sleep 600"), "this machine")
    late = start(f"GOSSAMER_JOIN={invitation} gossamer run -- env")
    read_until(late, "no rank is vacant, because other machines hold all 3; to replace one")
    second.kill()
    variables = late.stdout.read()
    assert "GOSSAMER_RANK=1\n" in variables and invitation[:64] not in variables


@pytest.mark.long
def test_machines_that_return_in_another_order_resume_exactly(start):
    Path("train.py").write_text("""
import os, signal, numpy, gossamer
model = numpy.zeros(64, "float32")
with gossamer.Session(model, exact_steps=0) as session:
    for step in session.steps(30):
        model -= 0.1 * (model**3 - numpy.random.default_rng([session.rank, step]).random(64, "float32"))
        if step == 9 and "STOPS" in os.environ:
            os.kill(os.getpid(), signal.SIGTERM)
        session.exchange(model, 0.1)
        print("step", step, model.tobytes().hex())
    session.finish(model)
""")

    def train(machines, out, variables="", code=0):
        """Returns the steps and models of each machine. The first is "a", and each has a directory."""
        processes = {}
        for name in machines:
            Path(name).mkdir(exist_ok=True)
            rank = "GOSSAMER_RANK=0" if name == "a" else ""
            processes[name] = start(
                f"-C {name} {variables} {rank} GOSSAMER_JOIN={KEY}@{address} "
                f"gossamer run --peers 3 --out {out} -- python ../train.py"
            )
            read_until(processes[name], "this machine is peer")
        outputs = {name: process.stdout.read() for name, process in processes.items()}
        assert [process.wait() for process in processes.values()] == [code] * 3, outputs
        return {name: re.findall(r"step (\d+) (\w{512})", output) for name, output in outputs.items()}

    with reserve_port() as holder:
        address = f"127.0.0.1:{holder.getsockname()[1]}"
        expected = train("abc", "whole")
        train("abc", "parts", "STOPS=1", code=130)
        for name, steps in train("acb", "parts").items():
            assert 0 < len(steps) <= 20 and steps == expected[name][-len(steps) :]


@pytest.mark.parametrize("stays_open", [False, True], ids=["closed", "open"])
@pytest.mark.parametrize("greeting", [b"\x16", b"\xd7"], ids=["control", "data"])
def test_flood_from_one_address_spares_the_handshakes_of_others(start, greeting, stays_open):
    def connect(source, first_bytes=greeting):
        connection = socket.create_connection(address, source_address=(source, 0))
        connections.enter_context(connection).sendall(first_bytes)
        return connection

    with reserve_port() as holder, contextlib.ExitStack() as connections:
        address = holder.getsockname()
        first = start(f"gossamer run --peers 2 --invite 127.0.0.1:{address[1]} -- {WAITS}")
        read_until(first, "waiting for the other peers")
        distant_peer = connect("127.0.0.2")
        for _ in range(600):
            stranger = connect("127.0.0.9")
            if not stays_open:
                stranger.close()
        assert connect("127.0.0.3", b"no key").recv(1)  # the rejection shows that the flood was handled
        with pytest.raises(BlockingIOError):
            distant_peer.recv(1, socket.MSG_DONTWAIT)


def test_invitation_belongs_to_one_job(start):
    def invite(flags="--out job", address="127.0.0.1:1"):
        command = f"gossamer run --peers 2 --invite {address} {flags} -- sh -c 'cat gossamer-invitation-*'"
        return re.search("([0-9a-f]{64})@", start(command).communicate()[0])[1]

    keys = [invite()]
    resumed = [invite(), invite("--out ./job/"), invite("--out job --force"), invite(address="127.0.0.2:2")]
    assert set(resumed) == set(keys)
    assert keys[0] not in Path("job/invitation-id").read_text()

    shutil.copytree("job", "copy")
    keys.append(invite("--out copy"))
    Path("job/invitation-id").unlink()
    keys.append(invite())
    shutil.rmtree("job")
    keys.append(invite())
    Path("job/summary.json").touch()
    keys.append(invite("--out job --force"))
    keys += [invite(""), invite("")]
    assert len(set(keys)) == len(keys)


@pytest.mark.parametrize(
    ("variables", "flags", "expected"),
    [
        ("", "", []),
        ("GOSSAMER_TRANSPORT_UCX_TLS=tcp,self", "", ["does not encrypt"]),
        ("", "--transport libfabric", ["does not encrypt"]),
        ("GOSSAMER_INVITED=unencrypted", "--transport ucx", ["does not encrypt"]),
        ("", "--transport ucx --allow-unencrypted", []),
        ("MASTER_PORT=29500", "", ["listens on all addresses"]),
        (
            "MASTER_PORT=29500 MASTER_ADDR=localhost TORCHELASTIC_RUN_ID=none",
            "",
            ["listens on all addresses"],
        ),
        ("MASTER_PORT=29500 MASTER_ADDR=localhost", "", []),
    ],
)
def test_ports_without_a_key_are_refused(start, variables, flags, expected):
    with reserve_port() as holder:
        invite = f"--peers 1 --invite 127.0.0.1:{holder.getsockname()[1]}"
        process = start(f"{variables} gossamer run {invite} {flags} -- {WAITS}")
        output = process.communicate()[0]
    assert sorted(set(re.findall("does not encrypt|listens on all addresses", output))) == expected
    assert (process.returncode != 0) == bool(expected), output
    assert "--allow" not in re.search("gossamer run --join .*", output)[0]


@pytest.mark.parametrize(
    "flags",
    ["--peers 3", "--peers 1 --set membership.mode=elastic --set membership.max_peers=3"],
    ids=["at-the-start", "later"],
)
def test_other_script_is_named_at_both_ends(start, flags):
    script = """import time, numpy, gossamer
model = numpy.zeros(4, "float32")
with gossamer.Session(model, exact_steps=0, out=None) as session:
    for step in session.steps(10**6):
        session.exchange(model, 0.1)
        print("training")
        time.sleep(0.1)
"""
    machines = []
    with reserve_port() as holder:
        run = f"GOSSAMER_JOIN={KEY}@127.0.0.1:{holder.getsockname()[1]} gossamer run {flags}"
        for rank, text in enumerate([script, script.replace("\n", "\r\n"), script.replace("0.1", "0.2")]):
            Path(f"m{rank}").mkdir()
            Path(f"m{rank}/train.py").write_text(text)
            first = "GOSSAMER_RANK=0" if rank == 0 else ""
            machines.append(start(f"-C m{rank} {first} {run} -- python train.py"))
            read_until(machines[-1], "training" if first and "elastic" in flags else "this machine is peer")
    assert "train.py differs between this peer and peer 2" in read_until(machines[0], "differs")
    assert "train.py differs between this peer and peer 0" in read_until(machines[2], "differs")
    assert "differs" not in read_until(machines[1], "^training")


@pytest.mark.long_except("1-2-fixed")
@pytest.mark.parametrize("mode", ["fixed", "elastic"])
@pytest.mark.parametrize(("host_size", "guest_size"), [(1, 2), (2, 1), (2, 3)])
def test_wrong_number_of_processes_is_named_at_both_ends(start, host_size, guest_size, mode):
    Path("train.py").write_text("import gossamer, torch; gossamer.join(torch.nn.Linear(8, 8), [], out=None)")
    with reserve_port() as holder:
        run = f"GOSSAMER_JOIN={KEY}@127.0.0.1:{holder.getsockname()[1]} gossamer run --peers 2"
        run += f" --set membership.mode={mode}"
        host = start(f"GOSSAMER_RANK=0 {run} --nproc-per-node {host_size} -- python train.py")
        guest = start(f"{run} --nproc-per-node {guest_size} -- python train.py")
        for machine in guest, host:
            output = read_until(machine, "on the joining peer")
            assert f"(--nproc-per-node) is {guest_size} on the joining peer but {host_size} on" in output
            assert "joins several times" in output and "quorum" in output
    assert guest.wait() != 0 and host.poll() is None


@pytest.mark.long
@pytest.mark.parametrize(("processes", "balance"), [(1, "auto"), (2, "[1,2,3]")])
def test_machine_with_more_gpus_joins_several_times(start, processes, balance):
    Path("train.py").write_text("""
import json, time, torch, gossamer
from torch.utils.data import DataLoader, DistributedSampler
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters())
with gossamer.join(model, optimizer, exact_steps=2) as gossip:
    sampler = DistributedSampler(range(600), gossip.world_size, gossip.rank)
    used = []
    for _, lists in gossip.epochs(DataLoader(range(600), sampler=sampler), 1, batches_per_step=4):
        for batches in lists:
            for batch in batches:
                time.sleep(0.1 if gossip.node_rank == 0 else 0.01)
                model(batch.sin().expand(8)).square().mean().div(4).backward()
                used.append(batch.item())
            optimizer.step()
            optimizer.zero_grad()
json.dump([used, model.weight.tolist()], open(f"result-{gossip.rank}", "w"))
""")
    guide = (Path(__file__).parents[3] / "docs/guides/sites.md").read_text()
    commands = re.findall(r"^(CUDA_VISIBLE_DEVICES=.* train.py)", guide, re.M)
    with reserve_port() as holder:
        replacements = {
            "KEY@203.0.113.1:29700": f"{KEY}@127.0.0.1:{holder.getsockname()[1]}",
            "--nproc-per-node 2": f"--nproc-per-node {processes} --set balance={balance}",
        }
        peers = []
        for command in f"GOSSAMER_RANK=0 {commands[0].replace('job-a', 'job')}", *commands:
            for old, new in replacements.items():
                command = command.replace(old, new)
            peers.append(start(command))
            read_until(peers[-1], "this machine is peer")
        outputs = [peer.stdout.read() for peer in peers]
        assert [peer.wait() for peer in peers] == [0] * 3, outputs
    results = [json.loads(Path(f"result-{rank}").read_text()) for rank in range(3 * processes)]
    assert sorted(sample for used, _ in results for sample in used) == list(range(600))
    assert all(weights == results[0][1] for _, weights in results)
    assert len(results[0][0]) < len(results[-1][0])


def test_launcher_removes_its_invitation_file(start):
    output = start("gossamer run --peers 2 --invite 127.0.0.1:1 -- ls").communicate()[0]
    assert re.search("^gossamer-invitation-", output, re.M)
    assert not list(Path().glob("gossamer-invitation-*"))


@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        ("GOSSAMER_JOIN= gossamer run -- true", "copy the whole invitation"),
        ("GOSSAMER_JOIN=KEY gossamer run -- true", "write HOST:PORT"),
        ("GOSSAMER_JOIN=KEY@a:1,KEY@a:1 gossamer run -- true", "write HOST:PORT"),
        ("GOSSAMER_JOIN=KEY@a:1 gossamer run --invite a:1 -- true", "remove one of them"),
        ("GOSSAMER_JOIN=KEY@a:1 gossamer run --hosts a -- true", "remove --hosts"),
        ("GOSSAMER_JOIN=KEY@127.0.0.1:1 gossamer run --set timeouts.join=1s -- true", "got no rank"),
        (f"GOSSAMER_JOIN=KEY@a:1 {WAITS}", "put `gossamer run --` in front"),
        ("gossamer run --join KEY@a:1 -- true", "put the invitation itself in GOSSAMER_JOIN"),
        ("gossamer run --peers 2 --allow-unencrypted -- true", "only to a job with an invitation"),
        ("gossamer run --invite a:1 -- true", "use --peers"),
        ("gossamer run --peers 2 --invite a -- true", "write HOST:PORT"),
        ("gossamer run --peers 2 --invite a:1", "needs a command"),
    ],
)
def test_errors_have_a_remedy_but_not_the_key(start, command, remedy):
    process = start(command.replace("KEY", KEY))
    output = process.communicate()[0]
    assert process.returncode != 0 and remedy in output and KEY not in output


def test_built_in_trainer_chooses_its_own_directory(start):
    Path("run.yaml").write_text("trainer: {task: quadratic, steps: 2}")
    machines = []
    with reserve_port() as holder:
        run = f"GOSSAMER_JOIN={KEY}@127.0.0.1:{holder.getsockname()[1]} gossamer run --peers 2"
        for rank in range(2):
            Path(f"m{rank}").mkdir()
            machines.append(start(f"-C m{rank} GOSSAMER_RANK={rank} {run} -- gossamer peer ../run.yaml"))
        outputs = [machine.communicate()[0] for machine in machines]
    assert [machine.returncode for machine in machines] == [0, 0], outputs
    assert [len(list(Path(machine).glob("out/*"))) for machine in ("m0", "m1")] == [1, 1]
