#!/usr/bin/env python3
"""Prints docs/reference/api.md, the reference of the Python API, from the docstrings.

The page is committed, so that it can be read in the repository. After changing a public docstring, run:

    build/python/bin/python tools/api_reference.py >docs/reference/api.md
"""

import re
from pathlib import Path

import griffe
import griffe2md

ROOT = Path(__file__).resolve().parents[1]
INTRODUCTION = """# Python API

`tools/api_reference.py` generates this page from the docstrings in `python/gossamer`. For an introduction,
see [Write the training loop](python.md). [Configuration](configuration.md) lists the keys of `**settings`."""
SECTIONS = {
    "PyTorch": [
        "join",
        "Gossip",
        "GossipDataParallel",
        "DealtSampler",
        "local_device",
        "node_group",
        "register_optimizer",
    ],
    "Framework integrations": [
        "integrations.transformers.GossipTrainer",
        "integrations.accelerate.GossipAccelerator",
        "integrations.lightning.GossipStrategy",
        "integrations.torchtitan.with_gossip",
        "integrations.torchtitan.GossipTrainer",
    ],
    "NumPy": ["Session"],
    "Topologies": ["Topology", "Links", "Neighbours"],
    "Utilities": ["launch", "simulate", "sweep", "Task", "Peer", "partition", "results", "Results"],
    "Figures and tables": ["plot"],
    "Exceptions": [
        "Error",
        "ConfigError",
        "FinishedJobError",
        "PeerLostError",
        "QueueFullError",
        "SourceLostError",
    ],
}
# Users cannot import these names, so the page shows what they stand for. `Source` contains `StrPath`.
ALIASES = ["_experiments.statistics.Source", "_runtime.peer.StrPath", "_experiments.columns.PROGRESS"]
OTHER_TYPES = [
    "_state.epochs.EpochBatches",
    "_framework.gossip.FrameworkGossip",
]
# Docstrings cannot contain links, so they name the guides.
GUIDES = {
    "fault tolerance guide": "../guides/unreliable-machines.md",
    "migration guide": "../guides/migrating-from-ddp.md",
    "topology guide": "topologies.md",
}
STYLE = {
    "heading_level": 3,
    "inherited_members": False,
    "members_order": "source",
    "show_bases": False,
    "show_if_no_docstring": False,
    "summary": False,
}


def render(item: griffe.Object) -> str:
    text = griffe2md.render_object_docs(item, griffe2md.default_config | STYLE)
    text = re.sub(r"\[([\w.*]+)\]\(#[\w.]+\)", r"\1", text)  # most types are not on this page
    text = re.sub(r"::$", ":", text, flags=re.M)
    text = re.sub(r"</?code>", "`", text)
    text = re.sub(r"^- \*\*(\*+\w+)\*\*", r"- **`\1`**", text, flags=re.M)  # *args and **kwargs
    text = re.sub(r", _\w+(=\w+\(\))?(?=[,)])", "", text)  # the private fields of a dataclass
    for title, page in GUIDES.items():
        text = text.replace(title, f"[{title}]({page})")
    return re.sub(r"\n{3,}", "\n\n", text.strip())


def expand_aliases(text: str, package: griffe.Module) -> str:
    for path in ALIASES:
        alias = package[path]
        text = re.sub(rf"\b{alias.name}\b", str(alias.value), text)
    return text


def other_types(package: griffe.Module) -> str:
    lines = [
        "## Other types",
        "",
        "Gossamer creates or accepts these types, but scripts do not import them.",
        "",
    ]
    for path in OTHER_TYPES:
        item = package[path]
        lines.append(f"- **`{item.name}`**: {item.docstring.lines[0]}")
    return "\n".join(lines)


def table_of_contents() -> str:
    lines = []
    for title, names in SECTIONS.items():
        # GitHub and MkDocs both drop the dots of a heading from its anchor.
        links = [f"[`{name}`](#gossamer{name.replace('.', '').lower()})" for name in names]
        lines.append(f"- **{title}:** {', '.join(links)}")
    return "\n".join(lines)


def main() -> None:
    # Parsing the sources, instead of importing them, needs neither a build nor the frameworks.
    package = griffe.load(
        "gossamer",
        search_paths=[ROOT / "python"],
        docstring_parser="google",
        docstring_options={"returns_multiple_items": False, "returns_named_value": False},
        allow_inspection=False,
    )
    parts = [INTRODUCTION, table_of_contents()]
    for title, names in SECTIONS.items():
        parts.append(f"## {title}")
        parts += [expand_aliases(render(package[name]), package) for name in names]
    parts.append(other_types(package))
    print("\n\n".join(parts))


if __name__ == "__main__":
    main()
