"""A job on one host listens only on loopback. tests/cluster/torch_store_test.py has several hosts."""

import ipaddress
import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import torch.distributed as dist
from helpers.training import mlp, rank, sgd, train
from launching import launch

import gossamer
from gossamer._runtime.launch import reserve_port

SCRIPT = """
import json, os, pathlib, psutil
{setup}
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with gossamer.join(model, optimizer, out=None) as gossip:
    gossip.barrier()
    if torch.distributed.is_initialized():
        torch.distributed.barrier()
    sockets = [each for process in (psutil.Process(), psutil.Process().parent())
               for each in process.net_connections() if each.status in ("LISTEN", "NONE")]
    report = [[each.laddr for each in sockets], int(os.environ["MASTER_PORT"])]
    pathlib.Path(f"ports-{{gossip.rank}}").write_text(json.dumps(report))
    gossip.barrier()
"""
INIT = "torch.distributed.init_process_group('gloo')"


@pytest.fixture(autouse=True)
def no_selected_interfaces(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "UCX_NET_DEVICES", "UCX_TLS", "FI_PROVIDER":
        monkeypatch.delenv(name, raising=False)


def listeners():
    """Returns the addresses of this process's listening TCP sockets and bound UDP sockets."""
    sockets = psutil.Process().net_connections()
    return [tuple(each.laddr) for each in sockets if each.status in ("LISTEN", "NONE")]


def assert_only_loopback(addresses):
    assert addresses
    for host, port in addresses:
        address = ipaddress.ip_address(host)
        assert (getattr(address, "ipv4_mapped", None) or address).is_loopback, (host, port)


def listeners_while_training(**settings):
    model = mlp()
    optimizer = sgd(model)
    with gossamer.join(model, optimizer, "d-psgd", out=None, **settings) as gossip:
        train(model, optimizer, 2)
        found = listeners()
        gossip.barrier()
    return found


def run_script(setup, *flags):
    Path("train.py").write_text(SCRIPT.format(setup=setup))
    command = ["gossamer", "run", *flags, "--", sys.executable, "train.py"]
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


@pytest.mark.parametrize(
    ("transport", "variables"),
    [
        ({"backend": "auto"}, {}),
        ({"backend": "tcp"}, {}),
        ({"backend": "ucx"}, {}),
        ({"backend": "ucx", "ucx_tls": "tcp,self"}, {}),
        ({"backend": "ucx", "ucx_tls": "rc,tcp,self"}, {}),
        ({"backend": "ucx"}, {"UCX_TLS": "^ib"}),
        ({"backend": "ucx"}, {"UCX_TLS": "tcp,cuda_copy,self"}),
        ({"backend": "ucx"}, {"UCX_NET_DEVICES": "all"}),
        ({"backend": "libfabric"}, {}),
        ({"backend": "libfabric", "provider": "tcp"}, {}),
        ({"backend": "libfabric"}, {"FI_PROVIDER": "^verbs"}),
        ({"backend": "libfabric"}, {"UCX_NET_DEVICES": "mlx5_0:1"}),
    ],
    ids=lambda values: ",".join(values.values()),
)
def test_transports(transport, variables, monkeypatch):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    for found in launch(listeners_while_training, 2, transport=transport):
        assert_only_loopback(found)


@pytest.mark.parametrize("backend", ["tcp", "ucx", "libfabric"])
@pytest.mark.parametrize("has_torchrun_variables", [True, False])
def test_node_groups(backend, has_torchrun_variables):
    def run():
        if not has_torchrun_variables:
            del os.environ["MASTER_ADDR"]
        node = gossamer.node_group(2)
        dist.barrier()  # the default group connects on first use
        found = listeners_while_training(node_group=node, transport={"backend": backend})
        assert os.environ["GLOO_SOCKET_IFNAME"] == os.environ["NCCL_SOCKET_IFNAME"] == "lo"
        return found

    for found in launch(run, 4):
        assert_only_loopback(found)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
@pytest.mark.parametrize("method", ["env", "tcp"])
def test_store_that_the_script_opens(host, method):
    def run():
        os.environ.update(MASTER_ADDR=host, MASTER_PORT=str(port))
        url = {"env": "env://", "tcp": f"tcp://{host}:{port}"}[method]
        dist.init_process_group("gloo", init_method=url, rank=rank(), world_size=2)
        found = listeners()
        dist.barrier()
        return found

    with reserve_port() as holder:
        port = holder.getsockname()[1]
        first, second = launch(run, 2)
    assert ("127.0.0.1", port) in first
    assert_only_loopback(first + second)


def test_port_can_be_shared_and_reused():
    def run():
        for _ in range(2):
            dist.init_process_group("gloo")
            second, _, _ = next(dist.rendezvous("env://"))  # as torch.distributed.rpc does
            assert_only_loopback(listeners())
            del second
            dist.destroy_process_group()

    launch(run, 1)


def test_store_reports_a_port_that_is_in_use():
    def run():
        with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(dist.DistNetworkError):
            os.environ["MASTER_PORT"] = str(taken.getsockname()[1])
            dist.init_process_group("gloo")

    launch(run, 1)


def test_selected_interface_is_kept():
    def run():
        os.environ["NCCL_SOCKET_IFNAME"] = "ib0"
        dist.init_process_group("gloo")
        return os.environ["NCCL_SOCKET_IFNAME"]

    assert launch(run, 1) == ["ib0"]


def test_world_of_another_launcher_meets_on_loopback():
    def run():
        dist.init_process_group("gloo")
        for name in [name for name in os.environ if name.startswith("GOSSAMER_")]:
            del os.environ[name]
        os.environ["MASTER_ADDR"] = "n1"  # torchrun --standalone passes the host's name
        return listeners_while_training()

    for found in launch(run, 2):
        assert_only_loopback(found)


COMMANDS = {
    "gossamer first": (f"import gossamer, torch; {INIT}", "--peers 2"),
    "torch first": (f"import torch, gossamer; {INIT}", "--peers 2"),
    "node_group": ("import gossamer, torch; gossamer.node_group()", "--peers 2"),
    **{
        f"nodes-{backend}": (
            f"import gossamer, torch; {INIT}",
            f"--peers 2 --nproc-per-node 2 --transport {backend}",
        )
        for backend in ("tcp", "ucx", "libfabric")
    },
}


@pytest.mark.long_except("gossamer first")
@pytest.mark.parametrize("name", COMMANDS)
def test_gossamer_run(name):
    setup, flags = COMMANDS[name]
    result = run_script(setup, *flags.split())
    assert result.returncode == 0, result.stdout
    reports = [json.loads(path.read_text()) for path in sorted(Path().glob("ports-*"))]
    assert len(reports) == (4 if "--nproc-per-node" in flags else 2)
    for found, _ in reports:
        assert_only_loopback(found)
    found, store_port = reports[0]
    assert ["127.0.0.1", store_port] in found


@pytest.mark.long
def test_store_that_is_already_open_is_refused():
    result = run_script(f"import torch; {INIT}; import gossamer", "--peers", "1")
    assert result.returncode != 0 and "import gossamer before that call" in result.stdout, result.stdout


def test_import_changes_nothing_without_the_launcher():
    script = "import sys; before = list(sys.meta_path); import gossamer; assert sys.meta_path == before"
    subprocess.run([sys.executable, "-c", script], check=True)
