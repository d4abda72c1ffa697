"""Saving, resuming, loading weights and rejoining."""

import collections
import contextlib
import copy
import json
import math
import multiprocessing
import os
import pickle
import resource
import shutil
import signal
import subprocess
import time
from pathlib import Path

import numpy
import pytest
import safetensors.torch
import torch
from helpers.devices import DEVICE
from helpers.training import (
    DILOCO,
    adamw,
    assert_close,
    assert_identical,
    flat,
    join,
    mlp,
    raises,
    rank,
    scalar_model,
    sgd,
    train,
)
from launching import launch
from torch import nn
from torch.utils.data import DataLoader

from gossamer import Error, GossipDataParallel, node_group, simulate

FORCED = {"membership": {"force_restart": True}}


def resume_and_train(directory, until, dtype=torch.float32, **settings):
    """Uses every kind of state. The scheduler becomes known only after resume()."""
    model = mlp(seed=rank(), norm=True).append(nn.Dropout(0.2)).to(dtype)
    with join(model, **settings) as gossip:
        optimizer = adamw(model)
        gossip.attach(optimizer)
        scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 7])
        assert gossip.resume(directory).get("step", 0) == gossip.step
        gossip.register_state(scheduler=scheduler)
        first_step, first_model = gossip.step, flat(model)
        while gossip.step < until:
            train(model, optimizer, 1, gossip.step)
            scheduler.step()
            if gossip.step >= until - 1:
                gossip.save(directory, step=gossip.step)
        return first_step, first_model, copy.deepcopy(model.state_dict())


def steps_in(directory):
    return sorted(int(path.name) for path in directory.iterdir() if path.name.isdigit())


@pytest.mark.long_except("settings0")
@pytest.mark.quick
@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": "all-reduce"},
        {"algorithm": "d-psgd", "overlap": "delayed"},
        {"algorithm": "choco-sgd"},
        {"algorithm": "choco-sgd", "dtype": torch.bfloat16},
        DILOCO,
    ],
)
@pytest.mark.any_device
def test_resume_is_bitwise(tmp_path, settings):
    expected = launch(resume_and_train, 2, tmp_path / "uninterrupted", 10, **settings)
    launch(resume_and_train, 2, tmp_path / "resumed", 5, **settings)
    for actual, reference in zip(launch(resume_and_train, 2, tmp_path / "resumed", 10, **settings), expected):
        assert actual[0] == 5
        assert_identical(actual[2], reference[2])


@pytest.mark.quick
@pytest.mark.any_device
def test_asynchronous_mean_is_exact_across_resume(tmp_path):
    """Each peer has a constant gradient, so the mean of the models is known after any step."""

    def run():
        model = scalar_model()
        optimizer = sgd(model)
        with join(model, optimizer, "ad-psgd") as gossip:
            gossip.resume(tmp_path)
            for _ in range(20):
                model.weight.grad = torch.tensor([[-float(rank())]], device=DEVICE)
                optimizer.step()
                if gossip.step % 5 == 0:
                    with gossip.averaged_model():
                        assert_close(model.weight.item() / gossip.step, 0.15, 1e-5)
            gossip.save(tmp_path)
            return gossip.step

    assert [launch(run, 4), launch(run, 4)] == [[20] * 4, [40] * 4]


def test_corrupt_checkpoint_and_different_run(tmp_path, capsys):
    launch(resume_and_train, 2, tmp_path, 3, algorithm="choco-sgd")
    saved = [safetensors.torch.load_file(tmp_path / f"2/peer-{peer}.safetensors") for peer in range(2)]
    names = dict(mlp(norm=True).named_parameters())
    mean = torch.cat([(saved[0][name] + saved[1][name]).flatten() / 2 for name in names])
    path = tmp_path / "3/peer-1.safetensors"
    intact = path.read_bytes()
    flipped = bytearray(intact)
    flipped[intact.index(safetensors.torch.load(intact)["0.weight"].numpy().tobytes())] ^= 1
    for contents in flipped, intact[:1000]:
        path.write_bytes(contents)
        with raises("at step 2, because peer 1 has lost", "3/peer-1.safetensors", "force_restart"):
            launch(resume_and_train, 2, tmp_path, 0, algorithm="choco-sgd")
        capsys.readouterr()
        results = launch(resume_and_train, 2, tmp_path, 0, algorithm="choco-sgd", **FORCED)
        assert [step for step, *_ in results] == [2, 2]
        # Once as the damage, and once as the reason for the older step.
        assert capsys.readouterr().out.count("3/peer-1.safetensors") == 2
    for manifest in tmp_path.glob("3/manifest*"):
        manifest.unlink()
    with raises("at step 2", "3/ is missing", "force_restart"):
        launch(resume_and_train, 3, tmp_path, 4, algorithm="d-psgd")
    for step, model, _ in launch(resume_and_train, 3, tmp_path, 4, algorithm="d-psgd", **FORCED):
        assert_close((step, model), (2, mean))
    assert steps_in(tmp_path) == [3, 4]
    assert [step for step, *_ in launch(resume_and_train, 3, tmp_path, 0, algorithm="d-psgd")] == [4] * 3
    with raises("different model", "'0.weight' is [8, 6] in the checkpoint and [9, 6] in the model"):
        join(nn.Sequential(nn.Linear(6, 9))).resume(tmp_path)


