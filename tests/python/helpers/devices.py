"""The device on which the tests train.

With TEST_DEVICE=cuda, only the tests that are marked `any_device` or `gpu` run, each peer on its own GPU if
there are enough. tests/cuda/pytorch/run sets it for the fake GPUs.
"""

import functools
import io
import multiprocessing
import os
import pickle
import signal
import sys

import pytest
import torch
import torch.distributed as dist

from gossamer._runtime import launch as launcher
from gossamer._runtime import rng
from gossamer._runtime.forks import by_value

DEVICE = os.environ.get("TEST_DEVICE", "cpu")
FAKE_GPUS = "fake_gpus" in sys.modules


def init_node_world():
    """Initializes torch.distributed for one node, as a script does under `torchrun --standalone`."""
    if DEVICE == "cpu":
        return dist.init_process_group("gloo")
    os.environ["LOCAL_RANK"] = os.environ["RANK"]
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")


def needs_gpus(count):
    if DEVICE == "cuda" and torch.cuda.device_count() < count:
        pytest.skip(f"needs {count} GPUs")


class ForkServer:
    """Replaces launching.launch(), which on a host with GPUs spends seconds on starting each interpreter.

    The server is a copy of the test process from before it used CUDA or autograd, so it can fork the peers.
    """

    def __init__(self):
        self._connection, self._server_end = multiprocessing.Pipe()
        self._pid = 0

    def start(self):
        launcher.prepare_to_fork()
        if pid := os.fork():
            self._pid = pid
            return self._server_end.close()
        try:
            self._connection.close()
            launcher.die_with_parent()
            launcher.forks_suffice = lambda: True
            while request := self._server_end.recv_bytes():
                if not (child := os.fork()):
                    return self._serve(request)
                if os.waitpid(child, 0)[1]:
                    self._server_end.send_bytes(by_value((None, RuntimeError("launch() has crashed"), "")))
        finally:
            os._exit(0)

    def stop(self):
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)

    def launch(self, function, peers=4, *args, **kwargs):
        task = by_value(functools.partial(function, *args, **kwargs))
        results = self.call(launcher.run_processes, functools.partial(_run_peer, task), peers)
        return [result and pickle.loads(result) for result in results]

    def call(self, function, *args):
        """Returns ``function(*args)``, computed in a process that may fork others which use CUDA."""
        task = by_value(functools.partial(function, *args))
        request = os.getcwd(), dict(os.environ), rng.get_state(with_gpu=False), task
        self._connection.send_bytes(pickle.dumps(request))
        result, error, output = pickle.loads(self._connection.recv_bytes())
        sys.stdout.write(output)
        if error:
            raise error
        return result

    def _serve(self, request):
        launcher.die_with_parent()
        directory, environment, generators, task = pickle.loads(request)
        os.chdir(directory)
        os.environ.clear()
        os.environ.update(environment)
        rng.set_state(generators)
        sys.stdout = io.StringIO()
        try:
            reply = pickle.loads(task)(), None
        except BaseException as error:
            reply = None, error
        self._server_end.send_bytes(by_value((*reply, sys.stdout.getvalue())))


def _run_peer(task):
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
    return by_value(pickle.loads(task)())
