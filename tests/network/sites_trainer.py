"""The Trainer script of across_sites_test.py. It trains slowly while a file named `slow` exists."""

import os
import time

import torch
from transformers import TrainerCallback, TrainingArguments

from gossamer.integrations.transformers import GossipTrainer


class Model(torch.nn.Linear):
    def forward(self, x, index):
        samples.extend(index.tolist())
        return {"loss": (super().forward(x) - x).square().mean()}


class Progress(TrainerCallback):
    def on_step_end(self, args, state, control, **objects):
        if not trainer.gossip.in_exact_start and state.is_world_process_zero:
            print(f"step {state.global_step} gossips among {trainer.gossip.num_nodes} peers")
        if os.path.exists("slow"):
            time.sleep(1.5)


torch.manual_seed(0)
samples, model = [], Model(16, 16)
data = [{"x": x, "index": index} for index, x in enumerate(torch.randn(4096, 16))]
args = TrainingArguments(
    "out",
    max_steps=int(os.environ["STEPS"]),
    save_strategy="no",
    learning_rate=0.03,
    train_sampling_strategy="sequential",
    use_cpu=True,
    disable_tqdm=True,
)
settings = {"checkpoint_dir": os.environ["GOSSAMER_OUT"] + "/checkpoints", "exact_steps": 5}
trainer = GossipTrainer(model, args, train_dataset=data, callbacks=[Progress()], gossip=settings)
trainer.train()
torch.save((model.weight.detach(), samples), f"result-{args.process_index}.pt")