def save_and_fail(directory, algorithm, saves_at=None, fails_at=None):
    """Rank 1 fails, and the others save on their own. Returns the step and the weights at the start."""
    optimizer = adamw(model := mlp())
    with (
        contextlib.suppress(InterruptedError, Error),
        join(model, optimizer, algorithm, exact_steps=2) as gossip,
    ):
        gossip.resume(directory)
        first = gossip.step, model[0].weight.detach().clone()
        if saves_at:
            train(model, optimizer, saves_at)
            gossip.save(directory)
        if fails_at:
            for step in gossip.steps(1000):
                if step >= fails_at and gossip.rank == 1:
                    raise InterruptedError
                train(model, optimizer, 1, step)
    return first


@pytest.mark.long_except("choco-sgd-3")
@pytest.mark.parametrize("failing_peers", [3, 4])
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd"])
def test_resume_is_exact_after_an_unusable_emergency_checkpoint(algorithm, failing_peers, tmp_path):
    def run(peers, **events):
        """In real time, an asynchronous peer could fail before the others have anything to save."""
        return simulate(
            lambda: save_and_fail(tmp_path, algorithm, **events), peers, network={"compute": "1 s"}, **FORCED
        ).values

    run(3, saves_at=6)
    common = sorted(tmp_path.glob("6/peer-*.safetensors"))
    run(failing_peers, fails_at=12)
    emergency = set(tmp_path.glob("*/peer-*.safetensors")) - set(common)
    assert emergency
    for path in emergency:
        os.truncate(path, 100)
    saved = [safetensors.torch.load_file(path)["0.weight"] for path in common]
    assert not all(torch.equal(weight, saved[0]) for weight in saved)
    assert_identical(run(3), [(6, weight) for weight in saved])


def test_damaged_file_does_not_take_an_asynchronous_job_back(tmp_path, capfd):
    def first_steps(directory, fails_at=None):
        results = simulate(
            lambda: save_and_fail(directory, "ad-psgd", fails_at=fails_at),
            3,
            checkpoint={"every": "10 steps", "keep": 3},
            network={"compute": "1 s"},
        )
        return [step for step, _ in results.values]

    damaged, intact = tmp_path / "damaged", tmp_path / "intact"
    first_steps(damaged, fails_at=38)
    *_, earlier, last = sorted(int(path.parent.name) for path in damaged.glob("*/peer-1.*"))
    shutil.copytree(damaged, intact)
    os.truncate(damaged / f"{last}/peer-1.safetensors", 100)
    assert min(first_steps(damaged)) >= min(first_steps(intact)) > earlier
    assert f"{last}/peer-1.safetensors" in "".join(capfd.readouterr())


@pytest.mark.long
def test_resume_with_another_topology_reaches_consensus(tmp_path):
    def run(topology):
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer, "choco-sgd", topology) as gossip:
            if gossip.resume(tmp_path):
                for _ in range(200):
                    optimizer.step()  # there are no gradients, so this only mixes
            else:
                train(model, optimizer, 30)
                gossip.save(tmp_path, trained=True)
            return flat(model)

    saved = torch.stack(launch(run, 4, "ring"))
    assert saved.std(0).max() > 1e-3
    for topology in "ring", "complete", "path":
        assert_close(launch(run, 4, topology), [saved.mean(0)] * 4, 1e-5)


