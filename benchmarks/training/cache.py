"""Keeps finished runs on disk."""

import contextlib
import json
import re
import sys
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.workloads import read_text

from .methods import METHODS


@dataclass(frozen=True)
class Cache:
    """Performs the runs that are not yet in ``output``, and passes ``settings`` to configurable methods."""

    output: Path
    settings: dict[str, Any] = field(default_factory=dict)

    def path(self, method: str, key: list[Any]) -> Path:
        text = f"{zlib.crc32(read_text().encode()):08x}"
        name = re.sub(r"[^\w.]+", "-", " ".join(map(str, [*key, text, self._settings(method)])))
        return self.output / "runs" / method / f"{name.strip('-')}.json"

    def get(self, method: str, key: list[Any], run: Callable[[dict[str, Any]], Any]) -> Any:
        """Returns the result of ``run(settings)``, after a round trip through JSON."""
        path = self.path(method, key)
        if not path.exists():
            print(f"running {method} {path.stem}", file=sys.stderr, flush=True)
            with contextlib.redirect_stdout(sys.stderr):
                result = run(self._settings(method))
            path.parent.mkdir(parents=True, exist_ok=True)
            path.with_suffix(".part").write_text(json.dumps(result))
            path.with_suffix(".part").rename(path)
        return json.loads(path.read_text())

    def _settings(self, method: str) -> dict[str, Any]:
        return self.settings if method in METHODS and METHODS[method].configurable else {}
