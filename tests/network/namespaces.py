"""Rate-limited virtual networks: a bridge connects network namespaces, and `tc` shapes each link."""

import os
import shutil
import subprocess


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


class Network:
    """Namespaces PREFIX-0, PREFIX-1, ..., with eth0 at 10.77.0.1, 10.77.0.2, ...

    Concurrent networks need different prefixes.
    """

    def __init__(self, peers, megabits, shape_ingress=False, prefix="gsm"):
        self.names = [f"{prefix}-{i}" for i in range(peers)]
        self.switch = f"{prefix}-switch"
        self.close()
        run("ip", "netns", "add", self.switch)
        run("ip", "-n", self.switch, "link", "add", "br0", "type", "bridge")
        run("ip", "-n", self.switch, "link", "set", "br0", "up")
        for i, name in enumerate(self.names):
            run("ip", "netns", "add", name)
            run("ip", "-n", name, "link", "set", "lo", "up")
            run(
                "ip",
                "link",
                "add",
                "eth0",
                "netns",
                name,
                "type",
                "veth",
                "peer",
                "name",
                f"port{i}",
                "netns",
                self.switch,
            )
            run("ip", "-n", self.switch, "link", "set", f"port{i}", "master", "br0", "up")
            run("ip", "-n", name, "addr", "add", f"10.77.0.{i + 1}/24", "dev", "eth0")
            run("ip", "-n", name, "link", "set", "eth0", "up")
            # The burst size corresponds to about 2.5 ms of traffic.
            for namespace, device in ((name, "eth0"), (self.switch, f"port{i}"))[: 2 if shape_ingress else 1]:
                run(
                    "tc",
                    "-n",
                    namespace,
                    "qdisc",
                    "add",
                    "dev",
                    device,
                    "root",
                    "tbf",
                    "rate",
                    f"{megabits}mbit",
                    "burst",
                    f"{max(32, megabits * 32 // 100)}kb",
                    "latency",
                    "200ms",
                )

    def disconnect(self, peer):
        run("ip", "-n", self.switch, "link", "set", f"port{peer}", "down")

    def close(self):
        for name in [*self.names, self.switch]:
            subprocess.run(["ip", "netns", "del", name], stderr=subprocess.DEVNULL)
