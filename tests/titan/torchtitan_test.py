"""The example's recipe on two nodes, against unmodified torchtitan with HSDP over the same processes."""

import contextlib
import dataclasses
import functools
import gc
import multiprocessing
import os
import runpy
import shutil
import signal
import subprocess
import sys
import time
import warnings
from pathlib import Path

from launching import launch

import on_cpus  # isort: skip
import pytest
import safetensors.torch
import torch
import torch.distributed as dist
import transformers
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.optim import EMA
from torchtitan.components.optim.optim import GradientClipper
from torchtitan.components.validator import Validator
from torchtitan.trainer import Trainer

import gossamer
from gossamer._runtime.launch import reserve_port
from gossamer._runtime.versions import TESTED
from gossamer.integrations.torchtitan import GossipTrainer, with_gossip

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = runpy.run_path(str(ROOT / "examples/frameworks/titan_llama.py"))["llama3_8b"]
NODES, EXACT_STEPS, SAVED_STEP, STEPS = 2, 3, 5, 8
TOKENS = torch.arange(on_cpus.CONTEXT)

transformers.LlamaForCausalLM  # noqa: B018 - imports it once, and not in every fork
torch.set_num_threads(1)
gc.freeze()


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    on_cpus.write_assets(tmp_path / "assets")


def recipe(folder, tensor_parallel=1, **settings):
    config = EXAMPLE()
    config.parallelism.tensor_parallel_degree = tensor_parallel
    on_cpus.shrink(config, Path("assets").resolve())
    config.dump_folder, config.gossip = folder, {"exact_steps": EXACT_STEPS, **settings}
    config.training.steps, config.checkpointer.interval, config.metrics.log_freq = STEPS, SAVED_STEP, 1
    config.training.num_tokens_per_train_step = 8 * on_cpus.CONTEXT  # several passes
    config.optim.lr_scheduler.warmup_steps = 2
    config.optim.optimizer.optimizers[0].lr = 0.01
    config.optim.optimizer.optimizers[0].eps = 1e-3  # Adam would otherwise hide the scale of the gradients
    return config


def with_hsdp(config):
    fields = {field.name: getattr(config, field.name) for field in dataclasses.fields(Trainer.Config)}
    config.parallelism.data_parallel_replicate_degree *= NODES
    return Trainer.Config(**fields)


@dataclasses.dataclass
class Run:
    """What one process has seen. The dicts have an entry for each step."""

    batches: dict = dataclasses.field(default_factory=dict)
    weights: dict = dataclasses.field(default_factory=dict)
    metrics: dict = dataclasses.field(default_factory=dict)
    final: dict | None = None
    logits: torch.Tensor | None = None


def weights_of(model):
    return {name: parameter.detach().full_tensor().clone() for name, parameter in model.named_parameters()}


def train(config, after_step=lambda run, step: None):
    trainer, run = config.build(), Run()
    engine, train_step = trainer.engine, trainer.train_step
    (model,) = engine.model_parts

    def recorded(batches):
        for batch in batches:
            run.batches.setdefault(engine.num_completed_steps + 1, []).append(batch.labels.clone())
            yield batch

    def record_step(batches):
        train_step(recorded(batches))
        run.weights[engine.num_completed_steps] = weights_of(model)
        after_step(run, engine.num_completed_steps)

    trainer.train_step = record_step
    trainer.metrics_processor.logger.log = lambda row, step: run.metrics.setdefault(step, {}).update(row)
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("error", module="gossamer")
            trainer.train()
    finally:
        trainer.close()
    run.final = weights_of(model)
    if not engine.parallelism_context.tp_enabled:
        with torch.no_grad(), engine.parallelism_context.activate_spmd():
            run.logits = model.lm_head(model(TOKENS, positions=TOKENS))
    return run


def on_nodes(function, size=2, nodes=NODES):
    """Gives each node its own torch.distributed world, as one torchrun per node does."""

    def run(ports):
        node, local_rank = divmod(int(os.environ["RANK"]), size)
        os.environ.update(GOSSAMER_RANK=str(node), GOSSAMER_PEERS=str(nodes), MASTER_PORT=ports[node])
        os.environ.update(RANK=str(local_rank), WORLD_SIZE=str(size))
        return function()

    with contextlib.ExitStack() as holders:
        ports = [str(holders.enter_context(reserve_port()).getsockname()[1]) for _ in range(nodes)]
        return launch(run, nodes * size, ports)


