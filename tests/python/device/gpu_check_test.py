"""Runs tests/gpu/run from its archive, on the fake GPUs."""

import json
import os
import subprocess
import sys
import tarfile
import time
from pathlib import Path

import pytest
from helpers.devices import FAKE_GPUS

CHECK = Path(__file__).resolve().parents[2] / "gpu"
sys.path.append(str(CHECK))

import gpu_archive  # noqa: E402
from gpu_parts import Part, all_parts  # noqa: E402
from gpu_runner import Runner  # noqa: E402

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(not FAKE_GPUS, reason="real GPUs run the check itself")]


@pytest.fixture(scope="module")
def command(build_dir, tmp_path_factory):
    directory = tmp_path_factory.mktemp("archive")
    archive = directory / "check.tar"
    gpu_archive.pack(archive, build_dir / "tests/python/site", build_dir / "tests/gpu/gpu_check")
    with tarfile.open(archive) as file:
        file.extractall(directory)
    return [sys.executable, directory / gpu_archive.NAME / "tests/gpu/run"]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", [part.name for part in all_parts(small=True)])
def test_part(name, command, tmp_path):
    environment = os.environ | {"TEST_TIMEOUT_SCALE": "7", "PYTHONPATH": str(CHECK.parent / "cuda/pytorch")}
    subprocess.run([*command, "--small", name], cwd=tmp_path, env=environment)
    outcome = json.loads((tmp_path / "out/gpu-check.json").read_text())["parts"][name]
    if name == "links/ucx":  # Debian's UCX has no support for CUDA
        assert outcome["status"] == "skipped", outcome
    else:
        assert outcome["status"] == "passed" and outcome["results"], "\n".join(outcome.get("log", []))


def test_unknown_part_is_refused(command):
    result = subprocess.run([*command, "kernel"], capture_output=True, text=True)
    assert result.returncode == 2 and "there is no part 'kernel'" in result.stderr


def test_parts_that_hang_or_fail_leave_the_other_results(tmp_path):
    def shell(name, script, **options):
        return Part(name, ["sh", "-c", script], **options)

    parts = [
        shell(
            "hangs",
            f"""echo 'RESULT {{"early": 1}}'; sleep 600 & echo $! > {tmp_path}/pid; wait""",
            seconds=2,
        ),
        shell("fails", "echo cause; exit 3"),
        Part("is missing", ["no-such-program"]),
        shell("is silent", "true", expected="step 100"),
        shell("passes", """echo 'RESULT {"value": 2}'"""),
    ]
    assert not Runner(tmp_path / "results.json", {}, dict(os.environ), 1, 600).run(parts, jobs=1)
    outcomes = json.loads((tmp_path / "results.json").read_text())["parts"]
    assert [each["status"] for each in outcomes.values()] == ["failed"] * 4 + ["passed"]
    assert outcomes["hangs"]["reason"] == "timed out" and outcomes["hangs"]["results"] == [{"early": 1}]
    assert outcomes["fails"]["log"] == ["cause"] and outcomes["passes"]["results"] == [{"value": 2}]
    status = Path(f"/proc/{(tmp_path / 'pid').read_text().strip()}/status")
    while status.exists() and "zombie" not in status.read_text():
        time.sleep(0.1)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_portable_archive_is_small(tmp_path):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("LD_")}
    subprocess.run(
        [sys.executable, CHECK / "run", "--pack", tmp_path / "a.tar.xz"], env=environment, check=True
    )
    assert (tmp_path / "a.tar.xz").stat().st_size <= 50e6
