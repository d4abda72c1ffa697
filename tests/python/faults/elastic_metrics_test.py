"""The time and traffic in the records of an elastic run, while peers and the aggregator fail and return."""

import contextlib
import functools
import json
import math
import random
import shutil

import numpy
import pytest
from helpers.training import long, loss_of, mlp, sgd

import gossamer

PEERS, STEPS, STEP_SECONDS, INTERVAL = 5, 160, 0.25, 4


def simulate(run, algorithm, faults, out):
    gossamer.simulate(
        run,
        PEERS,
        algorithm=algorithm,
        exact_steps=2,
        membership={"mode": "elastic"},
        timeouts={"heartbeat_interval": "300 ms", "heartbeat": "1 s"},
        report={"interval_steps": INTERVAL},
        network={"compute": f"{STEP_SECONDS} s"},
        faults=faults,
        out=out,
    )


def draw_faults(seed):
    """Hits a peer every few seconds, and mostly those that become the aggregator."""
    generator, at, peer = random.Random(seed), 6.0, None
    faults = {"crashes": [], "pauses": [], "partitions": []}
    while at < 0.8 * STEPS * STEP_SECONDS:
        peer = generator.choice([other for other in (0, 0, 1, 1, 2, 4) if other != peer])
        begin, end = f"{at:.3f} s", f"{at + 2:.3f} s"
        choices = {  # only the first one returns as a new process
            "crashes": {"peer": peer, "at": begin, "restart_after": "2 s"},
            "pauses": {"peer": peer, "at": begin, "length": "2 s"},
            "partitions": {"peers": [peer], "from": begin, "until": end, "control": True},
        }
        kind = generator.choice(list(choices))
        faults[kind].append(choices[kind])
        at += generator.uniform(2.5, 4)
    return faults


@pytest.mark.long_except("choco-sgd-0")
@pytest.mark.parametrize("seed", [*range(3), *long(*range(3, 20))])
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
def test_records_continue_after_any_failure(algorithm, seed, tmp_path):
    def run():
        session = gossamer.Session(model := numpy.zeros(64, numpy.float32))
        last = {"rounds": math.inf}
        for _ in session.steps(STEPS):
            model += 0.01
            session.exchange(model, 0.1)
            stats = session.stats()  # since the last join
            if stats["rounds"] < last["rounds"] or stats["bytes_sent"] < last["bytes_sent"]:
                sent[session.rank].append([])
            sent[session.rank][-1].append(stats["bytes_sent"])
            last = stats
        session.finish(model)

    sent = [[] for _ in range(PEERS)]  # by peer, join and step
    simulate(run, algorithm, draw_faults(seed), tmp_path)

    def column(peer, key):
        lines = (tmp_path / f"peer-{peer}.jsonl").read_text().splitlines()
        return numpy.array([json.loads(line)[key] for line in lines])

    # Peer 3 never fails, so it has the run's clock.
    for peer in range(PEERS):
        seconds = column(peer, "seconds")
        assert (numpy.diff(seconds) >= 0).all(), peer
        # Two peers may record the same step on either side of a stall, so adjacent records bound its time.
        earliest, latest = (
            numpy.interp(column(peer, "step") + offset, column(3, "step"), column(3, "seconds"))
            for offset in (-INTERVAL, INTERVAL)
        )
        # A peer may complete a step only after a pause of 2 s, and a new aggregator may know the time only
        # from the last record.
        slack = 2 + INTERVAL * STEP_SECONDS
        assert (earliest - slack <= seconds).all() and (seconds <= latest + slack).all(), peer
        for key in "bytes_sent", "bytes_received":
            assert (numpy.diff(column(peer, key)) >= 0).all(), (peer, key)
        # A failure loses the traffic since the last record. The script misses that of the step that fails.
        least = sum(counts[-3 * INTERVAL] for counts in sent[peer] if len(counts) >= 3 * INTERVAL)
        most = sum(counts[-1] + numpy.diff([0, *counts]).max() for counts in sent[peer])
        assert least <= column(peer, "bytes_sent")[-1] <= most, peer


