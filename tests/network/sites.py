"""Two sites behind NAT gateways, built from network namespaces. Each peer has one forwarded port.

    peers 0, 2, ... -- gateway 198.51.100.1 -- gateway 198.51.100.2 -- peers 1, 3, ...

Both sites use the same private subnet, so private addresses are useless across them. Example:

    with Sites(4) as sites:
        subprocess.Popen([*sites.prefix(rank), "python", "train.py"], env=os.environ |
        sites.environment(rank))
"""

import os
import shutil
import subprocess

import namespaces

LISTEN_PORT = 7000
FIRST_PUBLIC_PORT = 17000
CONNECTION = "ip saddr . tcp sport . ip daddr . tcp dport"  # an nftables expression


def missing() -> str | None:
    """Returns the reason why sites cannot be created, or None."""
    return namespaces.missing() or (None if shutil.which("nft") else "needs nft (Debian: nftables)")


def run(namespace: str, *command: str, stdin: str = "") -> str:
    """Runs a command in a network namespace and returns its output."""
    result = subprocess.run(
        ["ip", "netns", "exec", namespace, *command], input=stdin, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def ip(namespace: str, *commands: str) -> None:
    run(namespace, "ip", "-batch", "-", stdin="\n".join([*commands, ""]))


class Sites:
    """One host per peer, at two sites.

    Args:
        peers: Number of hosts.
        site_of: The site (0 or 1) of each rank. Defaults to alternating sites.
        nat: If false, the sites have different subnets, and the gateways forward all traffic unchanged.
    """

    def __init__(self, peers: int, site_of: list[int] | None = None, nat: bool = True) -> None:
        self.site_of = site_of or [rank % 2 for rank in range(peers)]
        self.nat = nat
        self.hosts = [f"gss-{os.getpid()}-n{rank}" for rank in range(peers)]
        self.gateways = [f"gss-{os.getpid()}-gw{site}" for site in range(2)]

    def __enter__(self) -> "Sites":
        try:
            for name in self.hosts + self.gateways:
                namespaces.run("ip", "netns", "add", name)
            ip(self.gateways[0], f"link add wan type veth peer name wan netns {self.gateways[1]}")
            for site in range(2):
                self._build_site(site)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for name in self.hosts + self.gateways:
            subprocess.run(["ip", "netns", "del", name], stderr=subprocess.DEVNULL)

    def _subnet(self, site: int) -> str:
        return f"10.78.{0 if self.nat else site}"

    def _build_site(self, site: int) -> None:
        gateway, subnet, public = self.gateways[site], self._subnet(site), f"198.51.100.{site + 1}"
        ip(
            gateway,
            "link add lan up promisc on type bridge",
            f"address add {subnet}.1/24 dev lan",
            "link set lo up",
            "link set wan up",
            f"address add {public}/24 dev wan",
            f"route add default via 198.51.100.{2 - site}",
        )
        run(gateway, "tee", "/proc/sys/net/ipv4/ip_forward", stdin="1")
        forwarded = []
        for rank, host in enumerate(self.hosts):
            if self.site_of[rank] != site:
                continue
            private = f"{subnet}.{rank + 2}"
            ip(gateway, f"link add port{rank} up master lan type veth peer name eth0 netns {host}")
            ip(gateway, f"link set port{rank} type bridge_slave hairpin on")
            ip(
                host,
                "link set lo up",
                "link set eth0 up",
                f"address add {private}/24 dev eth0",
                f"route add default via {subnet}.1",
            )
            forwarded.append(
                f"ip daddr {public} tcp dport {FIRST_PUBLIC_PORT + rank} dnat to {private}:{LISTEN_PORT};"
            )
        if self.nat:
            rules = f"""table ip gateway {{
                chain inbound {{ type nat hook prerouting priority -100; {" ".join(forwarded)} }}
                chain outbound {{ type nat hook postrouting priority 100; \
ip saddr {subnet}.0/24 snat to {public}; }}
            }}"""
            run(gateway, "nft", rules)

    def address(self, rank: int) -> str:
        """Returns the host:port at which all other peers reach a peer."""
        site = self.site_of[rank]
        if self.nat:
            return f"198.51.100.{site + 1}:{FIRST_PUBLIC_PORT + rank}"
        return f"{self._subnet(site)}.{rank + 2}:{LISTEN_PORT}"

    def prefix(self, rank: int) -> list[str]:
        """Returns the command prefix that runs a program on a peer's host, without changing the PID."""
        script = f'hostname n{rank} && exec "$@"'
        return [
            "ip",
            "netns",
            "exec",
            self.hosts[rank],
            "unshare",
            "--ipc",
            "--uts",
            "sh",
            "-c",
            script,
            "sh",
        ]

    def environment(self, rank: int) -> dict[str, str]:
        """Returns the variables that make a process join the run."""
        return {
            "GOSSAMER_RANK": str(rank),
            "GOSSAMER_PEERS": str(len(self.hosts)),
            "GOSSAMER_RENDEZVOUS": self.address(0),
            "GOSSAMER_CONTROL_PORT": str(LISTEN_PORT),
        } | ({"GOSSAMER_CONTROL_ADVERTISE": self.address(rank)} if self.nat else {})

    def filter(self, *rules: str) -> None:
        """Replaces the nftables rules for packets between the sites.

        The rules can add a packet's CONNECTION to the set `marked`.
        """
        table = f"""table ip faults; delete table ip faults; table ip faults {{
            set marked {{ typeof {CONNECTION}; flags dynamic; }};
            chain forward {{
                type filter hook forward priority 0; iifname lan oifname lan accept; {"; ".join(rules)}
            }};
        }}"""
        run(self.gateways[0], "nft", table)

    def partition(self) -> None:
        """Drops all packets between the sites until heal() is called."""
        self.filter("drop")

    def _filter_host(self, rank: int, rule: str) -> None:
        table = f"""table ip faults; delete table ip faults; table ip faults {{ chain output {{
            type filter hook output priority 0; {rule}
        }}; }}"""
        run(self.hosts[rank], "nft", table)

    def cut(self, first: int, second: int) -> None:
        """Blocks the connections between two peers until heal() is called."""
        for rank, other in (first, second), (second, first):
            host, port = self.address(other).split(":")
            ports = f"tcp dport {port}" if self.nat else ""  # behind NAT, only the port identifies a host
            self._filter_host(rank, f"ip daddr {host} {ports} drop;")

    def isolate_all(self) -> None:
        """Drops all packets between the hosts until heal() is called."""
        for rank in range(len(self.hosts)):
            self._filter_host(rank, "oifname eth0 drop;")

    def heal(self) -> None:
        self.filter()
        for rank in range(len(self.hosts)):
            self._filter_host(rank, "")

    def reset(self, rank: int) -> int:
        """Resets a peer's established connections, except those over loopback, and returns their number."""
        closed = run(self.hosts[rank], "ss", "-HKnt", "state", "established", "not", "dst", "127.0.0.0/8")
        return len(closed.splitlines())
