"""A language model is tested in batches, and only where that gives the loss of the whole test set."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy, log_softmax, nll_loss

import gossamer
from gossamer._experiments import task_large_outputs

WORDS, LENGTH, SEQUENCES = 11, 5, 61
WEIGHTS = torch.linspace(0.1, 3, WORDS)
TOKENS = torch.randint(WORDS, (SEQUENCES, LENGTH), generator=torch.Generator().manual_seed(0))
TARGETS = TOKENS.roll(1, 1)
TARGETS[:20, 2:] = TARGETS[-15:] = -100  # the last batches have no target
BATCH_SIZES = []  # of the tests


@pytest.fixture(autouse=True)
def with_small_batches(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setattr(task_large_outputs, "_CPU_ELEMENTS", 6 * LENGTH * WORDS)
    torch.manual_seed(0)


class Bigrams(nn.Module):
    def __init__(self, finish):
        super().__init__()
        self.table, self.finish = nn.Embedding(WORDS, WORDS), finish

    def forward(self, tokens, *others):
        if not self.training:
            BATCH_SIZES.append(len(tokens))
        return self.finish(self.table(tokens), *others)


def flat(logits, targets, **options):
    return cross_entropy(logits.flatten(0, -2), targets.flatten(), **options)


def run(model, loss, inputs=(TOKENS,), targets=TARGETS, **changes):
    """Checks the loss. Returns the results, the averaged model's outputs, and whether it got batches."""
    BATCH_SIZES.clear()
    train = tuple(each[20:40] for each in inputs), targets[20:40]
    task = gossamer.Task(model, loss, train, (inputs, targets), **changes)
    results = gossamer.simulate(task, 2, out="run", algorithm="d-psgd", trainer={"steps": 2})
    largest = max(BATCH_SIZES)
    model.load_state_dict(load_file("run/model.safetensors"))
    outputs = model(*inputs)
    assert results.runs.test_loss[0] == pytest.approx(loss(outputs, targets).item(), rel=1e-5)
    return results, outputs, largest < 12


def by_frequency(logits, targets):
    counts = (targets.flatten()[:, None] == torch.arange(WORDS)).sum(0)
    return flat(logits, targets, weight=1 / (counts + 1.0))


def by_sequence(logits, targets):
    losses = cross_entropy(logits.transpose(1, 2), targets, reduction="none")
    return losses.sum(1).square().mean()


def with_penalty_or_not(logits, targets):
    try:
        return flat(logits, targets) + logits.logsumexp(-1).std()
    except Exception:
        return flat(logits, targets)


IN_BATCHES = {
    "flat": flat,
    "view": lambda x, y: nn.CrossEntropyLoss()(x.float().view(-1, x.size(-1)), y.view(-1)),
    "weights": lambda x, y: flat(x, y, weight=WEIGHTS, label_smoothing=0.2),
    "ignored": lambda x, y: flat(x, y.clamp(min=0), ignore_index=0),
    "shifted": lambda x, y: flat(x[..., :-1, :].contiguous(), y[:, 1:]),
    "sum": lambda x, y: flat(x / 2, y, reduction="sum") / len(x),
    "two": lambda x, y: flat(x[:, 0], y[:, 0]) * flat(x[:, 1:], y[:, 1:]).exp(),
    "nll": lambda x, y: nll_loss(log_softmax(x, dim=-1).permute(0, 2, 1), y),
    "frequency": by_frequency,
    "sequence": by_sequence,
}
AT_ONCE = {
    "time-first": lambda x, y: flat(x.transpose(0, 1), y.T),
    "some-rows": lambda x, y: flat(x[::2], y[::2]),
    "across-rows": lambda x, y: flat(x.log_softmax(0), y),
    "reshaped": lambda x, y: cross_entropy(x.reshape(LENGTH, -1), y[0].clamp(min=0)),
    "in-place": lambda x, y: flat(x.clone().mul_(2), y),
    "penalty": with_penalty_or_not,
    "other": lambda x, y: x.var(0).mean(),
}


@pytest.mark.parametrize("name", IN_BATCHES | AT_ONCE)
def test_loss_is_that_of_the_whole_set(name):
    *_, is_batched = run(Bigrams(lambda logits: logits), (IN_BATCHES | AT_ONCE)[name])
    assert is_batched == (name in IN_BATCHES)


