"""Keeps the documentation short enough to finish. Words are counted as by `wc -w`, including code."""

from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"


def count_words(page: Path) -> int:
    return len(page.read_text().split())


def guides() -> list[str]:
    navigation = yaml.safe_load((ROOT / "mkdocs.yml").read_text())["nav"]
    [section] = [entry for entry in navigation if isinstance(entry, dict) and "Guides" in entry]
    return section["Guides"]


def test_guides_are_few():
    assert 0 < len(guides()) <= 10


@pytest.mark.parametrize("name", guides())
def test_guide_is_short(name):
    assert count_words(DOCS / name) <= 900, "move details to a reference page"


def test_documentation_is_short():
    written = set(DOCS.rglob("*.md")) - {DOCS / "api.md"}  # which repeats the docstrings
    assert sum(map(count_words, written)) <= 45_000


def test_readme_is_short():
    assert count_words(ROOT / "README.md") <= 1_200
