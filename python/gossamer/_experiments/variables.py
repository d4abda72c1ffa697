"""Finds the config keys that the environment sets."""

import os

from .._core import config_keys


def config_variables() -> dict[str, str]:
    """Returns the environment variables that set config keys."""
    keys = {part for key in config_keys() for part in (key, key.partition(".")[0])}
    names = {f"GOSSAMER_{key.upper().replace('.', '_')}" for key in keys}
    return {name: value for name, value in sorted(os.environ.items()) if name in names}
