"""Runs `meson install` into an empty directory and uses the result as another project would."""

import gzip
import os
import re
import shlex
import signal
import struct
import subprocess
from pathlib import Path

import numpy
import pytest
import safetensors.numpy

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/guides/cpp.md").read_text()
STRICT = ["-Wall", "-Wextra", "-Wpedantic", "-Werror"]


def run(*command, **options):
    result = subprocess.run(command, capture_output=True, text=True, **options)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def documented_block(text):
    (block,) = [code for code in re.findall(r"^```\w+\n(.*?)^```", PAGE, re.M | re.S) if text in code]
    return block


@pytest.fixture(scope="module")
def workspace(tmp_path_factory):
    """Stands in for the repository root in the documented commands."""
    return tmp_path_factory.mktemp("install")


@pytest.fixture(scope="module")
def prefix(build_dir, workspace):
    meson = Path((build_dir / "environment.txt").read_text().strip(), "bin/meson")  # the same version
    run(meson, "install", "-C", build_dir, "--no-rebuild", "--quiet", "--destdir", workspace)
    (workspace / "build").mkdir()
    prefix = (workspace / "usr/local").rename(workspace / "build/prefix")
    (workspace / "examples").symlink_to(prefix / "share/gossamer/examples")
    pc_file = prefix / "lib/pkgconfig/gossamer.pc"
    pc_file.write_text(pc_file.read_text().replace("prefix=/usr/local", f"prefix={prefix}"))
    return prefix


@pytest.fixture(scope="module")
def environment(prefix):
    """pkg-config finds no other package, as on a host without Gossamer's build dependencies."""
    return {
        **os.environ,
        "PATH": f"{prefix}/bin:{os.environ['PATH']}",
        "PKG_CONFIG_LIBDIR": f"{prefix}/lib/pkgconfig",
        "PKG_CONFIG_PATH": "",
        "LD_LIBRARY_PATH": f"{prefix}/lib",
    }


def test_installed_command(prefix, tmp_path):
    command, example = prefix / "bin/gossamer", prefix / "share/gossamer/examples/digits/choco-sgd.yaml"
    run(command, "run", example, "--peers", "2", "--set", "trainer.epochs=1", cwd=tmp_path)
    run(command, "simulate", example, "--set", "trainer.epochs=1", cwd=tmp_path)


def test_installs_one_versioned_library(prefix):
    (library,) = [path for path in prefix.rglob("lib*.*") if not path.is_symlink()]
    assert (prefix / "lib/libgossamer.so").resolve() == library
    dynamic = run("readelf", "--dynamic", library)
    assert "soname: [libgossamer.so.0]" in dynamic
    assert not re.search("libuc|libfabric|libhwloc|libcuda|libnccl", dynamic), "these are loaded at run time"


def test_exports_only_the_public_api(prefix):
    table = run("nm", "--dynamic", "--defined-only", "--demangle", prefix / "lib/libgossamer.so")
    symbols = {line.split(maxsplit=2)[2] for line in table.splitlines()} - {"GOSSAMER_0"}
    public = r"(typeinfo (name )?for |vtable for )?gossamer::v0::(Exception|Peer(?!::Impl)|version)\b"
    assert not [symbol for symbol in symbols if not re.match(public, symbol)]
    header = (prefix / "include/gossamer/peer.h").read_text()
    declared = set(re.findall(r"^  (?!/)(?:[\w:]+ )?(~?\w+)\(", header, re.M))
    assert {"Peer", "join", "output_dir"} <= declared
    assert set(re.findall(r" gossamer::v0::Peer::(~?\w+)", table)) == declared


def test_headers_are_self_contained(prefix, tmp_path):
    headers = {path.relative_to(prefix / "include").as_posix() for path in prefix.rglob("*.h")}
    assert headers == {f"gossamer/{path.name}" for path in (ROOT / "include/gossamer").iterdir()}
    assert len(headers) <= 10
    # A program may use the names of Gossamer's internal headers and macros.
    (tmp_path / "base").mkdir()
    (tmp_path / "base/log.h").write_text("struct Log {};\n#define GOSSAMER_TRY mine\n")
    for header in headers:
        for name in re.findall(r'#\s*include\s*["<]([^">]+)', (prefix / "include" / header).read_text()):
            assert name in headers or re.fullmatch(r"[a-z_]+", name), "not a standard header"
        source = f'#include <{header}>\n#include "base/log.h"\nLog own_log;\n'
        includes = [f"-I{tmp_path}", f"-I{prefix}/include"]
        run(
            "c++", "-std=c++17", *STRICT, *includes, "-fsyntax-only", "-xc++", "-", input=source, cwd=tmp_path
        )


def test_pkg_config_has_no_private_dependencies(prefix, environment):
    flags = run("pkg-config", "--static", "--cflags", "--libs", "gossamer", env=environment)
    assert flags.split() == [f"-I{prefix}/include", f"-L{prefix}/lib", "-lgossamer"]