@pytest.mark.parametrize("how", ["resume", "load_state_dict", "copy before training", "reset_algorithm"])
def test_diloco_keeps_loaded_weights(tmp_path, how):
    """Without gradients, the outer optimizer must not treat the loaded weights as an update."""
    with join(scalar_model(1), None, "all-reduce") as gossip:
        sgd(gossip.model).step()
        gossip.save(tmp_path)

    def run():
        model = scalar_model(0)
        optimizer = sgd(model)
        with join(model, optimizer, **DILOCO) as gossip:
            for _ in range(3 if how in ("load_state_dict", "reset_algorithm") else 0):
                optimizer.step()
            if how == "resume":
                gossip.resume(tmp_path)
            elif how == "load_state_dict":
                model.load_state_dict(scalar_model(1).state_dict())
            else:
                model.weight.data.fill_(1)
            if how == "reset_algorithm":
                gossip.reset_algorithm()
            for _ in range(10):
                optimizer.step()
        return model.weight.item()

    assert launch(run, 2) == [1, 1]


@pytest.mark.any_device
def test_resume_with_more_peers_draws_new_batches(tmp_path):
    def run():
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer) as gossip:
            gossip.resume(tmp_path)
            first = torch.rand(1).item()
            train(model, optimizer, 1)
            gossip.save(tmp_path)
            return first

    assert launch(run, 2)[0] != launch(run, 3)[0]


@pytest.mark.quick
@pytest.mark.any_device
def test_state_dict(tmp_path):
    def run(algorithm):
        model, path = mlp(), tmp_path / f"{rank()}.pt"
        optimizer = adamw(model)
        with join(model, optimizer, algorithm) as gossip:
            if path.exists():
                gossip.load_state_dict(torch.load(path, weights_only=True))
            else:
                train(model, optimizer, 3)
                torch.save(gossip.state_dict(), path)
            train(model, optimizer, 3)
            return flat(model)

    assert_identical(launch(run, 3, "choco-sgd"), launch(run, 3, "choco-sgd"))
    with raises("number of peers was '3' and is now '2'"):
        launch(run, 2, "choco-sgd")
    with raises("choco-sgd", "deep-squeeze"):
        launch(run, 3, "deep-squeeze")


def test_state_dicts_of_different_runs_are_rejected():
    def run(states):
        with join(mlp(), None, "d-psgd") as gossip:
            return gossip.load_state_dict(states[rank()]) if states else gossip.state_dict()

    with raises("states of different runs"):
        launch(run, 2, [launch(run, 2, None)[peer] for peer in range(2)])


def test_launch_reports_a_stop_request_as_such(tmp_path):
    def run():
        model = mlp()
        optimizer = sgd(model)
        with join(model, optimizer) as gossip:
            gossip.resume(tmp_path)
            for step in gossip.steps(10**6):
                train(model, optimizer, 1)
                if (step, rank()) == (2, 1):
                    signal.raise_signal(signal.SIGTERM)

    with pytest.raises(SystemExit, match="130"):
        launch(run, 2)
    assert len(steps_in(tmp_path)) == 1


def test_never_unpickles(tmp_path):
    class Payload:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "executed"),)

    with join(mlp()) as gossip:
        sgd(gossip.model).step()
        with raises("cannot serialize", "Payload"):
            gossip.save(tmp_path, value=[Payload()])
        gossip.save(tmp_path)
    torch.save(Payload(), tmp_path / "1/peer-0.safetensors")
    with raises("checkpoint"), join(mlp()) as gossip:
        gossip.resume(tmp_path)
    assert not (tmp_path / "executed").exists()


@pytest.mark.quick
def test_saved_values_round_trip(tmp_path):
    plain = {
        1: (None, True, 2**80, math.inf),
        (2, "x"): [b"\xff", {3}, Path("a")],
        "c": collections.Counter("aab"),
    }
    arrays = [numpy.arange(3), torch.eye(2).to_sparse(), torch.ones(2, 3).cdouble().T, torch.zeros(0, 2)]
    with join(mlp()) as gossip:
        gossip.save(tmp_path, plain=plain, arrays=arrays)
    with join(mlp()) as gossip:
        loaded = gossip.resume(tmp_path)
    assert repr(loaded["plain"]) == repr(plain)
    assert_identical(loaded["arrays"], arrays)


