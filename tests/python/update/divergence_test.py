"""A ruined run fails and keeps a way back, and a healthy one gets no warning."""

import re
import subprocess
import sys
from pathlib import Path

import numpy
import pytest
import torch
from launching import launch
from safetensors.torch import load_file

import gossamer

FRAGMENTS = {"synchronization": {"fragments": 16}}
ELASTIC = {"membership": {"mode": "elastic"}}
RUNS = {
    "fragments": FRAGMENTS,
    "elastic fragments": FRAGMENTS | ELASTIC,
    "choco-sgd": FRAGMENTS | {"algorithm": "choco-sgd", "preset": "tuned"},
    "ad-psgd": {"algorithm": "ad-psgd", "preset": "tuned"},
    "elastic ad-psgd": ELASTIC | {"algorithm": "ad-psgd", "preset": "tuned"},
    "whole exchanges": {},
    "paper": {"algorithm": "d-psgd"},
}


def train(directory, steps, late_lr, settings, read_only=False):
    """One of eight layers is unstable from step 100 on if ``late_lr`` is large. Returns its error."""
    model = torch.nn.ParameterList([torch.zeros(8, 64) for _ in range(8)])
    curvatures = torch.linspace(0.1, 0.05, 64).repeat(8, 1)
    curvatures[3, :16] = 1
    optimizer = torch.optim.SGD(model.parameters(), 0.3, momentum=0.9)
    if not read_only:
        settings = {"checkpoint": {"every": "20 steps"}} | settings
    with gossamer.join(model, optimizer, exact_steps=3, **settings) as gossip:
        gossip.resume(directory, read_only=read_only)
        for step in gossip.steps(steps):
            optimizer.param_groups[0]["lr"] = 0.3 if step < 100 else late_lr
            for weights, curvature in zip(model, curvatures, strict=True):
                weights.grad = (weights.detach() - 1) * curvature + 1e-3 * torch.randn(8, 64)
            optimizer.step()
    return (model[3] - 1).abs().max().item()


@pytest.mark.long_except("fragments-260", "whole exchanges-170")
@pytest.mark.parametrize("steps", [170, 260])
@pytest.mark.parametrize("run", RUNS)
def test_ruined_run_fails_and_names_an_intact_checkpoint(run, steps, tmp_path):
    settings = RUNS[run]
    late_lr = 3 if "fragments" in run else 3.9  # their momentum lowers the limit
    for _ in "first job", "restart":
        with pytest.raises(gossamer.Error, match="diverged") as failure:
            gossamer.simulate(lambda: train(tmp_path, steps, late_lr, settings), 4)
        command = re.search(r'resume\("(.*?)", read_only=True\)', str(failure.value))
        assert command, failure.value
    source = tmp_path / command[1]
    assert int(source.name) >= 60
    saved = [load_file(path)["3"] for path in source.glob("*.safetensors")]
    assert max((weights - 1).abs().max() for weights in saved) < 2
    assert gossamer.simulate(lambda: train(source, 200, 0.3, settings, read_only=True), 4).values[0] < 0.1


@pytest.mark.long_except("paper", "fragments")
@pytest.mark.parametrize("run", RUNS)
def test_healthy_checkpoint_outlasts_those_before_the_alarm(run, tmp_path):
    """Several checkpoints are saved between the beginning of the divergence and the alarm."""
    settings = RUNS[run] | {"checkpoint": {"every": "5 steps"}}
    late_lr = 3 if "fragments" in run else 3.82
    with pytest.raises(gossamer.Error, match="diverged") as failure:
        gossamer.simulate(lambda: train(tmp_path, 260, late_lr, settings), 4)
    assert "may be damaged" not in str(failure.value)
    healthy, named = map(int, re.search(r"until step (\d+).*from step (\d+)", str(failure.value)).groups())
    assert healthy - 16 <= named <= healthy
    assert len(list(tmp_path.glob(f"{named}/*.safetensors"))) == 4


def test_restarts_after_a_rejected_update_keep_the_checkpoint_that_the_error_has_named(tmp_path):
    """Each job fails a few steps later than the last, and its other peers save an emergency checkpoint."""

    def run(bad_step):
        model = torch.nn.ParameterList([torch.ones(64)])
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with gossamer.join(model, optimizer, exact_steps=3, checkpoint={"every": "20 steps"}) as gossip:
            gossip.resume(tmp_path)
            for step in gossip.steps(60):
                if step == 42:
                    gossip.wait_for_checkpoint()  # so that the first error cannot overtake that of step 40
                model[0].grad = torch.full((64,), 1e9 if (step, gossip.rank) == (bad_step, 1) else 1.0)
                optimizer.step()

    for bad_step in 45, 48, 51, 54:
        with pytest.raises(gossamer.Error, match="diverged") as failure:
            launch(run, 3, bad_step)
        named = re.search("to continue from step ([0-9]+)", str(failure.value))[1]
        assert named == "40"
        assert len(list(tmp_path.glob(f"{named}/*.safetensors"))) == 3
    assert max(int(path.name) for path in tmp_path.glob("[0-9]*")) >= 53


