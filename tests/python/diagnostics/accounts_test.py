"""The account of a whole job: where the time of each machine went, and what the job was worth."""

import json
import re

import numpy
import pytest
import torch

import gossamer

ALGORITHMS = ["auto", "ad-psgd", "choco-sgd"]
PARTS = [f"job_{part}_s" for part in ("computing", "waiting", "start", "evaluation", "absence", "finish")]
STEPS, SLOWDOWNS = 80, (1, 2, 4)
NETWORK = {
    "compute": "1 s",
    "stragglers": [{"peer": peer, "factor": factor} for peer, factor in enumerate(SLOWDOWNS) if factor > 1],
}
FAULTS = {  # with the seconds for which each peer is away
    "none": ({}, [0, 0, 0]),
    "crash": ({"crashes": [{"peer": 1, "at": "41 s", "restart_after": "30 s"}]}, [0, 30, 0]),
    "aggregator": ({"crashes": [{"peer": 0, "at": "41 s", "restart_after": "30 s"}]}, [30, 0, 0]),
    "pause": ({"pauses": [{"peer": 2, "at": "41 s", "length": "30 s"}]}, [0, 0, 30]),
    "outage": (
        {"crashes": [{"peer": p, "at": "101 s", "restart_after": "30 s"} for p in range(3)]},
        [30] * 3,
    ),
}


def simulate(out, algorithm="auto", faults=None, checkpoint_every=10, **settings):
    """Returns the results, and the rank and number of every step that a peer has taken."""
    taken = []

    def train():
        model = numpy.zeros(64, "float32")
        with gossamer.Session(model) as session:
            for step in session.steps(STEPS):
                gradient = model - numpy.random.randn(model.size).astype("float32") - 1
                session.gradient(gradient, 0.05)
                model -= 0.05 * gradient
                session.exchange(model, 0.05, loss=1.0)
                taken.append((session.rank, step))
            session.finish(model)

    results = gossamer.simulate(
        train,
        len(SLOWDOWNS),
        algorithm=algorithm,
        exact_steps=2,
        membership={"mode": "elastic"},
        checkpoint={"every": f"{checkpoint_every} steps"},
        timeouts={"heartbeat_interval": "300 ms", "heartbeat": "1 s"},
        report={"interval_steps": 1},
        network=NETWORK,
        faults=faults,
        out=out,
        **settings,
    )
    return results, taken


@pytest.mark.sampled
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_parts_add_up_to_the_whole_job(algorithm, fault, tmp_path):
    faults, away = FAULTS[fault]
    results, taken = simulate(tmp_path, algorithm, faults, force=True)
    run, peers = results.runs.iloc[0], results.peers
    numpy.testing.assert_allclose(peers[PARTS].sum(axis=1), run.job_seconds)

    # A fault loses the step that it interrupts, and an outage also the seconds since the accounts were saved.
    lost_s = {"none": 0.01, "outage": 5 + 2 * max(SLOWDOWNS)}.get(fault, 2 * max(SLOWDOWNS))
    for peer, slowdown in zip(peers.itertuples(), SLOWDOWNS):
        steps = sum(rank == peer.peer for rank, _ in taken)
        assert peer.job_computing_s == pytest.approx(steps * slowdown, abs=lost_s)
        assert peer.job_absence_s == pytest.approx(away[peer.peer], abs=lost_s)
        assert peer.job_bytes_sent > peer.bytes_sent

    assert results.metrics.step.min() == 1 and results.metrics.step.max() == STEPS
    assert results.metrics.groupby("peer").seconds.is_monotonic_increasing.all()
    assert "first_step" not in json.loads((tmp_path / "summary.json").read_text())
    if algorithm != "ad-psgd":  # whose peers repeat the numbers of steps
        speed = len(set(taken)) / run.job_seconds
        assert run.speed_vs_fastest == pytest.approx(speed, rel=0.03)
        assert run.utilization == pytest.approx(speed / sum(1 / factor for factor in SLOWDOWNS), rel=0.03)


def test_job_that_starts_over_counts_its_first_attempt_as_lost(tmp_path):
    calm, _ = simulate(tmp_path / "calm", checkpoint_every=1000)
    results, _ = simulate(tmp_path / "outage", faults=FAULTS["outage"][0], checkpoint_every=1000)
    assert results.runs.job_seconds[0] == pytest.approx(131 + calm.runs.job_seconds[0], abs=2)
    trained = [(one.runs.utilization * one.runs.job_seconds)[0] for one in (calm, results)]
    assert trained[1] == pytest.approx(trained[0])


def test_report_states_the_result_and_draws_a_bar_per_machine(tmp_path):
    results, _ = simulate(tmp_path)
    page = (tmp_path / "report.html").read_text()
    assert "the job was an estimated 0.75 times as fast as its fastest machine (peer 0) alone" in page
    assert "utilization: 43 %" in page
    bars = re.findall(r'<span class="meter whole">(.*?)</span>', page)
    widths = [[float(width) for width in re.findall(r"width:([\d.]+)%", bar)] for bar in bars]
    numpy.testing.assert_allclose(widths, 100 * results.peers[PARTS] / results.runs.job_seconds[0], atol=0.01)
    # Even a rounding error would flatten the chart, whose axis is logarithmic.
    assert (results.metrics.query("step <= 2").consensus_distance == 0).all()


def test_advice_predicts_the_gain_of_balance(tmp_path):
    def train():
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with gossamer.join(model, optimizer, gradient_accumulation_steps=7, exact_steps=2) as gossip:
            for _ in gossip.steps(40):
                optimizer.zero_grad()
                for batch in torch.randn(gossip.micro_batches, 2, 4):
                    (model(batch).square().mean() / 7).backward()
                optimizer.step()

    def job(name, **settings):
        gossamer.simulate(train, len(SLOWDOWNS), network=NETWORK, out=tmp_path / name, **settings)
        return json.loads((tmp_path / name / "summary.json").read_text())

    equal, balanced = job("equal"), job("balanced", balance=[4, 2, 1])
    assert re.fullmatch(
        r"steps would be about 2.3 times as fast .*\nset `balance: auto`", equal["job"]["advice"]
    )
    assert "smaller batch" not in equal["verdict"] and "advice" not in balanced["job"]
    assert equal["job"]["wall_s"] / balanced["job"]["wall_s"] == pytest.approx(2.3, rel=0.05)
    assert balanced["job"]["utilization"] > 0.95
    assert [machine["micro_batches"] for machine in balanced["job"]["machines"]] == [480, 240, 120]
    assert [peer["step_share"] for peer in balanced["peers"]] == pytest.approx([4 / 7, 2 / 7, 1 / 7])