def assert_close(actual, expected, atol=1e-5):
    torch.testing.assert_close(actual, expected, rtol=0, atol=atol)


def mean(first, second):
    return {name: (first[name] + second[name]) / 2 for name in first}


def assert_starts_like_hsdp(runs, references):
    for run, reference in zip(runs, references, strict=True):
        assert_close(run.batches, reference.batches, atol=0)
        for step in range(1, EXACT_STEPS + 1):
            assert_close(run.weights[step], reference.weights[step])
            assert run.metrics[step]["grad_norm"] == pytest.approx(reference.metrics[step]["grad_norm"], 1e-4)
            assert run.metrics[step]["grad_norm"] > 1  # it is clipped


def test_trains_like_hsdp_then_gossips_resumes_and_exports():
    def resume():
        config = recipe("out")
        config.checkpointer.load_step = SAVED_STEP
        config.validator = Validator.Config(freq=2, steps=1, dataloader=config.dataloader)  # changes nothing
        return train(config)

    runs, resumed = on_nodes(lambda: train(recipe("out"))), on_nodes(resume)
    references = launch(lambda: train(with_hsdp(recipe("hsdp"))), 4)
    first, last = runs[0], runs[-1]
    assert_starts_like_hsdp(runs, references)

    # Each node logs the mean loss of its own tokens, of which they have different numbers.
    counts = [sum((labels >= 0).sum().item() for labels in run.batches[1]) for run in runs]
    losses = [run.metrics[1]["loss_metrics/global_avg_loss"] for run in runs]
    assert sum(counts[:2]) != sum(counts[2:])
    weighted = sum(count * loss for count, loss in zip(counts, losses, strict=True)) / sum(counts)
    assert weighted == pytest.approx(references[0].metrics[1]["loss_metrics/global_avg_loss"], 1e-5)

    assert not torch.equal(first.weights[STEPS]["norm.weight"], last.weights[STEPS]["norm.weight"])
    assert first.metrics[STEPS]["gossip/rounds"] > 0 and first.metrics[STEPS]["gossip/lr_scale"] > 1
    assert_close(first.final, last.final, atol=0)

    for run, again in zip(runs, resumed, strict=True):
        later = range(SAVED_STEP + 1, STEPS + 1)
        assert_close(again.weights, {step: run.weights[step] for step in later}, atol=0)
    # Both nodes validate the average.
    assert len({run.metrics[STEPS]["validation_metrics/loss"] for run in resumed}) == 1

    exported = transformers.AutoModelForCausalLM.from_pretrained(f"out/checkpoint/step-{STEPS}")
    assert_close(exported(TOKENS[None]).logits[0], first.logits, atol=1e-4)
    assert Path(f"out/checkpoint/step-{STEPS}/tokenizer.json").exists()
    assert all(Path("out", f"node-{node}").is_dir() for node in range(NODES))


def continued(folder, source, step=SAVED_STEP, **settings):
    config = recipe(folder, **settings)
    config.checkpointer.initial_load_path = os.path.abspath(f"{source}/checkpoint/step-{step}")
    config.checkpointer.initial_load_model_only = config.checkpointer.initial_load_in_hf = False
    return config


@pytest.mark.long
@pytest.mark.parametrize("mode", ["fixed", "elastic"])
def test_resumes_with_another_number_of_processes_per_node(mode):
    def settings(folder):
        if mode == "fixed":
            return {}
        return {"membership": {"mode": mode}, "checkpoint_dir": f"{folder}/elastic"}

    def save():
        config = recipe("saved", **settings("saved"))
        config.training.steps = SAVED_STEP
        config.checkpointer.last_save_model_only = config.checkpointer.last_save_in_hf = False
        return train(config)

    def resume(folder, excluded=()):
        # One more step is exact. All would be if the exact start were repeated.
        config = continued(folder, "saved", exact_steps=SAVED_STEP + 1, **settings(folder))
        config.checkpointer.interval, config.checkpointer.exclude_from_loading = STEPS, list(excluded)
        return train(config)

    on_nodes(save)
    references = launch(lambda: train(with_hsdp(continued("hsdp", "saved"))), 4)
    runs = on_nodes(lambda: resume("out"), size=1, nodes=4)
    for run, reference in zip(runs, references, strict=True):
        assert_close(run.batches, reference.batches, atol=0)
        assert_close(run.weights[SAVED_STEP + 1], reference.weights[SAVED_STEP + 1])
        assert run.metrics[STEPS]["lr/AdamW"] == reference.metrics[STEPS]["lr/AdamW"]
        assert_close(run.final, runs[0].final, atol=0)
    assert not torch.equal(runs[0].weights[STEPS]["norm.weight"], runs[1].weights[STEPS]["norm.weight"])

    with pytest.raises(gossamer.Error, match="add 'dataloader' to checkpointer.exclude_from_loading"):
        on_nodes(lambda: resume("rejected"), size=1)
    smaller = on_nodes(lambda: resume("smaller", ["dataloader"]), size=1)
    assert list(smaller[0].weights) == list(range(SAVED_STEP + 1, STEPS + 1))


