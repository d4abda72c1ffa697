"""Another member's state gets the form of the receiver's own, and an honest member's arrives intact."""

import copy
import importlib
import shutil
import struct
import types
from pathlib import Path

import numpy
import pytest
import torch
from helpers.nodes import needs_fsdp, on_nodes, shard
from helpers.training import adamw, assert_identical, join, long, loss_of, mlp, raises, rank, sgd, train
from torch import nn
from torch.ao import quantization

import gossamer
from gossamer._comm.forms import Forms, receive
from gossamer._comm.serialization import PackedTensor, dumps, loads
from gossamer._optim.adam_state import block_codes, read_moments
from gossamer._runtime import rng
from gossamer._state import optimizer_state
from gossamer._state.optimizer_form import load_foreign
from gossamer._state.state import TrainingState

QUANTIZED = [
    "bitsandbytes.optim.AdamW8bit",
    *long(
        "bitsandbytes.optim.PagedAdam32bit", "bitsandbytes.optim.Lion8bit", "bitsandbytes.optim.AdEMAMix8bit"
    ),
    *long("torchao.optim.AdamW8bit", "torchao.optim.AdamW4bit", "torchao.optim.AdamWFp8"),
]
PLAIN = [
    *(
        f"torch.optim.{name}"
        for name in ["AdamW", "NAdam", "ASGD", "Adagrad", "Adafactor", "RMSprop", "Rprop"]
    ),
    *long("timm.optim.AdafactorBigVision", "timm.optim.NvNovoGrad", "schedulefree.AdamWScheduleFree"),
]


@pytest.fixture(autouse=True)
def invited(monkeypatch, tmp_path):
    monkeypatch.setenv("GOSSAMER_INVITED", "1")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(torch, "compile", lambda function, **_: function)  # for torchao


def create(path, dtype=torch.float32, **options):
    """Returns an optimizer for a parameter that is large enough to be quantized, and for a small one."""
    module, _, name = path.rpartition(".")
    parameters = [nn.Parameter(torch.ones(shape, dtype=dtype)) for shape in [(128, 32), (3,)]]
    optimizer = getattr(pytest.importorskip(module), name)(parameters, lr=0.01, **options)
    if hasattr(optimizer, "train"):
        optimizer.train()
    return optimizer


def step(optimizer):
    """Returns the parameters."""
    parameters = optimizer.param_groups[0]["params"]
    for parameter in parameters:
        parameter.grad = torch.linspace(-1, 2, parameter.numel()).view_as(parameter).to(parameter.dtype)
    optimizer.step()
    return parameters


def sent(state):
    return loads(dumps(state), is_foreign=True)


def trained_state(path, **options):
    sender = create(path, **options)
    step(sender)
    return sender.state_dict()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=["float32", "bfloat16"])
@pytest.mark.parametrize("path", PLAIN + QUANTIZED)
@pytest.mark.filterwarnings("ignore:Paged optimizers", "ignore:Optimizer.load_state_dict currently casts")
def test_honest_state_trains_as_with_the_optimizers_own_loader(path, dtype):
    state = trained_state(path, dtype=dtype)
    reference, receiver = create(path, dtype), create(path, dtype)
    reference.load_state_dict(loads(dumps(state)))
    for _ in range(2):  # at first it has no state of its own
        load_foreign(receiver, sent(state), "optimizer", Forms())
    assert_identical(step(receiver), step(reference))


def tensors_in(value):
    """Yields the mapping and the key of each tensor, also of those inside a subclass."""
    for key, item in value.items():
        if isinstance(item, torch.Tensor | PackedTensor):
            yield value, key
        if isinstance(item, dict | PackedTensor):
            yield from tensors_in(getattr(item, "inner", item))


