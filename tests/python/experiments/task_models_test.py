"""A task takes several inputs, a frozen base in bfloat16, and models that vmap cannot run."""

import collections
import copy
import functools
import os
import pickle
import threading
import warnings
from pathlib import Path

import pytest
import torch
from helpers.training import raises
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint

import gossamer
from gossamer import Task
from gossamer._experiments import task_slices

FEATURES, CLASSES, STEPS = 6, 3, 4
on_engine = functools.partial(gossamer.simulate, network={"clocks": {"drift": 1e-15}})


def d_psgd(peer, x):
    for _ in peer.steps():
        x = peer.mix(x - peer.lr * peer.gradient(x))
        peer.report(x)


ALGORITHMS = pytest.mark.parametrize("algorithm", ["d-psgd", d_psgd], ids=["built-in", "rule"])
pytestmark = pytest.mark.filterwarnings("ignore:torch.vmap cannot run", "ignore:None of the inputs have")


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    torch.manual_seed(0)


def samples(count, seed):
    labels = torch.arange(count) % CLASSES
    noise = torch.randn(count, FEATURES, generator=torch.Generator().manual_seed(seed))
    return torch.eye(CLASSES, FEATURES)[labels] * 2 + noise, labels


SHARDS, TEST = [samples(count, peer) for peer, count in enumerate([7, 9, 7, 7])], samples(30, 9)


class Apply(nn.Module):
    def __init__(self, function, inner=None):
        super().__init__()
        self.function, self.inner = function, inner

    def forward(self, inputs):
        return self.function(inputs) if self.inner is None else self.function(self.inner, inputs)


def mlp(*middle):
    return nn.Sequential(nn.Linear(FEATURES, 8), *middle, nn.Tanh(), nn.Linear(8, CLASSES))


def beyond_vmap():
    return Apply(lambda inputs: inputs if inputs.isfinite().all() else None)


def train(task, algorithm="d-psgd", start=gossamer.simulate, topology="ring", **settings):
    """Returns the results and the peers' models. Each batch is a whole shard."""
    trainer = {"steps": STEPS}
    results = start(
        task, out="run", force=True, algorithm=algorithm, topology=topology, trainer=trainer, **settings
    )
    files = sorted(Path("run").glob("*-*.safetensors"), key=lambda file: (len(file.name), file.name))
    return results, list(map(load_file, files))


def train_in_plain_pytorch(model, shards, loss=lambda model, x, y: cross_entropy(model(x), y)):
    replicas = [copy.deepcopy(model).train() for _ in shards]
    for _ in range(STEPS):
        for replica, pair in zip(replicas, shards, strict=True):
            replica.zero_grad()
            loss(replica, *pair).backward()
            torch.optim.SGD(replica.parameters(), 0.1).step()
        for copies in zip(*(replica.parameters() for replica in replicas), strict=True):
            stacked = torch.stack(copies).detach()
            for parameter, mixed in zip(copies, (stacked + stacked.roll(1, 0) + stacked.roll(-1, 0)) / 3):
                if parameter.requires_grad:
                    parameter.data = mixed
    return replicas


def assert_trained_like(saved, replicas, tolerance=2e-5):
    assert len(saved) == len(replicas)
    for tensors, replica in zip(saved, replicas):
        expected = {name: replica.state_dict()[name] for name in tensors}
        torch.testing.assert_close(tensors, expected, rtol=1e-4, atol=tolerance, check_dtype=False)


# Several inputs.


class Masked(nn.Module):
    def __init__(self, *middle):
        super().__init__()
        self.layers = mlp(*middle)

    def forward(self, values, mask):
        return self.layers(values * mask)


FORMS = {
    "tuple": lambda values: (values, values > 0),
    "list": lambda values: [values, values > 0],
    "dict": lambda values: {"mask": values > 0, "values": values},
    "mapping": lambda values: collections.UserDict(values=values, mask=values > 0),
}


def masked_loss(model, values, targets):
    return cross_entropy(model(values, values > 0), targets)


@pytest.mark.parametrize("middle", [nn.Identity(), beyond_vmap()], ids=["vmap", "loop"])
@pytest.mark.parametrize("source", ["data", "transform"])
@pytest.mark.parametrize("form", FORMS)
def test_inputs_become_the_arguments(form, source, middle):
    model, pack = Masked(middle), FORMS[form]
    if source == "data":
        task = Task(model, cross_entropy, [(pack(x), y) for x, y in SHARDS], (pack(TEST[0]), TEST[1]))
    else:
        task = Task(model, cross_entropy, SHARDS, TEST, lambda values, training: pack(values))
    results, saved = train(task)
    replicas = train_in_plain_pytorch(model, SHARDS, masked_loss)
    assert_trained_like(saved, replicas)
    expected = [masked_loss(each, *TEST).item() for each in replicas]
    assert results.peers.test_loss.tolist() == pytest.approx(expected, rel=1e-4)