@pytest.mark.long_except("False")
@pytest.mark.parametrize("is_last", [False, True])
def test_checkpoint_without_peer_state_refuses_another_job(is_last):
    """The last checkpoint of an elastic run is written after the run has finished."""

    def configured(config, steps):
        config.training.num_tokens_per_train_step = -1
        config.training.steps = config.checkpointer.interval = steps
        config.checkpointer.last_save_model_only = config.checkpointer.last_save_in_hf = False
        return config

    def save():
        elastic = {"membership": {"mode": "elastic"}, "checkpoint_dir": "elastic"}
        settings = elastic if is_last else {"save_peer_state": False}
        train(configured(recipe("saved", job={"text": "a"}, **settings), 2))

    on_nodes(save, size=1)
    with pytest.raises(gossamer.Error, match="text is 'b' here, but 'a'.*accept_changed_job"):
        on_nodes(lambda: train(configured(continued("out", "saved", 2, job={"text": "b"}), 3)), size=1)

    def continue_with_larger_batch():
        config = configured(continued("larger", "saved", 2, job={"text": "a"}), 3)
        config.training.num_tokens_per_microbatch_per_dp_rank *= 2
        train(config)

    with pytest.raises(gossamer.Error, match="the batch per step.*accept_changed_job"):
        on_nodes(continue_with_larger_batch, size=1)


@pytest.mark.long
def test_invited_nodes_keep_their_data_positions_to_themselves(monkeypatch):
    def resume():
        config = recipe("out")
        config.checkpointer.load_step = SAVED_STEP
        return train(config)

    monkeypatch.setenv("GOSSAMER_INVITED", "1")
    runs = on_nodes(lambda: train(recipe("out")), size=1)
    keys = Path(f"out/checkpoint/step-{SAVED_STEP}/.metadata").read_bytes()
    assert b"dp_rank_0" in keys and b"dp_rank_1" not in keys
    for run, resumed in zip(runs, on_nodes(resume, size=1), strict=True):
        assert_close(resumed.batches[SAVED_STEP + 1], run.batches[SAVED_STEP + 1], atol=0)


@pytest.mark.long
def test_checkpoints_are_interchangeable_with_those_of_hsdp():
    on_nodes(lambda: train(recipe("gossip")))
    references = launch(lambda: train(with_hsdp(continued("hsdp", "gossip"))), 4)
    assert list(references[0].weights) == list(range(SAVED_STEP + 1, STEPS + 1))
    shutil.rmtree(f"gossip/checkpoint/step-{SAVED_STEP}/gossamer_peer_state")

    def without_peer_state():
        config = continued("again", "gossip")
        config.gossip["save_peer_state"] = False
        return train(config)

    for run, reference in zip(on_nodes(without_peer_state), references, strict=True):
        assert_close(run.batches, reference.batches, atol=0)
        assert_close(run.final, reference.final)  # the exact start is repeated


@pytest.mark.long
@pytest.mark.parametrize(
    ("size", "tensor_parallel", "replicate", "offload"),
    [
        (1, 1, 1, False),
        (2, 1, 1, True),
        (2, 2, 1, False),
        (4, 1, 2, False),
        (4, 2, 1, False),
        (4, 2, 2, False),
    ],
    ids=["whole", "offload", "tp", "hsdp", "fsdp+tp", "replicate+tp"],
)
def test_other_meshes_start_like_hsdp(monkeypatch, size, tensor_parallel, replicate, offload):
    def configured(folder):
        config = recipe(folder, tensor_parallel)
        config.parallelism.data_parallel_replicate_degree = replicate
        if offload:
            config.training.enable_cpu_offload, config.debug.distinct_seed_mesh_axes = True, ["dp_shard"]
        return config

    monkeypatch.setattr(torch.Tensor, "pin_memory", lambda tensor: tensor)  # it needs a GPU
    initialize = dist.init_process_group  # with offload, torchtitan would name the CPU's backend twice
    monkeypatch.setattr(dist, "init_process_group", lambda backend, **options: initialize("gloo", **options))
    runs = on_nodes(lambda: train(configured("out")), size)
    references = launch(lambda: train(with_hsdp(configured("hsdp"))), NODES * size)
    assert_starts_like_hsdp(runs, references)
    assert_close(runs[0].final, runs[-1].final, atol=0)


