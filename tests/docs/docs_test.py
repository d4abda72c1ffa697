"""Runs the code blocks of README.md and docs/, and builds the documentation site."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from page_runner import run_page, skip_reasons

ROOT = Path(__file__).resolve().parents[2]
API_REFERENCE = ROOT / "docs/reference/api.md"
NOT_COPIED = shutil.ignore_patterns(".*", "__pycache__", "build*", "corpus", "out", "*_test.*", "*.cc", "*.h")
# The files that a page's commands write, and their copies in docs/pictures.
PICTURES = {"topologies": {"design.svg": "two-racks.svg", "one-peer-hypercube.svg": "one-peer-hypercube.svg"}}
# The launchers whose store listens on all addresses.
OPENS_STORE = re.compile(r"\b(torchrun|accelerate launch|torch\.distributed\.(run|launch))\s")
# Each peer of these pages spends seconds on importing PyTorch, so they run only in the suite `long`.
LONG_PAGES = {
    "experiments",
    "extending",
    "frameworks",
    "index",
    "large-models",
    "python",
    "unequal-machines",
    "unreliable-machines",
}


def pages():
    """Yields one case per page, and one skipped case per block that is marked as not runnable."""
    for page in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]:
        if page == API_REFERENCE:  # its code blocks are signatures
            continue
        marks = [pytest.mark.long] if page.stem in LONG_PAGES else []
        yield pytest.param(page, id=page.stem, marks=marks)
        for index, reason in enumerate(skip_reasons(page.read_text())):
            skip = pytest.mark.skip(reason=f"not run: {reason}")
            yield pytest.param(page, id=f"{page.stem}-skip{index}", marks=skip)


@pytest.mark.parametrize("page", list(pages()))
def test_page(page, gossamer_cli, console_script, tmp_path, monkeypatch):
    checkout = tmp_path / "gossamer"
    shutil.copytree(ROOT, checkout, ignore=NOT_COPIED)
    (checkout / "build/release").mkdir(parents=True)
    (checkout / "build/release/cli").symlink_to(gossamer_cli.parent)
    monkeypatch.setenv("PATH", str(console_script.parent), prepend=os.pathsep)
    run_page(page.read_text(), checkout)
    for drawn, stored in PICTURES.get(page.stem, {}).items():
        assert (checkout / drawn).read_text() == (ROOT / "docs/pictures" / stored).read_text(), stored


def test_api_reference_is_current():
    generated = subprocess.check_output([sys.executable, ROOT / "tools/api_reference.py"], text=True)
    assert API_REFERENCE.read_text() == generated, "run: python tools/api_reference.py >docs/reference/api.md"


def test_troubleshooting_quotes_real_messages():
    """The parts of each quote, between which the page writes an ellipsis, occur in one line of the code."""
    directories = ["base", "cli", "gossip", "python", "runtime", "transports"]
    files = [path for name in directories for path in (ROOT / name).rglob("*")]
    source = "\n".join(path.read_text() for path in files if path.suffix in (".cc", ".h", ".py"))
    source = re.sub(r'"\n\s*f?"', "", source)  # joins the literals of a message that spans several lines
    quotes = re.findall(r"^> (.+)", (ROOT / "docs/reference/monitoring.md").read_text(), re.M)
    assert quotes
    patterns = {quote: ".*".join(map(re.escape, quote.strip("… ").split("…"))) for quote in quotes}
    assert [quote for quote, pattern in patterns.items() if not re.search(pattern, source)] == []


def commands_by_page():
    """Returns the lines in the code blocks of each page, without their comments."""
    commands = {}
    for page in [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")]:
        blocks = re.findall(r"^ *```.*?\n(.*?)^ *```", page.read_text(), re.M | re.S)
        lines = "".join(blocks).replace("\\\n", " ").splitlines()
        commands[page] = [line.partition("#")[0] for line in lines]
    return commands


def test_pages_with_a_torchrun_command_link_to_the_warning():
    pages = [page for page, lines in commands_by_page().items() if any(map(OPENS_STORE.search, lines))]
    assert pages
    assert [page for page in pages if "#torchrun-and-torchdistributed)" not in page.read_text()] == []


def test_no_command_with_an_invitation_opens_a_store():
    lines = [line for lines in commands_by_page().values() for line in lines]
    lines += [line for path in (ROOT / "examples").rglob("*.py") for line in path.read_text().splitlines()]
    invited = [line for line in lines if re.search(r"--invite|--join|GOSSAMER_JOIN", line)]
    assert invited
    assert list(filter(OPENS_STORE.search, invited)) == []


def test_nothing_installs_an_unpublished_package():
    """Until the first release, anybody could upload a package with our name."""
    patterns = "*.md", "docs/**/*.md", "examples/**/*.py", "examples/**/*.ipynb", "python/**/*.py"
    by_name = re.compile(r"(pip install|uv add)\b[^`\n]*(?<![\w/.-])gossamer(?![\w/.-])|`gossamer\[")
    files = [path for pattern in patterns for path in ROOT.glob(pattern)]
    assert [path for path in files if by_name.search(path.read_text())] == []


def test_installation_guide_lists_the_packages_of_each_extra():
    tomllib = pytest.importorskip("tomllib")  # Python 3.11 and later
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    commands = re.findall(r"`pip install (.*)` \|", (ROOT / "docs/guides/installation.md").read_text())
    del extras["torch"]
    assert sorted(map(shlex.split, commands)) == sorted(extras.values())


def test_site_builds_without_warnings(tmp_path):
    subprocess.run(["mkdocs", "build", "--strict", "--site-dir", tmp_path], cwd=ROOT, check=True)
