"""Tests the model of benchmarks/projections.py against values that were computed by hand."""

import copy
import json
import math
import random
import statistics
import sys
from pathlib import Path

import pytest
import torch  # noqa: F401 (imported once instead of in every fork)

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from benchmarks import projections  # noqa: E402

HOST = {
    "barriers": 3,
    "other Gloo collectives": 0.25,
    "after backward s": 0.05,
    "waits": 1,
    "wait to optimizer s": 0.006,
    "optimizer to next step s": 0.015,
}


@pytest.fixture
def script(monkeypatch):
    monkeypatch.setattr(projections, "COUNTS", copy.deepcopy(projections.COUNTS))
    return projections


def test_kernels_are_limited_by_memory_or_instructions(script):
    model = script.Model(10**9, 1)
    # 25 GB take 10 ms, and an H100 issues 1.2e12 instructions in 35.9 ms.
    for instructions, seconds in (1, 0.01), (1000, 0.0359):
        counts = {"hop bytes": 25, "hop instructions": instructions}
        assert script.pass_seconds(counts, "hop", model) == pytest.approx(seconds, rel=0.01)
    assert script.counts_per_gpu("Delayed", model, 8)["hop instructions"] > 0


@pytest.mark.parametrize(
    ("measured", "idle"),
    [
        ({}, 0.006 + 0.015 - 0.0112),  # the optimizer's kernel moves 28 GB
        ({"waits": 0.25}, 0.00245),
        ({"waits": 0}, 0),
        ({"waits": 0, "after backward s": 1}, 1 - 0.24576),
    ],
)
def test_host_is_charged_what_was_measured(script, measured, idle):
    script.COUNTS["Delayed, host"] = HOST | measured
    script.COUNTS["Times"] |= {"barrier s": 0.0001, "Gloo s": 0.002}
    costs = script.node_costs("Delayed", script.MODELS[script.REPLICAS], 8)
    assert costs["Waiting for the host"] == pytest.approx(idle)
    assert costs["Barriers"] == pytest.approx(0.0008)
    assert costs["Collectives in the node"] == pytest.approx(4e9 * 7 / 8 / 370e9, rel=0.05)


def test_all_reduce_is_charged_only_what_the_backward_pass_cannot_hide(script):
    def seconds(network):
        return script.all_reduce_step_time(script.Scenario(script.SHARDED_1B, network, script.EVEN, 8), 2)

    assert seconds(script.INFINIBAND) == pytest.approx(0.24576 + 0.002)
    assert seconds(script.ONE_ADAPTER) == pytest.approx(0.24576 / 3 + 0.28 + 0.002)


def test_lengths_vary_per_gpu(script):
    speeds, rng = script.SPEEDS[script.VARYING], random.Random(0)
    steps = [[max(rng.lognormvariate(0, 0.094) for _ in range(8)) for _ in range(8)] for _ in range(2000)]
    assert script.all_reduce_factor(speeds, 8) == pytest.approx(statistics.fmean(map(max, steps)), rel=0.005)
    # The simulator's nodes have the same mean time, and so has the slowest of them.
    compute = script.unequal_cluster(speeds, 8)["compute"]
    median = math.log(float(compute["lognormal"].removesuffix(" s")))
    fitted = [[rng.lognormvariate(median, compute["sigma"]) for _ in range(8)] for _ in range(2000)]
    for combine in max, statistics.fmean:
        expected = statistics.fmean(map(combine, steps))
        assert statistics.fmean(map(combine, fitted)) == pytest.approx(expected, rel=0.005)


def test_hops_beyond_the_counted_ones_keep_growing(script):
    for nodes, total in (2, 10), (4, 14), (8, 20), (16, 28):
        script.COUNTS[f"Blocking, {nodes} x 1"] = {"runtime bytes": total}
    further = [script.count_of_further_hops("Blocking", "runtime bytes", hops) for hops in (1, 4, 5, 7)]
    assert further == [0, 18, 28, 54]


def test_time_to_a_loss_has_the_steps_of_the_longest_run_at_its_size(script, monkeypatch):
    def run(hops, peers, steps, ratio):
        losses = {"ddp": [2], "default": [3], "schedules": [(steps, 2), (steps / ratio, 3)]}
        return {"case": "source-gpt", "hops": hops, "peers": peers, "steps": steps} | losses

    scaling = [run("blocking", 8, 9600, 1), run("blocking", 32, 600, 2), run("blocking", 32, 2400, 1.25)]
    scaling += [run("delayed", 128, 600, 4)]
    monkeypatch.setattr(script, "gossip_step_time", lambda scenario, method: 0.24776)
    monkeypatch.setattr(script, "planned_hops", lambda scenario: "Blocking")
    row = script.time_to_loss(script.Scenario(script.SHARDED_1B, script.INFINIBAND, script.EVEN, 24), scaling)
    assert (row["Ratio"], row["Delayed, share"]) == pytest.approx((1.25, 4))


def test_time_of_a_chunk_is_measured(script):
    assert script.measure_chunk_seconds() > 0


@pytest.mark.long
def test_time_of_a_barrier_is_measured(script):
    barrier, gloo = script.measure_barrier_seconds(2)
    assert min(*barrier, *gloo) > 0


@pytest.mark.long
@pytest.mark.parametrize("options", [[], ["--ethernet"], ["--slow-node"]], ids=str)
def test_file_has_the_printed_tables(script, options, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["projections.py", "--nodes=8", f"--json={tmp_path}/out.json", *options])
    status = script.main()
    tables, printed = json.loads((tmp_path / "out.json").read_text()), capsys.readouterr().out
    assert tables.pop("Measurements") == script.COUNTS
    assert all(script.markdown_table(rows) in printed for rows in tables.values())
    assert status == any(row["Ratio"] > row["Limit"] for row in tables.get("Limits", []))