@pytest.mark.long
@pytest.mark.parametrize("algorithm", ["choco-sgd", "ad-psgd"])
def test_stopped_job_saves_the_average_and_continues(algorithm):
    def configured(folder):
        config = recipe(folder, algorithm=algorithm, out=f"{folder}/report")
        config.checkpointer.interval, config.checkpointer.async_mode = 100, "async"
        config.training.steps, config.training.mixed_precision_param = 12, "bfloat16"
        return config

    def request_stop(run, step):
        if step == SAVED_STEP and os.environ["GOSSAMER_RANK"] == "1":
            os.kill(os.getpid(), signal.SIGTERM)

    with pytest.raises(SystemExit, match="130"):
        on_nodes(lambda: train(configured("out"), request_stop))
    (checkpoint,) = Path("out/checkpoint").iterdir()
    step = int(checkpoint.name.removeprefix("step-"))
    shutil.copytree(checkpoint, "stopped")
    resumed, whole = on_nodes(lambda: train(configured("out"))), on_nodes(lambda: train(configured("whole")))
    assert list(resumed[0].weights) == list(range(step + 1, 13))
    assert_close(resumed[-1].batches, {key: whole[-1].batches[key] for key in resumed[-1].batches}, atol=0)
    assert_close(resumed[0].final, resumed[-1].final, atol=0)
    report = safetensors.torch.load_file("out/report/model.safetensors")
    assert_close(report["norm.weight"], resumed[0].final["norm.weight"], atol=0)
    if algorithm != "ad-psgd":
        assert_close(resumed[0].final, whole[0].final, atol=0)
        saved = {"norm.weight": torch.empty(on_cpus.WIDTH)}
        dist.checkpoint.load(saved, checkpoint_id="stopped", no_dist=True)
        average = mean(whole[0].weights[step], whole[-1].weights[step])
        assert_close(saved["norm.weight"], average["norm.weight"])


@pytest.mark.long
def test_asynchronous_nodes_warn_that_they_do_not_share_steps(capfd):
    runs = on_nodes(lambda: train(recipe("out", algorithm="ad-psgd")), size=1)
    assert [list(run.weights) for run in runs] == [list(range(1, STEPS + 1))] * NODES
    assert "".join(capfd.readouterr()).count("the slowest peer will decide") == 1


@pytest.mark.long
def test_node_of_an_elastic_run_fails_and_returns():
    total, killed_at, saved_at = 24, 12, 11

    def configured():
        membership = {"mode": "elastic", "min_peers": NODES}  # node 0 waits for the other's return
        config = recipe("out", membership=membership, checkpoint_dir="elastic")
        config.training.steps = config.checkpointer.interval = total
        return config

    def die(run, step):
        if step == killed_at:
            torch.save(run.batches, f"batches-{os.environ['RANK']}")
            dist.barrier()
            os.kill(os.getpid(), signal.SIGKILL)

    def run(second_port):
        if os.environ["GOSSAMER_RANK"] == "1":
            attempt = multiprocessing.get_context("fork").Process(target=lambda: train(configured(), die))
            attempt.start()
            attempt.join()
            assert attempt.exitcode == -signal.SIGKILL
            os.environ["MASTER_PORT"] = second_port
        return train(configured())

    with reserve_port() as port:
        runs = on_nodes(functools.partial(run, str(port.getsockname()[1])))
    survivor = runs[0]
    assert list(survivor.weights) == list(range(1, total + 1))
    for local_rank, returned in enumerate(runs[2:]):
        first = min(returned.batches)
        assert first > killed_at
        assert_close(returned.batches[first], torch.load(f"batches-{local_rank}")[saved_at + 1], atol=0)
        for key in "lr/AdamW", "n_tokens_seen":
            assert returned.metrics[total][key] == survivor.metrics[total][key]
        assert_close(returned.final, survivor.final, atol=0)
    exported = transformers.AutoModelForCausalLM.from_pretrained(f"out/checkpoint/step-{total}")
    assert_close(exported(TOKENS[None]).logits[0], survivor.logits, atol=1e-4)


