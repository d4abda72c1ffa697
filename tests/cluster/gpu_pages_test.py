"""Runs the GPU commands and scripts of the documentation under Slurm, on two hosts with two fake GPUs each.

The hosts have no route to the internet. gpu_pages.py lists the commands.
"""

import json
import os
import re
import shutil

import pytest
from conda_packages import install, ucx_of_environment
from gpu_pages import command, script
from gpu_runs import BUILD, BatchJob, run_script
from hosts import require, wait_until
from runs import ROOT, cluster, slurm, ssh

pytestmark = [pytest.mark.full, pytest.mark.gpu]

HOST_COUNT = 2
ALL_GPUS = "--gpus-per-node=2"
ONE_GPU_PER_TASK = "--gpus-per-task=1"
BOUND_GPUS = "--gpus-per-node=2 --gpu-bind=single:1"
NCCL = "within a node, tensors travel over NCCL"
SHARED = "several processes of this job share a GPU"
SMALL_TRANSFORMER = "--steps 30 --width 16 --layers 1"
SMALL_RECIPE = "--steps 30 --lr 0.01 --context 8 --micro-batches 2 --validation-size 4"
# Reports which GPUs a process has used. Python runs it at the start, so the scripts can remain unchanged.
PROBE = """
import atexit, os, runpy, socket, sys
runpy.run_path({fake_gpus!r})

@atexit.register
def report():
    fake_gpus = sys.modules["fake_gpus"]
    if "torch" in sys.modules and fake_gpus.launches():
        visible = os.environ["CUDA_VISIBLE_DEVICES"].split(",")
        contexts = fake_gpus.counters()["contexts"]
        used = "+".join(gpu for index, gpu in enumerate(visible) if contexts >> index & 1)
        os.write(2, f"has used GPU {{socket.gethostname()}}:{{used}}\\n".encode())
runpy.run_path({startup!r})
"""
# The reader's script, with the lines that the README and the tutorial ask for.
TRAIN = """
import gossamer, torch
device = gossamer.local_device()
model = torch.nn.Linear(8, 4).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
gossip = gossamer.join(model, optimizer)
torch.manual_seed(gossip.rank)
for step in gossip.steps(40):
    x = torch.randn(16, 8, device=device)
    loss = (model(x) - x[:, :4]).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
assert gossip.stats()["rounds"] > 0 and loss < 0.1, loss
gossip.finish()
"""
FAIL_BEFORE_JOINING = """
import os, time
if os.environ["SLURM_PROCID"] == "3":
    while not os.path.exists("fail now"):
        time.sleep(0.1)
    import absent
"""
MIGRATED = """
from torch.utils.data import DataLoader, DistributedSampler
torch.manual_seed(0)
data = torch.randn(1280, 8)
model = gossamer.GossipDataParallel(torch.nn.Linear(8, 4).to(device), device_ids=[local_rank])
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
loader = DataLoader(data, batch_size=8, sampler=DistributedSampler(data))
assert len(loader) == 40 and rank == model.gossip.rank
for x in loader:
    x = x.to(local_rank)
    loss = (model(x) - x[:, :4]).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
assert loss < 0.1, loss
model.finish()
torch.distributed.destroy_process_group()
"""


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    """Returns the hosts' working directory, without the results of earlier tests."""
    fake_gpus, startup = (
        str(ROOT / "tests" / name / "sitecustomize.py") for name in ("cuda/pytorch", "startup")
    )
    (tmp_path / "sitecustomize.py").write_text(PROBE.format(fake_gpus=fake_gpus, startup=startup))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    shutil.rmtree(cluster().directory / "out", ignore_errors=True)
    (cluster().directory / "train.py").write_text(TRAIN)
    return cluster().directory


def save(name):
    (cluster().directory / name).write_text(script(name))


def used_gpus(log):
    return sorted(re.findall(r"has used GPU (\S+)", log))


def assert_own_gpus(log):
    """Each process has run Gossamer's kernels on its own GPU, and has created no context on another."""
    assert used_gpus(log) == ["n1:0", "n1:1", "n2:0", "n2:1"], log
    assert SHARED not in log and "Gloo instead of NCCL" not in log, log


