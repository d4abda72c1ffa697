"""The verdict and the exit codes of `gossamer doctor`, compared with what a job does."""

import contextlib
import json
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

# Starts as any training script does, without the time that importing PyTorch takes.
JOB = "import gossamer, numpy; x = numpy.zeros(4, 'float32'); gossamer.Session(x, out=None).finish(x)"
# Wraps the fake CUDA driver. After GOOD_LAUNCHES launches, the others do nothing and return LAUNCH_STATUS.
FAULTY_DRIVER = """
#include <dlfcn.h>
#include <cstdio>
#include <cstdlib>
extern "C" int cuLaunchKernel(void* kernel, unsigned a, unsigned b, unsigned c, unsigned d, unsigned e,
                              unsigned f, unsigned shared, void* stream, void** arguments, void** extra) {
  static int launches = 0;
  std::fputs("launch\\n", stderr);
  if (++launches > std::atoi(std::getenv("GOOD_LAUNCHES"))) return std::atoi(std::getenv("LAUNCH_STATUS"));
  void* const symbol = dlsym(dlopen(FAKE, RTLD_NOW), "cuLaunchKernel");
  const auto real = reinterpret_cast<decltype(&cuLaunchKernel)>(symbol);
  return real(kernel, a, b, c, d, e, f, shared, stream, arguments, extra);
}
"""
ROOT = Path(__file__).resolve().parents[3]
UNREACHABLE_SPEED = "--min-bandwidth=1000000Gbit/s"
ANY_SPEED = "--min-bandwidth=1kbit/s"


@pytest.fixture(autouse=True)
def scratch_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    Path("interface.yaml").write_text("transport: {backend: tcp, interface: absent0}")
    Path("valid.yaml").write_text("compression: {codec: top-k}\nalgorithm: choco-sgd")
    Path("conflict.yaml").write_text("topology: {peers: 2}\nalgorithm: ad-psgd\noverlap: delayed")


def run(*command, **variables):
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=200)


def settings_entry(**variables):
    result = run("gossamer", "doctor", "--json", **variables)
    diagnosis = json.loads(result.stdout)
    [entry] = [finding for finding in diagnosis["findings"] if finding["name"] == "settings"]
    if entry["state"] == "problem":
        assert (diagnosis["ready"], result.returncode) == (False, 7)
    return entry


@pytest.mark.long_except("{'RUN': 'valid.yaml', 'COMPRESSION_RATIO': '0.1'}-None")
@pytest.mark.parametrize(
    ("variables", "cause"),
    [
        ({}, None),
        ({"TRANSPORT": "tcp", "ALGORITHM": "d-psgd", "TOPOLOGY": "ring"}, None),
        ({"CONTROL_ADVERTISE": "127.0.0.1"}, None),
        ({"RUN": "valid.yaml", "COMPRESSION_RATIO": "0.1"}, None),
        ({"RUN": "interface.yaml", "TRANSPORT_INTERFACE": "lo"}, None),
        ({"RUN": "interface.yaml"}, "absent0"),
        ({"RUN": "absent.yaml"}, "absent.yaml"),
        ({"RUN": "conflict.yaml"}, "overlap"),
        ({"TRANSPORT_UCX_TLS": "absent"}, "UCX"),
        ({"TRANSPORT_PROVIDER": "absent"}, "libfabric"),
        ({"TRANSPORT_UCX_TLS": "tcp", "TRANSPORT_PROVIDER": "tcp"}, "remove `transport.ucx_tls`"),
        ({"CONTROL_INTERFACE": "absent0"}, "absent0"),
        ({"ALGORITHM": "d-pgsd"}, "d-pgsd"),
        ({"TOPOLOGY": "rign"}, "rign"),
        ({"LOG": "loud"}, "GOSSAMER_LOG"),
        ({"KEY_FILE": "absent"}, "no key file"),
    ],
    ids=str,
)
def test_verdict_agrees_with_a_job(variables, cause):
    variables = {f"GOSSAMER_{name}": value for name, value in variables.items()}
    entry, job = settings_entry(**variables), run(sys.executable, "-c", JOB, **variables)
    assert (entry["state"], job.returncode == 0) == ("problem" if cause else "found", not cause), job.stderr
    if cause:
        assert cause in entry["remedy"] and cause in job.stderr


