"""The guest side of soft_roce.py: creates a Soft-RoCE device on a veth pair and runs the tests over it.

Appends each result to /run/vm/cases.jsonl and writes logs to the same directory. Every case has a timeout.
"""

import json
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

OUT = "/run/vm"
TRACING = "/sys/kernel/tracing"
ADDRESS = "10.66.0.1"
# Settings that Soft-RoCE needs. Without them, UCX drops all ud packets, which rc needs to connect; rdma_rxe
# takes the default of 7 retries as infinite, and never reports a dead peer; and libfabric requests longer
# queues than the device supports.
os.environ.update({"UCX_UD_VERBS_ETH_DGID_CHECK": "n", "UCX_RC_RETRY_COUNT": "6", "FI_UNIVERSE_SIZE": "16"})
PEERS = 4
WARM_UP_STEPS = 20
STEADY_STEPS = 200
TRANSPORTS = {  # the transport config, and the arguments for fabric_process
    "tcp": ('{backend: ucx, ucx_tls: "tcp,self", interface: lo}', ("ucx", "tcp,self", "lo")),
    "rc": ('{backend: ucx, ucx_tls: "rc_v,self", interface: "rxe0:1"}', ("ucx", "rc_v,self", "rxe0:1")),
    "verbs": ('{backend: libfabric, provider: "verbs;ofi_rxm"}', ("libfabric", "verbs;ofi_rxm", "")),
}
OVER_RDMA = ("rc", "verbs")
DIGITS = {  # the config file, and overrides for --set
    "d-psgd": ("examples/digits/d-psgd.yaml", []),
    "choco-sgd": ("examples/digits/choco-sgd.yaml", ["topology={family: ring, peers: 4}"]),
}
# Runs until a peer is killed.
ENDLESS = """\
algorithm: d-psgd
topology: {{family: ring, peers: {peers}}}
trainer: {{task: quadratic, dimension: {dimension}, steps: 1000000, min_step_time: 50 ms, batch_size: 1}}
timeouts: {{heartbeat_interval: 1 s, heartbeat: {heartbeat} s}}
transport: {transport}
report: {{save_models: false, evaluate_every_epochs: 0}}
"""

settings = {}


class Failed(Exception):
    pass


def minutes(number):
    """Converts a timeout to seconds and scales it for emulation."""
    return 60 * number * settings["timeout_scale"]


def record(suite, name, result, seconds, text=""):
    with open(f"{OUT}/cases.jsonl", "a") as file:
        file.write(
            json.dumps(
                {
                    "suite": suite,
                    "name": name,
                    "result": result,
                    "seconds": round(seconds, 1),
                    "text": text[-6000:],
                }
            )
            + "\n"
        )
    reason = f": {text.strip().splitlines()[0][:200]}" if text.strip() and result == "failed" else ""
    print(f"{result}: {suite}, {name} ({seconds:.0f} s){reason}")


def case(suite, name, function, *arguments):
    start = time.monotonic()
    try:
        note = function(*arguments)
    except Failed as failure:
        record(suite, name, "failed", time.monotonic() - start, str(failure))
    except Exception as error:  # an error in this file is a failure too
        record(suite, name, "failed", time.monotonic() - start, f"{type(error).__name__}: {error}")
    else:
        record(suite, name, "passed", time.monotonic() - start)
        if note:
            print(f"  {note}")
        return True
    return False


