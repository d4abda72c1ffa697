"""Runs `meson install` into an empty directory and uses the result as another project would."""

import os
import re
import socket
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


def run(*command, **options):
    result = subprocess.run(command, capture_output=True, text=True, **options)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.fixture(scope="module")
def destdir(build_dir, tmp_path_factory):
    directory = tmp_path_factory.mktemp("install")
    run("meson", "install", "-C", build_dir, "--no-rebuild", "--quiet", "--destdir", directory)
    return directory


@pytest.fixture(scope="module")
def prefix(destdir):
    return destdir / "usr/local"


@pytest.fixture(scope="module")
def compiler_flags(destdir, prefix):
    (pc_file,) = destdir.rglob("gossamer.pc")
    pc_file.write_text(re.sub(r"^prefix=.*$", f"prefix={prefix}", pc_file.read_text(), flags=re.M))
    # The file must be on pkg-config's default search path, relocated below destdir.
    default_path = run("pkg-config", "--variable=pc_path", "pkg-config").strip().split(":")
    search_path = [f"{destdir}{entry}" for entry in default_path] + [os.environ.get("PKG_CONFIG_PATH", "")]
    environment = {**os.environ, "PKG_CONFIG_PATH": ":".join(search_path)}
    return ["-std=c++20", *run("pkg-config", "--cflags", "--libs", "gossamer", env=environment).split()]


def test_headers_include_only_installed_headers(prefix):
    include = prefix / "include/gossamer"
    headers = list(include.rglob("*.h"))
    assert headers
    for header in headers:
        for name in re.findall(r'^\s*#\s*include\s*"([^"]+)"', header.read_text(), re.M):
            assert (include / name).exists(), header


def test_embedding_example(compiler_flags, tmp_path):
    program = tmp_path / "embed"
    run("c++", ROOT / "examples/embed/embed.cc", "-o", program, *compiler_flags)
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        rendezvous = f"127.0.0.1:{probe.getsockname()[1]}"
    peers = [
        subprocess.Popen([program, str(rank), rendezvous], stdout=subprocess.PIPE, text=True)
        for rank in range(4)
    ]
    for rank, peer in enumerate(peers):
        assert peer.communicate()[0] == f"peer {rank}: y = 3.00 x + 1.00\n"
        assert peer.returncode == 0


def test_documented_cpp_compiles(compiler_flags, tmp_path):
    blocks = re.findall(r"^```cpp\n(.*?)^```", (ROOT / "docs/session.md").read_text(), re.M | re.S)
    assert blocks
    includes, types, statements = ['#include "runtime/session/session.h"'], [], []
    for block in blocks:
        includes += re.findall(r"^#include.*", block, re.M)
        code = re.sub(r"^#include.*", "", block, flags=re.M)
        (types if code.lstrip().startswith("struct") else statements).append(code)
    function = ["Result<> page(SessionOptions options) {", *statements, "return {};", "}"]
    source = tmp_path / "page.cc"
    source.write_text("\n".join([*includes, "using namespace gossamer;", *types, *function]))
    run("c++", "-fsyntax-only", source, *compiler_flags)


def test_installed_command(prefix, tmp_path):
    command, example = prefix / "bin/gossamer", prefix / "share/gossamer/examples/digits/choco-sgd.yaml"
    run(command, "run", example, "--peers", "2", "--set", "trainer.epochs=1", cwd=tmp_path)
    run(command, "simulate", example, "--set", "trainer.epochs=1", cwd=tmp_path)