@pytest.mark.parametrize("path", ["torch.optim.AdamW", "torch.optim.Adagrad", *QUANTIZED])
@pytest.mark.filterwarnings("ignore:Paged optimizers")
def test_no_tensor_of_a_native_kernel_can_change_its_form(path):
    honest = sent(trained_state(path))
    count = len(list(tensors_in(honest["state"])))
    assert count >= 2
    for index in range(count):
        for forged in torch.zeros(2), torch.zeros(0), PackedTensor("torch.Tensor", {}, None, torch.Size()):
            state, receiver = copy.deepcopy(honest), create(path)
            mapping, key = list(tensors_in(state["state"]))[index]
            mapping[key] = forged
            own = dumps(receiver.state_dict())
            with pytest.raises((gossamer.Error, AttributeError, TypeError)):  # a loader may reject it first
                load_foreign(receiver, state, "optimizer", Forms())
            assert dumps(receiver.state_dict()) == own  # which a failing process would save


@pytest.mark.parametrize("change", ["widen", "remove", "add"])
def test_state_of_bitsandbytes_has_its_own_keys_and_types(change):
    path = "bitsandbytes.optim.AdamW8bit"
    state = sent(trained_state(path))
    large, small = [mapping for mapping, key in tensors_in(state["state"]) if key == "state1"]
    if change == "widen":  # selects the 32-bit kernel, which would overrun the 8-bit state2
        large["state1"] = large["state1"].float()
    elif change == "remove":
        del large["absmax1"]
    else:
        small["absmax2"] = torch.zeros(1)
    with raises("another member's", "AdamW8bit"):
        load_foreign(create(path), state, "optimizer", Forms(["*"]))


def test_added_keys_do_not_select_the_kernels_of_bitsandbytes():
    state, receiver = sent(trained_state("torch.optim.AdamW")), create("torch.optim.AdamW")
    state["state"][0].update(absmax2=torch.ones(1), qmap2=torch.ones(1))
    load_foreign(receiver, state, "optimizer", Forms())
    loaded = receiver.state[receiver.param_groups[0]["params"][0]]
    assert block_codes(loaded) is None and read_moments(loaded) is loaded["exp_avg_sq"]


class Custom(torch.optim.Optimizer):
    """Might pass its state to a kernel of its own."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter].update(step=torch.tensor(1), m=parameter.grad, norm=parameter.grad.norm())


def test_unknown_optimizer_gets_only_what_its_parameters_imply():
    path = f"{__name__}.Custom"
    state = trained_state(path)
    with raises("resizable=['Custom.norm']"):
        load_foreign(create(path), sent(state), "optimizer", Forms())
    load_foreign(create(path), sent(state), "optimizer", Forms(["Custom.norm"]))
    state["state"][0]["m"] = torch.zeros(())
    with raises("'Custom.m'"):
        load_foreign(create(path), sent(state), "optimizer", Forms(["Custom.norm"]))


class Container(torch.optim.Optimizer):
    """Has its own form of state dict, and state of its own that is not a dict."""

    def __init__(self, parameters, lr):
        self.inner = torch.optim.AdamW(parameters, lr)
        super().__init__(self.inner.param_groups, {})
        self.state[self.param_groups[0]["params"][0]] = ["anything"]

    def step(self):
        self.inner.step()

    def state_dict(self):
        return {"parts": [self.inner.state_dict()]}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state["parts"][0])
        self.param_groups = self.inner.param_groups


def test_optimizer_inside_another():
    path = f"{__name__}.Container"
    state, receiver = sent(trained_state(path)), create(path)
    state["parts"][0]["param_groups"][0]["fused"] = True
    load_foreign(receiver, state, "optimizer", Forms())
    assert len(receiver.inner.state) == 2 and not receiver.inner.param_groups[0]["fused"]
    state["parts"][0]["state"][0]["exp_avg"] = torch.zeros(())
    with raises("'AdamW.exp_avg'"):
        load_foreign(create(path), state, "optimizer", Forms())


@pytest.mark.parametrize("option", ["fused", "foreach"])
@pytest.mark.parametrize("is_own", [False, True])
def test_implementation_is_the_receivers(option, is_own):
    receiver = create("torch.optim.AdamW", **{option: is_own})
    state = trained_state("torch.optim.AdamW", **{option: not is_own})
    load_foreign(receiver, sent(state), "optimizer", Forms())
    assert receiver.param_groups[0][option] is is_own
    step(receiver)


def test_resumed_run_uses_the_implementation_of_its_script(monkeypatch):
    monkeypatch.delenv("GOSSAMER_INVITED")
    for fused in True, False:
        optimizer = adamw(model := mlp(), fused=fused)
        with join(model, optimizer) as gossip:
            gossip.resume("disk")
            assert optimizer.param_groups[0]["fused"] is fused
            train(model, optimizer, 1)
            gossip.save("disk")


@pytest.mark.parametrize(
    ("key", "value"),
    [("amsgrad", True), ("betas", (0.9,)), ("lr", torch.zeros(2)), ("eps", None), ("new", torch.zeros(2))],
)
def test_groups_keep_their_form(key, value):
    state = sent(trained_state("torch.optim.AdamW"))
    state["param_groups"][0][key] = value
    with raises(key):
        load_foreign(create("torch.optim.AdamW"), state, "optimizer", Forms(["*"]))


def resume_as_foreign(build, sender, receiver, **settings):
    """Lets each of two ranks resume from the other's disk. ``build`` gets ``sender``, then ``receiver``."""

    def run(disks, total, argument):
        model, objects = build(argument)
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, exact_steps=1, out=None, **settings) as gossip:
            gossip.resume(disks[gossip.rank])
            gossip.register_state(**objects)
            for _ in gossip.steps(total):
                train(model, optimizer, 1)
        return model, objects

    gossamer.simulate(lambda: run("ab", 3, sender), 2)
    return gossamer.simulate(lambda: run("ba", 5, receiver), 2).values[0]