def test_forward_with_one_parameter_gets_all_inputs():
    model = nn.Sequential(Apply(lambda inputs: inputs["values"] * inputs["mask"]), mlp())
    _, saved = train(Task(model, cross_entropy, SHARDS, TEST, lambda values, _: FORMS["dict"](values)))
    assert_trained_like(saved, train_in_plain_pytorch(model, [(FORMS["dict"](x), y) for x, y in SHARDS]))


@pytest.mark.parametrize("form", ["tuple", "dict"])
def test_partition_and_topology_function_see_all_inputs_of_a_dataset(form):
    model, (values, labels), seen = Masked(), samples(48, 0), []
    dataset = [(FORMS[form](x), y) for x, y in zip(values, labels)]
    data = torch.utils.data.default_collate(list(dataset))
    skewed = {"peers": 4, "trainer.partition": {"scheme": "equal-dirichlet", "alpha": 0.3}}
    task = Task(model, cross_entropy, data, data)
    _, saved = train(task, topology=lambda shards: seen.extend(shards) or "ring", **skewed)
    shards = [(inputs["values" if form == "dict" else 0], targets) for inputs, targets in seen]
    assert sum(len(targets) for _, targets in shards) == 48
    assert_trained_like(saved, train_in_plain_pytorch(model, shards, masked_loss))
    assert repr(task) == "<Task: Masked, 48 training and 48 test samples>"


def test_sweep_tells_apart_each_input(capfd):
    model, (values, labels) = Masked(), samples(4000, 0)

    def run(mask):
        data = collections.UserDict(values=values[:20], mask=mask[:20]), labels[:20]
        task = Task(model, cross_entropy, data, data)
        assert len(pickle.dumps(task)) < values.nbytes / 4
        rows = gossamer.sweep(task, peers=2, algorithm="d-psgd", steps=2, seeds=1, out="o", depends=[])
        return rows.test_loss.iloc[-1], "seed 1" in capfd.readouterr().err

    first, again, other = run(values > 0), run(values > 0), run(values < 0)
    assert first[1] and again == (pytest.approx(first[0]), False) and other[0] != pytest.approx(first[0])


@pytest.mark.parametrize(
    "data, message",
    [
        (({"a": TEST[0], "b": TEST[0][:2]}, TEST[1]), "2 inputs['b'] and 30 targets"),
        (({"a": TEST[0].tolist()}, TEST[1]), "the type list as its inputs['a']"),
        (({}, TEST[1]), "a tuple or a dict of tensors"),
        ([({"a": TEST[0]}, TEST[1]), ({"b": TEST[0]}, TEST[1])], "give all peers the same inputs"),
        ([((TEST[0],), TEST[1]), ((TEST[0][:, :2],), TEST[1])], "in its inputs[0]"),
    ],
    ids=["length", "list", "empty", "keys", "shape"],
)
def test_invalid_inputs(data, message):
    with pytest.raises(gossamer.ConfigError) as caught:
        Task(mlp(), cross_entropy, data, TEST)
    assert message in str(caught.value)


# One peer after the other.


def tied_and_unused():
    linear, norm = nn.Linear(8, 8, bias=False), nn.BatchNorm1d(8)
    model = mlp(linear, norm, beyond_vmap(), linear, norm, nn.Linear(8, 8))
    model[6].weight, model.unused = linear.weight, nn.Parameter(torch.ones(2))
    return model


def checkpointed(is_reentrant):
    block = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8))
    return mlp(Apply(functools.partial(checkpoint, use_reentrant=is_reentrant), block))


class Centred(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("centre", torch.zeros(8))

    def forward(self, inputs):
        if self.training:
            self.centre.data = self.centre * 0.9 + inputs.detach().mean(0) * 0.1
        return inputs - self.centre


MODELS = {
    "data": lambda: mlp(Centred()),
    "item": lambda: mlp(Apply(lambda inputs: inputs / inputs.max().item())),
    "cumulative": lambda: mlp(nn.BatchNorm1d(8, momentum=None)),
    "tied": tied_and_unused,
    "checkpoint": lambda: checkpointed(False),
    "reentrant": lambda: checkpointed(True),
    "spectral": lambda: mlp(beyond_vmap(), nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8))),
}