@pytest.mark.long_except("choco-sgd")
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
def test_summary_covers_a_run_that_outlives_all_processes(algorithm, tmp_path):
    def run():
        session = gossamer.Session(model := numpy.zeros(64, numpy.float32))
        for _ in session.steps(STEPS):
            session.exchange(model, 0.1)
        session.finish(model)

    crashes = [{"peer": peer, "at": f"{10 + 5 * peer} s", "restart_after": "2 s"} for peer in range(PEERS)]
    simulate(run, algorithm, {"crashes": crashes}, tmp_path)
    last_record = json.loads((tmp_path / "peer-0.jsonl").read_text().splitlines()[-1])
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert summary["wall_s"] == pytest.approx(last_record["seconds"], abs=2 * INTERVAL * STEP_SECONDS)


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
def test_replaced_peers_count_from_the_resumed_step(algorithm, tmp_path):
    def run(total):
        optimizer = sgd(model := mlp())
        with gossamer.join(model, optimizer) as gossip:
            gossip.resume(tmp_path / "checkpoints")
            for step in gossip.steps(total):
                optimizer.zero_grad()
                loss_of(model, step).backward()
                optimizer.step()

    crashes = [{"peer": peer, "at": f"{5 + 12 * peer} s", "restart_after": "2 s"} for peer in range(4)]
    for total, faults in (30, {}), (90, {"crashes": crashes}):
        gossamer.simulate(
            functools.partial(run, total),
            4,
            algorithm=algorithm,
            exact_steps=2,
            membership={"mode": "elastic"},
            network={"compute": "1 s"},
            faults=faults,
            out=tmp_path / str(total),
        )
    summary = json.loads((tmp_path / "90" / "summary.json").read_text())
    steps = numpy.mean([peer["steps"] for peer in summary["peers"]]) - 30
    assert summary["all_reduce_bytes_per_peer"] == pytest.approx(1.5 * 4 * summary["parameters"] * steps)


def train_mlp(directory, total, first_steps, algorithm):
    """Returns a peer's function that resumes from ``directory(gossip)``, and appends to ``first_steps``."""

    def run():
        optimizer = sgd(model := mlp())
        with gossamer.join(model, optimizer, algorithm, exact_steps=2) as gossip:
            gossip.resume(directory(gossip))
            first_steps.append(gossip.step)
            for step in gossip.steps(total):
                optimizer.zero_grad()
                loss_of(model, step).backward()
                optimizer.step()

    return run


@pytest.mark.long_except("auto-one")
@pytest.mark.parametrize("victims", [[3], [1, 2, 3]], ids=["one", "quorum"])
@pytest.mark.parametrize("algorithm", ["auto", *long("ad-psgd", "choco-sgd")])
def test_resume_never_misses_a_checkpoint_silently(algorithm, victims, tmp_path, capfd):
    """Only the disk of rank 3 has the newest checkpoint. The victims restart at each moment of the start."""

    def first_step(directory, total, crashes=(), force=False):
        first = []
        run = train_mlp(lambda gossip: directory / str(gossip.rank), total, first, algorithm)
        with contextlib.suppress(gossamer.Error):  # which is not silent
            network, faults = {"latency": "1 ms"}, {"crashes": list(crashes)}
            membership = {"mode": "elastic", "force_restart": force}
            gossamer.simulate(run, 4, membership=membership, network=network, faults=faults)
        return min(first, default=None)

    assert first_step(tmp_path / "old", 4) == 0
    assert first_step(shutil.copytree(tmp_path / "old", tmp_path / "new"), 8) == 4
    shutil.copytree(tmp_path / "new/3", tmp_path / "old/3", dirs_exist_ok=True)
    members = tmp_path / "old/2/members"
    (members / "2.json").rename(members / "3.json")  # as if rank 3 had once been on this host
    outcomes = set()
    for at in *range(4, 40, 4), 10_000:
        crash = {"at": f"{at} ms", "noticed_after": "1 ms", "restart_after": "5 ms"}
        crashes = [crash | {"peer": peer} for peer in victims]
        directory = shutil.copytree(tmp_path / "old", tmp_path / str(at))
        step = first_step(directory, 10, crashes)
        assert step is None or step >= 8
        if step is None:
            step = first_step(directory, 10, crashes, force=True)
        outcomes.add((step, "failed before the search for checkpoints" in "".join(capfd.readouterr())))
    assert {(4, True), (8, False)} <= outcomes and (4, False) not in outcomes


