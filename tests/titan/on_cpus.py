"""Lets torchtitan, which needs GPUs, train a small Llama on CPUs. Import it before torchtitan's trainer.

It replaces only the device's memory statistics, the attention kernel, and the operations that CPUs lack.
"""

import dataclasses
import json
import random
import types
from pathlib import Path

import tokenizers
import torch
import transformers
from torch.distributed.fsdp import FSDPModule
from torchtitan.tools import utils

utils.device_type = "cpu"
utils.device_module = types.SimpleNamespace(
    current_device=lambda: 0,
    empty_cache=lambda: None,
    get_device_name=lambda _: "CPU",
    get_device_properties=lambda _: types.SimpleNamespace(total_memory=1),
    memory_stats=lambda _: {},
    reset_peak_memory_stats=lambda: None,
    set_device=lambda _: None,
    synchronize=lambda: None,
)
utils.get_local_device = lambda: torch.device("cpu")
utils.get_peak_flops = lambda _: 1e12


def _set_gradient_divide_factor(module, factor, original=FSDPModule.set_gradient_divide_factor):
    original(module, factor)
    module.set_force_sum_reduction_for_comms(True)  # instead of PREMUL_SUM


FSDPModule.set_gradient_divide_factor = _set_gradient_divide_factor


def _mm(left, right, dtype):
    return left.to(dtype) @ right.to(dtype)


def _addmm(term, left, right, dtype, *, out):
    return out.copy_(term + _mm(left, right, dtype))


_KERNELS = torch.library.Library("aten", "IMPL")  # for float32 gradients of bfloat16 weights
_KERNELS.impl("mm.dtype", _mm, "CPU")
_KERNELS.impl("addmm.dtype_out", _addmm, "CPU")

from torchtitan.components import data, loss  # noqa: E402
from torchtitan.components.data.text_datasets import TextProcessor  # noqa: E402
from torchtitan.models.common.attention import InnerAttention  # noqa: E402
from torchtitan.models.llama3 import build_model_config, flavors  # noqa: E402

WIDTH, HIDDEN, HEADS, WORDS, CONTEXT = 16, 32, 2, 32, 16


class CausalAttention(InnerAttention):
    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        pass

    def __init__(self, config):
        super().__init__()

    def forward(self, q_THK, k_THK, v_THV, **_):
        heads_first = [tensor.transpose(0, 1) for tensor in (q_THK, k_THK, v_THV)]
        return torch.nn.functional.scaled_dot_product_attention(*heads_first, is_causal=True).transpose(0, 1)


def write_assets(directory: Path):
    """Writes a pretrained model, its tokenizer, and documents of very different lengths."""
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=WORDS,
        hidden_size=WIDTH,
        intermediate_size=HIDDEN,
        num_attention_heads=HEADS,
        num_hidden_layers=1,
        initializer_range=0.3,
        rms_norm_eps=1e-5,
        rope_parameters={"rope_type": "default", "rope_theta": 500000.0},
    )
    transformers.LlamaForCausalLM(config).save_pretrained(directory)
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"w{i}": i for i in range(WORDS)}, "w0"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.save(str(directory / "tokenizer.json"))
    (directory / "tokenizer_config.json").write_text(json.dumps({"bos_token": "w1", "eos_token": "w2"}))
    generator, lines = random.Random(0), []
    for _ in range(400):
        first, length = generator.randrange(3, 16), generator.randrange(8, CONTEXT)
        lines.append(json.dumps({"text": " ".join(f"w{word}" for word in range(first, first + length))}))
    (directory / "documents.jsonl").write_text("\n".join(lines) + "\n")


def loader(assets: Path):
    """Its padding gives the processes different numbers of tokens."""
    source = data.IndexedJsonlSource.Config(patterns=(str(assets / "documents.jsonl"),))
    documents = data.SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    return data.GrainDataLoader.Config(dataset=data.FirstFitPackingConfig(dataset=documents))


def shrink(config, assets: Path):
    """Replaces the model and the data of a recipe for Llama 3."""
    model = build_model_config("debugmodel", seq_len=CONTEXT, parallelism=config.parallelism)
    model.dim, model.vocab_size, model.local_compile_regions = WIDTH, WORDS, []
    model.tok_embeddings.num_embeddings = model.lm_head.out_features = WORDS
    model.tok_embeddings.embedding_dim = model.lm_head.in_features = model.norm.normalized_shape = WIDTH
    model.layers = flavors._build_llama3_layers(
        n_layers=1,
        dim=WIDTH,
        n_heads=HEADS,
        hidden_dim=HIDDEN,
        rope=flavors.ComplexRoPE.Config(dim=WIDTH // HEADS, max_context_length=CONTEXT, theta=500000),
        attn_backend="varlen",
        enable_sp=config.parallelism.enable_sequence_parallel,
    )
    attention = model.layers[0].attention
    attention.inner_attention = CausalAttention.Config(
        sharding_config=attention.inner_attention.sharding_config
    )
    config.model, config.hf_assets_path, config.dataloader = model, str(assets), loader(assets)
    config.loss = loss.ChunkedLossWrapper.Config(
        num_chunks=2, loss_fn=loss.CrossEntropyLoss.Config(global_vocab_size=WORDS)
    )
    config.training.max_context_length = config.training.num_tokens_per_microbatch_per_dp_rank = CONTEXT
    config.training.mixed_precision_param = "float32"
    config.profiler.enable_profiling = config.metrics.enable_tensorboard = False
    config.checkpointer.initial_load_in_hf = True
