"""Checks that each GPU command of the documentation runs on the fake GPUs, or has a reason why not."""

import re
from pathlib import Path

import pytest
from gpu_pages import NOT_RUN, ROOT, RUN, pages, parts, unlisted


def test_each_gpu_command_is_listed():
    missing = {page: found for page in pages() if (found := unlisted(page, (ROOT / page).read_text()))}
    assert not missing, "run these in gpu_pages_test.py, or give a reason in gpu_pages.py"


@pytest.mark.parametrize(
    "block",
    [
        "```sh\nsrun --gpus-per-task=1 python new.py\n```",
        "```sh\nsbatch \\\n  examples/slurm/new.sbatch\n```",
        "```python\nmodel.cuda()\n```",
        "<!-- not run: needs GPUs -->\n```sh\npython new.py\n```",
    ],
)
def test_notices_a_new_command(block):
    page = "docs/guides/infiniband.md"
    text = (ROOT / page).read_text()
    assert len(unlisted(page, f"{text}\n{block}\n")) == len(unlisted(page, text)) + 1


def test_each_entry_is_on_its_page():
    for page, piece, *_ in [*RUN.values(), *NOT_RUN]:
        assert any(piece in part for part, _, _ in parts((ROOT / page).read_text())), (page, piece)


def test_each_listed_command_has_a_test():
    names = "gpu_pages_test.py", "gpu_cluster_test.py"
    tests = "".join(Path(__file__).with_name(name).read_text() for name in names)
    assert set(re.findall(r'\b(?:command|script|save)\("(.+?)"\)', tests)) == set(RUN)
