"""Runs the fine-tuning recipe with a tiny GPT-2, alone and on several peers."""

import argparse
import contextlib
import json
import os
import re
import runpy
import shutil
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
CHAT_RECIPE = RECIPE.with_name("fine_tune_chat.py")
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
    headline = re.search(r"with a validation loss of ([\d.]+),", Path(out, "report.html").read_text())
    assert float(headline[1]) == pytest.approx(losses[60], abs=1e-3)


@pytest.mark.long
def test_does_not_resume_another_job(home):
    finish(start("", steps=2))
    shutil.copytree("base", "moved")
    shutil.copytree("base", "other")
    transformers.GPT2LMHeadModel(transformers.GPT2Config.from_pretrained("base")).save_pretrained("other")
    Path("other.txt").write_text(" ".join(WORDS[::-1] * 100))

    def run(text, *flags):
        command = [sys.executable, RECIPE, text, *OPTIONS.split(), "--steps", "4", *flags]
        return subprocess.run(command, capture_output=True, text=True)

    refused = run("other.txt", "--model", "other", "--context", "8")
    assert refused.returncode == 1
    for words in "model is 'other ", "but 'base ", "text is 'other.txt", "'8' here", "accept_changed_job":
        assert words in refused.stderr
    assert run("book.txt", "--model", "moved").returncode == 0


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


def load_corpus(text, tokenizer, piece_characters):
    recipe = runpy.run_path(str(RECIPE))
    recipe["read_pieces"].__globals__["PIECE_CHARACTERS"] = piece_characters
    args = argparse.Namespace(text=text, context=CONTEXT, validation_size=VALIDATION_SIZE)
    return recipe["Corpus"](args, tokenizer)


@pytest.mark.parametrize("has_start_token", [False, True])
@pytest.mark.parametrize("piece_characters", [200, 1000, 10**6])
def test_pieces_yield_the_tokens_of_the_whole_text(tmp_path, has_start_token, piece_characters):
    text = (ROOT / "CONTRIBUTING.md").read_text() + "Zoë  said:\n\n\t 你好 " * 20
    (tmp_path / "book.txt").write_text(text, encoding="utf-8")
    pairs = tokenizers.Tokenizer(tokenizers.models.BPE())
    pairs.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    pairs.train_from_iterator([text], tokenizers.trainers.BpeTrainer(vocab_size=600, special_tokens=["<s>"]))
    if has_start_token:
        pairs.post_processor = tokenizers.processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 0)])
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=pairs, bos_token="<s>")

    corpus = load_corpus(tmp_path / "book.txt", tokenizer, piece_characters)
    whole = tokenizer.encode(text, add_special_tokens=False)
    start = [0] if has_start_token else []
    length = CONTEXT - len(start)
    training, held_out = whole[: -VALIDATION_SIZE * length], whole[-VALIDATION_SIZE * length :]
    assert corpus.validation.tolist() == [
        start + held_out[first : first + length] for first in range(0, len(held_out), length)
    ]
    assert corpus.sequences(torch.arange(corpus.training_offsets)).tolist() == [
        start + training[first : first + length] for first in range(len(training) - length + 1)
    ]


@pytest.mark.parametrize(
    "text", ["a b " * 5000, "x" * 20_000, "a " + "x" * 20_000, "\n" * 20_000], ids=range(4)
)
def test_no_piece_is_long(tmp_path, text):
    (tmp_path / "book.txt").write_text(text)
    read_pieces = runpy.run_path(str(RECIPE))["read_pieces"]
    read_pieces.__globals__["PIECE_CHARACTERS"] = 100
    pieces = list(read_pieces(tmp_path / "book.txt"))
    assert "".join(pieces) == text and max(map(len, pieces)) <= 200


def test_refuses_text_in_another_encoding(tmp_path):
    (tmp_path / "book.txt").write_text("déjà vu", encoding="latin-1")
    with pytest.raises(SystemExit, match="book.txt is not UTF-8 text"):
        load_corpus(tmp_path / "book.txt", tokenizer=None, piece_characters=100)


def test_points_to_the_example_for_chats(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["fine_tune.py", "chats.jsonl"])
    with pytest.raises(SystemExit):
        runpy.run_path(str(RECIPE), run_name="__main__")
    assert str(CHAT_RECIPE.relative_to(ROOT)) in capsys.readouterr().err


@pytest.mark.long
def test_example_for_chats_trains_an_adapter_past_the_exact_start(home):
    tokenizer = transformers.AutoTokenizer.from_pretrained("base")
    tokenizer.chat_template = "{% for message in messages %}{{ message.content }} dog {% endfor %}"
    tokenizer.eos_token = tokenizer.pad_token = "dog"
    tokenizer.save_pretrained("base")
    chat = [{"role": "user", "content": "the quick"}, {"role": "assistant", "content": "brown fox jumps"}]
    Path("chats.jsonl").write_text(100 * (json.dumps({"messages": chat}) + "\n"))
    launcher = "gossamer run --peers 2 --out out/chat --".split()
    options = "chats.jsonl --model base --steps 40 --lr 0.02".split()
    subprocess.run([*launcher, sys.executable, CHAT_RECIPE, *options], check=True)

    tokens = torch.tensor([tokenizer.encode("the quick dog brown fox jumps dog")])
    before, after = (
        transformers.AutoModelForCausalLM.from_pretrained(name)(tokens, labels=tokens).loss
        for name in ("base", "out/chat-adapter")
    )
    assert after < before - 0.1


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
