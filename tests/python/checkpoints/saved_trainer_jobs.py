"""Jobs of the built-in trainer that earlier commits have saved, which saved_trainer_jobs_test.py resumes.

saved_trainer_jobs/ has their output directories without the results, and the model that each job reached when
that same commit resumed it. To add a generation, with its `gossamer` command on the PATH:

    python tests/python/checkpoints/saved_trainer_jobs.py NAME

Never change or remove a generation, or change these configs: they stand for the users' jobs.
"""

import argparse
import shutil
import subprocess
import tempfile
from pathlib import Path

GENERATIONS = Path(__file__).with_suffix("")
LAST_STEP = 60
COMMON = """
topology: {peers: 3}
trainer: {task: quadratic, dimension: 16, noise: 1, optimizer: {learning_rate: 0.02, momentum: 0.9}}
report: {watch: "off"}
checkpoint: {keep: 1}
"""
# The step at which each job has ended, and its further settings.
JOBS = {"warm-up": (10, ""), "gossip": (41, ""), "no-overlap": (41, "overlap: none\n")}


def train(name, directory, steps, *flags):
    """Runs a job with its config file, and with `directory / "out"` as its output. Returns the log."""
    (directory / "job.yaml").write_text(COMMON + JOBS[name][1])
    return run(directory, steps, "job.yaml", "--out", "out", *flags)


def run(directory, steps, *arguments):
    command = ["gossamer", "run", *arguments, "--set", f"trainer.steps={steps}"]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stderr


def main():
    parser = argparse.ArgumentParser(description="Adds a generation of jobs to saved_trainer_jobs/.")
    parser.add_argument("name", help="of the generation, such as a release or a commit")
    generation = GENERATIONS.resolve() / parser.parse_args().name
    if generation.exists():
        parser.error(f"{generation} exists, and must stay as it is; choose another name")

    for name, (steps, _) in JOBS.items():
        with tempfile.TemporaryDirectory() as directory:
            out, saved = Path(directory, "out"), generation / name
            train(name, Path(directory), steps)
            shutil.copytree(out / "checkpoints", saved / "checkpoints")
            shutil.copy(out / "run.yaml", saved)
            train(name, Path(directory), LAST_STEP)
            shutil.copy(out / "model.safetensors", saved / "expected.safetensors")


if __name__ == "__main__":
    main()
