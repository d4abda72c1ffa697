"""Network faults between two sites must not change the result of a synchronous run."""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from sites import CONNECTION, LISTEN_PORT, Sites, missing, run

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]

PEERS = 3
PHASES = 3
# Trains for one phase per input line, and prints a hash of the model.
PEER_SCRIPT = """
import hashlib, json, sys, numpy, gossamer
model = numpy.zeros(100_000, "float32")
with gossamer.Session(model, "d-psgd", "ring", **json.loads(sys.argv[1])) as session:
    generator = numpy.random.default_rng(session.rank)
    for phase, _ in enumerate(sys.stdin, 1):
        for _ in session.steps(5 * phase):
            model += generator.random(model.size, "float32")
            session.exchange(model, 0.1)
        session.barrier()
        print("model", hashlib.sha256(model).hexdigest(), flush=True)
    session.finish(model)
"""
# Opens argv[1] connections to the addresses in argv[2:], and prints a line after every 1000.
GARBAGE_SCRIPT = r"""
import collections, contextlib, random, socket, ssl, struct, sys
hello = ssl.MemoryBIO()
with contextlib.suppress(ssl.SSLWantReadError):
    ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(
        ssl.MemoryBIO(), hello, server_hostname="n0"
    ).do_handshake()
prefixes = [b"", b"GET / HTTP/1.1\r\n\r\n", b"GSC1", b"GSF2", b"\x16\x03\x01", hello.read()]
kept_open = collections.deque(maxlen=900)
for number in range(1, int(sys.argv[1]) + 1):
    connection = socket.create_connection(tuple(random.choice(sys.argv[2:]).split(":")))
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    kept_open.append(connection)
    preamble = random.choice([b"", b"\xd7"])  # of a control or data connection
    with contextlib.suppress(OSError):
        connection.sendall(preamble + random.choice(prefixes) + random.randbytes(random.choice([0, 4096])))
    if number % 1000 == 0:
        print(flush=True)
"""
# Matches one packet of a payload. Control messages are smaller.
ONE_DATA_PACKET = "meta l4proto tcp meta length > 8000 limit rate 1/day burst 1 packets"


class Job:
    def __init__(self, peers: list[subprocess.Popen]) -> None:
        self.peers = peers
        self.hashes: list[list[str]] = []

    def train(self) -> None:
        """Runs one phase on all peers."""
        for peer in self.peers:
            print(file=peer.stdin, flush=True)
        lines = [
            next((line for line in peer.stdout if line.startswith("model ")), None) for peer in self.peers
        ]
        assert all(lines), "a peer exited"
        self.hashes.append(lines)


@contextlib.contextmanager
def start_job(sites: Sites, directory: Path, **settings: object) -> Iterator[Job]:
    """Runs the first phase on entry, and the remaining ones on exit."""
    key = directory / "key"
    key.write_text("a" * 64)
    key.chmod(0o600)
    command = [sys.executable, "-c", PEER_SCRIPT, json.dumps({"out": str(directory / "out"), **settings})]
    environment = os.environ | {"GOSSAMER_KEY_FILE": str(key), "OMP_NUM_THREADS": "1"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    job = Job(
        [
            subprocess.Popen(sites.prefix(rank) + command, env=environment | sites.environment(rank), **pipes)
            for rank in range(PEERS)
        ]
    )
    try:
        job.train()
        yield job
        while len(job.hashes) < PHASES:
            job.train()
        for peer in job.peers:
            peer.stdin.close()
        assert [peer.wait() for peer in job.peers] == [0] * PEERS
    finally:
        for peer in job.peers:
            peer.kill()
            peer.wait()


def incidents(directory: Path) -> str:
    path = directory / "out" / "incidents.jsonl"
    return path.read_text() if path.exists() else ""


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    """The hashes of a run without faults, NAT or a firewall."""
    if reason := missing():
        pytest.skip(reason)
    with Sites(PEERS, nat=False) as sites, start_job(sites, tmp_path_factory.mktemp("baseline")) as job:
        pass
    return job.hashes


def test_firewall_with_one_open_port(expected, tmp_path):
    with Sites(PEERS, nat=False) as sites:
        sites.filter("ct state established accept", f"tcp dport {LISTEN_PORT} accept", "drop")
        with start_job(sites, tmp_path) as job:
            (listening,) = run(sites.hosts[1], "ss", "-Hltn").splitlines()
    assert f":{LISTEN_PORT} " in listening
    assert job.hashes == expected


def garbage_command(sites: Sites, connections: int) -> list[str]:
    addresses = [sites.address(rank) for rank in range(PEERS)]
    return [*sites.prefix(1), sys.executable, "-c", GARBAGE_SCRIPT, str(connections), *addresses]


def test_garbage_on_forwarded_ports(expected, tmp_path):
    with Sites(PEERS) as sites, start_job(sites, tmp_path) as job:
        subprocess.run(garbage_command(sites, 400), check=True)
    assert job.hashes == expected
    assert "restored" not in incidents(tmp_path)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("expected")
def test_100000_unauthenticated_connections(tmp_path, tmp_path_factory):
    with Sites(PEERS, nat=False) as sites:
        with start_job(sites, tmp_path_factory.mktemp("undisturbed")) as undisturbed:
            for _ in range(100):
                undisturbed.train()
        with start_job(sites, tmp_path) as job:
            with subprocess.Popen(garbage_command(sites, 100_000), stdout=subprocess.PIPE) as attacker:
                for _ in attacker.stdout:
                    job.train()
    assert job.hashes == undisturbed.hashes
    assert "restored" not in incidents(tmp_path)


def test_corrupted_packet(expected, tmp_path):
    with Sites(PEERS) as sites, start_job(sites, tmp_path) as job:
        sites.filter(f"{ONE_DATA_PACKET} @th,1600,32 set 0x01020304")
    assert job.hashes == expected
    assert "restored the data connection" in incidents(tmp_path)


@pytest.mark.long_except("auto-fixed", "auto-elastic")
@pytest.mark.parametrize("membership", ["fixed", "elastic"])
@pytest.mark.parametrize("backend", ["auto", "ucx", "libfabric"])
def test_connection_resets(expected, tmp_path, capfd, backend, membership):
    settings = {"transport": {"backend": backend}, "membership": {"mode": membership}}
    with Sites(PEERS, nat=backend == "auto") as sites, start_job(sites, tmp_path, **settings) as job:
        # Only the sender sees this reset. TCP ignores one that crosses incoming data, so the rule stays in
        # force for that connection. A conntrack mark would not do, because conntrack believes the reset.
        sites.filter(
            f"iifname lan {ONE_DATA_PACKET} add @marked {{ {CONNECTION} }}",
            f"iifname lan {CONNECTION} @marked tcp flags & rst == 0 reject with tcp reset",
        )
        job.train()
        assert sites.reset(1) > 0
    assert job.hashes == expected
    assert "restored the data connection" in incidents(tmp_path)
    assert "restored the control connection" in incidents(tmp_path)
    log = capfd.readouterr().err
    assert ("can abort the process" in log) == ("transport: UCX 1.13." in log), log
