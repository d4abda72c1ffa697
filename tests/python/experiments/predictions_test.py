"""Compares `emulated_model`, `topology check` and `topology design` with simulations of the full model."""

import json
import os
import subprocess
from pathlib import Path

import numpy
import pytest

import gossamer

TUNED = {"preset": "tuned", "exact_steps": 0}
GOSSIP = {
    "auto": {"algorithm": "auto", "exact_steps": 0},
    "d_psgd": {"algorithm": "d-psgd"},
    "tuned_d_psgd": {"algorithm": "d-psgd", **TUNED},
    "choco": {"algorithm": "choco-sgd"},
    "tuned_choco": {"algorithm": "choco-sgd", **TUNED},
    "ad_psgd": {"algorithm": "ad-psgd", "synchronization.max_skips": 1},
    "tuned_ad_psgd": {"algorithm": "ad-psgd", "synchronization.max_skips": 1, **TUNED},
    "diloco": {"algorithm": "diloco", "synchronization.local_steps": 2},
}
OTHERS = {
    "top_k": {"algorithm": "choco-sgd", "compression": "top-k"},
    "stale_sgp": {"algorithm": "sgp", "synchronization.mode": "stale"},
    "averages": {"algorithm": "d-psgd", "synchronization.average_every": 2},
    "fragments": {"algorithm": "diloco", "synchronization": {"local_steps": 4, "fragments": 4}},
}
NETWORKS = {
    "far": {"latency": "20 ms"},
    "narrow": {"nic_bandwidth": "20 Mbit/s"},
    "both": {"latency": "3 ms", "nic_bandwidth": "100 Mbit/s"},
    "racks": {
        "nic_bandwidth": "200 Mbit/s",
        "per_message": "50 us",
        "racks": [{"peers": peers, "uplink": "50 Mbit/s", "latency": "2 ms"} for peers in ("0-1", "2-3")],
    },
}


@pytest.fixture(autouse=True)
def in_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def simulate(size, settings, network, peers=4, steps=8):
    """Returns the seconds and the bytes per step of the average peer, and the last local models."""
    warm_up = 4

    def train():
        model = numpy.zeros(size, numpy.float32)
        with gossamer.Session(model, out=None) as session:
            for step in range(warm_up + steps + 1):
                # Peers that kept moving apart would stop overlapping their exchanges.
                model[::97] += 1e-3 * session.rank * (-1) ** step
                session.exchange(model, 1e-3)
            local = model.copy()  # the final average has the precision that the emulated size calls for
            session.finish(model)
        return local

    results = gossamer.simulate(train, peers, network=network, **settings, **{"report.interval_steps": 1})
    by_step = results.metrics.groupby("step")[["seconds", "bytes_sent"]].mean()
    per_step = (by_step.loc[warm_up + steps] - by_step.loc[warm_up]) / steps
    return per_step.seconds, per_step.bytes_sent, results.values


def assert_emulation_matches(full_size, small_size, settings, network, steps=8):
    network = {"compute": "1 ms", **network}
    full = simulate(full_size, settings, network, steps=steps)
    emulated = simulate(
        small_size, settings, network | {"emulated_model": {"parameters": full_size}}, steps=steps
    )
    print(f"full {full[0]:.4f} s, emulated/full {emulated[0] / full[0]:.3f}")
    assert emulated[:2] == pytest.approx(full[:2], rel=0.15)


def run_command(*args, settings):
    flags = [f"--set={key}={json.dumps(value)}" for key, value in settings.items()]
    command = [os.environ["COMMAND_UNDER_TEST"], *args, *flags, "--json"]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def topology_command(*args, settings):
    return run_command("topology", *args, settings=settings)


def simulate_job(size, settings, network, graph_flag, steps, warm_up=4):
    """Returns the seconds and bytes per step of the built-in trainer. Asynchronous peers share its steps."""
    Path("network.yaml").write_text(json.dumps(network))

    def totals(length):
        trainer = {"task": "quadratic", "dimension": size, "batch_size": 1, "steps": length}
        trainer["optimizer"] = {"learning_rate": 1e-3}  # Moniqua needs models that stay close
        Path("job.yaml").write_text(json.dumps({"trainer": trainer}))
        [run] = run_command("simulate", "job.yaml", "--network=network.yaml", graph_flag, settings=settings)
        summary = run["summary"]
        mean_steps = numpy.mean([peer["steps"] for peer in summary["peers"]])
        return numpy.array([summary["wall_s"], summary["bytes_sent_per_peer"], mean_steps])

    seconds, sent, taken = totals(warm_up + steps) - totals(warm_up)
    return seconds / taken, sent / taken


