"""Runs sshd on each emulated host, with key-based authentication."""

import subprocess

from hosts import require, run, wait_until

SERVER = """HostKey {directory}/host_key
AuthorizedKeysFile {directory}/user_key.pub
PidFile none
StrictModes no
UsePAM no
PermitRootLogin yes
"""
CLIENT = """IdentityFile {directory}/user_key
UserKnownHostsFile /dev/null
StrictHostKeyChecking no
LogLevel ERROR
"""


class Ssh:
    """The ssh servers of a cluster. `command` is the matching client command line."""

    def __init__(self, cluster):
        require(("sshd", "openssh-server"), ("ssh", "openssh-client"))
        self.directory = cluster.directory / "ssh"
        self.directory.mkdir()
        for key in ("host_key", "user_key"):
            run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(self.directory / key))
        (self.directory / "server").write_text(SERVER.format(directory=self.directory))
        (self.directory / "client").write_text(CLIENT.format(directory=self.directory))
        self.command = f"ssh -F {self.directory}/client"
        for host in cluster.hosts:
            host.start(
                "/usr/sbin/sshd", "-D", "-f", str(self.directory / "server"), stderr=subprocess.DEVNULL
            )
        client = cluster.hosts[0].args(self.command.split())
        for host in cluster.hosts:
            wait_until(
                lambda host=host: (
                    subprocess.run([*client, host.name, "true"], stderr=subprocess.DEVNULL).returncode == 0
                ),
                f"sshd on {host.name}",
            )
