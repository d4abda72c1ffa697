"""Rate-limited virtual networks: a bridge connects network namespaces, and `tc` shapes each link."""

import collections
import contextlib
import ctypes
import fcntl
import multiprocessing
import os
import select
import shutil
import struct
import subprocess
import time

CLONE_NEWNET = 0x40000000
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000


def missing():
    """Returns the reason why such networks cannot be created, or None."""
    if os.geteuid() != 0 or not shutil.which("ip") or not shutil.which("tc"):
        return "needs root, ip and tc (Debian: iproute2)"
    probe = f"gsm-probe-{os.getpid()}"
    try:
        # Some containers can create a namespace but not enter it, because `ip` then mounts its /sys.
        for args in (
            ["netns", "add", probe],
            ["-n", probe, "link", "set", "lo", "up"],
            ["netns", "exec", probe, "unshare", "--ipc", "true"],
        ):
            result = subprocess.run(["ip", *args], capture_output=True, text=True)
            if result.returncode != 0:
                return f"network namespaces are unavailable: `ip {' '.join(args)}`: {result.stderr.strip()}"
    finally:
        subprocess.run(["ip", "netns", "del", probe], stderr=subprocess.DEVNULL)
    return None


def run(*args, **options):
    return subprocess.run(args, check=True, stdout=subprocess.DEVNULL, **options)


def enter(namespace):
    """Moves the calling thread into a network namespace."""
    with open(f"/run/netns/{namespace}") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {namespace}")


def _relay(namespaces, delay, ready):
    """Creates a TUN device in each namespace and forwards IPv4 packets between them after `delay` seconds.

    This replaces netem, which many container kernels lack.
    """
    devices = []
    for namespace in namespaces:
        enter(namespace)
        devices.append(os.open("/dev/net/tun", os.O_RDWR))
        fcntl.ioctl(devices[-1], TUNSETIFF, struct.pack("16sH22x", b"eth0", IFF_TUN | IFF_NO_PI))
    ready.set()
    parent, queue = multiprocessing.parent_process().sentinel, collections.deque()
    while True:
        timeout = max(0, queue[0][0] - time.monotonic()) if queue else None
        for device in select.select([parent, *devices], [], [], timeout)[0]:
            if device == parent:
                return
            packet = os.read(device, 1 << 16)
            version, host = packet[0] >> 4, packet[19] - 1  # from the last byte of the destination
            if version == 4 and 0 <= host < len(devices):
                queue.append((time.monotonic() + delay, devices[host], packet))
        while queue and queue[0][0] <= time.monotonic():
            with contextlib.suppress(OSError):  # the device is down
                os.write(*queue.popleft()[1:])


class Network:
    """Namespaces PREFIX-0, PREFIX-1, ..., with eth0 at 10.77.0.1, 10.77.0.2, ...

    Concurrent networks need different prefixes. `megabits` may be None for no limit. A one-way `delay` in
    seconds replaces the bridge with a relay, which supports neither `shape_ingress` nor disconnect().
    With `offload`, slow links do not spend CPU time on every 1,500-byte packet, as with a NIC that segments.
    A link drops the packets that would wait for longer than `queue_ms`.
    """

    def __init__(
        self, peers, megabits, shape_ingress=False, prefix="gsm", delay=0, offload=False, queue_ms=200
    ):
        self.names = [f"{prefix}-{i}" for i in range(peers)]
        self.addresses = [f"10.77.0.{i + 1}" for i in range(peers)]
        self.switch = f"{prefix}-switch"
        self._relay = None
        self.close()
        for name in self.names:
            run("ip", "netns", "add", name)
        if delay:
            self._start_relay(delay)
        else:
            self._add_bridge()
        for i, name in enumerate(self.names):
            run("ip", "-n", name, "link", "set", "lo", "up")
            run("ip", "-n", name, "addr", "add", f"{self.addresses[i]}/24", "dev", "eth0")
            run("ip", "-n", name, "link", "set", "eth0", "up")
            if megabits is None:
                continue
            # The burst size corresponds to about 2.5 ms of traffic.
            burst_kb = max(32, int(megabits * 32 // 100))
            limit = f"tbf rate {megabits}mbit burst {burst_kb}kb latency {queue_ms}ms"
            if offload:  # tbf splits packets that exceed its burst, headers included
                run("ip", "-n", name, "link", "set", "eth0", "gso_max_size", str(min(65536, 900 * burst_kb)))
            for namespace, device in ((name, "eth0"), (self.switch, f"port{i}"))[: 2 if shape_ingress else 1]:
                run("tc", "-n", namespace, "qdisc", "add", "dev", device, "root", *limit.split())

    def _add_bridge(self):
        run("ip", "netns", "add", self.switch)
        run("ip", "-n", self.switch, "link", "add", "br0", "type", "bridge")
        run("ip", "-n", self.switch, "link", "set", "br0", "up")
        for i, name in enumerate(self.names):
            run(*f"ip link add eth0 netns {name} type veth peer name port{i} netns {self.switch}".split())
            run("ip", "-n", self.switch, "link", "set", f"port{i}", "master", "br0", "up")

    def _start_relay(self, delay):
        context = multiprocessing.get_context("fork")
        ready = context.Event()
        self._relay = context.Process(target=_relay, args=(self.names, delay, ready), daemon=True)
        self._relay.start()
        while not ready.wait(0.1):
            if not self._relay.is_alive():
                self.close()
                raise RuntimeError("cannot emulate latency; check that /dev/net/tun is accessible")
        for name in self.names:  # jumbo frames reduce the relay's CPU time
            run("ip", "-n", name, "link", "set", "eth0", "mtu", "9000")

    def disconnect(self, peer):
        run("ip", "-n", self.switch, "link", "set", f"port{peer}", "down")

    def close(self):
        if self._relay:
            self._relay.kill()
            self._relay.join()
        for name in [*self.names, self.switch]:
            subprocess.run(["ip", "netns", "del", name], stderr=subprocess.DEVNULL)