@pytest.mark.quick
def test_unusable_ucx_is_a_problem_only_if_a_setting_needs_it(monkeypatch):
    subprocess.run("c++ -shared -xc++ /dev/null -o libucp.so.0".split(), check=True)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(Path.cwd()), prepend=":")
    monkeypatch.delenv("CONDA_PREFIX", raising=False)
    assert settings_entry()["state"] == "found"
    result = run("gossamer", "doctor", GOSSAMER_TRANSPORT_UCX_TLS="rc,sm,self")
    assert result.returncode == 7 and "Ready" not in result.stdout, result.stdout
    assert "would fail to start: GOSSAMER_TRANSPORT_UCX_TLS=rc,sm,self" in result.stdout


def test_accepts_variables_that_depend_on_the_script():
    entry = settings_entry(GOSSAMER_COMPRESSION_RATIO="0.1", GOSSAMER_MEMBERSHIP_MIN_PEERS="16")
    assert entry["state"] == "found", entry


def test_processes_of_a_host_check_the_same_port():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        position = {"GOSSAMER_LOCAL_RANK": "1", "GOSSAMER_LOCAL_WORLD_SIZE": "2"}
        entry = settings_entry(GOSSAMER_CONTROL_PORT=str(port), **position)
    assert entry["state"] == "problem" and f"{port} is in use" in entry["remedy"], entry


def test_names_a_misspelled_variable():
    assert "GOSSAMER_TRANSPORT_UCX_TSL" in settings_entry(GOSSAMER_TRANSPORT_UCX_TSL="rc")["remedy"]


def test_one_rank_is_not_ready():
    result = run("gossamer", "doctor", "--fabric")
    assert result.returncode == 7 and "Ready" not in result.stdout, result.stdout
    assert "\nno link was tested" in result.stdout


def test_ranks_use_the_config_file_of_the_environment():
    result = run("gossamer", "doctor", "--fabric", GOSSAMER_RUN="interface.yaml")
    assert result.returncode == 7 and "absent0" in result.stdout, result.stdout + result.stderr


@pytest.mark.long_except("flags0")
@pytest.mark.parametrize(
    "flags", [[ANY_SPEED], [UNREACHABLE_SPEED], [ANY_SPEED, "--collect=absent/all.json"]]
)
def test_all_ranks_exit_with_the_verdict(flags):
    command = ["gossamer", "doctor", "--fabric", "--set=timeouts.heartbeat=60s", *flags]
    with contextlib.ExitStack() as stack:
        reserved = stack.enter_context(socket.socket())
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        launch = {"GOSSAMER_PEERS": "2", "GOSSAMER_RENDEZVOUS": f"127.0.0.1:{reserved.getsockname()[1]}"}
        report = stack.enter_context(open("report.txt", "w"))
        ranks = []
        for rank in range(2):
            environment = os.environ | launch | {"GOSSAMER_RANK": str(rank)}
            ranks.append(stack.enter_context(subprocess.Popen(command, env=environment, stdout=report)))
            stack.callback(ranks[-1].kill)
        ranks[-1].wait(timeout=200)
        text = Path("report.txt").read_text()  # a launcher could kill rank 0 from now on
        codes = [rank.wait(timeout=200) for rank in ranks]
    assert text.endswith(" found.\n"), text
    assert ("slow " in text) == (UNREACHABLE_SPEED in flags), text
    # A problem of this machine, such as a low limit, may also fail the check.
    verdict = 0 if text.endswith("Ready: no problems found.\n") else 7
    assert codes == [3 if "--collect" in flags[-1] else verdict] * 2, text


