"""A store for torch.distributed that other machines cannot reach."""

import datetime
import socket

import torch.distributed as dist

from .._runtime.torch_ports import arguments_to_serve_on

CONNECT_TIMEOUT = datetime.timedelta(minutes=5)


def serve_store(listener: socket.socket) -> "dist.TCPStore":
    """Serves a store on a listening socket, and takes over that socket.

    A ``TCPStore`` that opens its own socket listens on all addresses, whichever host it is given.
    """
    host = listener.getsockname()[0]
    return dist.TCPStore(host, is_master=True, timeout=CONNECT_TIMEOUT, **arguments_to_serve_on(listener))
