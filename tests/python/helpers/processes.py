"""Peers without a launcher, and their exit codes."""

import multiprocessing
import os
import sys

import gossamer
from gossamer._runtime.launch import reserve_port

FORK = multiprocessing.get_context("fork")
TIMEOUT_S = 60 * float(os.environ.get("TEST_TIMEOUT_SCALE", 1))
STOPPED, LOST, ABORTED, MISMATCH = 130, 5, 11, 9


def run_peers(function, peers):
    """Calls function(rank) in processes that nothing supervises, and returns their exit codes."""

    def main(rank):
        os.environ.update(GOSSAMER_RANK=str(rank), GOSSAMER_PEERS=str(peers), GOSSAMER_RENDEZVOUS=address)
        try:
            function(rank)
        except gossamer.Error as error:
            print(error, file=sys.stderr)
            sys.exit(error.exit_code)

    with reserve_port() as holder:
        address = f"127.0.0.1:{holder.getsockname()[1]}"
        processes = [FORK.Process(target=main, args=[rank]) for rank in range(peers)]
        for process in processes:
            process.start()
        for process in processes:
            process.join(TIMEOUT_S)
            process.kill()
    return [process.exitcode for process in processes]
