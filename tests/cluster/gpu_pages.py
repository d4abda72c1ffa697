"""Lists the GPU commands and scripts of the documentation, and fits them to two hosts with two GPUs each."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tests" / "docs"))

from page_runner import BLOCK  # noqa: E402

# What the tests on fake GPUs run: a name for `command()` or `script()`, the page, and a part of the text.
RUN = {
    "README check": ("README.md", "gossamer doctor --fabric"),
    "README job": ("README.md", "train.sbatch python train.py"),
    "built-in trainer": ("docs/guides/infiniband.md", "sbatch examples/slurm/train.sbatch"),
    "FSDP2 job": ("docs/guides/infiniband.md", "sbatch examples/slurm/fsdp.sbatch"),
    "elastic job": ("docs/guides/infiniband.md", "sbatch examples/slurm/elastic.sbatch"),
    "start without torchrun": ("docs/guides/migrating-from-ddp.md", "gossamer.node_group()"),
    "Trainer job": ("docs/guides/frameworks.md", "train.sbatch python with_trainer.py"),
    "with_trainer.py": ("docs/guides/frameworks.md", "# with_trainer.py"),
    "with_accelerate.py": ("docs/guides/frameworks.md", "# with_accelerate.py"),
    "recipe job": ("docs/guides/frameworks.md", "train.sbatch python examples/recipes/fine_tune.py"),
    "recipe on one machine": ("docs/guides/frameworks.md", "--peers 1 --nproc-per-node 4"),
    "large.py": ("docs/guides/large-models.md", "# large.py"),
    "Trainer with FSDP2": ("docs/guides/large-models.md", "fsdp=True"),
    "nodes.py": ("docs/reference/clusters.md", "# nodes.py"),
    "graphs.py": ("docs/reference/clusters.md", "# graphs.py"),
    "cluster check": ("docs/guides/infiniband.md", "tests/gpu/cluster"),
}
# What they do not run: the page, a part of the text, and the reason.
NOT_RUN = [
    ("docs/guides/installation.md", "-Dcuda=enabled", "a build, which starts nothing on a GPU"),
    (
        "docs/guides/large-models.md",
        "python large.py 8",
        "nodes of one host would share its GPUs; the elastic job runs such nodes on two hosts",
    ),
    ("docs/guides/infiniband.md", "tests/gpu/run", "tests/python/device/gpu_check_test.py runs it"),
    ("docs/guides/large-models.md", "llama3_8b", "the model is too large; tests/titan runs a small one"),
    ("docs/guides/sites.md", "--nproc-per-node", "needs the sites of tests/network, which runs it on CPUs"),
    ("docs/reference/clusters.md", "apptainer exec --nv", "needs a container runtime"),
    ("docs/guides/topology-file.md", "gpus.yaml", "pages_test.py runs it over ssh, with the fake driver"),
    ("docs/guides/topology-file.md", "gpus-network.yaml", "likewise"),
    ("docs/guides/topology-file.md", "gpus-designed.yaml", "likewise"),
    ("docs/reference/clusters.md", "--no-python gossamer peer", "its config trains on CPUs"),
    ("docs/reference/commands.md", "sh -c 'echo", "only prints variables"),
    ("docs/guides/frameworks.md", "--nproc-per-node 1", "needs the reader's script"),
    ("docs/guides/large-models.md", "init_device_mesh('cuda'", "a fragment that needs eight GPUs per node"),
]
USES_GPUS = re.compile(r"gpu|cuda|nccl|local_device|--gres|--nv\b|nproc.per.node|slurm/\w+\.sbatch", re.I)


def pages() -> list[str]:
    paths = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    return [str(path.relative_to(ROOT)) for path in paths if path.name != "api.md"]


def parts(text: str) -> Iterator[tuple[str, str, str]]:
    """Yields each Python script and each shell command, with the exports before it and its annotation."""
    for annotation, language, body in BLOCK.findall(text):
        if language == "python":
            yield body, "", annotation
        elif language == "sh":
            exports = ""
            for line in body.replace("\\\n", "").splitlines():
                if line.startswith("export "):
                    exports += f"{line}\n"
                elif line.strip():
                    yield line, exports, annotation


def unlisted(page: str, text: str) -> list[str]:
    """Returns the GPU commands and scripts of a page that are neither in RUN nor in NOT_RUN."""
    listed = [entry[1] for entry in [*RUN.values(), *NOT_RUN] if entry[0] == page]
    return [
        part
        for part, _, annotation in parts(text)
        if (USES_GPUS.search(part) or "GPU" in annotation) and not any(piece in part for piece in listed)
    ]


def _find(name: str) -> tuple[str, str]:
    page, piece = RUN[name]
    return next((part, exports) for part, exports, _ in parts((ROOT / page).read_text()) if piece in part)


def script(name: str) -> str:
    """Returns a Python script as its page has it."""
    return _find(name)[0]


def command(name: str) -> str:
    """Returns a shell command and the exports before it, for two hosts with two GPUs each and no RDMA."""
    line, exports = _find(name)
    line = re.sub(r"(--nodes=|--ntasks-per-node=|--gpus-per-node=|--nproc-per-node )\d+", r"\g<1>2", line)
    line = line.partition("  #")[0]
    return exports.replace("=rc,", "=tcp,") + line