def with_options(line, options):
    """Overrides the #SBATCH lines of a batch script."""
    return re.sub(r"^sbatch ", f"sbatch {options} ", line, flags=re.M)


def run_with_mpirun(program):
    """Uses the documented options, and also passes on the variables of the fake GPUs."""
    require(("mpirun", "openmpi-bin"))
    names = "PATH PYTHONPATH LD_PRELOAD LD_LIBRARY_PATH CUDA_VISIBLE_DEVICES OMP_NUM_THREADS".split()
    names += ["TORCH_DISABLE_NATIVE_JIT", "GOSSAMER_TRANSPORT_UCX_TLS"]
    exports = " ".join(f"-x {name}" for name in names)
    line = f"mpirun --allow-run-as-root --bind-to none {exports} -n 4 -H n1:2,n2:2 {program}"
    return run_script(line, OMPI_MCA_plm_rsh_agent=ssh().command)


@pytest.mark.long
def test_readme_check():
    assert "Ready" in run_script(command("README check"))


@pytest.mark.long_except("all visible")
@pytest.mark.parametrize("gpus", [ALL_GPUS, ONE_GPU_PER_TASK], ids=["all visible", "one per task"])
def test_readme_job(gpus):
    log = BatchJob(command("README job").replace(ALL_GPUS, gpus)).wait()
    assert_own_gpus(log)
    assert log.count(NCCL) == 1, log


@pytest.fixture
def without_system_cuda():
    """The hosts' loader finds no CUDA runtime without its cache, because none is in a default directory."""
    for host in cluster().hosts:
        host.run("mount", "--bind", "/dev/null", "/etc/ld.so.cache")
    yield
    for host in cluster().hosts:
        host.run("umount", "/etc/ld.so.cache")


@pytest.mark.long
def test_readme_with_the_ucx_of_the_conda_environment(without_system_cuda):
    """UCX must register GPU memory. The only reason to stage messages is then that the hosts lack RDMA."""
    libraries = f"{os.environ['LD_LIBRARY_PATH']}:{install(ucx_of_environment())}"
    with pytest.raises(AssertionError, match="libcudart.so: cannot open"):
        run_script("""srun --nodes=1 python -c 'import ctypes; ctypes.CDLL("libcudart.so")'""")
    check = run_script(command("README check"), LD_LIBRARY_PATH=libraries)
    assert "Ready" in check, check
    log = BatchJob(command("README job"), LD_LIBRARY_PATH=libraries).wait()
    assert_own_gpus(log)
    for output in check, log:
        reasons = re.findall(r"staged through host memory because ([^,\n]*)", output)
        assert set(reasons) == {"UCX connects over tcp"}, output


@pytest.mark.long
def test_shared_gpu_is_reported():
    log = BatchJob(command("README job").replace(ALL_GPUS, "--gpus-per-node=1")).wait()
    assert used_gpus(log) == ["n1:0", "n1:0", "n2:0", "n2:0"], log
    assert sorted(re.findall(rf"{SHARED} on (n\d)", log)) == ["n1", "n2"], log
    assert log.count("Gloo instead of NCCL") == 2 and "ranks 2 and 3 share a GPU" in log and NCCL not in log


@pytest.mark.long
def test_ddp_script(directory):
    """The script is written for torchrun, and then changed as the migration guide says."""
    (directory / "train.py").write_text(script("start without torchrun") + MIGRATED)
    log = BatchJob(command("README job")).wait()
    assert_own_gpus(log)
    assert NCCL in log and "the exact start has ended" in log, log


@pytest.mark.long
def test_task_that_fails_before_joining(directory):
    """The other tasks already wait in join(). A retry would fail again, so the job must not be requeued."""
    (directory / "train.py").write_text(FAIL_BEFORE_JOINING + TRAIN)
    job = BatchJob(command("README job"))
    job.wait_for_line("rendezvous for 4 peers")
    (directory / "fail now").touch()
    assert "No module named 'absent'" in job.wait("FAILED")
    assert " ExitCode=1:0" in slurm().run("scontrol", "show", "job", job.id), job.log()