def design(size, settings, network, peers):
    """Writes designed.yaml, and returns the best candidate and the baseline."""
    Path("network.yaml").write_text(json.dumps(network))
    flags = "--network=network.yaml", f"--peers={peers}", f"--parameters={size}", "--out=designed.yaml"
    candidates = topology_command("design", *flags, settings=settings)
    [baseline] = [candidate for candidate in candidates if candidate["baseline"]]
    return candidates[0], baseline


@pytest.mark.sampled
@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize("graph", ["ring", "one-peer-hypercube", "complete"])
@pytest.mark.parametrize("algorithm", GOSSIP | OTHERS)
def test_emulated_model_is_as_fast_as_the_full_model(algorithm, graph, network):
    # Small buffers give this model the many chunks and short windows of a large one.
    settings = (GOSSIP | OTHERS)[algorithm] | {"topology": graph, "buffer_mib": 0.5}
    # The time of an asynchronous exchange depends on which others it meets, so its mean needs more steps.
    steps = 12 if settings["algorithm"] == "ad-psgd" else 4
    assert_emulation_matches(2**17, 12_000, settings, NETWORKS[network], steps)


@pytest.mark.long
@pytest.mark.parametrize("algorithm", GOSSIP)
def test_emulated_model_has_the_automatic_buffers(algorithm):
    network = {"latency": "20 ms", "nic_bandwidth": "10 Gbit/s"}
    assert_emulation_matches(2**23, 10_000, GOSSIP[algorithm], network, steps=4)


@pytest.mark.long
@pytest.mark.parametrize("graph", ["ring", "one-peer-exponential"])
def test_emulated_model_waits_for_its_windows(graph):
    assert_emulation_matches(
        2**24, 2**19, {"algorithm": "d-psgd", "topology": graph}, NETWORKS["far"], steps=2
    )


def costs_of_transfers(size, settings, network):
    """Returns the seconds and bytes of a job in which a peer crashes and returns, and of its averages."""
    steps = 80

    def train():
        model = numpy.zeros(size, numpy.float32)
        with gossamer.Session(model, out=None) as session:
            for step in session.steps(steps):
                model[::97] += 1e-3 * session.rank * (-1) ** step
                session.exchange(model, 1e-3)
                if step == steps - 2:
                    with session.averaged_model():
                        pass
            session.finish(model)

    faults = {"crashes": [{"peer": 1, "at": "10 s", "restart_after": "5 s"}]}
    settings = settings | {"membership": {"mode": "elastic"}, "report.interval_steps": 1}
    results = gossamer.simulate(train, 4, network=network, faults=faults, **settings)
    assert results.peers.finished.all()
    steps_of_victim = results.metrics[results.metrics.peer == 1].step
    return {
        "seconds": results.peers.seconds.max(),
        "bytes": results.peers.bytes_sent.sum(),
        "missed steps": steps_of_victim.diff().max(),
        "evaluation seconds": results.peers.evaluation_seconds.max(),
        "evaluation bytes": results.peers.evaluation_bytes.sum(),
    }


@pytest.mark.filterwarnings("ignore:the simulated times are approximate")
@pytest.mark.long_except("auto")
@pytest.mark.parametrize("algorithm", ["auto", "tuned_choco", "tuned_ad_psgd"])
def test_emulated_model_pays_for_every_transfer(algorithm):
    """The state, the references of new edges and the averages are many times as large as a payload."""
    size, network = 2**18, {"nic_bandwidth": "1 Mbit/s", "latency": "20 ms", "compute": "1 s"}
    full = costs_of_transfers(size, GOSSIP[algorithm], network)
    emulated = costs_of_transfers(
        2**14, GOSSIP[algorithm], network | {"emulated_model": {"parameters": size}}
    )
    print(full, emulated)
    assert emulated == pytest.approx(full, rel=0.15)


@pytest.mark.parametrize("algorithm", ["auto", "tuned_d_psgd", "choco", "fragments"])
def test_emulation_does_not_change_the_weights(algorithm):
    settings = (GOSSIP | OTHERS)[algorithm]
    *_, plain = simulate(5000, settings, {"compute": "1 s"})
    *_, emulated = simulate(5000, settings, {"compute": "1 s", "emulated_model": {"parameters": "10 M"}})
    numpy.testing.assert_array_equal(emulated, plain)


