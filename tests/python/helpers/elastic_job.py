"""An elastic job whose peers a test starts and kills individually."""

import json
import multiprocessing
import os
import re
import sys
import time
from pathlib import Path

import torch

import gossamer
from gossamer._runtime.launch import reserve_port
from helpers.training import adamw, assert_identical, flat, mlp, rank, train

TIMEOUT_S = 90 * float(os.environ.get("TEST_TIMEOUT_SCALE", 1))
LOG_TAIL_LINES = 8  # per peer


def wait_until(condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out\n{describe_peers()}"
        time.sleep(0.02)


def describe_peers():
    """Returns each peer's state, last step and last log lines, because CI shows no captured output."""
    lines = []
    for process in sorted(multiprocessing.active_children(), key=lambda process: process.name):
        state = re.search(r"State:\s*(.*)", read(f"/proc/{process.pid}/status"))
        lines.append(f"{process.name} (pid {process.pid}): {state[1] if state else 'exited'}")
    for path in sorted(Path().glob("steps-*")):
        age = time.time() - path.stat().st_mtime
        lines += [f"{path}, {age:.0f} s ago: {line}" for line in read(path).splitlines()[-1:]]
    for path in Path("/proc/self/fd/2"), *sorted(Path().glob("*log*")):
        if path.is_file():  # stderr is one while pytest captures it
            lines += [f"end of {path}:", *log_tail(path)]
    return "\n".join(lines)


def log_tail(path):
    """Returns the last lines of each peer, and the last of those that name no peer, such as a traceback."""
    by_peer = {}
    for line in path.read_text(errors="replace").splitlines():
        peer = re.search(r"\[peer [^]]*]", line)
        by_peer.setdefault(peer[0] if peer else "", []).append(line)
    return [line for _, lines in sorted(by_peer.items()) for line in lines[-LOG_TAIL_LINES:]]


def read(path):
    return Path(path).read_text() if Path(path).exists() else ""


def records(path):
    """Returns the complete lines of a JSON Lines file that another process is appending to."""
    return [json.loads(line) for line in read(path).split("\n")[:-1]]


def train_until_done(node_group=None, timeouts=(), disk=None, exact_steps=0, **membership):
    """Trains until the file "done" exists, and records the step and the members after every step."""
    model = mlp(seed=rank())
    optimizer = adamw(model)
    with gossamer.join(
        model,
        optimizer,
        out="out",
        node_group=node_group,
        exact_steps=exact_steps,
        membership={"mode": "elastic", **membership},
        timeouts={"heartbeat_interval": "200 ms", **dict(timeouts)},
    ) as gossip:
        if disk:
            gossip.resume(disk)
        for step in gossip.steps(sys.maxsize):
            train(model, optimizer, 1, step)
            time.sleep(0.05)
            while Path(f"pause-{gossip.rank}").exists():
                Path(f"paused-{gossip.rank}").touch()
                time.sleep(0.02)
            members, done = zip(*gossip.all_gather((gossip.rank, Path("done").exists())), strict=True)
            with open(f"steps-{gossip.rank}", "a") as file:
                file.write(json.dumps([gossip.step, members]) + "\n")
            if any(done):
                break
        local = flat(model)
    moment = next(iter(optimizer.state.values()))["exp_avg"]
    torch.save({"model": flat(model), "local": local, "moment": moment}, f"result-{gossip.rank}")


def history(peer):
    return records(f"steps-{peer}")


class Job:
    """Runs ``function`` in forked processes."""

    def __init__(self, cleanup):
        self.function = train_until_done
        self.processes = {}
        self._cleanup = cleanup
        self.rendezvous = f"127.0.0.1:{self.free_port()}"
        adamw(mlp(device="cpu"))  # triggers slow imports once instead of in every process

    def free_port(self):
        return self._cleanup.enter_context(reserve_port()).getsockname()[1]

    def start(self, *ranks, peers, **variables):
        for peer in ranks:
            defaults = {
                "RANK": peer,
                "GOSSAMER_RANK": peer,
                "GOSSAMER_PEERS": peers,
                "GOSSAMER_RENDEZVOUS": self.rendezvous,
            }
            process = multiprocessing.get_context("fork").Process(
                target=self._run, args=[defaults | variables], name=f"peer {peer}"
            )
            process.start()
            self._cleanup.callback(process.kill)
            self.processes[peer] = process

    def _run(self, variables):
        os.environ.update({name: str(value) for name, value in variables.items()})
        try:
            self.function()
        except gossamer.PeerLostError as error:
            print(error, file=sys.stderr)
            sys.exit(error.exit_code)

    def kill(self, *ranks):
        for peer in ranks:
            self.processes[peer].kill()
        for peer in ranks:
            self.processes.pop(peer).join()

    def wait_for_members(self, *members):
        """Waits until exactly these processes have taken another step together."""
        seen = {peer: len(history(peer)) for peer in members}

        def has_stepped(peer):
            code = self.processes[peer].exitcode
            assert code is None, f"peer {peer} has exited with {code}\n{describe_peers()}"
            return any(tuple(present) == members for _, present in history(peer)[seen[peer] :])

        wait_until(lambda: all([has_stepped(peer) for peer in members]))

    def exit_codes(self):
        wait_until(lambda: not any(process.is_alive() for process in self.processes.values()))
        return [process.exitcode for _, process in sorted(self.processes.items())]

    def finish(self):
        """Ends training, and checks that all processes have the same step and final model."""
        Path("done").touch()
        codes = self.exit_codes()
        assert set(codes) == {0}, f"the exit codes are {codes}\n{describe_peers()}"
        assert len({history(peer)[-1][0] for peer in self.processes}) == 1
        results = [torch.load(f"result-{peer}") for peer in sorted(self.processes)]
        for result in results:
            assert_identical(result["model"], results[0]["model"])
        return results
