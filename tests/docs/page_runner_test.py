"""Checks that the page runner detects each kind of mistake."""

import pytest
from page_runner import PageError, run_page, skip_reasons

RING = "```yaml\n# ring.yaml\npeers: 4\n```\n"


def sh(commands):
    return f"```sh\n{commands}\n```\n"


def test_runs_blocks_in_order(tmp_path):
    run_page(sh("echo one > a") + RING + sh("cat a ring.yaml > b"), tmp_path)
    assert (tmp_path / "b").read_text() == "one\n# ring.yaml\npeers: 4\n"


def test_saves_named_script(tmp_path):
    run_page("```python\n# train.py\nprint(2)\n```\n" + sh("python3 train.py | grep 2"), tmp_path)


def test_ignores_numbers_in_output(tmp_path):
    run_page(sh('echo "run 1.5 MB"') + "```text\nrun 1.7 MB\n```\n", tmp_path)


def test_skips_marked_block(tmp_path):
    page = "<!-- not run: needs Slurm -->\n" + sh("exit 1")
    run_page(page, tmp_path)
    assert skip_reasons(page) == ["needs Slurm"]


@pytest.mark.parametrize(
    ("page", "message"),
    [
        ("\n\n" + sh("(exit 7) | true"), "line 3: status 7"),
        ("```yaml\npeers: 4\n```\n", "must start with its file name"),
        ("```python\nimport no_such_module\n```\n", "status 1"),
        (sh("echo ring.yaml") + RING, "no later command uses ring.yaml"),
        ("Then:\n\n    gossamer doctor\n", "gossamer doctor"),
        (sh('echo "run 1.5 MB"') + "```text\nrun 1.5 seconds\n```\n", "no output line matches"),
    ],
)
def test_reports_mistake(page, message, tmp_path):
    with pytest.raises(PageError, match=message):
        run_page(page, tmp_path)
