"""Runs the fine-tuning recipe with a tiny GPT-2, alone and on several peers."""

import contextlib
import os
import re
import runpy
import signal
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
import tokenizers
import torch
import transformers

ROOT = Path(__file__).resolve().parents[2]
RECIPE = ROOT / "examples/recipes/fine_tune.py"
WORDS = "the quick brown fox jumps over a lazy dog".split()
CONTEXT, VALIDATION_SIZE = 16, 5
OPTIONS = f"--model base --lr 0.01 --context {CONTEXT} --validation-size {VALIDATION_SIZE} --micro-batches 2"


@pytest.fixture
def home(tmp_path, monkeypatch):
    """A working directory with a text, and an untrained model in `base`."""
    vocabulary = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: i for i, word in enumerate(WORDS)}))
    vocabulary.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=vocabulary).save_pretrained(tmp_path / "base")
    torch.manual_seed(0)
    config = transformers.GPT2Config(
        vocab_size=len(WORDS),
        n_positions=CONTEXT,
        n_embd=16,
        n_layer=1,
        n_head=2,
        bos_token_id=0,
        eos_token_id=0,
    )
    transformers.GPT2LMHeadModel(config).save_pretrained(tmp_path / "base")
    (tmp_path / "book.txt").write_text(" ".join(WORDS * 100))
    monkeypatch.chdir(tmp_path)
    return tmp_path


def start(launcher, steps):
    options = f"{OPTIONS} --steps {steps} --evaluate-every 20"
    command = [*launcher.split(), sys.executable, RECIPE, "book.txt", *options.split()]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def finish(process, status=0):
    output = process.communicate()[0]
    assert process.returncode == status, output
    return {int(step): float(loss) for step, loss in re.findall(r"step (\d+): validation loss (.*)", output)}


def validation_loss(directory):
    """Computes the loss with Transformers' own code."""
    model = transformers.AutoModelForCausalLM.from_pretrained(directory)
    tokens = transformers.AutoTokenizer.from_pretrained(directory)(Path("book.txt").read_text())["input_ids"]
    held_out = torch.tensor(tokens[-VALIDATION_SIZE * CONTEXT :]).view(-1, CONTEXT)
    return model(held_out, labels=held_out).loss.item()


@pytest.mark.long_except("two peers")
@pytest.mark.parametrize(
    ("launcher", "out"),
    [
        ("", "out/fine-tune"),
        ("gossamer run --peers 2 --out out/job --", "out/job"),
        ("gossamer run --peers 1 --nproc-per-node 2 --out out/job --", "out/job"),
    ],
    ids=["alone", "two peers", "one machine"],
)
def test_leaves_the_model_whose_loss_it_reports(home, launcher, out):
    losses = finish(start(launcher, steps=60))
    assert list(losses) == [0, 20, 40, 60]
    assert losses[0] == pytest.approx(validation_loss("base"), abs=1e-4)
    assert losses[60] == pytest.approx(validation_loss(f"{out}/model"), abs=1e-4)
    assert losses[60] < losses[0] / 4


@pytest.mark.long
def test_rejects_a_context_that_the_model_lacks(home):
    command = [sys.executable, RECIPE, "book.txt", *OPTIONS.split(), "--context", str(2 * CONTEXT)]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 1 and f"only {CONTEXT} positions; lower --context" in result.stderr


@pytest.mark.parametrize(("count", "sequences"), [(1, [0, 1, 3, 4]), (2**62, [0, 1])])
def test_count_of_another_member_sizes_no_allocation(count, sequences):
    evaluate, seen = runpy.run_path(str(RECIPE))["evaluate_together"], []
    evaluate.__globals__["summed_loss"] = lambda _, own: seen.extend(own.tolist()) or 0.0
    gossip = mock.MagicMock(rank=0, micro_batches=2, all_reduce=lambda totals, _: totals)
    gossip.averaged_model = contextlib.nullcontext
    gossip.all_gather = lambda own: [own, (1, count)]
    evaluate(None, torch.arange(6), gossip, 0)
    assert seen == sequences


@pytest.mark.long
def test_continues_after_ctrl_c(home):
    launcher, steps = "gossamer run --peers 2 --out out/job --", 600
    process = start(launcher, steps)
    assert any("step 40: validation" in line for line in process.stdout)
    os.kill(process.pid, signal.SIGINT)
    finish(process, status=130)
    losses = finish(start(launcher, steps))
    assert min(losses) > 40 and losses[steps] == pytest.approx(validation_loss("out/job/model"), abs=1e-4)


@pytest.mark.long
def test_benchmark_of_three_homes(home):
    command = [sys.executable, ROOT / "benchmarks/homes.py", "out", "book.txt", "--model", home / "base"]
    options = f"--context {CONTEXT} --steps 3000 --evaluate-every 500 --absence 1"
    result = subprocess.run([*command, *options.split()], stdout=subprocess.PIPE, text=True)
    if result.returncode == 77:
        pytest.skip(result.stdout.strip().removeprefix("skipped: "))
    assert result.returncode == 0, result.stdout
    assert re.search(r"^\| 3000 \|", result.stdout, re.M) and (home / "out/homes.svg").exists()
    terminal = (home / "out/together/vm.txt").read_text()
    assert "KEY@203.0.113.1" in terminal
