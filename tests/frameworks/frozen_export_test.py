"""Loads the final model of a job in which most parameters are frozen."""

import peft
import pytest
import torch
import transformers
from huggingface_hub import PyTorchModelHubMixin
from launching import launch
from safetensors.torch import load_file, load_model
from torch import nn
from torch.testing import assert_close

import gossamer

FILE = "out/model.safetensors"
CONFIG = transformers.LlamaConfig(
    vocab_size=64, hidden_size=16, intermediate_size=32, num_hidden_layers=2, num_attention_heads=2
)


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class HubModel(nn.Module, PyTorchModelHubMixin):
    def __init__(self):
        super().__init__()
        self.base, self.norm = nn.Linear(16, 16), nn.LayerNorm(16)


def build(kind):
    torch.manual_seed(0)
    lora = peft.LoraConfig(r=2, target_modules=["q_proj"])
    model = HubModel() if kind == "hub" else transformers.LlamaForCausalLM(CONFIG)
    if kind == "peft":
        return peft.get_peft_model(model, lora)
    if kind == "injected":
        return peft.inject_adapter_in_model(lora, model)
    for name, parameter in model.named_parameters():
        parameter.requires_grad_("norm" in name)
    return nn.ModuleDict({"model": model.model}) if kind == "wrapped" else model


def train(kind):
    model = build(kind)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.SGD(trained, lr=0.1)
    with gossamer.join(model, optimizer, "d-psgd", out="out") as gossip:
        sum((parameter - gossip.rank).square().sum() for parameter in trained).backward()
        optimizer.step()
    if gossip.rank == 0:
        CONFIG.save_pretrained("out")
    return model.state_dict()


@pytest.mark.parametrize("kind", ["plain", "hub"])
def test_model_whose_class_can_load_the_file_is_saved_whole(kind):
    expected = launch(train, 2, kind)[0]
    loader = HubModel if kind == "hub" else transformers.AutoModelForCausalLM
    assert_close(loader.from_pretrained("out").state_dict(), expected, rtol=0, atol=0)


@pytest.mark.long_except("peft")
@pytest.mark.parametrize("kind", ["peft", "injected", "wrapped"])
def test_from_pretrained_rejects_a_file_without_the_base(kind):
    expected, model = launch(train, 2, kind)[0], build(kind)
    for loader in transformers.AutoModel, transformers.AutoModelForCausalLM:
        with pytest.raises(RuntimeError, match="mismatch"):
            loader.from_pretrained("out")

    trained = sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
    assert sum(tensor.numel() for tensor in load_file(FILE).values()) == trained
    load_model(model, FILE, strict=False)
    assert_close(model.state_dict(), expected, rtol=0, atol=0)
