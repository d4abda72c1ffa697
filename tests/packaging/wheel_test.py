"""Builds the sdist, and installs it with tools/build, as a wheel and in editable mode.

The sdist contains the last commit, not uncommitted changes. All installs share one build directory. Its path
and that of its environment are the same as under `tests/run`, so ccache supplies all C++ objects. Only
the release wheel of tools/wheel is compiled anew, with the toolchain of conda-forge.
"""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = ROOT / "examples/digits/choco-sgd.yaml"
AVERAGING = """
import gossamer, numpy

model = numpy.zeros(2, "float32")
session = gossamer.Session(model, "d-psgd", out=None)
model += session.rank
session.exchange(model, 1.0)
session.finish(model)
assert list(model) == [0.5, 0.5], model
"""
TRAINING = """
import gossamer, ssl, torch

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

def train():
    with gossamer.join(model, optimizer, "d-psgd", out=None) as gossip:
        torch.manual_seed(gossip.rank)
        for step in range(5):
            optimizer.zero_grad()
            model(torch.randn(8, 4)).square().mean().backward()
            optimizer.step()
    libraries = open("/proc/self/maps").read()
    assert "libucp" not in libraries and "libfabric" not in libraries, "the default must work without them"
    ssl.create_default_context()  # Python's OpenSSL must coexist with the bundled one.
    return model.weight.tolist()

first, second = gossamer.launch(train, 2).values
assert first == second != model.weight.tolist()
"""

pytestmark = [
    pytest.mark.skipif(not (ROOT / ".git").exists(), reason="building the sdist requires a Git checkout"),
    pytest.mark.timeout(3000),  # compiles everything if ccache is cold
]


def run(*command, cwd):
    inherited = ("CONDA_PREFIX", "GOSSAMER_", "PYTHON", "VIRTUAL_ENV")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(inherited)}
    environment.update(CCACHE_BASEDIR=str(cwd), PATH=f"{cwd}/.venv/bin:{environment['PATH']}")
    result = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def create_venv(directory):
    """Returns bin/ of a new environment that borrows its dependencies from the test environment."""
    run(sys.executable, "-m", "venv", "--without-pip", directory, cwd=directory)
    (packages,) = directory.glob("lib/*/site-packages")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    return directory / "bin"


@pytest.fixture(scope="module")
def sdist(tmp_path_factory):
    directory = tmp_path_factory.mktemp("sdist")
    build = f"-Cbuild-dir={tmp_path_factory.mktemp('build')}"
    run(sys.executable, "-m", "build", "--sdist", "--no-isolation", build, "-o", directory, cwd=ROOT)
    run("tar", "-xf", *directory.glob("*.tar.gz"), "--strip-components=1", cwd=directory)
    return directory


@pytest.fixture(scope="module")
def built(sdist):
    """Returns bin/ of the environment that tools/build creates."""
    run("tools/build", cwd=sdist)
    return sdist / ".venv/bin"


@pytest.fixture(scope="module", params=["pip", pytest.param("release", marks=pytest.mark.long)])
def wheel(request, sdist, built):
    if request.param == "pip":
        flags = "--no-build-isolation", "--no-deps", "--config-settings=build-dir=build/release"
        run(built / "python", "-m", "pip", "wheel", *flags, "--wheel-dir", "dist", ".", cwd=sdist)
        (path,) = sdist.glob("dist/*.whl")
        return path
    if not any(map(shutil.which, ["micromamba", "mamba", "conda"])):
        pytest.skip("needs micromamba, mamba or conda")
    run("tools/wheel", f"3.{min(sys.version_info.minor, 12)}", cwd=sdist)
    (path,) = sdist.glob("wheelhouse/*-manylinux_2_28_x86_64.whl")
    return path


@pytest.fixture(scope="module")
def installed(wheel, tmp_path_factory):
    scripts = create_venv(tmp_path_factory.mktemp("venv"))
    run(scripts / "python", "-m", "pip", "install", "--no-index", wheel, cwd=scripts)
    return scripts


def test_build_installs_command_and_package(built, tmp_path):
    run(built / "gossamer", "run", "--peers", "2", "--", built / "python", "-c", AVERAGING, cwd=tmp_path)
    run(built / "gossamer", "simulate", EXAMPLE, "--set", "trainer.epochs=1", cwd=tmp_path)