@pytest.mark.parametrize("algorithm", ["auto", *long("ad-psgd", "choco-sgd")])
def test_restart_needs_the_disk_that_a_rank_had_last(algorithm, tmp_path):
    """Rank 2 moves from disk "old" to "new" during a job whose peers are all killed later."""

    def first_steps(disks, total, crashes=(), force=False):
        def directory(gossip):
            return tmp_path / ("new" if gossip.rejoined else disks[gossip.rank])

        first = []
        run = train_mlp(directory, total, first, algorithm)
        membership = {"mode": "elastic", "force_restart": force}
        settings = {"membership": membership, "checkpoint": {"every": "5 steps"}}
        gossamer.simulate(run, 3, network={"compute": "1 s"}, faults={"crashes": list(crashes)}, **settings)
        return first

    replacement = {"peer": 2, "at": "7.5 s", "restart_after": "1 s"}
    end = [{"peer": peer, "at": "18.5 s"} for peer in range(3)]
    with contextlib.suppress(gossamer.Error):
        first_steps(["a", "b", "old"], 100, [replacement, *end])
    for disk in "old", "blank":
        with pytest.raises(
            gossamer.Error, match="no peer has the files of the former member 2 .*force_restart"
        ):
            first_steps(["a", "b", disk], 20)
    for disk in "a", "b":
        shutil.copytree(tmp_path / disk, tmp_path / f"copy-{disk}")
    assert min(first_steps(["copy-a", "copy-b", "blank"], 20, force=True)) >= 10
    assert min(first_steps(["new", "a", "b"], 20)) >= 10


def train_vector(directory, total, steps, *, stop_at=None):
    """Returns a peer's function that saves in ``directory(session)``, and appends to ``steps``."""

    def run():
        model = numpy.zeros(100, numpy.float32)
        with contextlib.suppress(SystemExit), gossamer.Session(model, exact_steps=2) as session:
            session.resume(directory(session))
            for step in session.steps(total):
                steps.append(step)
                if step == stop_at:
                    session.request_stop()
                model += 1e-3
                session.exchange(model, 1e-3)
            session.finish(model)

    return run


@pytest.mark.parametrize("restarts", [["bc", "ad"], ["ad", "bc"]], ids=str)
def test_stopped_job_does_not_return_to_the_checkpoint_of_an_outdated_disk(restarts, tmp_path):
    def first_step(disks, stop_at):
        steps = []
        run = train_vector(lambda session: tmp_path / disks[session.rank], 100, steps, stop_at=stop_at)
        try:
            gossamer.simulate(
                run, len(disks), membership={"mode": "elastic"}, checkpoint={"every": "5 steps"}
            )
        except gossamer.Error as error:
            assert "no peer has the files of the former member" in str(error)
        return min(steps, default=None)

    first_step("ab", 10)
    # Only the disk of the member that has left last may suffice.
    assert None in [first_step(disks, 30) for disks in restarts]
    assert first_step("abd", 40) > 10


@pytest.mark.long
@pytest.mark.parametrize("min_peers", [*long(2), 3])
def test_restart_with_all_disks_is_never_refused(min_peers, tmp_path):
    """The job is killed at each stage of a replacement's admission."""

    def first_step(directory, total, crashes):
        first = []
        run = train_vector(lambda session: directory / str(session.rank), total, first)
        membership = {"mode": "elastic", "min_peers": min_peers}
        settings = {"membership": membership, "checkpoint": {"every": "2 steps"}}
        network = {"compute": "1 s", "latency": "50 ms"}
        gossamer.simulate(run, 3, network=network, faults={"crashes": crashes}, **settings)
        return min(first)

    replacement = {"peer": 2, "at": "6 s", "restart_after": "1 s"}
    for end in range(7550, 11000, 500):
        with contextlib.suppress(gossamer.Error):
            crashes = [{"peer": peer, "at": f"{end} ms"} for peer in range(3)]
            first_step(tmp_path / str(end), 100, [replacement, *crashes])
        assert first_step(tmp_path / str(end), 12, []) >= 2


@pytest.mark.parametrize("resumes", ["never", "before seeding"])
def test_replacement_does_not_repeat_the_random_numbers_of_its_rank(resumes, tmp_path):
    def run():
        model = numpy.zeros(10, numpy.float32)
        with gossamer.Session(model, exact_steps=2, membership={"mode": "elastic"}) as session:
            if resumes != "never":
                session.resume(tmp_path)
            random.seed(session.rank)
            starts.append(session.rank)
            for _ in session.steps(20):
                drawn.append(random.random())
                session.exchange(model, 1e-3)
            session.finish(model)

    drawn, starts = [], []
    faults = {"crashes": [{"peer": 2, "at": "6 s", "restart_after": "1 s"}]}
    gossamer.simulate(run, 3, network={"compute": "1 s"}, faults=faults)
    assert starts.count(2) == 2 and len(set(drawn)) == len(drawn)
