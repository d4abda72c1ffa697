"""Emulates the hosts of a cluster on one machine.

Each host is a set of Linux namespaces with its own hostname, network interfaces, processes, /dev/shm and
/etc/hosts. All hosts share the file system. Destroying a host kills its processes.
"""

import os
import re
import shutil
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

PREFIX = f"gsc-{os.getpid()}"


def require(*programs):
    """Skips the test unless all programs, given as (name, Debian package), are installed."""
    for program, package in programs:
        if not shutil.which(program, path=f"{os.environ['PATH']}:/usr/sbin:/sbin"):
            pytest.skip(f"{program} is not installed (Debian: {package})")


def run(*args, **options):
    return subprocess.run(args, check=True, capture_output=True, text=True, **options).stdout


def wait_until(condition, description, seconds=60):
    """Polls `condition` until it is true, and fails the test on timeout."""
    deadline = time.monotonic() + seconds
    while True:
        started = time.monotonic()
        if condition():
            return
        now = time.monotonic()
        assert now < deadline, f"timed out after {seconds} s waiting for {description}"
        # A condition that starts a process would otherwise take much of a core from the job.
        time.sleep(min(0.05 + 10 * (now - started), 0.5))


class Host:
    """An emulated host. Its init process exits with the test process, which kills everything on the host."""

    def __init__(self, name, namespace, directory):
        self.name = name
        script = (
            f"hostname {name}; mount --bind {directory}/hosts /etc/hosts; mount --bind /dev/null "
            "/etc/resolv.conf; mount -t tmpfs tmpfs /dev/shm; mkdir -p /run/sshd; echo ready; cat"
        )
        self.init_process = subprocess.Popen(
            [
                "ip",
                "netns",
                "exec",
                namespace,
                "unshare",
                "--mount",
                "--uts",
                "--ipc",
                "--pid",
                "--fork",
                "--mount-proc",
                "--kill-child",
                "bash",
                "-c",
                f"{script}; exit",
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self.init_process.stdout.readline() == "ready\n", f"cannot create host {name}"
        self.first = int(
            Path(f"/proc/{self.init_process.pid}/task/{self.init_process.pid}/children").read_text()
        )

    def args(self, command):
        return [
            "nsenter",
            "--target",
            str(self.first),
            "--mount",
            "--uts",
            "--ipc",
            "--net",
            "--pid",
            "env",
            "-C",
            os.getcwd(),
            *command,
        ]

    def start(self, *command, **options):
        return subprocess.Popen(self.args(command), **options)

    def run(self, *command, **options):
        return run(*self.args(command), **options)

    def processes(self, text):
        """Returns the PID and command line of each process that matches the pattern."""
        found = subprocess.run(
            self.args(["pgrep", "--full", "--list-full", text]), capture_output=True, text=True
        ).stdout
        return [line for line in found.splitlines() if "pgrep" not in line]


class Cluster:
    """Hosts n1, n2, ... at 10.80.0.1, ... on eth0, with `networks=2` also at 10.81.0.1, ... on eth1.

    with Cluster(2) as cluster:
        cluster.hosts[0].run('ping', '-c1', 'n2')
    """

    def __init__(self, count, directory, networks=1):
        self.count, self.directory, self.networks, self.hosts = count, Path(directory), networks, []

    def __enter__(self):
        if os.geteuid() != 0:
            pytest.skip("needs root for network namespaces")
        require(("ip", "iproute2"))
        self.close()
        lines = [f"10.80.0.{i + 1} n{i + 1}" for i in range(self.count)]
        (self.directory / "hosts").write_text("\n".join(["127.0.0.1 localhost", *lines, ""]))
        try:
            run("ip", "netns", "add", f"{PREFIX}-hub")
            for network in range(self.networks):
                run("ip", "-n", f"{PREFIX}-hub", "link", "add", f"br{network}", "type", "bridge")
                run("ip", "-n", f"{PREFIX}-hub", "link", "set", f"br{network}", "up")
            for i in range(self.count):
                namespace = f"{PREFIX}-n{i + 1}"
                run("ip", "netns", "add", namespace)
                run("ip", "-n", namespace, "link", "set", "lo", "up")
                for network in range(self.networks):
                    interface, port = f"eth{network}", f"port{i}-{network}"
                    run(
                        "ip",
                        "link",
                        "add",
                        interface,
                        "netns",
                        namespace,
                        "type",
                        "veth",
                        "peer",
                        "name",
                        port,
                        "netns",
                        f"{PREFIX}-hub",
                    )
                    run("ip", "-n", f"{PREFIX}-hub", "link", "set", port, "master", f"br{network}", "up")
                    run(
                        "ip",
                        "-n",
                        namespace,
                        "addr",
                        "add",
                        f"10.{80 + network}.0.{i + 1}/24",
                        "dev",
                        interface,
                    )
                    run("ip", "-n", namespace, "link", "set", interface, "up")
                self.hosts.append(Host(f"n{i + 1}", namespace, self.directory))
        except subprocess.CalledProcessError as error:
            self.close()
            pytest.skip(f"cannot create network namespaces: {error.stderr.strip()}")
        return self

    def __exit__(self, *_):
        self.close()

    def set_links(self, host, state="down", networks=None):
        """Disconnects a host from the given networks (default: all), or reconnects it with state='up'."""
        for network in networks or range(self.networks):
            run("ip", "-n", f"{PREFIX}-hub", "link", "set", f"port{host}-{network}", state)

    @contextmanager
    def throttled(self, megabits, **exceptions):
        """Limits what each host sends, so that measured bandwidths do not depend on this machine's load."""
        require(("tc", "iproute2"))
        devices = [(host.name, f"eth{i}") for host in self.hosts for i in range(self.networks)]
        for name, device in devices:
            limit = f"tbf rate {exceptions.get(name, megabits)}mbit burst 16kb limit 4mb"
            run("tc", "-n", f"{PREFIX}-{name}", "qdisc", "add", "dev", device, "root", *limit.split())
        try:
            yield
        finally:
            for name, device in devices:
                run("tc", "-n", f"{PREFIX}-{name}", "qdisc", "del", "dev", device, "root")

    def close(self):
        for host in self.hosts:
            host.init_process.kill()
            host.init_process.wait()
        self.hosts = []
        for namespace in run("ip", "netns").split():
            owner = re.fullmatch(r"gsc-(\d+)-\w+", namespace)
            if owner and (namespace.startswith(PREFIX) or not Path(f"/proc/{owner[1]}").exists()):
                run("ip", "netns", "del", namespace)