@pytest.mark.parametrize("pretrained", [True, False])
def test_frozen_base_is_saved_only_if_needed(tmp_path, pretrained):
    def run(seed):
        model = mlp(seed if pretrained else seed + rank())
        model[0].requires_grad_(False)
        with join(model, out=tmp_path / "out", force=True) as gossip:
            if not gossip.resume(tmp_path / "checkpoints"):
                train(model, sgd(model), 1)
                gossip.save(tmp_path / "checkpoints", trained=True)
        return flat(model)

    expected = launch(run, 2, 1)
    for file in "out/model.safetensors", "checkpoints/1/peer-1.safetensors":
        names = safetensors.torch.load_file(tmp_path / file)
        assert "2.weight" in names and ("0.weight" in names) != pretrained
    assert_identical(launch(run, 2, 1 if pretrained else 5), expected)
    if pretrained:
        with raises("same base model"):
            launch(run, 2, 5)


class Quantized(torch.Tensor):
    """Stores 8-bit codes behind a float32 interface and supports few operations, like torchao's moments."""

    def __new__(cls, codes, scale, levels):
        self = torch.Tensor._make_wrapper_subclass(cls, codes.shape)
        self.codes, self.scale, self.levels = codes, scale, levels
        return self

    def __tensor_flatten__(self):
        return ["codes", "scale"], self.levels

    @classmethod
    def __tensor_unflatten__(cls, tensors, levels, shape, stride):
        return cls(tensors["codes"], tensors["scale"], levels)

    @classmethod
    def __torch_dispatch__(cls, function, types, args, kwargs):
        if function is not torch.ops.aten.detach.default:
            raise NotImplementedError(function)
        return cls(args[0].codes, args[0].scale, args[0].levels)


class QuantizedMomentum(torch.optim.SGD):
    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            old = self.state[parameter].get("momentum_buffer")
            momentum = parameter.grad + (0 if old is None else 0.9 * old.codes * old.scale / old.levels)
            scale = momentum.abs().max()
            codes = (momentum / scale * 100).to(torch.int8)
            self.state[parameter]["momentum_buffer"] = Quantized(codes, scale, 100)
            parameter.sub_(0.1 * momentum)


@pytest.mark.parametrize("custom_format", [False, True])
def test_tensor_subclasses_in_optimizer_state(tmp_path, custom_format):
    def run():
        results, saved = [], None
        for start in 0, 3:
            model = mlp()
            optimizer = QuantizedMomentum(model.parameters())
            with join(model, optimizer, "d-psgd", lr_scale=1) as gossip:
                if start:
                    gossip.load_state_dict(saved) if custom_format else gossip.resume(tmp_path)
                else:
                    train(model, optimizer, 3)
                    saved = gossip.state_dict() if custom_format else gossip.save(tmp_path)
                train(model, optimizer, 3, 3)
            results.append(flat(model))
        assert_identical(*results)

    launch(run, 2)


def test_rejects_what_it_cannot_do_with_tensor_subclasses(tmp_path):
    class Local(Quantized):
        pass

    model = mlp()
    optimizer = QuantizedMomentum(model.parameters())
    with join(model, optimizer, "d-psgd", lr_scale=1) as gossip, raises("Local", "top level of a module"):
        gossip.save(tmp_path, value=Local(torch.ones(1), torch.ones(1), 1))
    with raises("cannot be averaged"), join(model, optimizer, "d-psgd", mixing={"optimizer_state_every": 1}):
        train(model, optimizer, 1)


def test_standard_ways_to_save_a_joined_model(tmp_path):
    wrapper = GossipDataParallel(mlp(norm=True), out=None)
    model = wrapper.module
    with wrapper.gossip:
        train(wrapper, sgd(model), 2)
        assert all(p.untyped_storage().nbytes() == p.nbytes for p in model.parameters())
        safetensors.torch.save_model(model, tmp_path / "model")
        torch.save(model.state_dict(), tmp_path / "state")
        pickled = pickle.dumps(model)
        clones = pickle.loads(pickled), copy.deepcopy(wrapper).module
        for clone in clones:
            assert_identical(clone.state_dict(), model.state_dict())
            clone.load_state_dict(model.state_dict())
            train(clone, sgd(clone), 1)
        assert wrapper.gossip.step == 2
        assert_identical(safetensors.torch.load_file(tmp_path / "model"), model.state_dict())
        assert_identical(torch.load(tmp_path / "state"), model.state_dict())


def double_input(module, args):
    return 2 * args[0]


