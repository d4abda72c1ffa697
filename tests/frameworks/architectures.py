"""Tiny versions of common architectures, with a shared interface and a learnable synthetic task."""

import timm
import torch
import torchvision
import transformers as hf
from torch import nn
from torch.nn.functional import cross_entropy

CLASSES, VOCABULARY, LENGTH, PIXELS = 4, 32, 8, 16
LAYERS = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
TOKENS = {"vocab_size": VOCABULARY, "bos_token_id": 1, "eos_token_id": 2}
DECODER = {**LAYERS, **TOKENS, "num_key_value_heads": 1}


def make_samples(count, seed):
    """Returns samples whose tokens and image both depend on the label."""
    patterns = torch.randn(CLASSES, 3, 1, 1, generator=torch.Generator().manual_seed(0))
    noise = torch.randn(count, 3, PIXELS, PIXELS, generator=torch.Generator().manual_seed(seed))
    return [
        {
            "index": index,
            "tokens": (index + torch.arange(LENGTH) * (1 + index % CLASSES)) % VOCABULARY,
            "image": patterns[index % CLASSES] + noise[index],
            "labels": index % CLASSES,
        }
        for index in range(count)
    ]


def language_loss(network, tokens, image, labels):
    return network(input_ids=tokens, labels=tokens).loss


def image_loss(network, tokens, image, labels):
    return cross_entropy(network(image).float(), labels)


def contrastive_loss(network, tokens, image, labels):
    return network(input_ids=tokens, pixel_values=image, return_loss=True).loss


def from_config(model_class, **config):
    return lambda: model_class(model_class.config_class(**config))


def convnet():
    return nn.Sequential(
        nn.Conv2d(3, 8, 4, stride=4, bias=False),
        nn.BatchNorm2d(8, momentum=0.5),
        nn.ReLU(),
        nn.Flatten(),
        nn.Dropout(0.1),
        nn.Linear(128, CLASSES),
    )


ARCHITECTURES = {
    "gpt2": (from_config(hf.GPT2LMHeadModel, n_embd=16, n_layer=1, n_head=2, **TOKENS), language_loss),
    "llama": (from_config(hf.LlamaForCausalLM, **DECODER), language_loss),
    "mixtral": (from_config(hf.MixtralForCausalLM, num_local_experts=8, **DECODER), language_loss),
    "bert": (from_config(hf.BertForMaskedLM, **LAYERS, **TOKENS), language_loss),
    "t5": (
        from_config(
            hf.T5ForConditionalGeneration,
            d_model=16,
            d_kv=4,
            d_ff=32,
            num_layers=1,
            vocab_size=VOCABULARY,
            decoder_start_token_id=0,
        ),
        language_loss,
    ),
    "clip": (
        from_config(
            hf.CLIPModel,
            text_config={**LAYERS, **TOKENS},
            vision_config={**LAYERS, "image_size": PIXELS, "patch_size": 8},
            projection_dim=8,
        ),
        contrastive_loss,
    ),
    "resnet": (lambda: timm.create_model("resnet10t", channels=(8,) * 4, num_classes=CLASSES), image_loss),
    "convnext": (
        lambda: timm.models.ConvNeXt(3, CLASSES, depths=(1,) * 4, dims=(8,) * 4, output_stride=16),
        image_loss,
    ),
    "mixer": (
        lambda: timm.models.MlpMixer(CLASSES, PIXELS, patch_size=4, num_blocks=1, embed_dim=16),
        image_loss,
    ),
    "vit": (lambda: timm.models.VisionTransformer(PIXELS, 4, 3, CLASSES, embed_dim=24, depth=1), image_loss),
    "densenet": (lambda: torchvision.models.DenseNet(4, (1, 1), 8, num_classes=CLASSES), image_loss),
    "swin": (
        lambda: torchvision.models.SwinTransformer([4, 4], 8, [2], [2], [2, 2], num_classes=CLASSES),
        image_loss,
    ),
}
OTHER_MODELS = {
    "convnet": (convnet, image_loss),
    "pretrained": (
        lambda: timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=CLASSES),
        image_loss,
    ),
}


class Task(nn.Module):
    """Computes a network's loss, and records the samples and loss of each training batch."""

    def __init__(self, architecture, on_batch=lambda index, loss: loss):
        super().__init__()
        build, self.criterion = {**ARCHITECTURES, **OTHER_MODELS}[architecture]
        self.network = build()
        self.on_batch = on_batch
        self.losses, self.samples = [], []

    def forward(self, index, tokens, image, labels):
        loss = self.criterion(self.network, tokens, image, labels)
        if self.training:
            self.losses.append(loss.item())
            self.samples += index.tolist()
            loss = self.on_batch(len(self.losses) - 1, loss)
        return {"loss": loss}
