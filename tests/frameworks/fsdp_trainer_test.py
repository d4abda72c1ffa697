"""Trainer with FSDP2 within two nodes, against the unmodified Trainer with HSDP over the same processes."""

import multiprocessing
import os
import signal

import pytest
import torch
import torch.distributed.checkpoint as dcp
from accelerate import DistributedType, ParallelismConfig, PartialState
from entry_points import launch
from torch.distributed.fsdp import CPUOffloadPolicy
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

import gossamer
from gossamer._runtime.launch import reserve_port
from gossamer.integrations.transformers import GossipTrainer

EXACT_STEPS, SAVED_STEP, STEPS = 3, 5, 8
CONFIG = LlamaConfig(
    vocab_size=32,
    hidden_size=16,
    intermediate_size=24,
    num_attention_heads=2,
    num_hidden_layers=1,
    initializer_range=0.3,
    tie_word_embeddings=True,
)
TOKENS = torch.randint(32, (256, 12), generator=torch.Generator().manual_seed(0))
# The rows have different numbers of labels.
ROWS = [{"input_ids": row, "labels": row.masked_fill(torch.arange(12) < row[0] % 10, -100)} for row in TOKENS]


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def weights_of(model):
    return {name: p.detach().full_tensor().clone() for name, p in model.named_parameters()}


class Recorder(TrainerCallback):
    def __init__(self):
        self.weights, self.variances = {}, {}

    def on_step_end(self, args, state, control, model, optimizer, **_):
        self.weights[state.global_step] = weights_of(model)
        self.variances[state.global_step] = {
            name: optimizer.state[p]["exp_avg_sq"].full_tensor().clone()
            for name, p in model.named_parameters()
        }


def create(directory, gossip, has_mesh=False, state_dict_type="FULL_STATE_DICT", **options):
    """Without ``gossip``, it returns the unmodified Trainer."""
    if has_mesh or gossip is None:
        options["parallelism_config"] = ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)
    defaults = {
        "use_cpu": True,
        "fsdp": True,
        "fsdp_config": {"version": 2, "state_dict_type": state_dict_type},
        "max_steps": STEPS,
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "learning_rate": 0.01,
        "adam_epsilon": 1e-3,  # Adam would otherwise hide the scale of the gradients
        "logging_steps": 1,
        "save_steps": SAVED_STEP,
        "disable_tqdm": True,
    }
    args = TrainingArguments(directory, **{**defaults, **options})
    PartialState().distributed_type = DistributedType.MULTI_GPU  # Accelerate enables FSDP only on GPUs
    torch.manual_seed(0)
    arguments = {"train_dataset": ROWS[8:], "eval_dataset": ROWS[:8], "callbacks": [Recorder()]}
    if gossip is None:
        return Trainer(LlamaForCausalLM(CONFIG), args, **arguments)
    if not has_mesh:
        gossip = {"node_group": gossamer.node_group(2), **gossip}
    return GossipTrainer(LlamaForCausalLM(CONFIG), args, gossip=gossip, **arguments)


def train(trainer, checkpoint=None):
    trainer.train(checkpoint)
    recorder = trainer.pop_callback(Recorder)
    recorder.final = weights_of(trainer.model)
    recorder.logs = {row["step"]: row for row in trainer.state.log_history if "loss" in row}
    return recorder


def assert_close(actual, expected, atol=1e-5):
    torch.testing.assert_close(actual, expected, rtol=0, atol=atol)


def load(directory):
    model, report = LlamaForCausalLM.from_pretrained(directory, output_loading_info=True)
    assert not any(report.values())
    return dict(model.named_parameters())


CASES = [
    ("auto", False, "FULL_STATE_DICT"),
    pytest.param("d-psgd", True, "SHARDED_STATE_DICT", marks=pytest.mark.long),
    pytest.param("choco-sgd", True, "FULL_STATE_DICT", marks=pytest.mark.long),
    pytest.param("ad-psgd", False, "FULL_STATE_DICT", marks=pytest.mark.long),
]