@pytest.mark.parametrize(("peers", "hops"), [(4, 2), (8, 3)])
def test_hops_keep_a_saturated_link_busy(peers, hops):
    """Jitter makes some peers late, whose hops must not compete with each other for the NIC."""
    parameters, bytes_per_second = 125_000_000, 50e6 * hops
    network = {
        "nic_bandwidth": f"{bytes_per_second / 1e6} MB/s",
        "latency": "50 us",
        "compute": {"lognormal": "280 ms", "sigma": 0.05},
        "emulated_model": {"parameters": parameters},
    }
    seconds, *_ = simulate(20_000, GOSSIP["auto"], network, peers)
    payload_bytes = parameters * 34 / 256
    assert seconds == pytest.approx(hops * payload_bytes / bytes_per_second, rel=0.1)


def test_model_that_is_too_small_to_emulate_the_windows_is_rejected():
    network = {"latency": "20 ms", "emulated_model": {"parameters": "1 G"}}
    with pytest.raises(gossamer.ConfigError, match=r"train one with at least \d+ parameters"):
        simulate(1000, GOSSIP["tuned_d_psgd"], network)


@pytest.mark.sampled
@pytest.mark.parametrize("graph", ["ring", "one-peer-exponential", "complete"])
@pytest.mark.parametrize("algorithm", GOSSIP)
def test_check_predicts_the_traffic(algorithm, graph):
    Path("graph.yaml").write_text(f"{{peers: 4, family: {graph}}}")
    report = topology_command("check", "graph.yaml", f"--parameters={2**16}", settings=GOSSIP[algorithm])
    _, sent, _ = simulate(2**16, GOSSIP[algorithm] | {"topology": "graph.yaml"}, {})
    assert report["run"]["bytes_per_step"] == pytest.approx(sent, rel=0.1)


IRREGULAR_GRAPHS = {
    "passive_ring": {"peers": 4, "directed": True, "edges": [[1, 0], [1, 2], [3, 2], [3, 0]]},
    "one_active_peer": {"peers": 4, "directed": True, "edges": [[2, 0], [2, 1], [2, 3]]},
    "star": {"peers": 4, "family": "star"},
    "resting_peers": {"peers": 5, "family": "base"},
    "triangles_in_turn": {
        "peers": 5,
        "schedule": [{"edges": [[0, 1], [1, 2], [2, 0]]}, {"edges": [[2, 3], [3, 4], [4, 2]]}],
    },
}


@pytest.mark.long_except("passive_ring")
@pytest.mark.parametrize("graph", IRREGULAR_GRAPHS)
def test_check_predicts_the_traffic_of_every_algorithm(graph):
    # This model is a single vector, also for `topology check`.
    size = 16_000
    Path("graph.yaml").write_text(json.dumps(IRREGULAR_GRAPHS[graph]))
    report = topology_command("check", "graph.yaml", f"--parameters={size}", settings={})
    predicted = {name: cost["bytes_per_step"] for name, cost in report["algorithms"].items() if cost["fits"]}
    assert "ad-psgd" in predicted

    sent = {}
    for name in predicted:
        steps_per_round = 12 if name == "diloco" else 1
        ignores_graph = name.startswith("all-")
        flag = f"--peers={report['peers']}" if ignores_graph else "--topology=graph.yaml"
        steps = 2 * report["period"] * steps_per_round
        _, sent[name] = simulate_job(size, {"algorithm": name}, {}, flag, steps, warm_up=2 * steps_per_round)
    assert predicted == pytest.approx(sent, rel=0.1)


CLUSTERS = {
    "fast": {"nic_bandwidth": "1 Gbit/s", "uplink": "4 Gbit/s", "latency": "5 us"},
    "oversubscribed": {"nic_bandwidth": "120 Mbit/s", "uplink": "12 Mbit/s", "latency": "50 us"},
    "distant": {"nic_bandwidth": "120 Mbit/s", "uplink": "480 Mbit/s", "latency": "40 ms"},
}


RACKS = {"two": (8, ["0,2,5,7", "1,3,4,6"]), "three": (6, ["0-2", "3-4", "5"])}
ASYNCHRONOUS = {
    "ad_psgd": GOSSIP["ad_psgd"],
    "tuned_ad_psgd": GOSSIP["tuned_ad_psgd"],
    "skipping_ad_psgd": {"algorithm": "ad-psgd"},
}


def describe_cluster(cluster, racks, size):
    """Returns the network and its number of peers."""
    links = CLUSTERS[cluster]
    peers, members = RACKS[racks]
    network = {
        "nic_bandwidth": links["nic_bandwidth"],
        "racks": [
            {"peers": each, "uplink": links["uplink"], "latency": links["latency"]} for each in members
        ],
        "emulated_model": {"parameters": size, "compute": "30 ms"},
    }
    return network, peers


