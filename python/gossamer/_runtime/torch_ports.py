"""Keeps the ports of torch.distributed, which have no key, off the networks that a job does not use.

``init_process_group()`` serves its store on all addresses, whichever one it is given, and Gloo and NCCL
listen on a public interface even if all processes are on one host. Whoever reaches them can run code.

This module does not import PyTorch, which takes seconds, and which a script may not need.
"""

import contextlib
import datetime
import importlib.util
import ipaddress
import os
import socket
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING, Any, cast

from .errors import ConfigError

if TYPE_CHECKING:
    from torch.distributed import TCPStore

_RENDEZVOUS_MODULE = "torch.distributed.rendezvous"  # opens the stores for env:// and tcp://


def confine() -> None:
    """Makes the store of each later ``init_process_group()`` listen only on the address that it is given.

    If that is a loopback address, the process groups use loopback too.
    """
    if _RENDEZVOUS_MODULE in sys.modules:
        _replace_store_class(sys.modules[_RENDEZVOUS_MODULE])
    elif _RendezvousFinder not in sys.meta_path:
        sys.meta_path.insert(0, _RendezvousFinder)


def confine_if_launched() -> None:
    """Calls ``confine()`` if ``gossamer run`` has started this process.

    Raises:
        ConfigError: The script has already opened a store.
    """
    if "GOSSAMER_LAUNCHER" not in os.environ:
        return
    if _has_own_tcp_store():
        raise ConfigError(
            "init_process_group() has opened a store on all addresses, through which anybody could run code "
            "on this machine; import gossamer before that call"
        )
    confine()


def keep_groups_on_loopback() -> None:
    """Makes later process groups listen only on loopback, unless the user has selected an interface."""
    for name in "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME":
        os.environ.setdefault(name, "lo")


def arguments_to_serve_on(listener: socket.socket) -> dict[str, Any]:
    """Returns the arguments with which a ``TCPStore`` takes over a listening socket."""
    import torch

    arguments = {"port": listener.getsockname()[1], "master_listen_fd": listener.detach()}
    if torch.__version__ < "2.8":  # its libuv server cannot take over a socket
        arguments["use_libuv"] = False
    return arguments


class _RendezvousFinder:
    """An entry of ``sys.meta_path`` that adapts PyTorch's module once the script has imported it."""

    @classmethod
    def find_spec(
        cls, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != _RENDEZVOUS_MODULE:
            return None
        sys.meta_path.remove(cls)
        spec: Any = importlib.util.find_spec(name)
        execute = spec.loader.exec_module

        def execute_and_adapt(module: ModuleType) -> None:
            execute(module)
            _replace_store_class(module)

        spec.loader.exec_module = execute_and_adapt
        return cast(ModuleSpec, spec)


def _replace_store_class(rendezvous: Any) -> None:
    rendezvous.TCPStore = _open_store


def _open_store(
    host_name: str, port: int, world_size: int, is_master: bool, timeout: datetime.timedelta, **arguments: Any
) -> "TCPStore":
    """Stands in for the constructor of ``TCPStore``."""
    from torch.distributed import TCPStore

    # torchrun also accepts a loopback address on the first of several hosts.
    is_one_host = os.environ.get("LOCAL_WORLD_SIZE", str(world_size)) == str(world_size)
    if is_one_host and _is_loopback(host_name):
        keep_groups_on_loopback()

    arguments["port"] = port
    if is_master and (listener := _listen(host_name, port)):
        arguments |= arguments_to_serve_on(listener)
    return TCPStore(host_name, world_size=world_size, is_master=is_master, timeout=timeout, **arguments)


def _listen(host: str, port: int) -> socket.socket | None:
    """Returns a socket that listens on ``host``, or None to leave that to PyTorch.

    PyTorch shares a port that this process already serves, and reports any other that is in use. It also has
    to serve an address from the user that names none of this host's interfaces, such as one behind NAT.
    """
    with contextlib.suppress(OSError):
        family, *_, address = min(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))  # prefers IPv4
        # A host may resolve its own name to 127.0.1.1, which is not where the others connect.
        if _is_loopback(host) or not _is_loopback(str(address[0])):
            return socket.create_server(address, family=family, backlog=socket.SOMAXCONN)
    return None


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _has_own_tcp_store() -> bool:
    """Returns whether torch.distributed uses a store that one of its processes, and no launcher, serves."""
    dist = sys.modules.get("torch.distributed")
    if not (_RENDEZVOUS_MODULE in sys.modules and dist and dist.is_initialized()):
        return False
    store = dist.distributed_c10d._get_default_store()
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return isinstance(store, dist.TCPStore) and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