@pytest.mark.parametrize(("algorithm", "has_mesh", "state_dict_type"), CASES)
def test_trains_like_hsdp_then_gossips_and_resumes(algorithm, has_mesh, state_dict_type):
    settings = {"algorithm": algorithm, "exact_steps": EXACT_STEPS}
    checkpoint = f"checkpoint-{SAVED_STEP}"

    def run():
        reference = train(create("hsdp", None, save_strategy="no"))
        trainer = create("out", {**settings, "out": "report"}, has_mesh, state_dict_type)
        whole = train(trainer)
        assert trainer.gossip.num_nodes == 2
        trainer.save_model("final")
        # The evaluations must not change the result.
        trainer = create("again", settings, has_mesh, state_dict_type, eval_strategy="steps", eval_steps=2)
        return reference, whole, train(trainer, f"out/{checkpoint}")

    references, runs, resumed = zip(*launch(run, 4), strict=True)
    first, last = runs[0], runs[-1]
    # Asynchronous peers share their steps, and log the mean over those instead of over all labels.
    keys = ["grad_norm"] if algorithm == "ad-psgd" else ["loss", "grad_norm"]
    for step in range(1, EXACT_STEPS + 1):
        assert references[0].logs[step]["grad_norm"] > 1  # it is clipped
        for run in runs:
            assert_close(run.weights[step], references[0].weights[step])
            for key in keys:
                assert run.logs[step][key] == pytest.approx(references[0].logs[step][key], rel=1e-4)
    assert first.logs[STEPS]["gossip/rounds"] > 0
    assert_close(first.final, last.final, atol=0)
    CONFIG.save_pretrained("report")
    assert_close(load("report"), first.final, atol=0)
    if state_dict_type == "FULL_STATE_DICT":  # otherwise, save_model() does nothing, also with HSDP
        assert_close(load("final"), first.final, atol=0)
    assert list(resumed[0].weights) == list(range(SAVED_STEP + 1, STEPS + 1))
    if algorithm == "ad-psgd":
        return

    for run, again in zip(runs, resumed, strict=True):
        assert_close(again.weights[STEPS], run.weights[STEPS], atol=0)
    own, other = first.weights[SAVED_STEP], last.weights[SAVED_STEP]
    average = {name: (own[name] + other[name]) / 2 for name in own}
    variances = first.variances[SAVED_STEP]
    if state_dict_type == "FULL_STATE_DICT":
        assert not torch.allclose(own["model.norm.weight"], average["model.norm.weight"], rtol=0, atol=1e-4)
        assert_close(load(f"out/{checkpoint}"), average)
        saved = torch.load(f"out/{checkpoint}/pytorch_model_fsdp.bin")
        assert_close({name: saved[name] for name in average}, average)
    else:
        state = {name: {"exp_avg_sq": torch.empty_like(value)} for name, value in variances.items()}
        dcp.load({"optimizer": {"state": state}}, checkpoint_id=f"out/{checkpoint}/optimizer_0", no_dist=True)
        assert_close({name: entry["exp_avg_sq"] for name, entry in state.items()}, variances, atol=0)


@pytest.mark.long
@pytest.mark.parametrize(
    "state_dict_type", ["SHARDED_STATE_DICT", pytest.param("FULL_STATE_DICT", marks=pytest.mark.long)]
)
def test_resumes_with_another_number_of_processes_per_node(state_dict_type):
    checkpoint = f"out/checkpoint-{SAVED_STEP}"

    def run():
        train(create("out", {"exact_steps": EXACT_STEPS}, False, state_dict_type))
        reference = train(create("hsdp", None, False, state_dict_type, save_strategy="no"), checkpoint)
        # One more step is exact. All would be if the exact start were repeated.
        settings = {"exact_steps": SAVED_STEP + 1, "node_group": gossamer.node_group(1)}
        trainer = create("again", settings, False, state_dict_type)
        resumed = train(trainer, checkpoint)
        assert trainer.gossip.num_nodes == 4
        assert_close(resumed.weights[SAVED_STEP + 1], reference.weights[SAVED_STEP + 1])
        return resumed.weights[STEPS]["model.norm.weight"], resumed.final

    local, final = zip(*launch(run, 4), strict=True)
    assert not torch.equal(local[0], local[1])
    assert_close(final[0], final[-1], atol=0)


