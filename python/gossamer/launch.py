"""Peers without a launcher."""

import contextlib
import ctypes
import functools
import os
import pickle
import selectors
import signal
import socket
import sys
import time
import traceback

from .peer import Error, end_all


_LOST = 'gossamer.peer.PeerLostError'


def launch(function, peers=4, *arguments, **named):
    """Calls function(*arguments, **named) in `peers` new processes of this machine, and returns what each returned.

    For notebooks: the function may be defined in a cell, and joins the run by gossamer.join() or gossamer.Session().
    If one peer fails, the others are stopped, and its traceback is the exception here. What peers print appears here.
    """
    with socket.socket() as probe:
        probe.bind(('127.0.0.1', 0))
        rendezvous = f'127.0.0.1:{probe.getsockname()[1]}'
    if torch := sys.modules.get('torch'):
        torch.optim.SGD([torch.zeros(1)], lr=1)  # the first optimizer imports modules for seconds; the forks have them then
    sys.stdout.flush()
    sys.stderr.flush()
    children, results, failed, watched = {}, {}, [], selectors.DefaultSelector()
    silent, first = 'ended without a result', None
    try:
        for rank in range(peers):
            said, result = os.pipe(), os.pipe()
            # A fork knows the functions and data of a notebook's cells, which no other process could import.
            process = os.fork()
            if process == 0:
                _be_peer(functools.partial(function, *arguments, **named), said[1], result[1],
                         {'GOSSAMER_RANK': rank, 'GOSSAMER_LOCAL_RANK': rank, 'GOSSAMER_PEERS': peers,
                          'GOSSAMER_RENDEZVOUS': rendezvous})
            os.setpgid(process, process)  # here too, or the child might be killed before it does
            children[process] = rank
            os.close(said[1])
            os.close(result[1])
            watched.register(said[0], selectors.EVENT_READ, ('said', rank, bytearray()))
            watched.register(result[0], selectors.EVENT_READ, ('result', rank, bytearray()))
        while watched.get_map():
            for key, _ in watched.select(.1 if failed else None):
                what, rank, kept = key.data
                piece = os.read(key.fd, 1 << 16)
                kept += piece
                if what == 'said':
                    whole = kept.rfind(b'\n') + 1 if piece else len(kept)
                    sys.stdout.write(kept[:whole].decode(errors='replace'))
                    del kept[:whole]
                if piece:
                    continue
                watched.unregister(key.fd)
                os.close(key.fd)
                if what == 'result':
                    good, value = pickle.loads(kept) if kept else (False, silent)
                    results[rank] = value
                    if not good:
                        failed.append((value, rank))
                        first = first or time.monotonic()
            # Peers that noticed the loss of another may come before the one that was lost.
            if failed and (time.monotonic() - first > 2 or any(_LOST not in text for text, _ in failed)):
                break
    finally:
        for process in children if sys.exc_info()[0] or failed else ():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process, signal.SIGKILL)  # and the workers of its data loaders
        for key in list(watched.get_map().values()):
            os.close(key.fd)
        watched.close()
        ends = {children[process]: os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]) for process in children}
    if failed:
        text, rank = min(failed, key=lambda failure: _LOST in failure[0])
        raise Error(f'peer {rank} {text} (exit code {ends[rank]})' if text == silent else f'peer {rank} failed:\n{text}')
    return [results[rank] for rank in range(peers)]


def _be_peer(function, said, result, environment):
    """Never returns."""
    status = 1
    try:
        os.setpgid(0, 0)
        ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG: a notebook's kernel that is killed leaves none behind
        os.environ.update({name: str(value) for name, value in environment.items()})
        os.dup2(said, 1)
        os.dup2(said, 2)
        sys.stdout = sys.stderr = os.fdopen(said, 'w', buffering=1)
        if 'torch' in sys.modules:
            # After a fork the threads of OpenMP are gone, and code that waits for them would wait for ever.
            sys.modules['torch'].set_num_threads(1)
        try:
            answer = pickle.dumps((True, function()))
            status = 0
            end_all()
        except BaseException as problem:
            end_all(problem)
            answer = pickle.dumps((False, traceback.format_exc()))
        with os.fdopen(result, 'wb') as to:
            to.write(answer)
        sys.stdout.flush()
    finally:
        os._exit(status)
