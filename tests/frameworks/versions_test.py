"""The supported ranges of releases: their check at run time, and a test of their lower ends."""

import importlib
import os
import subprocess
import sys
import types
import warnings
from pathlib import Path

import pytest

import gossamer
from gossamer._runtime.versions import TESTED, check_version, requirement

ROOT = Path(__file__).resolve().parents[2]
FRAMEWORKS = ["accelerate", "lightning", "transformers"]  # tests/titan installs and checks torchtitan


def test_extras_and_documentation_have_the_tested_ranges():
    extras, page = ((ROOT / path).read_text() for path in ("pyproject.toml", "docs/guides/installation.md"))
    assert all(f'"{requirement(name)}"' in extras for name in TESTED)
    for name in FRAMEWORKS:
        _, newest = TESTED[name]
        assert f"'{requirement(name)}'" in page
        assert f"\n{name}>={newest}" in (ROOT / "tests/python/requirements.txt").read_text()


@pytest.mark.parametrize("name", FRAMEWORKS)
def test_import_rejects_old_release(monkeypatch, name):
    importlib.import_module(f"gossamer.integrations.{name}")
    monkeypatch.delitem(sys.modules, f"gossamer.integrations.{name}")
    monkeypatch.setattr(sys.modules[name], "__version__", "1.9.1")
    with pytest.raises(gossamer.ConfigError, match=f"{name} 1.9.1 is installed.*pip install '{name}>="):
        importlib.import_module(f"gossamer.integrations.{name}")


def test_warns_only_about_untested_release():
    def check(name, version):
        check_version(types.SimpleNamespace(__name__=name, __version__=version))

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        check("torch", "99.0.0a0+git1234")
        for version in TESTED["transformers"]:
            check("transformers", f"{version}.9")
    with pytest.warns(match="transformers 5.100.0.dev0 is installed.*tested up to"):
        check("transformers", "5.100.0.dev0")


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_oldest_releases(tmp_path):
    """Runs this directory's other tests with the oldest releases in front of the installed ones."""
    install = ["uv", "pip", "install", "--python", sys.executable, "--target", tmp_path]
    accelerate, lightning, transformers = (f"{name}=={TESTED[name][0]}" for name in FRAMEWORKS)
    subprocess.run([*install, "--no-deps", accelerate, lightning], check=True)  # they depend on PyTorch
    subprocess.run([*install, transformers.replace("==", "[kernels]==")], check=True)
    command = [sys.executable, "-m", "pytest", "-p", "pytest_timeout", Path(__file__).parent]
    command.append(f"--ignore={Path(__file__).with_name('fsdp_trainer_test.py')}")  # for the newest releases
    # The installed releases register pytest plugins that the old ones lack.
    environment = {**os.environ, "PYTHONPATH": str(tmp_path), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run(command, env=environment, check=True)
