"""One small job in each kind of loop, which sends itself a stop signal. See stop_test.py.

As a script, it takes the fields of ``Job`` as JSON.
"""

import dataclasses
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import gossamer
from gossamer._runtime.peer import WorkerHandle

EXACT_STEPS, TOTAL = 4, 16
SIGNAL_AFTER = {"exact start": 2, "gossip": 7, "finish": TOTAL}  # steps
LR = 0.125
STOP_COMMAND = 0  # in place of a signal's number
DATA = [{"inputs": torch.zeros(1)}] * 2 * TOTAL


class Counter(nn.Module):
    """Each step adds ``LR`` to all weights, which therefore show how much training they contain."""

    def __init__(self, job):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(job.size))
        self.before_step = job.before_step

    def forward(self, inputs):
        self.before_step()
        return {"loss": -self.weight.sum()}


@dataclasses.dataclass
class Job:
    """Rank 1 sends the signal in ``phase``, if there is one. SIGINT goes to its launcher."""

    loop: str
    algorithm: str
    phase: str = ""
    number: int = signal.SIGTERM
    slow_link: bool = False  # from the signal on
    slow_pass: bool = False  # the one in which the signal arrives
    evaluates: bool = False  # so that this pass belongs to the evaluation of a Trainer or of Lightning
    size: int = 64
    taken: int = 0

    @property
    def settings(self):
        return {
            "algorithm": self.algorithm,
            "exact_steps": EXACT_STEPS,
            "out": "out",
            "transport": {"backend": "tcp"},
            "timeouts": {"stop": "2 s" if self.slow_link or self.slow_pass else "10 min"},
        }

    def before_step(self):
        if self.phase in ("exact start", "gossip") and self.taken == SIGNAL_AFTER[self.phase]:
            self.send_signal()
        # Nothing else keeps an asynchronous peer from finishing before it hears of the request.
        if (self.algorithm, self.phase, self.taken) == ("ad-psgd", "gossip", TOTAL - 4):
            barrier()
        self.taken += 1

    def send_signal(self):
        barrier()  # or an asynchronous peer could have finished by now
        if os.environ["RANK"] != "1":
            return
        if self.number == STOP_COMMAND:
            subprocess.run(["gossamer", "stop", "out"], check=True)
            return
        if self.slow_link:
            subprocess.run("tc qdisc add dev lo root tbf rate 1mbit burst 8kb limit 1mb".split(), check=True)
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        signal.set_wakeup_fd(writer)
        os.kill(os.getppid() if self.number == signal.SIGINT else os.getpid(), self.number)
        os.read(reader, 1)
        if self.slow_pass:
            time.sleep(60)
            raise AssertionError("the pass has outlasted the grace period")

    def run(self):
        for number in signal.SIGHUP, signal.SIGTERM, signal.SIGUSR1:
            signal.signal(number, signal.SIG_DFL)  # nohup ignores SIGHUP
        if self.phase == "finish":
            finish = WorkerHandle.finish

            def signal_and_finish(*args, **kwargs):
                self.send_signal()
                finish(*args, **kwargs)

            WorkerHandle.finish = signal_and_finish
        model = Counter(self)
        framework, _, variant = self.loop.partition(" ")
        try:
            getattr(self, framework)(model, torch.optim.SGD(model.parameters(), LR), variant)
        finally:
            Path(f"taken-{os.environ['RANK']}").write_text(str(self.taken))

    def pytorch(self, model, optimizer, variant):
        gossip = gossamer.join(model, optimizer, **self.settings)
        for _ in iterations(gossip, variant):
            optimizer.zero_grad()
            model(None)["loss"].backward()
            optimizer.step()
        gossip.finish()

    def accelerate(self, model, optimizer, variant):
        from gossamer.integrations.accelerate import GossipAccelerator

        accelerator = GossipAccelerator(cpu=True, gossip=self.settings)
        model, optimizer = accelerator.prepare(model, optimizer)
        for _ in iterations(accelerator.gossip, variant):
            optimizer.zero_grad()
            accelerator.backward(model(None)["loss"])
            optimizer.step()
        accelerator.end_training()

    def trainer(self, model, optimizer, variant):
        from transformers import TrainingArguments

        from gossamer.integrations.transformers import GossipTrainer

        arguments = TrainingArguments(
            "framework",
            use_cpu=True,
            max_steps=TOTAL,
            per_device_train_batch_size=1,
            max_grad_norm=0,
            lr_scheduler_type="constant",
            save_strategy="no" if variant == "plain" else "steps",
            eval_strategy="steps" if self.evaluates else "no",
            eval_steps=SIGNAL_AFTER["gossip"],
            disable_tqdm=True,
        )
        GossipTrainer(
            model,
            arguments,
            train_dataset=DATA,
            eval_dataset=DATA,
            optimizers=(optimizer, None),
            gossip=self.settings,
        ).train()

    def lightning(self, model, optimizer, variant):
        import lightning
        from lightning.pytorch.plugins.environments import TorchElasticEnvironment

        from gossamer.integrations.lightning import GossipStrategy

        class Module(lightning.LightningModule):
            def training_step(self, batch):
                return model(**batch)

            validation_step = training_step

            def configure_optimizers(self):
                return optimizer

        module = Module()
        module.weight = model.weight
        lightning.Trainer(
            accelerator="cpu",
            devices=2,
            strategy=GossipStrategy(cluster_environment=TorchElasticEnvironment(), **self.settings),
            max_steps=TOTAL,
            default_root_dir="framework",
            enable_checkpointing=variant != "plain",
            limit_val_batches=int(self.evaluates),
            val_check_interval=SIGNAL_AFTER["gossip"],
            num_sanity_val_steps=0,
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        ).fit(module, DataLoader(DATA), DataLoader(DATA))


def barrier():
    """The other peer may stop before this one wakes up, which only a guard turns into an exit."""
    peer = WorkerHandle.current()
    with peer.guard():
        peer.group.barrier()


def iterations(gossip, variant):
    if variant == "steps":
        return gossip.steps(TOTAL)
    if variant == "epochs":
        return (batch for _, batches in gossip.epochs(range(TOTAL // 2), 2) for batch in batches)
    return range(TOTAL)


if __name__ == "__main__":
    Job(**json.loads(sys.argv[1])).run()