@ALGORITHMS
@pytest.mark.parametrize("name", MODELS)
def test_model_beyond_vmap_equals_plain_pytorch(name, algorithm):
    model = MODELS[name]()
    with pytest.warns(UserWarning, match="vmap cannot run the task, so it runs for one peer") as caught:
        _, saved = train(Task(model, cross_entropy, SHARDS, TEST), algorithm)
    assert sum("vmap" in str(each.message) for each in caught) == 1
    assert_trained_like(saved, train_in_plain_pytorch(model, SHARDS))
    for key, value in load_file("run/model.safetensors").items():
        if key.endswith("._u"):  # a mean of singular vectors is none
            assert torch.equal(value, saved[0][key]) and not torch.equal(value, saved[1][key])


def of_some_classes(outputs, targets):
    return cross_entropy(outputs[targets > 0], targets[targets > 0])


@pytest.mark.parametrize(
    "loss, transform, part",
    [
        (of_some_classes, lambda inputs, _: inputs, "the task, so"),
        (cross_entropy, lambda inputs, _: inputs / inputs.max().item(), "the task's transform, so"),
        (cross_entropy, lambda inputs, _: inputs[:, : 1 + int(inputs.max() * 100) % 5], "the task, so"),
    ],
    ids=["loss", "transform", "ragged"],
)
def test_loss_or_transform_beyond_vmap_equals_plain_pytorch(loss, transform, part):
    model = nn.Sequential(Apply(lambda inputs: inputs.sum(1, True).expand(-1, FEATURES)), mlp())
    with pytest.warns(UserWarning, match=part):
        _, saved = train(Task(model, loss, SHARDS, TEST, transform))
    replicas = train_in_plain_pytorch(model, SHARDS, lambda model, x, y: loss(model(transform(x, True)), y))
    assert_trained_like(saved, replicas)


@ALGORITHMS
def test_dropout_beyond_vmap_is_the_same_on_every_path(algorithm):
    task = Task(mlp(nn.Dropout(), beyond_vmap()), cross_entropy, SHARDS[:1] * 3, TEST)
    _, expected = train(task, algorithm, topology="empty")
    assert not torch.allclose(expected[0]["0.bias"], expected[1]["0.bias"], atol=1e-3)
    for start in on_engine, gossamer.launch:
        torch.testing.assert_close(train(task, algorithm, start, topology="empty")[1], expected)


def test_threads_give_the_results_of_one_core_also_if_only_some_peers_draw(monkeypatch):
    threads = set()

    def drop_some(inputs):
        threads.add(threading.get_ident())
        return nn.functional.dropout(inputs) if inputs.max() > 100 else inputs

    shards = [(x + 200 * (peer % 3 == 2), y) for peer, (x, y) in enumerate(SHARDS[:1] * 12)]
    model = nn.Sequential(Apply(lambda inputs: drop_some(inputs).tanh()), mlp(nn.BatchNorm1d(8)))
    task = Task(model, cross_entropy, shards, TEST)
    _, expected = train(task)
    assert len(threads) == 1
    monkeypatch.setattr(task_slices, "_CPU_ELEMENTS", 300)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(4)))
    torch.testing.assert_close(train(task)[1], expected, rtol=1e-4, atol=1e-5)
    assert len(threads) > 1


def test_vmap_may_fail_only_for_later_peers_in_threads(monkeypatch):
    monkeypatch.setattr(task_slices, "_CPU_ELEMENTS", 300)
    model = mlp(Apply(lambda inputs: inputs / inputs.max().item() if len(inputs) == 9 else inputs))
    shards = SHARDS[:1] * 6 + SHARDS[1:2] * 6
    _, saved = train(Task(model, cross_entropy, shards, TEST))
    assert_trained_like(saved, train_in_plain_pytorch(model, shards))


def test_rule_gets_losses_beyond_vmap():
    def rule(peer, x):
        for _ in peer.steps():
            peer.report(x)
        return peer.loss(x)

    model = mlp(nn.BatchNorm1d(8, momentum=None))
    results, saved = train(Task(model, cross_entropy, SHARDS, TEST), rule)
    assert not any(tensors["1.running_mean"].any() for tensors in saved)
    expected = [cross_entropy(model(x), y).item() for x, y in SHARDS]
    assert list(map(float, results.values)) == pytest.approx(expected)


def test_loop_under_autocast_uses_each_peers_weights():
    model = mlp(beyond_vmap())

    def loss(model, inputs, targets):
        with torch.autocast("cpu"):
            return cross_entropy(model(inputs), targets)

    with torch.autocast("cpu"):
        _, saved = train(Task(model, cross_entropy, SHARDS, TEST))
    assert_trained_like(saved, train_in_plain_pytorch(model, SHARDS, loss), 2e-3)