def reject_update(directory, bad_step, bad_peer, **settings):
    """The checkpoint of step 40 removes that of step 20, if it is committed."""
    model = torch.nn.ParameterList([torch.ones(64)])
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    settings |= {"exact_steps": 3, "checkpoint": {"every": "20 steps", "keep": 1}}
    with gossamer.join(model, optimizer, **settings) as gossip:
        gossip.resume(directory)
        for step in gossip.steps(60):
            model[0].grad = torch.full((64,), 1e9 if (step, gossip.rank) == (bad_step, bad_peer) else 1.0)
            optimizer.step()


def assert_names_a_complete_checkpoint(error, directory, processes):
    named = re.findall("(?:continue from|checkpoint of) step ([0-9]+)", str(error))
    committed = [step for step in named if (directory / step / "manifest.json").exists()]
    assert committed, error
    assert len(list(directory.glob(f"{committed[-1]}/*.safetensors"))) == processes


@pytest.mark.parametrize("bad_peer", [0, 1])
@pytest.mark.parametrize("bad_step", range(40, 45))
def test_error_that_overtakes_a_commit_names_a_checkpoint_that_remains(bad_step, bad_peer, tmp_path):
    network = {"compute": "100 ms", "control": "150 ms"}
    with pytest.raises(gossamer.Error, match="diverged") as failure:
        gossamer.simulate(lambda: reject_update(tmp_path, bad_step, bad_peer), 3, network=network)
    assert_names_a_complete_checkpoint(failure.value, tmp_path, processes=3)


def test_error_of_a_slow_asynchronous_peer_names_the_latest_checkpoint(tmp_path):
    """That peer has taken only about half as many steps as the job."""

    def run():
        session = gossamer.Session(model := numpy.ones(64, numpy.float32))
        session.resume(tmp_path)
        for step in session.steps(140):
            model -= 1e7 if step >= 92 and session.rank == 1 else 0.001
            session.exchange(model, 0.01)

    network = {"compute": "100 ms", "stragglers": [{"peer": 1, "factor": 3}]}
    settings = {"algorithm": "ad-psgd", "exact_steps": 3, "checkpoint": {"every": "20 steps"}}
    with pytest.raises(gossamer.Error, match="to continue from step 8[0-9],"):
        gossamer.simulate(run, 3, network=network, **settings)


@pytest.mark.long_except("41")
@pytest.mark.parametrize("bad_step", range(40, 46))
def test_error_of_a_node_names_a_checkpoint_that_remains(bad_step, tmp_path):
    with pytest.raises(gossamer.Error, match="diverged") as failure:
        launch(lambda: reject_update(tmp_path, bad_step, 1, node_group=gossamer.node_group(2)), 4)
    assert_names_a_complete_checkpoint(failure.value, tmp_path, processes=4)


