"""Compares the cost of a crash, a suspension and an evaluation in the simulator with real runs.

The real peers run in network namespaces with shaped links. The simulated ones train a sixteenth of the model
under `emulated_model`. With `-s`, the test prints both times.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import paced_session
import pytest
from emulated_model import Case, shape_tcp
from namespaces import Network, missing
from predict import GOODPUT

import gossamer

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:the simulated times are approximate")]

PEERS, VICTIM = 3, 2
LINK = Case({}, parameters=2**19, megabits=1, delay_ms=0)
STEP_S = 2
FIRST_STEP, LAST_STEP = 3, 60  # of the measurement, which omits the start and the finish
FAULT_AT_S, RESTART_AFTER_S, SUSPENSION_S = 22.5, 10, 20
EVALUATED_STEP = 10
TOLERANCE = 0.2
RUNS = "undisturbed", "crash", "suspension", "evaluation"
SETTINGS = {
    "membership": {"mode": "elastic"},
    "exact_steps": 0,
    "report": {"interval_steps": 1},
    # A real timeout counts from the last heartbeat, and a simulated one from the fault.
    "timeouts": {"heartbeat_interval": "100 ms"},
}


def arguments(run, parameters):
    evaluated_step = EVALUATED_STEP if run == "evaluation" else None
    return {"parameters": parameters, "steps": LAST_STEP + 5, "evaluated_step": evaluated_step, **SETTINGS}


def records(out, peer):
    """Returns the metrics by step, also while they are being written."""
    path = out / f"peer-{peer}.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return {record["step"]: record for record in map(json.loads, lines)}


def simulate(run, out):
    network = {
        "nic_bandwidth": f"{GOODPUT * LINK.megabits} Mbit/s",
        "emulated_model": {"parameters": LINK.parameters, "compute": f"{STEP_S} s"},
    }
    fault = {"peer": VICTIM, "at": f"{FAULT_AT_S} s"}
    faults = {
        "crash": {"crashes": [fault | {"restart_after": f"{RESTART_AFTER_S} s"}]},
        "suspension": {"pauses": [fault | {"length": f"{SUSPENSION_S} s"}]},
    }
    params = arguments(run, LINK.parameters // 16)
    gossamer.simulate(
        paced_session.train, PEERS, params=params, network=network, faults=faults.get(run), out=out
    )


def run_processes(run, out, key):
    def start(rank):
        options = arguments(run, LINK.parameters) | {"step_seconds": STEP_S, "out": str(out)}
        options["transport"] = {"backend": "tcp", "interface": "eth0"}
        environment = os.environ | {
            "GOSSAMER_RANK": str(rank),
            "GOSSAMER_PEERS": str(PEERS),
            "GOSSAMER_RENDEZVOUS": f"{network.addresses[0]}:29411",
            "GOSSAMER_KEY_FILE": str(key),
            "OMP_NUM_THREADS": "1",
        }
        host = ["ip", "netns", "exec", network.names[rank], "unshare", "--ipc"]  # without shared memory
        command = [*host, sys.executable, paced_session.__file__, json.dumps(options)]
        peer = subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL)
        cleanup.callback(peer.wait)
        cleanup.callback(peer.kill)
        return peer

    def wait_for_step(step, rank):
        while step not in records(out, rank):
            assert all(peer.poll() is None for peer in peers), "a peer has exited"
            time.sleep(0.1)

    with contextlib.ExitStack() as cleanup:
        network = Network(PEERS, LINK.megabits, prefix=f"gsm-{os.getpid()}-{run}", queue_ms=10_000)
        cleanup.callback(network.close)
        shape_tcp(network, LINK)
        peers = [start(rank) for rank in range(PEERS)]
        wait_for_step(FIRST_STEP, VICTIM)
        time.sleep(max(0, FAULT_AT_S - records(out, VICTIM)[FIRST_STEP]["seconds"]))
        if run == "crash":
            peers[VICTIM].kill()
            time.sleep(RESTART_AFTER_S)
            peers[VICTIM] = start(VICTIM)
        elif run == "suspension":
            peers[VICTIM].send_signal(signal.SIGSTOP)
            time.sleep(SUSPENSION_S)
            peers[VICTIM].send_signal(signal.SIGCONT)
        for rank in range(PEERS):
            wait_for_step(LAST_STEP, rank)


def costs(directory):
    """Returns the seconds that each interruption has cost a survivor, and the absences of the victim."""

    def duration(run):
        steps = records(directory / run, 0)
        return steps[LAST_STEP]["seconds"] - steps[FIRST_STEP]["seconds"]

    def absence(run):
        steps = sorted(records(directory / run, VICTIM))
        last, back = max(zip(steps, steps[1:], strict=False), key=lambda pair: pair[1] - pair[0])
        survivor = records(directory / run, 0)
        return survivor[back]["seconds"] - survivor[last]["seconds"]

    evaluated = records(directory / "evaluation", 0)[EVALUATED_STEP + 1]
    return {
        "A crash delays the survivors by": duration("crash") - duration("undisturbed"),
        "The crashed peer is absent for": absence("crash"),
        "A suspension delays the others by": duration("suspension") - duration("undisturbed"),
        "The suspended peer is absent for": absence("suspension"),
        "An evaluation takes": evaluated["scalars"]["evaluation_seconds"],
    }


def test_simulator_predicts_the_cost_of_interruptions(tmp_path):
    if reason := missing():
        pytest.skip(reason)
    key = tmp_path / "key"
    key.write_text("a" * 64)
    key.chmod(0o600)
    for run in RUNS:
        simulate(run, tmp_path / "simulated" / run)
    with ThreadPoolExecutor(len(RUNS)) as pool:  # the runs mostly wait
        list(pool.map(lambda run: run_processes(run, tmp_path / "real" / run, key), RUNS))

    predicted, measured = costs(tmp_path / "simulated"), costs(tmp_path / "real")
    print("\n| Interruption | Predicted | Measured |\n|---|---|---|")
    for name in predicted:
        print(f"| {name} | {predicted[name]:.0f} s | {measured[name]:.0f} s |")
    # The real faults strike at any moment of a step, which matters if they cost only a few.
    assert predicted == pytest.approx(measured, rel=TOLERANCE, abs=STEP_S)
