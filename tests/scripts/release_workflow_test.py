"""Only the project's own build may touch a wheel before it is published."""

import hashlib
import os
import re
import subprocess
from pathlib import Path

import pytest
import yaml

WORKFLOWS = Path(__file__).resolve().parents[2] / ".github/workflows"
JOBS = yaml.safe_load((WORKFLOWS / "release.yml").read_text())["jobs"]
# Pinning it is a step of the first release; see CONTRIBUTING.md.
UNPINNED = {"pypa/gh-action-pypi-publish@release/v1"}


def test_actions_are_pinned_by_commit():
    text = "".join(path.read_text() for path in WORKFLOWS.glob("*.yml"))
    actions = set(re.findall(r"uses: ([^.\s]\S*)", text))
    assert {action for action in actions if not re.search(r"@[0-9a-f]{40}$", action)} == UNPINNED


def test_job_that_builds_a_wheel_installs_nothing_else():
    build, checksum = [step["run"] for step in JOBS["wheel"]["steps"] if "run" in step]
    assert build.startswith("tools/wheel ") and "sha256sum" in checksum


def test_only_the_built_wheels_are_published():
    versions = JOBS["wheel"]["strategy"]["matrix"]["python"]
    assert JOBS["install"]["strategy"]["matrix"]["python"] == versions
    assert "install" in JOBS["pypi"]["needs"]
    for job in JOBS["pypi"], JOBS["github"]:
        [check] = [index for index, step in enumerate(job["steps"]) if "sha256sum" in step.get("run", "")]
        downloads = [step for step in job["steps"] if "download-artifact" in step.get("uses", "")]
        assert downloads == job["steps"][:check]
        names = {step["with"]["name"] for step in downloads}
        assert names == {f"wheel-{version}" for version in versions}
        for version in versions:
            output = f"cp{version.replace('.', '')}"
            assert output in JOBS["wheel"]["outputs"]
            assert f"needs.wheel.outputs.{output}" in job["steps"][check]["env"]["CHECKSUMS"]


@pytest.mark.parametrize("job", ["pypi", "github"])
@pytest.mark.parametrize("forged", [None, "a.whl", "c.whl", ".hidden.whl", "directory.whl/c.whl"])
def test_check_rejects_any_other_file(job, forged, tmp_path):
    """The patterns of the action that attests the wheels also match hidden files and directories."""
    [check] = [step["run"] for step in JOBS[job]["steps"] if "sha256sum" in step.get("run", "")]
    built = {"a.whl": b"first", "b.whl": b"second"}
    checksums = "".join(
        f"{hashlib.sha256(data).hexdigest()}  wheelhouse/{name}\n" for name, data in built.items()
    )
    downloaded = {**built, forged: b"forged"} if forged else built
    for name, data in downloaded.items():
        path = tmp_path / "wheelhouse" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    result = subprocess.run(["bash", "-ec", check], cwd=tmp_path, env={**os.environ, "CHECKSUMS": checksums})
    assert result.returncode == (1 if forged else 0)