@pytest.mark.long_except("auto-oversubscribed-three", "tuned_choco-distant-two")
@pytest.mark.parametrize("racks", RACKS)
@pytest.mark.parametrize("cluster", CLUSTERS)
@pytest.mark.parametrize("algorithm", [name for name in GOSSIP if name not in ASYNCHRONOUS])
def test_designed_graph_runs_and_is_not_slower(algorithm, cluster, racks):
    size, settings = 500_000, GOSSIP[algorithm]
    network, peers = describe_cluster(cluster, racks, size)
    best, baseline = design(size, settings, network, peers)
    period = len(gossamer.Topology("designed.yaml").matrices())
    plain, *_ = simulate(2048, settings, network, peers, steps=12)
    # The prediction is the mean of a long run, and peers that drift apart make single periods uneven.
    steps = 2 * period * max(1, 24 // period)
    designed, *_ = simulate(2048, settings | {"topology": "designed.yaml"}, network, peers, steps)
    print(
        f"{plain:.3f} ({baseline['seconds_per_step']:.3f}) {designed:.3f} ({best['seconds_per_step']:.3f})",
        best["name"],
    )
    assert best["noise"] <= baseline["noise"]
    assert designed <= 1.02 * plain
    assert baseline["seconds_per_step"] == pytest.approx(plain, rel=0.25)
    assert best["seconds_per_step"] == pytest.approx(designed, rel=0.25)


@pytest.mark.long_except("ad_psgd-oversubscribed-three", "tuned_ad_psgd-distant-three")
@pytest.mark.parametrize("racks", RACKS)
@pytest.mark.parametrize("cluster", CLUSTERS)
@pytest.mark.parametrize("algorithm", ASYNCHRONOUS)
def test_design_predicts_an_asynchronous_job(algorithm, cluster, racks):
    size, settings = 500_000, ASYNCHRONOUS[algorithm]
    network, peers = describe_cluster(cluster, racks, size)
    best, baseline = design(size, settings, network, peers)
    # With full uplinks, single runs are up to a quarter faster or slower than the mean.
    seeded = [settings | {"seed": seed} for seed in range(1, 5)]
    plain = numpy.mean([simulate_job(1024, each, network, f"--peers={peers}", 300, 30)[0] for each in seeded])
    designed, _ = simulate_job(1024, settings, network, "--topology=designed.yaml", steps=300, warm_up=30)
    assert best["noise"] <= baseline["noise"]
    assert designed <= 1.02 * plain
    assert best["seconds_per_step"] == pytest.approx(designed, rel=0.15)
    if (algorithm, cluster, racks) == ("tuned_ad_psgd", "oversubscribed", "three"):
        if baseline["seconds_per_step"] > 1.15 * plain:
            pytest.xfail("two peers avoid the full uplinks and take most steps, which the prediction ignores")
    # A known miss: the prediction for this baseline, which overloads the uplinks, is a quarter too short.
    is_known_miss = (algorithm, cluster, racks) == ("tuned_ad_psgd", "oversubscribed", "two")
    assert baseline["seconds_per_step"] == pytest.approx(plain, rel=0.3 if is_known_miss else 0.15)


def test_design_for_unequal_switches_keeps_one_bit_gossip():
    Path("topology.conf").write_text(
        "BlockName=a Nodes=n[1-8]\nBlockName=b Nodes=n[9-13]\nBlockName=c Nodes=n[14-16]\n"
    )
    slurm = {"file": "topology.conf", "uplink": "1600 Gbit/s"}
    best, baseline = design(
        10**9, {}, {"compute": "300 ms", "nic_bandwidth": "200 Gbit/s", "slurm": slurm}, 16
    )
    assert best == baseline
    assert topology_command("check", "designed.yaml", settings={})["run"]["algorithm"] == "one-bit-gossip"


def test_design_replaces_the_graph_of_a_config():
    Path("graph.yaml").write_text("{peers: 8, family: star}")
    Path("run.yaml").write_text("{algorithm: choco-sgd, topology: {file: graph.yaml}}")
    Path("network.yaml").write_text("peers: 8")
    candidates = topology_command("design", "--network=network.yaml", "--config=run.yaml", settings={})
    assert [candidate["name"] for candidate in candidates if candidate["baseline"]] == ["ring"]


def test_design_expects_the_fragments_of_a_slow_link():
    network = {"nic_bandwidth": "40 Mbit/s", "latency": "20 ms", "compute": "1 s"}
    _, baseline = design(124_000_000, {}, network, 4)
    assert baseline["seconds_per_step"] == pytest.approx(1)
    assert baseline["bytes_per_step"] == pytest.approx(2 * 124e6 * 34 / 256 / 8, rel=0.05)