@pytest.mark.long_except("pauses-15")
@pytest.mark.parametrize(("kind", "seconds"), [("pauses", 15), ("pauses", 50), ("crashes", 15)])
def test_ruined_run_fails_although_every_peer_has_been_away_since(kind, seconds, tmp_path):
    def run():
        model = torch.nn.ParameterList([torch.ones(128, 256)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        settings = ELASTIC | {"preset": "tuned", "checkpoint": {"every": "20 steps"}}
        with gossamer.join(model, optimizer, "choco-sgd", **settings) as gossip:
            gossip.resume(tmp_path)
            target = 2 + 0.01 * torch.arange(128 * 256).view(128, 256).mul(1 + gossip.rank).sin()
            for step in gossip.steps(280):
                # The weights explode during a spike of the learning rate, and stay as they are afterwards.
                optimizer.param_groups[0]["lr"] = 0.01 if step < 60 else 3.9 if step < 76 else 1e-5
                model[0].grad = model[0].detach() - target
                optimizer.step()

    length = {"length" if kind == "pauses" else "restart_after": f"{seconds} s"}
    faults = {kind: [{"peer": peer, "at": f"{130 + 60 * peer} s", **length} for peer in range(3)]}
    network = {"nic_bandwidth": "10 Mbit/s", "latency": "10 ms", "compute": "1 s"}
    network["emulated_model"] = {"parameters": 500_000}
    with pytest.raises(gossamer.Error, match="diverged.*to continue from step [46]0,"):
        gossamer.simulate(run, 3, network=network, faults=faults)
    assert min(int(path.name) for path in tmp_path.glob("[0-9]*")) <= 60


def test_script_exits_with_the_code_for_a_divergence(tmp_path):
    script = """if True:
        import gossamer, numpy
        session = gossamer.Session(model := numpy.ones(8, "float32"), algorithm="d-psgd")
        model *= numpy.nan
        session.exchange(model, 0.1)
    """
    command = ["gossamer", "run", "--peers", "2", "--out", "out", "--", sys.executable, "-c", script]
    failed = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert failed.returncode == 10 and "training diverged" in failed.stdout + failed.stderr


def test_built_in_trainer_continues_with_the_commands_of_its_error(tmp_path):
    config = Path(__file__).resolve().parents[3] / "examples/digits/choco-sgd.yaml"
    settings = "topology.peers=4 transport.backend=tcp trainer.steps=200 trainer.hidden=[8] compression=top-k"

    def run(step_size, arguments):
        words = [*settings.split(), "checkpoint.every=10 steps", f"mixing.step_size={step_size}"]
        command = ["gossamer", "run", config, *arguments.split(), *(f"--set={word}" for word in words)]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    failed = run(1, "--out first")
    advice = re.search("from step ([0-9]+), run `(.*?)`, and start the job with `(.*?)`", failed.stderr)
    assert failed.returncode == 10 and advice, failed.stderr
    step, copy, arguments = advice.groups()
    subprocess.run(copy, shell=True, cwd=tmp_path, check=True)
    resumed = run("auto", arguments)
    assert resumed.returncode == 0, resumed.stderr
    assert f"resuming from step {step} " in resumed.stdout + resumed.stderr


@pytest.mark.long_except("fragments")
@pytest.mark.parametrize("run", RUNS)
def test_healthy_run_has_no_warning_and_no_extra_checkpoint(run, tmp_path, capfd):
    gossamer.simulate(lambda: train(tmp_path, 160, 0.3, RUNS[run]), 4)
    assert not re.search("growing|apart", "".join(capfd.readouterr()))
    assert min(int(path.name) for path in tmp_path.glob("[0-9]*")) > 100


@pytest.mark.long_except("200-0.01")
@pytest.mark.parametrize(("warm_up", "lr"), [(20, 0.01), (200, 0.01), (2000, 0.001)])
def test_group_with_a_constant_rate_does_not_end_the_overlap(warm_up, lr, capfd):
    def run():
        model = torch.nn.Sequential(torch.nn.Linear(32, 32), torch.nn.ReLU(), torch.nn.Linear(32, 10))
        layers = list(model.parameters())
        model.temperature = torch.nn.Parameter(torch.zeros(()))
        optimizer = torch.optim.AdamW([{"params": layers}, {"params": [model.temperature]}], lr)
        with gossamer.join(model, optimizer, exact_steps=0) as gossip:
            for step in gossip.steps(warm_up + 50):
                optimizer.param_groups[0]["lr"] = lr * min(1, (step + 1) / warm_up)
                inputs = torch.randn(16, 32)
                optimizer.zero_grad()
                logits = model(inputs) * model.temperature.exp()
                torch.nn.functional.cross_entropy(logits, inputs[:, :10].argmax(1)).backward()
                optimizer.step()

    gossamer.simulate(run, 2)
    assert not re.search("growing|apart", "".join(capfd.readouterr()))


@pytest.mark.long_except("True")
@pytest.mark.parametrize("is_skewed", [False, True])
def test_only_skewed_shards_get_a_warning_about_fragments(is_skewed, capfd):
    centres = torch.randn(8, 32, generator=torch.Generator().manual_seed(0))

    def run():
        model = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.ReLU(), torch.nn.Linear(64, 8))
        optimizer = torch.optim.AdamW(model.parameters(), 5e-3)
        with gossamer.join(model, optimizer, **FRAGMENTS) as gossip:
            for _ in gossip.steps(250):
                labels = 2 * gossip.rank + torch.randint(2, (32,)) if is_skewed else torch.randint(8, (32,))
                optimizer.zero_grad()
                logits = model(0.3 * centres[labels] + torch.randn(32, 32))
                torch.nn.functional.cross_entropy(logits, labels).backward()
                optimizer.step()

    gossamer.simulate(run, 4)
    assert ("synchronization.fragments" in "".join(capfd.readouterr())) == is_skewed
