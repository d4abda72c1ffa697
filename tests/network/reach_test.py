"""Training with hosts that accept no connections, or whose address changes."""

import json
import os
import subprocess
import sys

import pytest
from sites import Sites, ip, missing, run

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]

PEERS = 3
# Each peer pulls the model towards its rank. It pauses halfway, until its input is closed.
SCRIPT = """
import json, sys, numpy, gossamer
model = numpy.random.default_rng().random(4096, "float32")
with gossamer.Session(model, out=None, **json.loads(sys.argv[1])) as session:
    for step in session.steps(80):
        model -= 0.1 * (model - session.rank)
        session.exchange(model, 0.1)
        if step == 20:
            print("halfway", flush=True)
            sys.stdin.read()
    session.finish(model)
print(model.mean())
"""
# Prints the bytes per parameter that three steps send, and how far the others have then moved the model.
FIRST_STEPS = """
import json, sys, numpy, gossamer
model = numpy.random.default_rng(0).random(2**16, "float32")
alone = model.copy()
with gossamer.Session(model, out=None, **json.loads(sys.argv[1])) as session:
    before = session.stats()["bytes_sent"]
    for step in session.steps(3):
        for vector in model, alone:
            vector += 1e-3 * session.rank
        session.exchange(model, 0.1)
    print((session.stats()["bytes_sent"] - before) / model.size, abs(model - alone).mean())
    session.finish(model)
"""
FIXED = {"exact_steps": 3}
ELASTIC = {"exact_steps": 3, "membership": {"mode": "elastic"}}


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.fixture
def sites():
    if reason := missing():
        pytest.skip(reason)
    with Sites(PEERS, nat=False) as created:
        yield created


@pytest.fixture
def start(sites, tmp_path):
    key = tmp_path / "key"
    key.write_text("a" * 64)
    key.chmod(0o600)
    environment = os.environ | {"GOSSAMER_KEY_FILE": str(key), "OMP_NUM_THREADS": "1"}
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "cwd": tmp_path}
    peers = []

    def start_all(settings, script=SCRIPT):
        for rank in range(PEERS):
            command = [*sites.prefix(rank), sys.executable, "-c", script, json.dumps(settings)]
            peers.append(subprocess.Popen(command, env=environment | sites.environment(rank), **options))
        return peers

    yield start_all
    for peer in peers:
        peer.kill()
        peer.wait()


def close_ports(sites, rank, verdict):
    chain = f"type filter hook input priority 0; iifname eth0 tcp flags == syn {verdict};"
    run(sites.hosts[rank], "nft", f"table ip router {{ chain inbound {{ {chain} }}; }}")


def final_mean(peers):
    """Lets the peers finish, and checks that they have one model."""
    for peer in peers:
        peer.stdin.close()
    assert [peer.wait() for peer in peers] == [0] * PEERS
    (mean,) = {peer.stdout.read().split()[-1] for peer in peers}
    return float(mean)


@pytest.mark.parametrize(
    "settings",
    [
        FIXED,
        ELASTIC,
        *(long({"algorithm": name}) for name in ("choco-sgd", "ad-psgd")),
        long(FIXED | {"algorithm": "choco-sgd", "preset": "tuned"}),
        *(long(mode | {"algorithm": "ad-psgd", "preset": "tuned"}) for mode in (FIXED, ELASTIC)),
    ],
    ids=str,
)
def test_two_hosts_accept_no_connections(sites, start, settings):
    close_ports(sites, 1, "drop")
    close_ports(sites, 2, "reject with tcp reset")
    mean = final_mean(start(settings))
    if settings.get("algorithm") != "ad-psgd":  # its fastest peer has the most influence
        assert mean == pytest.approx(1, abs=0.02)


@pytest.mark.long
def test_elastic_run_mixes_around_closed_ports_from_its_first_step(sites, start):
    for rank in 1, 2:
        close_ports(sites, rank, "reject with tcp reset")
    peers = start(ELASTIC | {"exact_steps": 0}, FIRST_STEPS)
    assert [peer.wait() for peer in peers] == [0] * PEERS
    for peer in peers[1:]:
        sent, moved = map(float, peer.stdout.read().split()[-2:])
        assert sent < 1  # a model in 16 bits would take 2
        assert moved > 1e-4


@pytest.mark.long
def test_unavoidable_link_is_an_error(sites, start, capfd, tmp_path):
    for rank in 1, 2:
        close_ports(sites, rank, "reject with tcp reset")
    (tmp_path / "chain.yaml").write_text("{peers: 3, edges: [[0, 1], [1, 2]]}")
    assert all(peer.wait() != 0 for peer in start({"topology": "chain.yaml"}))
    log = capfd.readouterr().err
    assert "between peer 1 (n1) and peer 2 (n2)" in log and "VPN" in log, log


@pytest.mark.long
@pytest.mark.parametrize(
    ("settings", "rank", "accepts"), [(FIXED, 2, True), (ELASTIC, 0, True), (ELASTIC, 2, False)], ids=str
)
def test_address_changes(sites, start, capfd, settings, rank, accepts):
    if not accepts:
        close_ports(sites, rank, "drop")
    peers = start(settings)
    assert [peer.stdout.readline() for peer in peers] == ["halfway\n"] * PEERS
    ip(
        sites.hosts[rank],
        "address flush dev eth0",
        "address add 10.78.0.99/24 dev eth0",
        "route add default via 10.78.0.1",
    )
    assert final_mean(peers) == pytest.approx(1, abs=0.02)
    log = capfd.readouterr().err
    assert "evicted" not in log and (f"rank {rank} has moved" in log) == accepts, log