@pytest.mark.long_except("choco-sgd")
@pytest.mark.parametrize("algorithm", ["auto", "ad-psgd", "choco-sgd", "all-reduce"])
def test_pickled_model_has_only_the_hooks_of_the_script(algorithm, tmp_path):
    def run():
        model, path = mlp(norm=True), tmp_path / f"{rank()}.pt"
        handle, optimizer = model.register_forward_pre_hook(double_input), sgd(model)

        def saved_hooks(module):
            torch.save(module, path)
            with torch.serialization.safe_globals([double_input, *map(type, model.modules())]):
                return list(torch.load(path, weights_only=True)._forward_pre_hooks.values())

        with join(model, optimizer, algorithm) as gossip:
            train(model, optimizer, 30)
            assert saved_hooks(model) == [double_input]
            with gossip.averaged_model():
                assert saved_hooks(model) == saved_hooks(copy.deepcopy(model)) == [double_input]
            handle.remove()
            assert saved_hooks(model) == []
        assert saved_hooks(model) == []

    launch(run, 2)


@pytest.mark.long
def test_state_above_4_gib(tmp_path):
    """CHOCO-SGD's state exceeds 2 GiB, and the file exceeds 4 GiB."""

    def run():
        model = nn.ParameterList(torch.zeros(1_000_000) for _ in range(280))
        with join(model, None, "choco-sgd") as gossip:
            if not gossip.resume(tmp_path):
                model[-1].data[-1] = 7
                gossip.save(tmp_path, saved=True)
                gossip.wait_for_checkpoint()
                return None
            return model[-1][-1].item()

    try:
        assert launch(run, 1) + launch(run, 1) == [None, 7]
        assert (tmp_path / "0/peer-0.safetensors").stat().st_size > 2**32
    finally:
        shutil.rmtree(tmp_path)


def test_directory_is_locked(tmp_path):
    with join(mlp()) as gossip:
        gossip.resume(tmp_path)
        with raises("another run", f"pid {os.getpid()}"):
            launch(resume_and_train, 2, tmp_path, 1)
    launch(resume_and_train, 2, tmp_path, 1)


def test_unwritable_directory_fails_early(tmp_path):
    (tmp_path / "file").touch()
    with raises("file/checkpoints", "not a directory"):
        launch(resume_and_train, 2, tmp_path / "file/checkpoints", 0)


def train_until_stopped(gossip, optimizer, after_step):
    """Calls after_step() until the loop exits on request, and returns the step at which it did."""
    with pytest.raises(SystemExit, match="130"):
        for _ in gossip.steps(10**6):
            train(gossip.model, optimizer, 1)
            after_step()
    return gossip.step


def test_full_disk_keeps_earlier_checkpoints(tmp_path, capsys):
    def run():
        model = mlp()
        optimizer = sgd(model)
        gossip = join(model, optimizer, checkpoint={"every": "1 step"})
        gossip.resume(tmp_path)

        def after_step():
            if gossip.step == 4:
                gossip.wait_for_checkpoint()
                if rank() == 1:
                    resource.setrlimit(resource.RLIMIT_FSIZE, (2000, 2000))
            if gossip.step == 6:
                with raises("was not saved", "file is too large"):
                    gossip.wait_for_checkpoint()
                gossip.request_stop()

        with raises("stopped, but step 6 was not saved", "file is too large"):
            train_until_stopped(gossip, optimizer, after_step)

    launch(run, 2)
    assert "file is too large" in capsys.readouterr().out
    assert steps_in(tmp_path) == [2, 3]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1], ids=lambda n: n.name)
def test_signal_saves_and_stops(tmp_path, number):
    """Like a scheduler, a separate process signals one peer together with its DataLoader worker."""

    def run():
        signal.signal(number, signal.SIG_DFL)  # nohup ignores SIGHUP
        model = mlp()
        optimizer = sgd(model)
        gossip = join(model, optimizer, "choco-sgd", out=tmp_path / "out")
        gossip.resume(tmp_path / "checkpoints")
        inherited = set(multiprocessing.active_children())  # workers of earlier tests
        batches = iter(DataLoader(range(10**6), num_workers=1))

        def after_step():
            next(batches)
            if (gossip.step, rank()) == (3, 1):
                subprocess.run(
                    f"kill -{int(number)} -{os.getpid()}", shell=True, check=True, start_new_session=True
                )

        train_until_stopped(gossip, optimizer, after_step)
        assert len(set(multiprocessing.active_children()) - inherited) == 1
        with raises("stopped on request"):
            gossip.barrier()
        return gossip.step

    assert launch(run, 2) == steps_in(tmp_path / "checkpoints") * 2


