"""The name and the parameters of a rule. It does not import PyTorch."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any

from ..._runtime.errors import ConfigError

Rule = Callable[..., Any]


def rule_name(rule: Rule) -> str:
    """Returns what stands for the rule in the results. It includes the numbers that a partial has bound."""
    if not isinstance(rule, functools.partial):
        return str(getattr(rule, "__name__", type(rule).__name__))
    bound = [f"{name}={value}" for name, value in rule.keywords.items() if isinstance(value, int | float)]
    return f"{rule_name(rule.func)}({', '.join(bound)})" if bound else rule_name(rule.func)


def rule_parameters(rule: Rule) -> dict[str, Any]:
    """Returns the defaults of the parameters after ``peer`` and ``x``, or ``inspect.Parameter.empty``."""
    parameters = inspect.signature(rule).parameters
    given = _bind(rule, inspect.signature(rule).bind_partial, {}).arguments
    return {
        name: each.default
        for name, each in parameters.items()
        if name not in given and each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)
    }


def check_call(rule: Rule, params: Mapping[str, Any]) -> None:
    """Raises ConfigError unless the rule can be called with these keyword arguments."""
    _bind(rule, inspect.signature(rule).bind, params)


def _bind(
    rule: Rule, bind: Callable[..., inspect.BoundArguments], params: Mapping[str, Any]
) -> inspect.BoundArguments:
    try:
        return bind(None, None, **params)
    except TypeError as error:
        raise ConfigError(
            f"cannot call the rule as {rule_name(rule)}(peer, x, **params): {error}; it gets the peer and "
            "the initial weights, and `params` sets its other parameters"
        ) from None