def test_stub_is_generated_again_while_the_package_is_installed(sdist, built):
    stub = sdist / "build/release/python/gossamer/_core.pyi"
    expected = stub.read_text()
    stub.unlink()
    run("ninja", "-C", "build/release", "python/gossamer/_core.pyi", cwd=sdist)
    assert stub.read_text() == expected


def test_enabling_tests_recompiles_nothing(sdist, built, build_dir):
    options = (build_dir / "options.txt").read_text().splitlines()  # as tests/run has chosen them
    run(built / "meson", "setup", "--reconfigure", *options, "build/release", cwd=sdist)
    plan = run("ninja", "-C", "build/release", "-n", cwd=sdist)
    objects = re.findall(r"Compiling C\+\+ object (\S+)", plan)
    assert any(name.startswith("tests/") for name in objects)
    assert not [name for name in objects if (sdist / "build/release" / name).exists()]
    assert "kernels.ptx" not in plan


def test_pip_lists_all_missing_libraries_with_a_remedy(sdist, built, tmp_path):
    without_libraries = "env", f"PKG_CONFIG_LIBDIR={tmp_path}", "PKG_CONFIG_PATH=", "CMAKE=false"
    with pytest.raises(
        AssertionError, match=r"(?s)libfmt-dev.*libyaml-cpp-dev.*tools/build.*environment\.yml"
    ):
        run(
            *without_libraries,
            built / "python",
            "-m",
            "pip",
            "wheel",
            "--no-build-isolation",
            "--no-deps",
            ".",
            cwd=sdist,
        )


def test_wheel_contents(wheel):
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    assert {"gossamer/py.typed", "gossamer/_core.pyi"} <= set(names)
    assert not [name for name in names if name.endswith((".a", ".h", ".pyc"))]
    assert not [name for name in names if "libgossamer" in name]
    # Bundled copies would lack their RDMA plugins.
    assert not [name for name in names if "libuc" in name or "libfabric" in name]
    if any("libcrypto" in name for name in names):
        assert any("/licenses/third-party/openssl" in name for name in names)


def test_commands(installed, tmp_path):
    cli = installed / "gossamer"
    version = run(cli, "--version", cwd=tmp_path).split()[1]
    assert "Ready" in run(cli, "doctor", cwd=tmp_path)
    run(cli, "simulate", EXAMPLE, "--set", "trainer.epochs=1", cwd=tmp_path)
    script = "import gossamer; print('version', gossamer.__version__)"
    output = run(cli, "run", "--peers", "2", "--", installed / "python", "-c", script, cwd=tmp_path)
    assert output == f"version {version}\n"  # only rank 0 writes to stdout


def test_doctor_finds_the_nccl_that_pip_has_installed(installed, tmp_path):
    (packages,) = installed.parent.glob("lib/*/site-packages")
    library = packages / "nvidia/nccl/lib/libnccl.so.2"
    library.parent.mkdir(parents=True)
    (tmp_path / "nccl.c").write_text("int ncclGetVersion(int* version) { *version = 29901; return 0; }")
    run("cc", "-shared", "-fPIC", "-o", library, "nccl.c", cwd=tmp_path)
    output = run("env", "-u", "LD_LIBRARY_PATH", installed / "gossamer", "doctor", cwd=tmp_path)
    shutil.rmtree(packages / "nvidia")
    assert re.search(r"^NCCL +found +2\.99\.1$", output, re.M), output


def test_trains_torch_model(installed, tmp_path):
    run(installed / "python", "-c", TRAINING, cwd=tmp_path)


@pytest.mark.long
def test_editable_install(sdist, built, tmp_path):
    """Runs last, because it replaces the package that tools/build has installed."""
    flags = "--no-build-isolation", "--no-deps", "--config-settings=build-dir=build/release"
    run(built / "python", "-m", "pip", "install", *flags, "-e", ".", cwd=sdist)
    location = run(built / "python", "-c", "import gossamer._core; print(gossamer.__file__)", cwd=tmp_path)
    assert Path(location.strip()) == sdist / "python/gossamer/__init__.py"
    run(built / "gossamer", "simulate", EXAMPLE, "--set", "trainer.epochs=1", cwd=tmp_path)
