"""Publishes files from outside docs/, so that the same links work on the site and in the repository."""

import re
from pathlib import Path

from mkdocs.structure.files import File

ROOT = Path(__file__).resolve().parents[1]
PUBLISHED = [
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "gossip/PROTOCOL.md",
    "examples/*/*.cc",
    "examples/*/*.ipynb",
    "examples/*/*.py",
    "examples/*/*.yaml",
]


def on_files(files, config):
    for pattern in PUBLISHED:
        for path in sorted(ROOT.glob(pattern)):
            files.append(File.generated(config, path.relative_to(ROOT).as_posix(), abs_src_path=str(path)))
    return files


def on_page_markdown(markdown, page, **_):
    """Adjusts links that enter or leave docs/, which the site merges with the repository root."""
    if page.file.generated_by:
        return re.sub(r"(\]\((?:\.\./)*)docs/", r"\1", markdown)
    return markdown.replace("](../", "](")