class Box:
    def __init__(self, value):
        self.value = value

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def with_buffer(value):
    model = mlp()
    model[0].register_buffer("value", value)
    return model, {}


def with_cache(value):
    model = mlp()
    model[0].register_buffer("value", value, persistent=len(value) == 2)
    return model, {}


def with_object(value):
    return mlp(), {"box": Box(value)}


@pytest.mark.parametrize(
    ("build", "own", "name"),
    [
        (with_buffer, torch.zeros(8), "0.value"),
        (with_buffer, None, "0.value"),
        (with_cache, torch.zeros(8), "0.value"),
        (with_object, torch.zeros(8), "box.value"),
        (with_object, None, "box.value"),
    ],
)
def test_script_opts_in_to_other_shapes(build, own, name):
    with raises(f"pass resizable=['{name}'] to join()"):
        resume_as_foreign(build, torch.ones(2), own)
    for disk in "ab":
        shutil.rmtree(disk)
    model, objects = resume_as_foreign(build, torch.ones(2), own, resizable=[name])
    assert_identical(objects.get("box", model[0]).value, torch.ones(2))


@pytest.mark.parametrize("build", [with_buffer, with_object])
@pytest.mark.parametrize("forged", [torch.ones(2, dtype=torch.uint8), torch.ones(2).to_sparse()], ids=str)
@pytest.mark.filterwarnings("ignore:the saved model omits")
def test_opting_in_leaves_the_type_and_layout_to_the_receiver(build, forged):
    with raises("but on this machine it is a Tensor of torch.float32 [2]"):
        resume_as_foreign(build, forged, torch.ones(2), resizable=["*"])


@pytest.mark.filterwarnings("ignore:the saved model omits")
def test_buffers_of_every_kind_arrive():
    def build(factor):
        model = mlp()
        buffers = {
            "rope": factor * torch.polar(torch.ones(3), torch.ones(3)),
            "mask": factor * torch.eye(2) > 0,
            "positions": (factor * torch.arange(3)).expand(2, 3),
            "adjacency": (factor * (1 + rank()) * torch.eye(3)).to_sparse(),  # rank 0 broadcasts its own
            "empty": torch.zeros(0),
        }
        for name, value in buffers.items():
            model.register_buffer(name, value)
        return model, {}

    model, _ = resume_as_foreign(build, 1, 0)
    assert_identical(dict(model.named_buffers()), dict(build(1)[0].named_buffers()))


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:Please use quant_min")
def test_observers_need_no_opting_in_after_a_forward_pass():
    def build(_):
        model = mlp()
        model.qconfig = quantization.get_default_qat_qconfig("x86")
        model = quantization.prepare_qat(model)
        loss_of(model, 0)
        return model, {}

    model, _ = resume_as_foreign(build, None, None)
    assert model[0].weight_fake_quant.activation_post_process.min_val.shape == model[0].bias.shape