def train_and_lose_the_writer(config):
    """Kills one process of node 0 in the final checkpoint. Returns the run or the error of other nodes."""

    def die_while_saving():
        if os.environ["RANK"] == "0":
            CheckpointManager.dcp_save = lambda *args, **kwargs: os.kill(os.getpid(), signal.SIGKILL)
        with contextlib.suppress(BaseException):
            train(config)

    if os.environ["GOSSAMER_RANK"] == "0":
        attempt = multiprocessing.get_context("fork").Process(target=die_while_saving)
        attempt.start()
        attempt.join()
        assert os.environ["RANK"] != "0" or attempt.exitcode == -signal.SIGKILL
        return None
    try:
        return train(config)
    except gossamer.PeerLostError as error:
        return str(error)


@pytest.mark.parametrize("size", [1, pytest.param(2, marks=pytest.mark.long)])
def test_another_node_exports_if_the_writer_fails(size):
    def configured():
        config = recipe("out", membership={"mode": "elastic"}, checkpoint_dir="elastic", exact_steps=1)
        config.training.num_tokens_per_train_step = -1
        config.training.steps = config.checkpointer.interval = 2
        return config

    survivors = on_nodes(lambda: train_and_lose_the_writer(configured()), size, nodes=3)[size:]
    assert_close(survivors[0].final, survivors[-1].final, atol=0)
    exported = transformers.AutoModelForCausalLM.from_pretrained("out/checkpoint/step-2")
    assert_close(exported(TOKENS[None]).logits[0], survivors[0].logits, atol=1e-4)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["fixed", "elastic"])
def test_job_that_cannot_replace_the_writer_fails_and_exports_when_restarted(mode):
    def configured():
        config = recipe("out")
        if mode == "elastic":  # node 1 alone has no quorum
            config.gossip.update(membership={"mode": mode}, checkpoint_dir="elastic")
        config.training.steps = config.checkpointer.interval = EXACT_STEPS + 1
        return config

    _, error = on_nodes(lambda: train_and_lose_the_writer(configured()), size=1)
    assert "the final checkpoint may be incomplete" in error
    runs = on_nodes(lambda: train(configured()), size=1)
    assert bool(runs[0].weights) == (mode == "fixed")  # an elastic run has saved its last step
    exported = transformers.AutoModelForCausalLM.from_pretrained(f"out/checkpoint/step-{EXACT_STEPS + 1}")
    assert_close(exported(TOKENS[None]).logits[0], runs[0].logits, atol=1e-4)


@pytest.mark.long
def test_final_checkpoint_has_the_data_position_of_an_absent_node():
    saved_at = 4
    killed_at, total = saved_at + 1, saved_at + 3

    def die(run, step):
        if step == killed_at:
            torch.save(run.batches, "batches")
            os.kill(os.getpid(), signal.SIGKILL)

    def train_and_lose_node_1():
        config = recipe("out", membership={"mode": "elastic"}, checkpoint_dir="elastic")
        config.training.steps = config.checkpointer.interval = total
        config.checkpointer.last_save_model_only = config.checkpointer.last_save_in_hf = False
        if os.environ["GOSSAMER_RANK"] == "0":
            train(config)
            return
        attempt = multiprocessing.get_context("fork").Process(target=train, args=(config, die))
        attempt.start()
        attempt.join()

    def resume():
        config = continued("again", "out", total)
        config.training.steps = total + 1
        return config

    on_nodes(train_and_lose_node_1, size=1)
    _, returned = launch(lambda: train(with_hsdp(resume())), NODES)
    assert_close(returned.batches[total + 1], torch.load("batches")[saved_at + 1], atol=0)