@pytest.fixture
def faulty_driver(build_dir, monkeypatch):
    """Provides two fake GPUs, whose kernels work until a test changes GOOD_LAUNCHES."""
    if not (build_dir / "kernels/cuda/kernels.ptx").exists():
        pytest.skip("this build has no CUDA support")
    fake = build_dir / "tests/cuda/libfake_cuda_driver.so"
    command = [
        "c++",
        "-shared",
        "-fPIC",
        f'-DFAKE="{fake}"',
        "-o",
        "libcuda.so.1",
        "-Wl,--no-as-needed",
        fake,
    ]
    subprocess.run(
        [*command, f"-Wl,-rpath,{fake.parent}", "-xc++", "-"], input=FAULTY_DRIVER.encode(), check=True
    )
    monkeypatch.setenv("LD_LIBRARY_PATH", str(Path.cwd()), prepend=":")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    monkeypatch.setenv("GOOD_LAUNCHES", "1000000")
    monkeypatch.setenv("LAUNCH_STATUS", "0")
    Path("libnccl.so.2").symlink_to(fake)  # lacks NCCL's functions, so that the real library is not loaded


def launches_per_gpu():
    result = run("gossamer", "doctor", GOSSAMER_LOCAL_RANK="0", GOSSAMER_LOCAL_WORLD_SIZE="2")
    assert "the kernels give the CPU's results on GPU 0\n" in result.stdout, result.stdout
    return result.stderr.count("launch\n")


@pytest.mark.long_except("0")
@pytest.mark.parametrize("status", ["0", "719"])
def test_finds_the_gpu_whose_kernels_fail_or_compute_nothing(faulty_driver, status):
    result = run("gossamer", "doctor", GOOD_LAUNCHES=str(launches_per_gpu()), LAUNCH_STATUS=status)
    assert result.returncode == 7 and "GPU 1 cannot run the kernels" in result.stdout, result.stdout


@pytest.mark.long_except("none")
@pytest.mark.parametrize("fault", ["none", "kernels", "round"])
def test_fabric_check_proves_a_gossip_round(faulty_driver, monkeypatch, fault):
    if fault != "none":
        # Each rank first tests its GPU alone, and the first of a host does so twice.
        monkeypatch.setenv("GOOD_LAUNCHES", str(2 * launches_per_gpu() if fault == "round" else 0))
    report = run("gossamer", "doctor", "--fabric", ANY_SPEED, "--collect=all.json").stdout
    assert json.loads(Path("all.json").read_text())["proven_rounds"] == (2 if fault == "none" else 0), report
    assert ("cannot run the kernels" in report) == (fault == "kernels"), report
    assert ("a gossip round does not give the result of the CPU" in report) == (fault == "round"), report
    assert fault == "none" or "Not ready" in report, report


@pytest.mark.sampled
@pytest.mark.parametrize("script", ["train", "fsdp"])
@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, "rc,sm,self"),
        ({"GOSSAMER_TRANSPORT_BACKEND": "ucx"}, "rc,sm,self"),
        ({"GOSSAMER_TRANSPORT_BACKEND": "libfabric"}, "would use libfabric"),
        ({"GOSSAMER_TRANSPORT": "libfabric"}, "would use libfabric"),
        ({"GOSSAMER_TRANSPORT_PROVIDER": "tcp"}, "would use libfabric"),
        ({"GOSSAMER_TRANSPORT_BACKEND": "tcp"}, "would use"),
    ],
    ids=str,
)
def test_batch_scripts_keep_the_selected_transport(monkeypatch, script, variables, expected):
    Path("srun").write_text("#!/bin/sh\ngossamer doctor\nexit 1\n")
    Path("srun").chmod(0o755)
    monkeypatch.setenv("PATH", str(Path.cwd()), prepend=":")
    output = run("bash", ROOT / f"examples/slurm/{script}.sbatch", **variables).stdout
    [settings] = re.findall(r"^settings .*", output, re.M)
    assert expected in settings, output