@pytest.mark.long
def test_mpirun():
    log = run_with_mpirun("python train.py")
    assert_own_gpus(log)
    assert NCCL in log, log


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_first_example():
    log = BatchJob(command("README job").replace("train.py", "examples/torch/first.py cuda")).wait(
        seconds=1700
    )
    assert_own_gpus(log)
    assert float(re.search(r"step 100: loss (\S+)", log)[1]) < 2.5, log


@pytest.mark.long
def test_built_in_trainer(directory):
    """The example's graph has eight peers, so each GPU gets two."""
    line = with_options(command("built-in trainer"), f"--nodes=2 --ntasks-per-node=4 {ALL_GPUS}")
    libraries = f"{BUILD}/tests/trainer:{os.environ['LD_LIBRARY_PATH']}"  # the fake cuBLAS
    variables = {"GOSSAMER_TRAINER_DEVICE": "cuda", "GOSSAMER_TRAINER_STEPS": 40, "LD_PRELOAD": ""}
    job = BatchJob(line, LD_LIBRARY_PATH=libraries, **variables)
    assert job.wait().count(SHARED) == 4, job.log()
    summary = json.loads((directory / f"out/config-{job.id}.0/summary.json").read_text())
    assert summary["mean_model"]["accuracy"] > 0.8


@pytest.mark.long
@pytest.mark.parametrize("gpus", [ALL_GPUS, BOUND_GPUS], ids=["all visible", "one per task"])
def test_fsdp_example(directory, gpus):
    (directory / "pair.yaml").write_text("peers: 2\nedges: [[0, 1]]\n")
    line = with_options(command("FSDP2 job"), f"--nodes=2 --ntasks-per-node=2 {gpus}")
    log = BatchJob(f"{line} --topology pair.yaml {SMALL_TRANSFORMER}").wait()
    assert_own_gpus(log)
    assert NCCL in log and "Ready" in log, log
    assert float(re.search(r"2 nodes, 4 processes: loss (\S+)", log)[1]) < 2, "guessing gives ln 64 = 4.2"


@pytest.mark.long
def test_elastic_example():
    line = with_options(command("elastic job"), f"--nodes=2 {ALL_GPUS}")
    log = BatchJob(f"{line} {SMALL_TRANSFORMER}").wait()
    assert_own_gpus(log)
    assert NCCL in log and "has failed" not in log, log


@pytest.mark.long
def test_large_model_script():
    save("large.py")
    line = command("README job").replace(ALL_GPUS, ONE_GPU_PER_TASK).replace("train.py", "large.py 2")
    log = BatchJob(line).wait()
    assert_own_gpus(log)
    assert NCCL in log and "process 3 of 4, node 1 of 2" in log, log


def test_cuda_graph():
    save("graphs.py")
    log = run_script("gossamer run --peers 2 -- python graphs.py")
    assert len(re.findall(r"loss 0\.0\d\d$", log, re.M)) == 2, log


@pytest.mark.long
def test_ddp_within_nodes():
    save("nodes.py")
    log = run_with_mpirun("python nodes.py")
    assert_own_gpus(log)
    assert NCCL in log and "process 3 of 4, node 1 of 2" in log, log


@pytest.mark.long
@pytest.mark.parametrize("gpus", [ALL_GPUS, ONE_GPU_PER_TASK], ids=["all visible", "one per task"])
def test_trainer(directory, gpus):
    save("with_trainer.py")
    assert_own_gpus(BatchJob(command("Trainer job").replace(ALL_GPUS, gpus)).wait())
    state = json.loads(next(directory.glob("out/trainer/checkpoint-6/trainer_state.json")).read_text())
    assert state["epoch"] == 3, "four processes with batches of 8 take two steps for the 49 samples"