@ALGORITHMS
def test_bug_beyond_vmap_is_an_error_without_a_warning(algorithm):
    task = Task(mlp(beyond_vmap()), cross_entropy, [(x[:, :2], y) for x, y in SHARDS], TEST)
    with warnings.catch_warnings(action="error"), raises("failed on a training batch", "be multiplied"):
        train(task, algorithm)


def follow(layer, inputs):
    if layer.training:
        layer.bias.data = layer.bias.data * 0.9 + inputs.data.mean(0)
    return layer(inputs)


def shrink(layer, inputs):
    if layer.training:
        layer.weight.data.mul_(0.9)
    return layer(inputs)


def test_loop_refuses_what_the_peers_would_share_or_lose():
    scale, model = torch.ones((), requires_grad=True), mlp(beyond_vmap())
    teacher = mlp(Apply(follow, nn.Linear(8, 8).requires_grad_(False)))
    for own_model, loss, message in [
        (model, lambda x, y: cross_entropy(x * scale, y), "not the peer's own"),
        (model, lambda x, y: cross_entropy(x, y) + model[0].bias.sum(), "not the peer's own"),
        (teacher, cross_entropy, "has changed its parameter 1.inner.bias"),
        (mlp(beyond_vmap(), Apply(shrink, nn.Linear(8, 8))), cross_entropy, "its parameter 2.inner.weight"),
        (mlp(Apply(shrink, nn.Linear(8, 8).requires_grad_(False))), cross_entropy, "1.inner.weight"),
    ]:
        with raises(message):
            train(Task(own_model, loss, SHARDS, TEST))
    assert scale.grad is None and model[0].bias.grad is None


# A frozen base.


class Adapted(nn.Module):
    """LoRA in float32 on a base in bfloat16, which has a buffer."""

    def __init__(self, middle):
        super().__init__()
        self.base = nn.Linear(FEATURES, CLASSES).bfloat16().requires_grad_(False)
        self.adapter = nn.Sequential(nn.Linear(FEATURES, 2), middle, nn.Linear(2, CLASSES))
        self.register_buffer("scale", torch.full((CLASSES,), 0.3).bfloat16())

    def train(self, mode=True):
        super().train(mode)
        self.base.eval().requires_grad_(False)
        return self

    def forward(self, inputs):
        assert self.scale.dtype == torch.bfloat16
        ADDRESSES.add(self.base.weight.data_ptr())
        return self.base(inputs.bfloat16()) * self.scale + self.adapter(inputs)


ADDRESSES = set()


@ALGORITHMS
@pytest.mark.parametrize("middle", [nn.Identity(), beyond_vmap()], ids=["vmap", "loop"])
def test_frozen_base_in_bfloat16_is_the_users_own(middle, algorithm):
    model = Adapted(middle)
    ADDRESSES.clear()
    _, saved = train(Task(model, cross_entropy, SHARDS, TEST), algorithm)
    assert ADDRESSES == {model.base.weight.data_ptr()}
    assert saved[0]["base.weight"].dtype == torch.bfloat16
    assert_trained_like(saved, train_in_plain_pytorch(model, SHARDS), 1e-3)


@pytest.mark.parametrize("middle", [nn.Identity(), beyond_vmap()], ids=["vmap", "loop"])
def test_trainable_weights_and_statistics_in_bfloat16_are_kept_in_float32(middle):
    model = mlp(nn.BatchNorm1d(8), middle).bfloat16()
    task = Task(model, cross_entropy, SHARDS, TEST, lambda inputs, _: inputs.bfloat16())
    _, saved = train(task)
    assert {tensor.dtype for tensor in saved[0].values()} == {torch.float32, torch.int64}
    assert_trained_like(saved, train_in_plain_pytorch(model.float(), SHARDS), 0.02)


class Merging(nn.Linear):
    def train(self, mode=True):
        if mode != self.training:
            self.bias.data += -1 if mode else 1
        return super().train(mode)


@pytest.mark.parametrize("mode", [True, False])
def test_layer_that_merges_does_not_change_the_users_base(mode):
    model = mlp(Merging(8, 8).requires_grad_(False)).train(mode)
    before = model[1].bias.clone()
    _, saved = train(Task(model, cross_entropy, SHARDS, TEST))
    assert torch.equal(model[1].bias, before)
    assert_trained_like(saved, train_in_plain_pytorch(model, SHARDS))


# Hugging Face.

SIZES = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}


