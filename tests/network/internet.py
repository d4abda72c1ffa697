"""Machines behind their own routers, with a round trip of 40 ms between them.

All have the same host name and private address. Each sees only its own disk, at a path of its own.
"""

import contextlib
import os
import pty
import shutil
import signal
import subprocess
import threading
import time
import uuid
from pathlib import Path

import namespaces
import psutil
from sites import ip, run

PRIVATE = "192.168.1.2"
# The public port and the machine's own. A machine's position gives the last byte of its public address.
PORTS = {"vm": (29700, 29700), "container": (41234, 7000), "pc": None, "spare": (29700, 29700)}
TIMEOUT_S = 600


class Terminal:
    """A command that runs in a terminal, what it has printed, and its longest silence."""

    def __init__(self, command: list[str]) -> None:
        self.output = ""
        self.longest_silence_s = 0.0
        reader, writer = pty.openpty()
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=writer, stderr=writer)
        os.close(writer)
        self._thread = threading.Thread(target=self._read, args=(reader,), daemon=True)
        self._thread.start()

    def _read(self, reader: int) -> None:
        last_output = time.monotonic()
        with contextlib.suppress(OSError):  # the last writer has exited
            while data := os.read(reader, 65536):
                self.output += data.decode(errors="replace").replace("\r", "")
                self.longest_silence_s = max(self.longest_silence_s, time.monotonic() - last_output)
                last_output = time.monotonic()
        os.close(reader)

    def expect(self, text: str, since: int = 0) -> None:
        """Waits until `text` appears after the first `since` characters."""
        deadline = time.monotonic() + TIMEOUT_S
        while text not in self.output[since:] and self._thread.is_alive() and time.monotonic() < deadline:
            time.sleep(0.05)
        assert text in self.output[since:]

    def wait(self) -> int:
        code = self.process.wait(TIMEOUT_S)
        self._thread.join(TIMEOUT_S)
        return code

    def interrupt(self) -> None:
        """Sends Ctrl-C to the launcher."""
        for process in psutil.Process(self.process.pid).children(recursive=True):
            if process.name() == "gossamer":
                process.send_signal(signal.SIGINT)

    def kill(self) -> None:
        self.process.kill()
        self.wait()


class Internet(contextlib.ExitStack):
    """The machines of PORTS. Their disks are subdirectories of `directory`."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory
        (directory / "mount").mkdir()

    def build(self) -> None:
        # The last router has no machine, until move() gives it one.
        network = namespaces.Network(len(PORTS) + 1, None, prefix=f"gsi-{os.getpid()}", delay=0.02)
        self.callback(network.close)
        self._routers = dict(zip([*PORTS, "unused"], network.names, strict=True))
        for number, router in enumerate(network.names, 1):
            ip(router, "address flush dev eth0", f"address add 203.0.113.{number}/24 dev eth0")
            run(router, "tee", "/proc/sys/net/ipv4/ip_forward", stdin="1")
        for name in PORTS:
            host = self._namespace(name)
            namespaces.run("ip", "netns", "add", host)
            self.callback(namespaces.run, "ip", "netns", "del", host)
            ip(self._routers[name], f"link add lan type veth peer name eth0 netns {host}")
            ip(host, "link set lo up", "link set eth0 up", f"address add {PRIVATE}/24 dev eth0")
            ip(host, "route add default via 192.168.1.1")
            self._configure_router(name)
            self.disk(name).mkdir(parents=True)
            (self.disk(name) / "boot_id").write_text(f"{uuid.uuid4()}\n")
            (self.disk(name) / "hosts").write_text("127.0.0.1 localhost ubuntu\n")
            (self.disk(name) / "nsswitch.conf").write_text("hosts: files\n")

    def _namespace(self, name: str) -> str:
        return f"gsi-{os.getpid()}-{name}"

    def _configure_router(self, name: str) -> None:
        ip(self._routers[name], "link set lan up", "address add 192.168.1.1/24 dev lan")
        forward = ""
        if ports := PORTS[name]:
            forward = f"iifname eth0 tcp dport {ports[0]} dnat to {PRIVATE}:{ports[1]};"
        rules = f"""table ip router {{
            chain inbound {{ type nat hook prerouting priority -100; {forward} }}
            chain outbound {{ type nat hook postrouting priority 100; oifname eth0 masquerade; }}
            chain own {{ type filter hook input priority 0; drop; }}
            chain faults {{ type filter hook forward priority 0; }}
        }}"""
        run(self._routers[name], "nft", rules)

    def disk(self, name: str) -> Path:
        """Returns the working and home directory of a machine."""
        return self._directory / name / f"home-of-{name}"

    def install(self, script: Path) -> None:
        for name in PORTS:
            shutil.copy(script, self.disk(name) / "train.py")

    def public_sockets(self, name: str) -> set[str]:
        """Returns the listening sockets of all processes of a machine, as in "tcp/22", except on loopback."""
        command = ["ip", "netns", "exec", self._namespace(name), "ss", "--no-header", "-lntu"]
        sockets = set()
        for line in subprocess.check_output(command, text=True).splitlines():
            protocol, _, _, _, local, *_ = line.split()
            address, _, port = local.rpartition(":")
            if not address.startswith(("127.", "[::1]", "[::ffff:127.")):
                sockets.add(f"{protocol}/{port}")
        return sockets

    def drop(self, name: str, packets: str) -> None:
        """Makes a machine's router discard what an nftables expression matches."""
        run(self._routers[name], "nft", f"add rule ip router faults {packets} drop")

    def stop_dropping(self, name: str) -> None:
        run(self._routers[name], "nft", "flush chain ip router faults")

    def limit_uplink(self, name: str, megabits: int) -> None:
        limit = f"tbf rate {megabits}mbit burst 32kb latency 200ms"
        run(self._routers[name], "tc", "qdisc", "replace", "dev", "eth0", "root", *limit.split())

    def move(self, name: str) -> None:
        """Gives a machine another public address, without telling it."""
        old, self._routers[name] = self._routers[name], self._routers.pop("unused")
        ip(old, f"link set lan netns {self._routers[name]}")
        self._configure_router(name)

    def start(self, name: str, command: str, control_group: Path | None = None) -> Terminal:
        """Runs a shell command on a machine. Its output is printed at the end, for a failed test.

        `control_group` is the file `cgroup.procs` of the group in which it runs.
        """
        disk, mount = self.disk(name), self._directory / "mount"
        script = f"""set -e; hostname ubuntu; mount -t tmpfs none /dev/shm
            mount --bind {disk.parent} {mount}; cd {mount / disk.name}; export HOME=$PWD
            mount --bind boot_id /proc/sys/kernel/random/boot_id
            mount --bind hosts /etc/hosts; mount --bind nsswitch.conf /etc/nsswitch.conf
            unset XDG_CONFIG_HOME GOSSAMER_KEY_FILE
            {command}; exit"""
        isolate = "unshare --ipc --uts --pid --mount-proc --kill-child".split()
        words = ["ip", "netns", "exec", self._namespace(name), *isolate, "sh", "-c", script]
        if control_group:
            words = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(control_group), *words]
        terminal = Terminal(words)
        self.callback(lambda: print(f"--- {name}: {command}\n{terminal.output}"))
        self.callback(terminal.kill)
        return terminal