def test_second_stop_request_keeps_the_agreed_step(tmp_path):
    """A straggler requests a stop while rank 0 is already waiting for it to save."""
    requested = multiprocessing.Event()

    def run():
        model = mlp()
        optimizer = sgd(model)
        gossip = join(model, optimizer, synchronization={"local_steps": 1000})
        gossip.resume(tmp_path)

        def after_step():
            if rank() == 1 and gossip.step > 2:
                assert requested.wait(60)
                time.sleep(0.005)
            if gossip.step == (30, 15)[rank()]:
                gossip.request_stop()
                requested.set()

        return train_until_stopped(gossip, optimizer, after_step)

    assert launch(run, 2) == steps_in(tmp_path) * 2


@pytest.mark.parametrize("mode", ["fixed", "elastic"])
def test_stop_without_a_checkpoint_has_its_own_exit_code(mode):
    def run():
        with join(model := mlp(), optimizer := sgd(model), out=None, membership={"mode": mode}) as gossip:
            for _ in gossip.steps(5):
                train(model, optimizer, 1)
                gossip.request_stop()

    with pytest.raises(SystemExit, match="143"):
        launch(run, 1)


def test_run_is_recognized_without_the_files_of_rank_0(tmp_path):
    def run():
        with join(model := mlp(), optimizer := sgd(model), out=tmp_path) as gossip:
            return train_until_stopped(gossip, optimizer, gossip.request_stop)

    assert launch(run, 2) == [1, 1]
    for path in *tmp_path.iterdir(), tmp_path / "checkpoints/1/peer-0.safetensors":
        if path.is_file():
            path.unlink()
    assert launch(run, 2) == [2, 2]


@pytest.mark.long_except("1-1-1-choco-sgd")
@pytest.mark.any_device
@pytest.mark.parametrize("algorithm", [None, "ad-psgd", "choco-sgd", "all-reduce"])
@pytest.mark.parametrize("node_size", [1, 2])
@pytest.mark.parametrize("interval", [1, 1000])
@pytest.mark.parametrize("finished_peer", [None, 0, 1])
def test_stop_keeps_the_metrics_of_the_last_steps(tmp_path, algorithm, node_size, interval, finished_peer):
    def run():
        model = mlp()
        optimizer = sgd(model)
        settings = {"out": tmp_path, "report": {"interval_steps": interval}}
        if node_size > 1:
            settings["node_group"] = node_group(node_size)
        gossip = join(model, optimizer, algorithm=algorithm, **settings)
        taken = 0
        with pytest.raises(SystemExit, match="130"):
            for _ in gossip.steps(2 if gossip.node_rank == finished_peer else 10**6):
                train(model, optimizer, 1)
                taken += 1
                gossip.log(test_loss=torch.tensor(float(taken), device=DEVICE))
                if taken == 12:
                    gossip.request_stop()
            gossip.finish()
        return taken

    for peer, taken in enumerate(launch(run, 2 * node_size)[::node_size]):
        rows = map(json.loads, (tmp_path / f"peer-{peer}.jsonl").read_text().splitlines())
        assert max((row.get("test_loss") or 0 for row in rows), default=0) == taken


@pytest.mark.long_except("0-choco-sgd")
@pytest.mark.parametrize("algorithm", [None, "ad-psgd", "choco-sgd"])
@pytest.mark.parametrize("finished_peer", [0, 1])
def test_finished_node_tells_its_launcher_of_a_stop(tmp_path, algorithm, finished_peer):
    starting, member, saved = 0, 8, 5  # values of PeerState

    def run():
        reader, writer = os.pipe2(os.O_NONBLOCK)
        os.environ["GOSSAMER_LAUNCHER"] = f"/proc/self/fd/{writer} {os.fstat(writer).st_ino} 0"
        model = mlp()
        optimizer = sgd(model)
        gossip = join(model, optimizer, algorithm=algorithm, out=tmp_path, node_group=node_group(2))
        with pytest.raises(SystemExit, match="130"):
            for taken, _ in enumerate(gossip.steps(2 if gossip.node_rank == finished_peer else 10**6)):
                train(model, optimizer, 1)
                if taken == 12:
                    gossip.request_stop()
            gossip.finish()
        os.close(writer)
        states = []
        while length := os.read(reader, 1):
            states.append(os.read(reader, length[0])[1])  # a LauncherReport begins with a tag and its state
        return states

    assert launch(run, 4)[::2] == [[starting, member, saved]] * 2