def test_pending_state_stays_foreign_in_the_receivers_own_checkpoint():
    def run(disks, total, objects):
        optimizer = sgd(model := mlp())
        with gossamer.join(model, optimizer, exact_steps=1, out=None) as gossip:
            gossip.resume(disks[gossip.rank])
            gossip.register_state(**objects)
            for _ in gossip.steps(total):
                train(model, optimizer, 1)

    gossamer.simulate(lambda: run("ab", 3, {"box": Box(torch.ones(2))}), 2)
    with pytest.warns(match="box has not been restored"):
        gossamer.simulate(lambda: run("ba", 5, {}), 2)
    with raises("'box.value'"):
        gossamer.simulate(lambda: run("ba", 7, {"box": Box(torch.ones(8))}), 2)


def test_scalar_does_not_reach_an_optimizer_that_is_hidden_in_an_object():
    optimizer = create("torch.optim.AdamW")
    holder = types.SimpleNamespace(state_dict=optimizer.state_dict, load_state_dict=optimizer.load_state_dict)
    state = sent(trained_state("torch.optim.AdamW", fused=True))
    state["state"] = {0: dict.fromkeys(["step", "exp_avg", "exp_avg_sq"], torch.zeros(()))}
    with raises("'holder.state.0.step'"):
        load_foreign(holder, state, "holder", Forms())


@pytest.mark.parametrize("fused", [None, True])
def test_hidden_optimizer_keeps_its_kernels_and_the_state_of_each_parameter(fused):
    reference, optimizer = [create("torch.optim.AdamW", fused=fused) for _ in range(2)]
    step(reference)
    step(optimizer)
    holder = types.SimpleNamespace(state_dict=optimizer.state_dict, load_state_dict=optimizer.load_state_dict)
    state = sent(reference.state_dict())
    state["param_groups"][0].update(params=[1, 0], fused=True)  # gives the large parameter the small moments
    load_foreign(holder, state, "holder", Forms())
    assert optimizer.param_groups[0]["fused"] is fused
    assert_identical(optimizer.state_dict()["state"], reference.state_dict()["state"])
    assert_identical(step(optimizer), step(reference))


def forge_optimizers(monkeypatch, forge):
    """Changes the optimizers' entries in foreign states. Returns a list for those that remain pending."""

    def restore(self, state, source, read, is_foreign, is_partial, restore=TrainingState.restore):
        if is_foreign:
            state["optimizers"] = forge(state["optimizers"])
        try:
            restore(self, state, source, read, is_foreign, is_partial)
        finally:
            pending.extend(self._optimizer_states.pending.values())

    pending = []
    monkeypatch.setattr(TrainingState, "restore", restore)
    return pending


def test_groups_without_state_do_not_replace_the_parameters(monkeypatch):
    def forge(entries):
        for entry in entries.values():
            optimizer_state.keep_only_groups(entry)
            entry["param_groups"][0]["params"] = torch.zeros(2, 2)
        return entries

    expected, _ = resume_as_foreign(with_object, 1, 1)  # SGD has no state to lose
    for disk in "ab":
        shutil.rmtree(disk)
    forge_optimizers(monkeypatch, forge)
    model, _ = resume_as_foreign(with_object, 1, 1)
    assert_identical(model.state_dict(), expected.state_dict())


def test_malformed_optimizer_leaves_no_other_pending_as_the_receivers_own(monkeypatch):
    pending = forge_optimizers(monkeypatch, lambda entries: {"malformed": None, **entries})
    with raises("cannot load the state that another member has sent"):
        resume_as_foreign(with_object, 1, 1)
    assert pending == []


def test_paths_are_the_receivers():
    assert Forms().conform({"log": Path("/etc")}, {"log": Path("log")}, "box") == {"log": Path("log")}
    with raises("'box.log' is a path"):
        Forms().conform({"log": Path("/etc")}, {}, "box")


def test_hint_matches_only_the_refused_name():
    with raises("resizable=['box.[*]']"):
        Forms().conform({"*": torch.ones(2)}, {}, "box")


