#!/usr/bin/python3
"""Tests the backends over a 1 Gbit/s network between network namespaces.

Usage: fabrics.py GOSSAMER FABRIC_PROCESS

For each backend, checks the integrity of puts between two processes, the warning about unused RDMA devices,
and the detection of a disconnected peer. Requires root and iproute2; otherwise exits with 77 (skipped).
"""

import os
import re
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from namespaces import Network, missing

MEGABITS = 1000
TIMEOUT_S = 30 * int(os.environ.get("TEST_TIMEOUT_SCALE", "1"))
# The arguments for fabric_process, and the equivalent config.
BACKENDS = {
    "auto": (None, "{backend: auto}"),  # falls back to tcp, because the RDMA devices are fake
    "ucx": (("tcp,self", "eth0"), '{backend: ucx, ucx_tls: "tcp,self", interface: 10.77.0.0/24}'),
    "libfabric": (("tcp", "10.77.0.0/24"), "{backend: libfabric, provider: tcp, interface: 10.77.0.0/24}"),
}
CONFIG = """\
algorithm: d-psgd
topology: {{family: ring, peers: 4}}
trainer: {{task: quadratic, dimension: 20000, steps: 100000, min_step_time: 20 ms, batch_size: 1}}
timeouts: {{heartbeat_interval: 500 ms, heartbeat: 2 s}}
transport: {transport}
report: {{save_models: false, evaluate_every_epochs: 0}}
"""
# Processes in different IPC namespaces behave as on different hosts: no shared memory and no pidfd.
ISOLATED = ["unshare", "--ipc"]
# The host name and fake RDMA device of each rank.
HOSTS = [("a", "fake0"), ("a", "fake0"), ("b", ""), ("c", "fake0")]
EXIT_PEER_LOST = 5


def inside(namespace: str) -> list[str]:
    return ["ip", "netns", "exec", namespace, *ISOLATED]


def as_host(name: str, rdma_device: str, scratch: Path) -> list[str]:
    """Returns a command prefix that sets the host name and replaces the RDMA devices listed in /sys."""
    script = """
        hostname "$1"
        mkdir -p "$3/infiniband/$2"
        cp -RP /sys/class/net "$3"
        mount --bind "$3" /sys/class
        shift 3
        exec "$@"
    """
    return ["unshare", "--uts", "--mount", "sh", "-ec", script, "sh", name, rdma_device, str(scratch)]


class FabricProcess:
    """A fabric_process child, which exchanges length-prefixed messages over its standard streams."""

    def __init__(self, command: list[str]) -> None:
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def read(self) -> bytes:
        header = self.process.stdout.read(4)
        assert len(header) == 4, "fabric_process exited unexpectedly"
        return self.process.stdout.read(struct.unpack("<I", header)[0])

    def write(self, message: bytes) -> None:
        self.process.stdin.write(struct.pack("<I", len(message)) + message)
        self.process.stdin.flush()

    def close(self) -> None:
        self.process.stdin.close()
        try:
            self.process.wait(timeout=TIMEOUT_S)
        finally:
            self.process.kill()


def run_stress(prefixes: list[list[str]], *command: str) -> str:
    """Runs a sink and a sender under the two command prefixes. Returns "ok PUTS BYTES" or an error."""
    sink = FabricProcess([*prefixes[0], *command, "", "sink"])
    sender = FabricProcess([*prefixes[1], *command, "", "stress"])
    try:
        sink_endpoint = [sink.read() for _ in range(4)]
        sender_endpoint = [sender.read() for _ in range(4)]
        sink.write(sender_endpoint[0])
        for message in sink_endpoint:
            sender.write(message)
        return sender.read().decode()
    finally:
        sender.close()
        sink.close()


def check_user_namespaces(fabric_process: str) -> None:
    """Rootless containers give each task its own user namespace."""
    prefix = ["unshare", "--user", "--map-root-user"]
    result = run_stress([prefix, prefix], fabric_process, "ucx", "posix,cma,self", "")
    assert result.startswith("ok "), result


def is_training(rank0_log: str) -> bool:
    """With --verbose, rank 0 logs its transport at start-up and again after the first round."""
    return rank0_log.count(" transport: ") >= 2


def check_puts(network: Network, program: str, backend: str) -> None:
    result = run_stress([inside(name) for name in network.names[:2]], program, backend, *BACKENDS[backend][0])
    print(f"{backend}: {result}", flush=True)
    assert result.startswith("ok "), result
    size = int(result.split()[2])
    assert size >= 20_000_000, "too little data was transferred"
    assert size <= MEGABITS * 1e6, "the traffic bypassed the rate-limited network"


def check_training(network: Network, gossamer: str, backend: str, directory: Path) -> None:
    config = directory / "run.yaml"
    config.write_text(CONFIG.format(transport=BACKENDS[backend][1]))
    logs = [directory / f"{rank}.log" for rank in range(4)]

    def rdma_warnings(rank: int) -> list[str]:
        return re.findall(r"has RDMA devices \(fake0\) but uses TCP between hosts.*", logs[rank].read_text())

    peers = []
    try:
        for rank, namespace in enumerate(network.names):
            command = [*inside(namespace), *as_host(*HOSTS[rank], directory / f"class-{rank}")]
            command += [gossamer, "peer", config, "--verbose", "--rank", str(rank), "--peers", "4"]
            command += ["--rendezvous", "10.77.0.1:29412", "--out", directory / "out"]
            with logs[rank].open("w") as log:
                peers.append(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=log))
        deadline = time.monotonic() + TIMEOUT_S
        while not (is_training(logs[0].read_text()) and rdma_warnings(3)):
            running = all(peer.poll() is None for peer in peers)
            assert running and time.monotonic() < deadline, "".join(log.read_text() for log in logs)
            time.sleep(0.1)

        network.disconnect(2)
        for rank in (0, 1, 3):
            status = peers[rank].wait(timeout=TIMEOUT_S)
            output = logs[rank].read_text()
            assert status == EXIT_PEER_LOST and re.search(r"(peer|rank) 2\b.*silent for", output), output

        assert [len(rdma_warnings(rank)) for rank in range(4)] == [1, 0, 0, 1], "one warning per RDMA host"
        assert backend.replace("auto", "ucx") in rdma_warnings(0)[0].lower()
        output = logs[0].read_text()
        may_abort = backend == "ucx" and "UCX 1.13." in output
        assert ("set transport.backend to tcp" in output) == may_abort, output
        print(f"{backend}: {rdma_warnings(0)[0]}", flush=True)
    finally:
        for peer in peers:
            peer.kill()
            peer.wait()


def main() -> int:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    if reason := missing():
        print(f"skipped: {reason}")
        return 77
    check_user_namespaces(sys.argv[2])
    for backend in BACKENDS:
        network = Network(4, MEGABITS, prefix="gsf")
        try:
            if BACKENDS[backend][0]:
                check_puts(network, sys.argv[2], backend)
            with tempfile.TemporaryDirectory(prefix="gossamer-fabrics-") as directory:
                check_training(network, sys.argv[1], backend, Path(directory))
        finally:
            network.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