def test_preempted_job_restarts_in_its_output_directory(tmp_path):
    def run(preempted):
        model = mlp()
        optimizer = sgd(model)
        gossip = join(model, optimizer, out=tmp_path)
        gossip.resume(tmp_path / "checkpoints")
        train(model, optimizer, 3)
        if preempted:
            train_until_stopped(gossip, optimizer, lambda: rank() == 0 and gossip.request_stop())
        gossip.finish()
        return gossip.step

    def column(file, key):
        return [json.loads(line)[key] for line in (tmp_path / file).read_text().splitlines()]

    first, second, _ = (launch(run, 2, preempted)[0] for preempted in (True, True, False))
    for directory, end, incidents in (
        ("attempt-1", first, ["checkpoint", "stop"]),
        ("attempt-2", second, ["checkpoint", "stop", "resume", "checkpoint", "stop"]),
        (".", second + 3, ["checkpoint", "stop", "resume"] * 2),
    ):
        steps = column(f"{directory}/peer-1.jsonl", "step")
        assert steps == sorted(set(steps)) and (steps[0], steps[-1]) == (1, end)
        kinds = column(f"{directory}/incidents.jsonl", "kind")
        assert [kind for kind in kinds if kind in ("resume", "checkpoint", "stop")] == incidents
    assert "covers only" not in (tmp_path / "report.html").read_text()
    table = subprocess.check_output(["gossamer", "report", ".", "attempt-2"], cwd=tmp_path, text=True)
    assert "note:" not in table
    machines = json.loads((tmp_path / "summary.json").read_text())["job"]["machines"]
    assert [machine["micro_batches"] for machine in machines] == [second + 3] * 2
    with raises("not empty"):
        join(mlp(), out=tmp_path)


@pytest.mark.quick
def test_rejoining_peer_receives_all_state():
    rejoined = multiprocessing.Event()

    def run():
        if rank() == 1 and (child := os.fork()):  # the child is the first incarnation
            os.waitpid(child, 0)
        model = mlp()
        model.register_buffer("level", torch.zeros(1))
        optimizer = sgd(model, momentum=0.9)
        scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [5], 0.01)
        with join(model, optimizer, "d-psgd", membership={"mode": "elastic"}) as gossip:
            gossip.register_state(scheduler=scheduler)
            received = optimizer.param_groups[0]["lr"], model.level.item(), len(optimizer.state)
            assert scheduler.last_epoch == gossip.step
            for iteration, _ in enumerate(gossip.steps(10**6)):
                if gossip.rejoined and iteration > 0:  # the first one is a dry run
                    rejoined.set()
                if rejoined.wait(0.005):
                    break
                model.level.fill_(9)
                train(model, optimizer, 1)
                scheduler.step()
                if (gossip.step, rank()) == (10, 1):
                    os.kill(os.getpid(), signal.SIGKILL)
        return received

    assert launch(run, 3) == [(0.1, 0, 0), (0.001, 9, 4), (0.1, 0, 0)]


def assert_resumes_bitwise(run, directory):
    """Compares run(directory, until) with and without an interruption after 4 of 8 iterations."""
    expected = launch(run, 2, directory / "uninterrupted", 8)
    launch(run, 2, directory / "resumed", 4)
    assert_identical(launch(run, 2, directory / "resumed", 8), expected)


def test_resume_keeps_manual_lr(tmp_path):
    def run(directory, until):
        model = mlp()
        with join(model, None, "all-reduce") as gossip:
            optimizer = adamw(model)
            gossip.attach(optimizer)
            gossip.resume(directory)
            for step in range(gossip.step, until):
                optimizer.param_groups[0]["lr"] = 0.1 / (1 + step)
                train(model, optimizer, 1, step)
            gossip.save(directory)
            return flat(model)

    assert_resumes_bitwise(run, tmp_path)


def test_scheduler_created_after_resume(tmp_path):
    def run(directory, until):
        model = mlp()
        optimizer = adamw(model)
        with join(model, optimizer) as gossip:
            gossip.resume(directory)
            scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 0.01)
            gossip.register_state(scheduler=scheduler)
            for step in range(gossip.step, until):
                train(model, optimizer, 1, step)
                scheduler.step()
            gossip.save(directory)
            return flat(model)

    assert_resumes_bitwise(run, tmp_path)


def test_resume_requires_attached_optimizer(tmp_path):
    model = mlp()
    with join(model) as gossip:
        train(model, adamw(model), 1)
        gossip.save(tmp_path)
    with join(model) as gossip:
        gossip.resume(tmp_path)
        before = flat(model)
        with raises("AdamW has saved state", "attach(optimizer) once it exists"):
            train(model, adamw(model), 1)
        assert_identical(flat(model), before)


