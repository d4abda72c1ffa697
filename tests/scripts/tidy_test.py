"""Runs clang-tidy on the new C++ files, and checks that the tool selects them and sees their mistakes."""

import os
import runpy
import subprocess
import sys
import types
from pathlib import Path

import pytest

pytestmark = pytest.mark.full

TOOL = Path(__file__).resolve().parents[2] / "tools/tidy_new.py"
tidy = types.SimpleNamespace(**runpy.run_path(str(TOOL)))

MISTAKE = """#pragma once
#include <string>
inline std::size_t {name}(std::string text) {{
  const std::string moved = std::move(text);
  return text.size();
}}
"""


def test_new_files_have_no_findings():
    command = [sys.executable, TOOL, os.environ["BUILD_UNDER_TEST"]]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_only_the_given_files_are_judged(tmp_path, capfd):
    (tmp_path / "old.h").write_text(MISTAKE.format(name="older"))
    (tmp_path / "clean.cc").write_text('#include "old.h"\n')
    (tmp_path / "new.h").write_text(MISTAKE.format(name="newer"))
    assert tidy.check([tmp_path / "clean.cc"], ("-std=c++23",), tmp_path)
    assert not tidy.check([tmp_path / "clean.cc", tmp_path / "new.h"], ("-std=c++23",), tmp_path)
    findings = capfd.readouterr().out
    assert "new.h:5" in findings
    assert "old.h" not in findings


def test_added_files_are_new_but_changed_and_moved_ones_are_not(tmp_path):
    def git(*arguments):
        identity = "-c", "user.name=test", "-c", "user.email=test@example.org"
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, check=True, capture_output=True)

    git("init")
    for name in "changed.cc", "moved.cc":
        (tmp_path / name).write_text(f"// {name}\n")
    git("add", ".")
    git("commit", "-m", "Begin")
    git("mv", "moved.cc", "renamed.cc")
    for name in "changed.cc", "added_test.cc", "added.py":
        (tmp_path / name).write_text("// other text\n")
    git("add", ".")
    git("commit", "-m", "Continue")
    (tmp_path / "untracked.h").touch()
    assert tidy.new_files(tmp_path, "HEAD~") == [tmp_path / "added_test.cc", tmp_path / "untracked.h"]