@pytest.mark.long
def test_trainer_with_fsdp(directory):
    """The guide's fragment gets the imports, the model and the data of the other guide's script."""
    beginning, _, _ = script("with_trainer.py").partition("args = ")
    (directory / "with_trainer.py").write_text(beginning + script("Trainer with FSDP2"))
    log = BatchJob(command("Trainer job")).wait()
    assert_own_gpus(log)
    assert NCCL in log and (directory / "out/trainer/model.safetensors").exists(), log


@pytest.mark.long
@pytest.mark.parametrize("launcher", ["sbatch", "mpirun"])
def test_accelerate(directory, launcher):
    save("with_accelerate.py")
    if launcher == "sbatch":
        log = BatchJob(command("README job").replace("train.py", "with_accelerate.py")).wait()
    else:
        log = run_with_mpirun("python with_accelerate.py")
    assert_own_gpus(log)
    assert log.count("validation loss") == HOST_COUNT, "one process of each host prints"
    assert len(list(directory.glob("out/accelerate/random_states_*.pkl"))) == 4


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_trainer_is_requeued(directory):
    """The default gossips when the time limit's signal arrives. In the next attempt, a process is killed."""
    text = script("with_trainer.py").replace(', gossip={"algorithm": "d-psgd"}', "")
    text = re.sub(r"eval_strategy=.*=True", "max_steps=100_000, save_steps=100_000", text)
    (directory / "with_trainer.py").write_text(text)
    job = BatchJob(command("Trainer job"))
    try:
        job.wait_for_line("the exact start has ended")
        slurm().run("scancel", "--signal=USR1", job.id)
        log = job.wait("PENDING")
        assert "Exited with exit code 130" in log, log
        step = int(re.search(r"stopped after saving step (\d+)", log)[1])

        job.restart()
        progress = re.compile(r"(\d+)/100000")
        wait_until(lambda: len(set(progress.findall(job.log()[len(log) :]))) > 3, "further steps", 600)
        assert min(set(map(int, progress.findall(job.log()[len(log) :]))) - {0}) >= step, job.log()
        host = cluster().hosts[1]
        host.run("kill", "-KILL", host.processes("python with_trainer.py")[-1].split()[0])
        assert "Exited with exit code 5" in job.wait("PENDING"), job.log()
    finally:
        slurm().run("scancel", job.id, check=False)


@pytest.fixture
def downloaded_model(directory, tmp_path):
    """Writes a text, and returns a cache of the Hub in which the recipe's default model is a tiny GPT-2."""
    import tokenizers
    import transformers

    words = "the quick brown fox jumps over a lazy dog".split()
    (directory / "book.txt").write_text(" ".join(words * 100))
    repository, commit = tmp_path / "hub/models--distilbert--distilgpt2", "0" * 40
    (repository / "refs").mkdir(parents=True)
    (repository / "refs/main").write_text(commit)
    snapshot = repository / "snapshots" / commit
    vocabulary = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: i for i, word in enumerate(words)}))
    vocabulary.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=vocabulary).save_pretrained(snapshot)
    sizes = {"vocab_size": len(words), "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
    config = transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)
    transformers.GPT2LMHeadModel(config).save_pretrained(snapshot)
    return {"HF_HUB_CACHE": tmp_path / "hub", "HF_HOME": tmp_path}


def assert_recipe_has_learnt(log):
    losses = dict(re.findall(r"step (\d+): validation loss (\S+)", log))
    assert float(losses["30"]) < float(losses["0"]) / 2, log
    assert (cluster().directory / "out/fine-tune/model/model.safetensors").exists()


@pytest.mark.long
def test_recipe_without_internet(downloaded_model):
    line = command("recipe job")
    log = BatchJob(f"{line} {SMALL_RECIPE}", **downloaded_model).wait()
    assert_own_gpus(log)
    assert_recipe_has_learnt(log)


@pytest.mark.long
def test_recipe_on_one_machine(downloaded_model):
    line = command("recipe on one machine")
    log = run_script(f"{line} {SMALL_RECIPE}", HF_HUB_OFFLINE=1, **downloaded_model)
    assert used_gpus(log) == ["n1:0", "n1:1"], log
    assert_recipe_has_learnt(log)