@pytest.mark.long_except("3")
@pytest.mark.parametrize("period", [1, 3])
def test_resume_with_two_optimizers(tmp_path, period):
    def run(directory, until):
        model = mlp()
        first, second = adamw(model[0]), adamw(model[2])
        with join(model, [first, second], "d-psgd") as gossip:
            for step in range(gossip.resume(directory).get("iteration", 0), until):
                model.zero_grad()
                train(model, first, 1, step)
                if (step + 1) % period == 0:
                    second.step()
            gossip.save(directory, iteration=until)
            return flat(model), gossip.step

    assert_resumes_bitwise(run, tmp_path)


def test_all_reduce_resumes_gossip_checkpoint(tmp_path):
    """The saved optimizer states differ between peers, but replicas need identical ones."""
    launch(resume_and_train, 2, tmp_path, 3, algorithm="d-psgd")
    first, second = launch(resume_and_train, 2, tmp_path, 6, algorithm="all-reduce")
    assert first[0] == 3
    # As with DDP, each rank has the statistics of its own last batch until the next forward pass.
    for name, _ in mlp(norm=True).named_parameters():
        assert_identical(first[2][name], second[2][name])


@pytest.mark.parametrize("ranks", [[0], [0, 1]])
def test_temporary_weights_do_not_reset_algorithm(ranks):
    """Scripts load other weights, such as a moving average, for evaluation and then restore their own."""

    def run(ranks):
        model = mlp()
        with join(model, **DILOCO):
            train(model, sgd(model), 3)
            if rank() in ranks:
                backup = copy.deepcopy(model.state_dict())
                model.load_state_dict(mlp(seed=5).state_dict())
                model.load_state_dict(backup)
            train(model, sgd(model), 3)
        return flat(model)

    assert_identical(launch(run, 2, ranks), launch(run, 2, []))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_weights_loaded_into_averaged_model_are_kept(dtype):
    def run():
        model, best = mlp(norm=True).to(dtype), mlp(seed=5, norm=True).to(dtype)
        with join(model, **DILOCO) as gossip:
            train(model, sgd(model), 3)
            with gossip.averaged_model():
                model.load_state_dict(best.state_dict())
            assert_identical(model.state_dict(), best.state_dict())
            train(model, sgd(model, lr=0), 4)
        assert_close(flat(model), flat(best))

    launch(run, 2)


@pytest.mark.parametrize("change", ["none", "replace", "permute"])
def test_frozen_parameters_are_not_lost(tmp_path, change):
    """A single peer cannot tell a pretrained base from a random one."""

    def run():
        model, fresh = mlp(), mlp(seed=5 if change == "none" else 1)
        for module in model, fresh:
            module[0].requires_grad_(False)
        with join(model) as gossip:
            if change == "replace":
                model[0].load_state_dict(mlp(seed=9)[0].state_dict(), assign=True)
            elif change == "permute":
                model[0].weight.copy_(model[0].weight.flip(0))
            gossip.save(tmp_path)
        with join(fresh) as gossip:
            gossip.resume(tmp_path)
        assert_identical(flat(fresh), flat(model))

    launch(run, 1 if change == "none" else 2)


def test_exit_after_save_does_not_wait_forever_for_blocked_peer(tmp_path):
    saved, exited = multiprocessing.Barrier(2), multiprocessing.Event()

    def run():
        with pytest.raises(SystemExit), join(mlp(), timeouts={"stop": "1 s"}) as gossip:
            gossip.save(tmp_path)
            saved.wait()
            assert gossip.rank == 1 or exited.wait(120)
            raise SystemExit
        exited.set()

    launch(run, 2)


def test_checkpoint_survives_exception_after_save(tmp_path):
    def run():
        with pytest.raises(MemoryError), join(mlp()) as gossip:
            values = gossip.resume(tmp_path)
            gossip.save(tmp_path, epoch=1)
            raise MemoryError
        return values

    assert [launch(run, 2), launch(run, 2)] == [[{}] * 2, [{"epoch": 1}] * 2]


@pytest.mark.parametrize("use", ["out", "resume", "save"])
@pytest.mark.parametrize("url", ["s3://bucket/run", Path("gs://bucket/run")], ids=str)
def test_url_does_not_become_a_local_directory(use, url, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = mlp()
    with raises("is a URL"), join(model, adamw(model), out=url if use == "out" else None) as gossip:
        getattr(gossip, use)(url)
    assert not list(tmp_path.glob("*:"))
