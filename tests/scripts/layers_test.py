"""Checks the include graph against docs/development/architecture.md, and header rules that compilers miss."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

ROOT = Path(__file__).resolve().parents[2]
ARCHITECTURE = (ROOT / "docs/development/architecture.md").read_text()
DIRECTORY_ROW = re.compile(r"^\| `([\w/]+)/` \|", re.M)

# A layer may include itself and the layers before it.
LAYERS = DIRECTORY_ROW.findall(ARCHITECTURE.partition("### Other directories")[0])
# These components are restricted further, to keep them independent of each other.
ALLOWED_COMPONENTS = {
    "kernels": {"base"},
    "transports": {"base"},
    "examples": set(),
}
# Words that are not the field's terms, and what to write instead.
STANDARD_TERMS = {
    "knock": "connection preamble",
    "switchboard": "port multiplexer",
    "scout": "run discovery",
    "inviter": "run announcer",
    "inquiry": "join query",
    "census": "safepoint",
    "rehears": "dry run",
    "meeting": "node barrier",
    "sessionworld": "SessionEnv",
    "recordkeeper": "MetricsLogger",
}

INCLUDE = re.compile(r'^\s*#\s*include\s*(["<])([^">]+)', re.M)
NAMESPACE_OR_TYPE = re.compile(
    r"^namespace ([\w:]+) \{"
    r"|^(?:class|struct|union|enum(?: class)?) (?:alignas\(\w+\) )?(\w+)(?: final)?(?: : [^;\n]*)? ?\{",
    re.M,
)


def read_sources(root: Path) -> dict[str, str]:
    return {
        path.relative_to(root).as_posix(): path.read_text()
        for directory in sorted(root.iterdir())
        if not directory.name.startswith((".", "build", "out")) and not (directory / "pyvenv.cfg").exists()
        for path in sorted(directory.rglob("*"))
        if path.suffix in (".h", ".cuh", ".hpp", ".cc", ".cpp", ".cu")
    }


def headers(sources):
    return {path: text for path, text in sources.items() if path.endswith((".h", ".cuh", ".hpp"))}


def layer_of(path: str) -> int | None:
    return next((index for index, layer in enumerate(LAYERS) if path.startswith(f"{layer}/")), None)


def layering_violations(sources):
    for path, text in sources.items():
        if layer_of(path) is None:
            yield f"{path}: its directory is not a layer in docs/development/architecture.md"
            continue
        component = path.split("/")[0]
        allowed = ALLOWED_COMPONENTS.get(component)
        for _, included in INCLUDE.findall(text):
            if layer_of(included) is None:
                continue
            restricted = allowed is not None and included.split("/")[0] not in {component, *allowed}
            if restricted or layer_of(included) > layer_of(path):
                yield f"{path}: must not include {included}"


def relative_includes(sources):
    for path, text in sources.items():
        for delimiter, included in INCLUDE.findall(text):
            if (delimiter == '"') != (layer_of(included) is not None) or "./" in included:
                yield f"{path}: {included}: project headers need quotes and the path from the root"


def unguarded_headers(sources):
    return [path for path, text in headers(sources).items() if "#pragma once" not in text.splitlines()]


def duplicate_types(sources):
    """Finds violations of the one-definition rule, which the linker does not report."""
    definitions = {}
    for path, text in headers(sources).items():
        namespace = ""
        for opened, name in NAMESPACE_OR_TYPE.findall(text):
            namespace = opened or namespace
            if name and (first := definitions.setdefault((namespace, name), path)) != path:
                yield f"{path}: {namespace}::{name} is also defined in {first}"


def nonstandard_terms(sources):
    for path, text in sources.items():
        for word, term in STANDARD_TERMS.items():
            if word in text.lower():
                yield f"{path}: write '{term}' instead of '{word}'"


RULES = [layering_violations, relative_includes, unguarded_headers, duplicate_types, nonstandard_terms]
VALID_TREE = {
    "base/a.h": "#pragma once\nnamespace gossamer {\nclass A final : public Base {\n};\nclass B;\n}",
    "gossip/b.h": '#pragma once\n#include "base/a.h"\n#include <vector>\n'
    "namespace inner {\nstruct A {\n};\n}",
    "runtime/config/c.cc": '#include "runtime/control/d.h"',
}


@pytest.mark.parametrize("rule", RULES)
def test_source_tree(rule):
    sources = read_sources(ROOT)
    assert INCLUDE.search(sources["base/result.cc"])
    assert not (violations := list(rule(sources))), "\n".join(violations)


@pytest.mark.parametrize("rule", RULES)
def test_accepts_valid_tree(rule):
    assert not list(rule(VALID_TREE))


@pytest.mark.parametrize(
    ("rule", "path", "text"),
    [
        (layering_violations, "base/c.cc", '  # include "gossip/b.h"'),
        (layering_violations, "transports/c.cc", "#include <kernels/vector.h>"),
        (layering_violations, "runtime/worker/c.cc", '#include "trainer/task.h"'),
        (layering_violations, "runtime/control/net/c.cc", '#include "runtime/config/options.h"'),
        (layering_violations, "runtime/group/data_plane/c.cc", '#include "runtime/plan/planner.h"'),
        (layering_violations, "runtime/plan/c.cc", '#include "runtime/session/session.h"'),
        (layering_violations, "runtime/coordination/c.cc", '#include "runtime/checkpoint/checkpointer.h"'),
        (layering_violations, "runtime/checkpoint/c.cc", '#include "runtime/worker/worker.h"'),
        (layering_violations, "runtime/config/c.cc", '#include "runtime/session/session.h"'),
        (layering_violations, "examples/c.cc", '#include "tests/support.h"'),
        (layering_violations, "examples/c.cc", '#include "base/a.h"'),
        (layering_violations, "include/gossamer/c.h", '#include "base/a.h"'),
        (layering_violations, "runtime/extra/c.cc", ""),
        (layering_violations, "extras/deep/c.cc", ""),
        (relative_includes, "base/c.cc", '#include "a.h"'),
        (relative_includes, "base/c.cc", '#include "../base/a.h"'),
        (relative_includes, "base/c.cc", '#include "sub/c.h"'),
        (relative_includes, "base/c.cc", "#include <base/a.h>"),
        (nonstandard_terms, "base/c.cc", "class CensusMessage;"),
        (unguarded_headers, "base/c.h", "// #pragma once"),
        (duplicate_types, "gossip/c.h", "namespace gossamer {\nclass B;\nstruct A {\n};\n}"),
    ],
)
def test_detects_violation(rule, path, text):
    (violation,) = rule({**VALID_TREE, path: text})
    assert violation.startswith(path)


def test_each_source_directory_has_one_row():
    files = [Path(path) for path in read_sources(ROOT)]
    for directory in ("benchmarks", "python", "tools"):
        files += [path.relative_to(ROOT) for path in (ROOT / directory).rglob("*.py")]
    described_as_a_whole = {"examples", "include", "tests"}
    directories = {path.parent.as_posix() for path in files if path.parts[0] not in described_as_a_whole}
    directories |= {layer for layer in LAYERS if any(path.is_relative_to(layer) for path in files)}
    assert sorted(DIRECTORY_ROW.findall(ARCHITECTURE)) == sorted(directories | described_as_a_whole)


def test_ignores_build_and_hidden_directories(tmp_path):
    for directory in ("base", "build-asan", ".git"):
        (tmp_path / directory).mkdir()
        (tmp_path / directory / "a.cc").touch()
    assert list(read_sources(tmp_path)) == ["base/a.cc"]
