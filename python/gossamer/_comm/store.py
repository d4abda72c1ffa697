"""A store for torch.distributed that other machines cannot reach."""

import datetime
import socket

import torch
import torch.distributed as dist

CONNECT_TIMEOUT = datetime.timedelta(minutes=5)


def serve_store(listener: socket.socket) -> "dist.TCPStore":
    """Serves a store on a listening socket, and takes over that socket.

    A ``TCPStore`` that opens its own socket listens on all addresses, whichever host it is given.
    """
    host, port = listener.getsockname()
    return dist.TCPStore(
        host,
        port,
        is_master=True,
        timeout=CONNECT_TIMEOUT,
        master_listen_fd=listener.detach(),
        use_libuv=torch.__version__ >= "2.8",  # before that, the libuv server cannot take over a socket
    )