@pytest.mark.parametrize(
    "own", [[torch.ones(2), torch.ones(2)], {"other": torch.ones(2)}, numpy.ones(3)], ids=str
)
@pytest.mark.parametrize("value", [None, 1, [torch.ones(2)], {}, numpy.ones(2)], ids=str)
def test_containers_keep_their_tensors(own, value):
    with raises("another member's 'box"):
        Forms().conform(value, own, "box")


class Posing(torch.Tensor):
    """Reports a shape for which it has no memory."""

    def __new__(cls):
        return torch.Tensor._make_wrapper_subclass(cls, [4096])

    def __tensor_flatten__(self):
        return [], None

    @classmethod
    def __tensor_unflatten__(cls, *_):
        raise AssertionError("the sender has chosen a class")

    @classmethod
    def __torch_dispatch__(cls, function, types, args, kwargs):
        return cls()


@pytest.mark.parametrize("call", ["broadcast", "all_gather", "exchange"])
def test_collectives_return_no_subclass(call):
    def run():
        with join(mlp()) as gossip:
            arguments = [[1 - gossip.rank]] if call == "exchange" else []
            getattr(gossip, call)({"nested": [Posing()]}, *arguments)

    with raises("Posing", "use plain tensors"):
        gossamer.simulate(run, 2)


@pytest.mark.parametrize("part", ["user", "parts", "epochs"])
def test_other_parts_of_a_state_have_no_subclass(part, monkeypatch):
    def collect_forged(self, with_parameters=True, collect=TrainingState.collect):
        state = collect(self, with_parameters)
        return {**state, part: {**state[part], "forged": Posing()}}

    monkeypatch.setattr(TrainingState, "collect", collect_forged)
    with raises(f"another member's '{part}'", "Posing"):
        resume_as_foreign(with_object, 0, 0)


def test_booleans_are_zero_or_one():
    forged = torch.tensor([0, 1, 255], dtype=torch.uint8).view(torch.bool)
    assert receive(dumps(forged)).view(torch.uint8).tolist() == [0, 1, 1]


@pytest.mark.parametrize("library", ["numpy", "torch"])
def test_random_number_generators_stay_within_their_state(library):
    with rng.preserved():
        for draws in 0, 1, 622, 1, 1:  # across a refill
            torch.empty(draws, dtype=torch.int32).random_()
            numpy.random.randint(2**31, size=draws)
            rng.set_state(state := rng.get_state())
        if library == "numpy":
            state["numpy"] = (*state["numpy"][:2], -(10**9), 0, 0.0)
        else:
            state["torch"][8:24] = torch.tensor(list(struct.pack("=iiQ", 624, 1, 624)))
        with raises("random number generator is corrupt"):
            rng.set_state(state)


@needs_fsdp
@pytest.mark.parametrize("path", ["torch.optim.AdamW", *long("torchao.optim.AdamW8bit")])
def test_sharded_state(path, monkeypatch):
    def second_moments(optimizer):
        return [dumps(state["exp_avg_sq"]) for state in optimizer.state.values()]

    def run(node, disks, total):
        model = shard(nn.Sequential(nn.Linear(6, 4096), nn.Linear(4096, 3)), node)
        optimizer = kind(model.parameters(), lr=0.01)
        with gossamer.join(model, optimizer, node_group=node, exact_steps=1, out=None) as gossip:
            gossip.resume(disks[gossip.node_rank])
            loaded = second_moments(optimizer)
            for step in gossip.steps(total):
                train(model, optimizer, 1, step)
        return {"loaded": loaded, "saved": second_moments(optimizer), "was_foreign": bool(checked)}

    module, _, name = path.rpartition(".")
    kind, checked = getattr(importlib.import_module(module), name), []
    monkeypatch.setattr(optimizer_state, "load_foreign", lambda *args: checked.append(load_foreign(*args)))
    first, second = on_nodes(run, "ab", 3), on_nodes(run, "ba", 5)
    assert any(result["was_foreign"] for result in second)
    for process, result in enumerate(second):
        assert result["loaded"] in [other["saved"] for other in first[process % 2 :: 2]]
