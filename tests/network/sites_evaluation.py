"""A Trainer script of across_sites_test.py that prints what its machine sends during an evaluation."""

import os

import psutil
import torch
from transformers import TrainerCallback, TrainingArguments

from gossamer.integrations.transformers import GossipTrainer

WIDTH, EVALUATED_STEP = 600, 10


class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}


def sent_bytes():
    interfaces = psutil.net_io_counters(pernic=True)
    return sum(counters.bytes_sent for name, counters in interfaces.items() if name != "lo")


class Traffic(TrainerCallback):
    def on_step_end(self, args, state, control, **objects):
        if state.global_step == EVALUATED_STEP:
            self.before = sent_bytes()
        # The last bytes of an evaluation may leave after it has returned, but before the next exchanges end.
        if state.global_step == EVALUATED_STEP + 2:
            print(f"{(sent_bytes() - self.before) / WIDTH**2:.2f} bytes per parameter")


torch.manual_seed(0)
data = [{"x": x, "labels": x} for x in torch.randn(256, WIDTH)]
args = TrainingArguments(
    "out",
    max_steps=EVALUATED_STEP + 3,
    eval_strategy="steps",
    eval_steps=EVALUATED_STEP,
    save_strategy="no",
    use_cpu=True,
    disable_tqdm=True,
)
settings = {"checkpoint_dir": os.environ["GOSSAMER_OUT"] + "/checkpoints"}
GossipTrainer(
    Model(WIDTH, WIDTH),
    args,
    train_dataset=data,
    eval_dataset=data[:8],
    callbacks=[Traffic()],
    gossip=settings,
).train()