@pytest.mark.long
def test_cpu_offload_starts_like_hsdp(monkeypatch):
    def run():
        options = {"save_strategy": "no", "max_steps": EXACT_STEPS + 2}
        reference = train(create("hsdp", None, **options))
        fsdp_config = {"version": 2, "cpu_offload": True}
        trainer = create("out", {"exact_steps": EXACT_STEPS}, fsdp_config=fsdp_config, **options)
        run = train(trainer)
        assert isinstance(trainer.accelerator.state.fsdp_plugin.cpu_offload, CPUOffloadPolicy)
        assert_close(run.weights[EXACT_STEPS], reference.weights[EXACT_STEPS])
        return run.final

    monkeypatch.setattr(torch.Tensor, "pin_memory", lambda tensor: tensor)  # it needs a GPU
    final = launch(run, 4)
    assert_close(final[0], final[-1], atol=0)


@pytest.mark.long
def test_node_of_an_elastic_run_fails_and_returns():
    membership = {"mode": "elastic", "min_peers": 2}  # node 0 waits for the other's return
    settings = {"exact_steps": 2, "membership": membership, "checkpoint_dir": "checkpoints"}

    class Failure(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == 4:
                os.kill(os.getpid(), signal.SIGKILL)

    def attempt(port, *callbacks):
        os.environ["MASTER_PORT"] = port
        options = {"save_strategy": "no", "max_steps": 16, "train_sampling_strategy": "sequential"}
        trainer = create(f"node-{os.environ['GOSSAMER_RANK']}", settings, **options)
        for callback in callbacks:
            trainer.add_callback(callback)
        return train(trainer)

    def run():
        node, local_rank = map(str, divmod(int(os.environ["RANK"]), 2))
        os.environ.update(GOSSAMER_RANK=node, GOSSAMER_PEERS="2", RANK=local_rank, LOCAL_RANK=local_rank)
        os.environ.update(WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
        if node == "1":
            failing = multiprocessing.get_context("fork").Process(target=attempt, args=(ports[2], Failure()))
            failing.start()
            failing.join()
            assert failing.exitcode == -signal.SIGKILL
        return attempt(ports[int(node)])

    with reserve_port() as first, reserve_port() as second, reserve_port() as third:
        ports = [str(port.getsockname()[1]) for port in (first, second, third)]
        survivor, _, returned, _ = launch(run, 4)
    assert list(survivor.weights) == list(range(1, 17)) and min(returned.weights) > 4
    assert returned.logs[16]["learning_rate"] == survivor.logs[16]["learning_rate"]
    assert_close(returned.final, survivor.final, atol=0)


def test_contradicting_groups_are_errors():
    def run():
        with pytest.raises(gossamer.ConfigError, match="remove node_group=False"):
            create("out", {"node_group": False})
        with pytest.raises(gossamer.ConfigError, match="each 2 consecutive ranks"):
            create("out", {"node_group": gossamer.node_group(4)}, has_mesh=True)
        torch.distributed.barrier()  # the others may still need rank 0's store to create their groups

    launch(run, 4)


@pytest.mark.long
def test_balanced_nodes_take_the_steps_of_hsdp():
    """Each step has the same samples, and the loss is divided by their tokens."""

    def run():
        reference = train(create("hsdp", None, save_strategy="no"))
        settings = {"algorithm": "all-reduce", "balance": [3, 1]}
        return reference, train(create("out", settings, save_strategy="no"))

    reference, balanced = launch(run, 4)[0]
    assert_close(balanced.final, reference.final)
    for step, row in reference.logs.items():
        assert balanced.logs[step]["loss"] == pytest.approx(row["loss"], rel=1e-3)