@pytest.mark.long
def test_restarted_elastic_job_reads_the_data_from_the_step_of_its_checkpoint():
    saved_at, killed_at, processes = 7, 12, 2 * NODES

    def configured():
        settings = {"membership": {"mode": "elastic"}, "checkpoint": {"every": f"{saved_at} steps"}}
        config = recipe("out", checkpoint_dir="elastic", **settings)
        config.training.steps = config.checkpointer.interval = killed_at + 1
        return config

    def count(pattern):
        return len(list(Path().glob(pattern)))

    def die_together(run, step):
        if step == killed_at:
            torch.save(run.batches, f"batches-{os.environ['GOSSAMER_RANK']}-{os.environ['RANK']}")
            Path(f"ready-{os.getpid()}").touch()
            while min(count("ready-*"), count(f"elastic/{saved_at}/manifest-*.json")) < processes:
                time.sleep(0.02)
            os.kill(os.getpid(), signal.SIGKILL)

    with pytest.raises(gossamer.Error):
        on_nodes(lambda: train(configured(), die_together))
    for process, run in enumerate(on_nodes(lambda: train(configured()))):
        earlier = torch.load("batches-{}-{}".format(*divmod(process, 2)))
        assert min(run.batches) == saved_at + 1
        for step in range(saved_at + 1, killed_at + 1):
            assert_close(run.batches[step], earlier[step], atol=0)


@pytest.mark.long
def test_elastic_job_does_not_fall_behind_the_checkpoint_that_it_has_loaded():
    elastic = {"membership": {"mode": "elastic"}, "checkpoint_dir": "elastic"}

    def train_until(config, steps):
        config.training.steps = config.checkpointer.interval = steps
        config.checkpointer.last_save_model_only = config.checkpointer.last_save_in_hf = False
        return list(train(config).weights)

    on_nodes(lambda: train_until(recipe("out", **elastic), 2), size=1)
    fixed = on_nodes(lambda: train_until(recipe("out", save_peer_state=False), 4), size=1)
    assert fixed == [[3, 4]] * NODES
    with pytest.raises(gossamer.Error, match="loaded step 4, but checkpoint_dir is at step 2"):
        on_nodes(lambda: train_until(recipe("out", **elastic), 5), size=1)


def test_balance_is_rejected():
    with pytest.raises(gossamer.Error, match="balance is not supported here, because torchtitan"):
        on_nodes(lambda: train(recipe("out", balance="auto")), size=1)


def test_unsupported_recipes_are_errors():
    class OwnClipper(GradientClipper):
        @dataclasses.dataclass(kw_only=True, slots=True)
        class Config(GradientClipper.Config):
            pass

    for path, value, message in [
        ("parallelism.pipeline_parallel_degree", 2, "pipeline parallelism is not supported"),
        ("optim.enable_cuda_graph", True, "turn off optim.enable_cuda_graph"),
        ("optim.ema", EMA.Config(decays=[0.9]), "local model of one node"),
        ("optim.gradient_clipper", OwnClipper.Config(), "gradient of one node"),
        ("gossip", {"node_group": False}, "remove the setting node_group"),
    ]:
        config = recipe("out")
        section, _, name = path.rpartition(".")
        setattr(getattr(config, section) if section else config, name, value)
        with pytest.raises(gossamer.ConfigError, match=message):
            GossipTrainer(config)
    with pytest.raises(gossamer.ConfigError, match="recipe of the standard trainer"):
        with_gossip(recipe("out"))

    def run():
        config = recipe("out")
        config.training.num_tokens_per_train_step = 3 * on_cpus.CONTEXT
        with pytest.raises(gossamer.ConfigError, match="all 2 nodes; make it a multiple of 32"):
            train(config)

    def run_in_one_world():
        with pytest.raises(gossamer.ConfigError, match="only one peer; start .* --nproc-per-node"):
            train(recipe("out"))

    on_nodes(run, size=1)
    launch(run_in_one_world, 2)


def test_installed_release_is_the_newest_tested_one():
    assert sys.modules["torchtitan"].__version__.startswith(TESTED["torchtitan"][1] + ".")


SCRIPT = """
import on_cpus
import torchtitan.train
from torchtitan_test import recipe

def small():
    return recipe("outputs")

if __name__ == "__main__":
    torchtitan.train.main()
"""


@pytest.mark.long
def test_command_of_the_example():
    Path("main.py").write_text(SCRIPT)
    launcher = ["gossamer", "run", "--peers=2", "--nproc-per-node=1", "--"]
    command = [*launcher, sys.executable, "main.py", "--module=main", "--config=small"]
    path = os.pathsep.join([os.environ["PYTHONPATH"], *map(str, Path(__file__).parents[:2])])
    subprocess.run(command, env={**os.environ, "PYTHONPATH": path}, check=True)
    _, report = transformers.AutoModelForCausalLM.from_pretrained(
        f"outputs/checkpoint/step-{STEPS}", output_loading_info=True
    )
    assert not any(report.values())