@pytest.mark.parametrize(
    "finish, loss, expected",
    [
        (
            lambda x: {"logits": x, "hidden": x[..., :1], "none": None},
            lambda x, y: flat(x["logits"], y),
            True,
        ),
        (lambda x: x.flatten(0, 1), flat, True),
        (lambda x: x.transpose(0, 1).flatten(0, 1), lambda x, y: flat(x, y.T), False),
        (lambda x: x.transpose(0, 1), lambda x, y: flat(x, y.T), False),
        (lambda x: x - x.mean(0), flat, False),
        (lambda x: (x, x.var()), lambda x, y: flat(x[0], y) + x[1], False),
    ],
    ids=["dict", "flat", "flat-time-first", "time-first", "centred", "statistic"],
)
def test_batches_need_a_model_that_keeps_the_samples_apart(finish, loss, expected):
    assert run(Bigrams(finish), loss)[-1] == expected


@pytest.mark.parametrize(
    "own_loss, expected",
    [(flat, True), (lambda x, y: flat(x, y).mul_(2), False), (by_frequency, False)],
    ids=["plain", "changed", "weighted"],
)
def test_model_may_compute_the_loss(own_loss, expected):
    model = Bigrams(lambda logits, labels: (logits, own_loss(logits, labels)))
    assert run(model, lambda outputs, _: outputs[1], (TOKENS, TARGETS))[-1] == expected


def test_accuracy_of_the_next_word(monkeypatch):
    monkeypatch.setattr(task_large_outputs, "_CPU_ELEMENTS", 6 * WORDS)
    labels = TARGETS[:, 1]
    results, logits, is_batched = run(Bigrams(lambda logits: logits[:, 0]), cross_entropy, targets=labels)
    tests = BATCH_SIZES.count(4)  # each begins with a check on four samples
    assert is_batched and sum(BATCH_SIZES) < 1.5 * tests * SEQUENCES, "the accuracy takes a second pass"
    expected = (logits.argmax(1) == labels)[labels >= 0].float().mean().item()
    assert results.runs.accuracy[0] == pytest.approx(expected)


def test_metrics_get_the_whole_set():
    results, logits, _ = run(Bigrams(lambda x: x), flat, metrics={"median": lambda x, _: x.median()})
    assert results.runs.averaged_median[0] == pytest.approx(logits.median().item())


def test_activation_that_a_hook_stores_is_that_of_the_whole_set():
    model, stored = Bigrams(lambda x: x), []
    model.table.register_forward_hook(lambda _, inputs, outputs: stored.append(outputs))
    assert not run(model, lambda x, y: flat(x, y) + stored.pop(0).var())[-1]


def test_bug_in_a_late_batch_is_reported():
    targets = TARGETS.clone()
    targets[-1, 0] = WORDS
    with pytest.raises(gossamer.Error, match="failed on a test batch.* out of bounds"):
        run(Bigrams(lambda x: x), flat, targets=targets)


@pytest.mark.long  # imports Transformers
@pytest.mark.filterwarnings("ignore:torch.vmap cannot run")
@pytest.mark.parametrize("has_labels", [True, False])
def test_llama_with_an_attention_mask(has_labels):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=WORDS, initializer_range=0.5, **sizes)
    model = transformers.LlamaForCausalLM(config)
    model.lm_head.register_forward_hook(lambda _, inputs, outputs: BATCH_SIZES.append(len(outputs)))
    mask = torch.arange(LENGTH) < 2 + torch.arange(SEQUENCES)[:, None] // 16
    inputs, labels = {"input_ids": TOKENS, "attention_mask": mask.long()}, TOKENS.where(mask, -100)

    def loss(outputs, targets):
        return outputs.loss if has_labels else flat(outputs.logits[:, :-1], targets[:, 1:])

    BATCH_SIZES.clear()
    data = inputs | ({"labels": labels} if has_labels else {}), labels
    trainer = {"steps": 2, "batch_size": 4}
    results = gossamer.simulate(gossamer.Task(model, loss, data, data), 2, out="run", trainer=trainer)
    assert max(BATCH_SIZES) < 12
    model.load_state_dict(load_file("run/model.safetensors"))
    assert results.runs.test_loss[0] == pytest.approx(model(**inputs, labels=labels).loss.item(), rel=1e-5)