@pytest.mark.parametrize(("version", "found"), [("", True), ("0.1", True), ("0.0", False), ("0.2", False)])
def test_cmake_package_version(prefix, tmp_path, version, found):
    (tmp_path / "CMakeLists.txt").write_text(
        f"cmake_minimum_required(VERSION 4.4)\nproject(user NONE)\nfind_package(Gossamer {version} QUIET)\n"
        'message(STATUS "found: ${Gossamer_FOUND}")\n'
    )
    assert f"found: {int(found)}" in run("cmake", ".", f"-DCMAKE_PREFIX_PATH={prefix}", cwd=tmp_path)


def test_documented_program(environment, tmp_path):
    (tmp_path / "line.cc").write_text(documented_block("int main"))
    output = run("bash", "-euc", documented_block("./line"), cwd=tmp_path, env=environment)
    assert output == "y = 3.00 x + 1.00\n"


@pytest.fixture(scope="module")
def documented_output(workspace, environment):
    """Builds and runs the LibTorch example."""
    return run("bash", "-euc", documented_block("cmake --build"), cwd=workspace, env=environment)


@pytest.mark.long
class TestLibTorchExample:
    @pytest.fixture
    def start(self, documented_output, workspace, environment, tmp_path):
        documented = documented_block("cmake --build").replace("\\\n", "").splitlines()[-1]
        *launcher, separator, program, images, labels, _, _ = shlex.split(documented)

        def start(name, steps, data=(images, labels)):
            directory = tmp_path / name
            command = [*launcher, "--out", directory / f"out-{steps}", separator, program, *data]
            return subprocess.Popen(
                [*command, directory / "checkpoints", str(steps)],
                cwd=workspace,
                env=environment,
                text=True,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
            )

        return start

    def test_learns_the_digits(self, documented_output):
        assert float(re.search(r"test accuracy: (.*)", documented_output)[1]) > 0.9

    def test_resumes_after_sigterm(self, start, tmp_path):
        with start("stopped", 10**9) as job:
            trained = any(line.startswith("step 50:") for line in job.stdout)
            job.send_signal(signal.SIGTERM)
            output = job.stdout.read()
        assert trained and job.returncode == 130, output
        step = int(re.search(r"saving a checkpoint at step (\d+)", output)[1])

        models = []
        for name in ("stopped", "undisturbed"):
            job = start(name, step + 20)
            output = job.communicate()[0]
            assert job.returncode == 0, output
            assert (f"resuming from step {step}" in output) == (name == "stopped")
            models.append(safetensors.numpy.load_file(tmp_path / name / f"out-{step + 20}/model.safetensors"))
        numpy.testing.assert_equal(*models)
        assert models[0]["norm.num_batches_tracked"] == step + 20

    def test_reads_files_in_the_format_of_mnist(self, start, tmp_path):
        """Uses the digits, enlarged to 28 x 28 pixels with values up to 255, and uncompressed."""
        raw = gzip.decompress((ROOT / "examples/data/digits-images.idx3.gz").read_bytes())
        digits = numpy.frombuffer(raw, numpy.uint8, offset=16).reshape(-1, 8, 8)
        large = numpy.pad(digits.repeat(3, 1).repeat(3, 2) * 15, [(0, 0), (2, 2), (2, 2)])
        (tmp_path / "images").write_bytes(struct.pack(">4I", 0x803, *large.shape) + large.tobytes())
        job = start("large", 3, (tmp_path / "images", "examples/data/digits-labels.idx1.gz"))
        output = job.communicate()[0]
        assert job.returncode == 0 and "test accuracy" in output, output


@pytest.mark.parametrize("pattern", ["cli/gossamer", "runtime/library/libgossamer.so", "python/_core*.so"])
def test_binaries_are_hardened(build_dir, pattern):
    [binary] = build_dir.glob(pattern)
    elf = run("readelf", "--wide", "--file-header", "--segments", "--dynamic", "--dyn-syms", binary)
    assert re.search(r"Type: +DYN", elf), "not position-independent"
    assert "GNU_RELRO" in elf and "BIND_NOW" in elf
    assert re.search(r"GNU_STACK.* RW +0", elf), "the stack is executable"
    assert "__stack_chk_fail" in elf and re.search(r"__\w+_chk@", elf)


def test_installed_command_finds_the_library_of_its_compiler(prefix):
    """A compiler from a cluster's module has a newer libstdc++ than the system."""
    expected = subprocess.check_output(["c++", "-print-file-name=libstdc++.so.6"], text=True).strip()
    listing = subprocess.check_output(["ldd", prefix / "bin/gossamer"], text=True, env={"PATH": os.defpath})
    assert os.path.samefile(re.search(r"libstdc\+\+\.so\.6 => (\S+)", listing)[1], expected)