class ProcessGroup:
    """Processes that are killed at the end of the `with` block. Each logs to a file."""

    def __enter__(self):
        self.processes = []
        return self

    def start(self, log, *args):
        with open(f"{OUT}/{log}.log", "ab") as file:
            file.write(("$ " + " ".join(args) + "\n").encode())
            file.flush()
            process = subprocess.Popen(
                args, stdin=subprocess.DEVNULL, stdout=file, stderr=subprocess.STDOUT, start_new_session=True
            )
        self.processes.append(process)
        return process

    def __exit__(self, *_):
        for process in self.processes:
            try:
                os.killpg(process.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
            process.wait()


def read_log(log):
    with open(f"{OUT}/{log}.log", errors="replace") as file:
        return file.read()


def run_checked(*args, log="setup", deadline=None):
    """Returns the command's output. Raises Failed if the command fails or exceeds its deadline."""
    deadline = deadline or minutes(1)
    with ProcessGroup() as group:
        process = group.start(log, *args)
        try:
            status = process.wait(timeout=deadline)
        except subprocess.TimeoutExpired:
            raise Failed(
                f"`{' '.join(args)}` timed out after {deadline} s\n{read_log(log)[-3000:]}"
            ) from None
    if status != 0:
        raise Failed(f"`{' '.join(args)}` exited with {status}\n{read_log(log)[-3000:]}")
    return read_log(log)


def packets():
    with open("/sys/class/infiniband/rxe0/ports/1/hw_counters/sent_pkts") as file:
        return int(file.read())


def registrations():
    """How often any process has registered memory. tests/transports/channel_rdma_test.cc reads this too."""
    with open(f"{TRACING}/kprobe_profile") as file:
        _, hits, misses = file.read().split()
    return int(hits) + int(misses)


# --- Test stages.


def device():
    for module in ("crc32_generic", "veth", "ib_uverbs", "rdma_ucm", "rdma_rxe"):
        run_checked("modprobe", "-d", settings["kernel_tree"], module)
    run_checked("ip", "link", "add", "veth0", "type", "veth", "peer", "name", "veth1")
    run_checked("ip", "addr", "add", f"{ADDRESS}/24", "dev", "veth0")
    for name in ("veth0", "veth1"):
        run_checked("ip", "link", "set", name, "mtu", "4200", "up")
    run_checked("rdma", "link", "add", "rxe0", "type", "rxe", "netdev", "veth0")
    if "state ACTIVE" not in run_checked("rdma", "link"):
        raise Failed("the device is not active")
    run_checked("mount", "-t", "tracefs", "none", TRACING)
    with open(f"{TRACING}/kprobe_events", "w") as file:
        file.write("p:registration rdma_rxe:rxe_reg_user_mr bytes=$arg3:u64\n")
    with open(f"{TRACING}/events/kprobes/registration/enable", "w") as file:
        file.write("1")


def pair(name, server, client):
    """Runs a third-party client and server, to distinguish device failures from Gossamer failures."""
    with ProcessGroup() as group:
        group.start(name, *server)
        time.sleep(settings["timeout_scale"])
        run_checked(*client, log=name)


def versions():
    for args in (
        ["uname", "-r"],
        ["ibv_devinfo"],
        ["ucx_info", "-v"],
        ["ucx_info", "-d"],
        ["fi_info", "--version"],
        ["fi_info", "-p", "verbs;ofi_rxm"],
    ):
        run_checked(*args, log="versions")


def check_ucx_path():
    command = settings["gossamer"], "doctor"
    report = subprocess.run(command, capture_output=True, text=True, timeout=minutes(1)).stdout
    if f"{settings['ucx_libraries']}/libucp.so" not in report:
        raise Failed(f"another UCX, or none, was loaded\n{report}")


def suite(binary):
    """Runs a GoogleTest binary, which writes the results of its cases into a file."""
    name = os.path.basename(binary)
    start = time.monotonic()
    with ProcessGroup() as group:
        process = group.start(
            name, binary, f"--gtest_filter={settings['filter']}", f"--gtest_output=xml:{OUT}/{name}.xml"
        )
        try:
            process.wait(timeout=minutes(4))
        except subprocess.TimeoutExpired:
            pass
    if not os.path.exists(f"{OUT}/{name}.xml"):
        how = f"exited with status {process.returncode}"
        record(
            name,
            "whole suite",
            "failed",
            time.monotonic() - start,
            f"{how} without writing results\n{read_log(name)[-4000:]}",
        )
    else:
        print(f"finished: {name} ({time.monotonic() - start:.0f} s)")


def stress(wire):
    import fabrics

    before = packets()
    result = fabrics.run_stress(
        [fabrics.ISOLATED, fabrics.ISOLATED], settings["fabric_process"], *TRANSPORTS[wire][1]
    )
    if not result.startswith("ok "):
        raise Failed(result)
    size = int(result.split()[2])
    if (packets() - before) * 4096 < size:
        raise Failed(f"{size} bytes did not go over the device: it sent {packets() - before} packets")
    return result


def peers(group, log, *args):
    """Starts all peers of a run without shared memory, as on different machines."""
    return [
        group.start(
            f"{log}-{rank}",
            "unshare",
            "--ipc",
            settings["gossamer"],
            "peer",
            *args,
            "--verbose",
            "--rank",
            str(rank),
            "--peers",
            str(PEERS),
            "--rendezvous",
            "127.0.0.1:29412",
        )
        for rank in range(PEERS)
    ]


def train(method, wire, results):
    file, more = DIGITS[method]
    sets = [
        f"transport={TRANSPORTS[wire][0]}",
        f"trainer.epochs={settings['epochs']}",
        "timeouts.heartbeat=60 s",
        *more,
    ]
    out = f"/tmp/{method}-{wire}"
    before = packets()
    deadline = time.monotonic() + minutes(4)
    with ProcessGroup() as group:
        all_peers = peers(
            group, f"{method}-{wire}", file, "--out", out, *(word for one in sets for word in ("--set", one))
        )
        try:
            codes = [process.wait(timeout=max(1, deadline - time.monotonic())) for process in all_peers]
        except subprocess.TimeoutExpired:
            raise Failed(
                f"timed out after {minutes(4)} s\n{read_log(f'{method}-{wire}-0')[-3000:]}"
            ) from None
    if any(codes):
        failed_rank = next(rank for rank in range(PEERS) if codes[rank])
        raise Failed(
            f"the peers exited with {codes}; peer {failed_rank} "
            f"logged\n{read_log(f'{method}-{wire}-{failed_rank}')[-3000:]}"
        )
    with open(f"{out}/summary.json") as summary:
        report = json.load(summary)
    with open(f"{out}/model.safetensors", "rb") as model:
        weights = model.read()
    sent = report["bytes_sent_per_peer"] * PEERS
    if wire in OVER_RDMA and (packets() - before) * 4096 < sent:
        raise Failed(f"{sent:.0f} bytes did not go over the device: it sent {packets() - before} packets")
    mean = report["mean_model"]
    results[wire] = (mean["loss"], mean["accuracy"], weights)
    if wire != "tcp" and "tcp" in results and results[wire] != results["tcp"]:
        raise Failed(
            f"loss and accuracy are {results[wire][:2]}, over tcp {results['tcp'][:2]}; synchronous runs "
            "must be bitwise identical"
        )
    return (
        f"loss {mean['loss']:.6f}, accuracy {mean['accuracy']:.4f}, {report['wall_s']:.1f} s, "
        f"{sent / 1e6:.1f} MB sent in total"
    )


def doctor(wire):
    """Two ranks with different host names check the link between them."""
    log = f"doctor-{wire}"
    sets = (
        f"transport={TRANSPORTS[wire][0]}",
        f"timeouts.heartbeat={minutes(0.5)} s",
        f"timeouts.join={minutes(1)} s",
    )
    script = (
        "hostname n$0 && ulimit -l unlimited && "
        'GOSSAMER_RANK=$0 GOSSAMER_PEERS=2 GOSSAMER_RENDEZVOUS=127.0.0.1:29413 exec "$@"'
    )
    command = [settings["gossamer"], "doctor", "--fabric", "--collect", f"{OUT}/{log}.json"]
    command += ["--min-bandwidth=1kbit/s"]  # the speed of each direction depends on the host's load
    command += [word for one in sets for word in ("--set", one)]
    before = packets()
    with ProcessGroup() as group:
        ranks = [
            group.start(f"{log}-{rank}", "unshare", "--ipc", "--uts", "sh", "-c", script, str(rank), *command)
            for rank in range(2)
        ]
        codes = [process.wait(timeout=minutes(4)) for process in ranks]
    report = read_log(f"{log}-0")
    if any(codes) or "rxe0:1, ACTIVE" not in report or not re.search(r"^n1 .*bit/s .*rxe0", report, re.M):
        raise Failed(f"the ranks exited with {codes}\n{report[-3000:]}\n{read_log(f'{log}-1')[-2000:]}")
    if (packets() - before) * 4096 < 4 * 65536:
        raise Failed(f"the bursts did not go over the device: it sent {packets() - before} packets")
    return report


def completed_steps(out):
    """Returns how many steps each peer of a running job has reported."""
    steps = []
    for rank in range(PEERS):
        path = Path(out, f"peer-{rank}.jsonl")
        records = path.read_text().split("\n")[:-1] if path.exists() else []  # the last may be incomplete
        steps.append(json.loads(records[-1])["step"] if records else 0)
    return steps


def steady(wire, dimension):
    """After a fixed warm-up, the kernel must see no registration while every peer takes many more steps."""
    log = f"steady-{wire}-{dimension}"
    transport, out = TRANSPORTS[wire][0], f"/tmp/{log}"
    with open(f"{out}.yaml", "w") as file:
        file.write(
            ENDLESS.format(peers=PEERS, dimension=dimension, heartbeat=minutes(1), transport=transport)
        )
    deadline = time.monotonic() + minutes(4)
    at_start = registrations()
    with ProcessGroup() as group:
        all_peers = peers(group, log, f"{out}.yaml", "--out", out, "--set", "report.interval_steps=1")

        def wait_for_step(step):
            while min(completed_steps(out)) < step:
                if time.monotonic() > deadline or any(process.poll() is not None for process in all_peers):
                    raise Failed(f"training does not progress\n{read_log(f'{log}-0')[-3000:]}")
                time.sleep(0.5)

        wait_for_step(WARM_UP_STEPS)
        Path(TRACING, "trace").write_text("")
        when_warm, packets_before = registrations(), packets()
        wait_for_step(max(completed_steps(out)) + STEADY_STEPS)
        late, sent = registrations() - when_warm, packets() - packets_before
    if when_warm == at_start:
        raise Failed("the probe counts nothing")
    if sent * 4096 < STEADY_STEPS * PEERS * 4 * dimension:
        raise Failed(f"the models did not go over the device: it sent {sent} packets")
    if late:
        raise Failed(f"{late} registrations after the warm-up\n{Path(TRACING, 'trace').read_text()}")
    return f"{when_warm - at_start} registrations at the start, and none in {STEADY_STEPS} further steps"


def kill_one(wire):
    import fabrics

    heartbeat = 5 * settings["timeout_scale"]
    log, victim = f"killed-{wire}", 2
    with open(f"/tmp/{log}.yaml", "w") as file:
        file.write(
            ENDLESS.format(peers=PEERS, dimension=200000, heartbeat=heartbeat, transport=TRANSPORTS[wire][0])
        )
    deadline = time.monotonic() + minutes(1)
    with ProcessGroup() as group:
        all_peers = peers(group, log, f"/tmp/{log}.yaml", "--out", f"/tmp/{log}")
        while not fabrics.is_training(read_log(f"{log}-0")):
            if time.monotonic() > deadline or any(process.poll() is not None for process in all_peers):
                raise Failed(f"training did not start\n{read_log(f'{log}-0')[-3000:]}")
            time.sleep(0.2)
        start = time.monotonic()
        os.killpg(all_peers[victim].pid, signal.SIGKILL)
        for rank, process in enumerate(all_peers):
            if rank == victim:
                continue
            try:
                code = process.wait(
                    timeout=max(
                        1, 2 * heartbeat + 10 * settings["timeout_scale"] - (time.monotonic() - start)
                    )
                )
            except subprocess.TimeoutExpired:
                raise Failed(
                    f"peer {rank} is still running {time.monotonic() - start:.0f} s after peer {victim} was "
                    f"killed\n{read_log(f'{log}-{rank}')[-3000:]}"
                ) from None
            if code != 5 or not re.search(rf"(peer|rank) {victim}\b", read_log(f"{log}-{rank}")):
                raise Failed(
                    f"peer {rank} exited with {code} instead of reporting the lost "
                    f"peer\n{read_log(f'{log}-{rank}')[-3000:]}"
                )
    return f"the other peers exited {time.monotonic() - start:.1f} s later"


def main():
    with open(f"{OUT}/settings.json") as file:
        settings.update(json.load(file))
    os.chdir(settings["root"])
    os.environ["TEST_TIMEOUT_SCALE"] = str(settings["timeout_scale"])
    sys.path.insert(0, os.path.join(settings["root"], "tests/network"))
    wanted = settings["parts"].__contains__
    if not case("device", "a Soft-RoCE device comes up", device):
        return 1
    if wanted("device"):
        case("device", "device information", versions)
        case(
            "device",
            "ibv_rc_pingpong",
            pair,
            "ibv_rc_pingpong",
            ["ibv_rc_pingpong", "-d", "rxe0", "-g", "1", "-n", "50"],
            ["ibv_rc_pingpong", "-d", "rxe0", "-g", "1", "-n", "50", ADDRESS],
        )
    wires = OVER_RDMA
    if settings["ucx_libraries"]:
        os.environ["LD_LIBRARY_PATH"] = settings["ucx_libraries"]
        wires = ("rc",)
        case("device", "Gossamer loads the selected UCX", check_ucx_path)
    for wire in wires if wanted("stress") else ():
        case("puts of all sizes between two processes", wire, stress, wire)
    for method in DIGITS if wanted("training") else ():
        results = {}
        for wire in ("tcp", *wires):
            case(f"{method} of {PEERS} peers", wire, train, method, wire, results)
    for wire in wires if wanted("steady") else ():
        for dimension in (3000, 50000):  # messages, and one-sided writes
            case(f"steady steps of {dimension} weights register no memory", wire, steady, wire, dimension)
    for wire in wires if wanted("doctor") else ():
        case("gossamer doctor --fabric", wire, doctor, wire)
    for wire in wires if wanted("killed") else ():
        case("a peer is killed", wire, kill_one, wire)
    for binary in settings["suites"] if wanted("conformance") else ():
        suite(binary)
    try:
        run_checked("dmesg", log="dmesg")
    except Failed as failure:
        print(failure)
    return 0


if __name__ == "__main__":
    sys.exit(main())