def padded_text(count, seed):
    generator = torch.Generator().manual_seed(seed)
    mask = torch.arange(6) < torch.randint(2, 7, (count, 1), generator=generator)
    tokens = torch.randint(1, 20, (count, 6), generator=generator) * mask
    return {"input_ids": tokens, "attention_mask": mask.long()}, tokens[:, 0] % 2


def bert(transformers, peft):
    without_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    config = transformers.BertConfig(vocab_size=20, **without_dropout, **SIZES)
    return transformers.BertForSequenceClassification(config)


def llama_with_lora(transformers, peft, dtype=torch.float32):
    config = transformers.LlamaConfig(vocab_size=20, pad_token_id=0, initializer_range=0.3, **SIZES)
    model = transformers.LlamaForSequenceClassification(config).to(dtype)
    model.activation_checkpointing_enable()
    return peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS", r=2))


@pytest.mark.long  # imports Transformers
@pytest.mark.parametrize("algorithm, start", [(d_psgd, gossamer.simulate), ("d-psgd", gossamer.launch)])
@pytest.mark.parametrize(
    "build, tolerance",
    [(bert, 2e-5), (llama_with_lora, 2e-5), (functools.partial(llama_with_lora, dtype=torch.bfloat16), 0.02)],
    ids=["bert", "lora", "lora-bfloat16"],
)
def test_hugging_face_classifier_on_padded_text(build, tolerance, algorithm, start):
    transformers = pytest.importorskip("transformers")
    model = build(transformers, pytest.importorskip("peft"))
    shards, (inputs, labels) = [padded_text(8, peer) for peer in range(3)], padded_text(1100, 9)
    test = transformers.BatchEncoding(inputs), labels
    results, saved = train(Task(model, cross_entropy, shards, test), algorithm, start)
    replicas = train_in_plain_pytorch(model, shards, lambda model, x, y: model(**x, labels=y).loss)
    assert_trained_like(saved, replicas, tolerance)
    for replica, row in zip(replicas, results.peers.itertuples(), strict=True):
        logits = replica.eval()(**inputs).logits.float()
        assert row.test_loss == pytest.approx(cross_entropy(logits, labels).item(), abs=tolerance)
        accuracy = (logits.argmax(1) == labels).float().mean().item()
        assert row.accuracy == pytest.approx(accuracy, abs=2 * tolerance)


def test_attention_under_vmap_does_not_warn():
    layer = nn.TransformerEncoderLayer(4, 2, 4, dropout=0, batch_first=True)
    model = mlp(nn.Unflatten(1, (2, 4)), layer, nn.Flatten())
    with warnings.catch_warnings(action="error"):
        _, saved = train(Task(model, cross_entropy, SHARDS, TEST))
    assert_trained_like(saved, train_in_plain_pytorch(model, SHARDS))


ACTIVATIONS = {}


def with_hook():
    model = mlp()
    model[0].register_forward_hook(lambda module, inputs, outputs: ACTIVATIONS.update(hidden=outputs))
    return model


def with_activation_penalty(outputs, targets):
    return cross_entropy(outputs, targets) + ACTIVATIONS.pop("hidden").square().mean()


@pytest.mark.parametrize(
    ("build", "loss"),
    [
        (with_hook, with_activation_penalty),
        (lambda: mlp(nn.BatchNorm1d(8, track_running_stats=False)), cross_entropy),
        (lambda: mlp(Apply(lambda hidden: hidden - hidden.topk(3, dim=0).values[-1])), cross_entropy),
    ],
    ids=["hook", "batch-statistics", "needs-three-samples"],
)
def test_large_test_set_is_not_split_if_that_changes_the_loss(build, loss):
    inputs, labels = samples(3000, 9)
    inputs[1500:] += 3
    model = build()
    results, _ = train(Task(model, loss, SHARDS, (inputs, labels)))
    model.load_state_dict(load_file("run/model.safetensors"))
    assert results.runs.test_loss.item() == pytest.approx(loss(model.eval()(inputs), labels).item(), rel=1e-5)


def test_model_that_sets_itself_up_trains_after_one_call():
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    config = transformers.BertConfig(vocab_size=50, output_hidden_states=True, **sizes)
    model = transformers.BertForSequenceClassification(config)
    data = {"input_ids": torch.randint(50, (16, 6))}, torch.randint(2, (16,))
    settings = {"algorithm": "d-psgd", "trainer": {"steps": 2}}
    with pytest.raises(gossamer.ConfigError, match="call it once before you make the task"):
        gossamer.simulate(Task(model, cross_entropy, data, data), 2, **settings)
    model(**data[0])
    assert gossamer.simulate(Task(model, cross_entropy, data, data), 2, **settings).runs.test_loss.item() < 1
