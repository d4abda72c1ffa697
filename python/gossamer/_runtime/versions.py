"""Checks the installed releases of PyTorch and the frameworks, which pip does only for requested extras."""

import re
import warnings
from types import ModuleType

from .errors import ConfigError

# The oldest tested release and the newest tested minor release. The extras in pyproject.toml have the same
# ranges.
TESTED: dict[str, tuple[str, str | None]] = {
    "accelerate": ("1.10", "1.16"),
    "lightning": ("2.5.3", "2.6"),
    "torch": ("2.6", None),  # the tests install the latest release
    "torchtitan": ("0.4", "0.4"),
    "transformers": ("5.6", "5.27"),
}


def requirement(name: str) -> str:
    """Returns the tested range in pip's syntax."""
    oldest, newest = TESTED[name]
    if not newest:
        return f"{name}>={oldest}"
    major, minor = _release(newest)[:2]
    return f"{name}>={oldest},<{major}.{minor + 1}"


def check_version(package: ModuleType) -> None:
    """Raises ConfigError if a package is older than the tested range, and warns if it is newer."""
    name, version = package.__name__, package.__version__
    oldest, newest = TESTED[name]
    remedy = f"run `pip install '{requirement(name)}'`"
    if _release(version) < _release(oldest):
        raise ConfigError(f"{name} {version} is installed, but Gossamer needs {oldest} or later; {remedy}")
    if newest and _release(version)[:2] > _release(newest):
        warnings.warn(
            f"{name} {version} is installed, but Gossamer overrides some of its internals and has only been "
            f"tested up to {newest}; upgrade Gossamer, or {remedy}",
            stacklevel=2,
        )


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]
