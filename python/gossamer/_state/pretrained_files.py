"""Keeps ``from_pretrained()`` from initializing the parameters that a final model omits at random."""

from collections.abc import Collection

from torch import nn

from .._comm.tensors import clean_name
from .._runtime.classes import is_instance

_PEFT_LAYER = "peft.tuners.tuners_utils.BaseTunerLayer"
_TRANSFORMERS_MODEL = "transformers.modeling_utils.PreTrainedModel"
_HUB_MODEL = "huggingface_hub.hub_mixin.ModelHubMixin"


def has_adapters(model: nn.Module) -> bool:
    """Returns whether PEFT has replaced some layers, as for LoRA."""
    return any(is_instance(module, _PEFT_LAYER) for module in model.modules())


def placeholder_names(model: nn.Module, omitted: Collection[int]) -> list[str] | None:
    """Returns the names of the empty tensors that a file needs if it omits the parameters with these ids.

    ``from_pretrained()`` of Transformers accepts a parameter with or without the prefix of the base model,
    and fails if its shape is wrong. ``load_model(strict=False)`` ignores a name that the model lacks.

    Returns:
        None if the file must be complete instead, as for a model whose own class could load it.
    """
    names, inside, keys = [], set[nn.Module](), set(map(clean_name, model.state_dict(keep_vars=True)))
    for path, module in model.named_modules():
        is_root = not clean_name(f"{path}.").lstrip(".")
        if is_root and is_instance(module, _HUB_MODEL):
            return None
        if module in inside or not is_instance(module, _TRANSFORMERS_MODEL):
            continue
        if is_root and not has_adapters(module):
            return None
        inside.update(module.modules())
        missing = [name for name, parameter in module.named_parameters() if id(parameter) in omitted]
        aliases = (alias for name in missing for alias in _aliases(name, str(module.base_model_prefix)))
        if unused := next((alias for alias in aliases if alias not in keys), None):
            names.append(unused)
        elif missing:
            return None
    return sorted(set(names))


def _aliases(name: str, prefix: str) -> list[str]:
    """Returns the names under which ``from_pretrained()`` looks for a parameter."""
    name = clean_name(name).replace(".base_layer.", ".")
    if not prefix:
        return [name]
    return [name.removeprefix(f"{prefix}.") if name.startswith(f"{prefix}.") else f"{prefix}.{name}", name]
