"""Refers to the classes of optional libraries without importing them."""

import sys


def loaded_class(path: str) -> type | None:
    """Returns the class with this import path, or None if its module is not imported or lacks it."""
    module, _, name = path.rpartition(".")
    return getattr(sys.modules.get(module), name, None)


def is_instance(value: object, path: str) -> bool:
    """Like ``isinstance()``, for the class with this import path."""
    kind = loaded_class(path)
    return kind is not None and isinstance(value, kind)
