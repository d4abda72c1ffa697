"""Fine-tunes SmolLM2-135M with LoRA and the Hugging Face Trainer, first with DDP and then with Gossamer.

    python examples/frameworks/lora_trainer.py

The model learns to rewrite dates in ISO format. Requires transformers, accelerate and peft. Runs on the CPU.
"""

import argparse
import datetime
import random
from functools import partial

import peft
import torch
import transformers

import gossamer
from gossamer.integrations.transformers import GossipTrainer

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
BATCH_SIZE, VALIDATION_SIZE = 2, 8


def make_examples(tokenizer, count):
    examples = []
    for days in random.Random(0).sample(range(100_000), count):
        date = datetime.date(1800, 1, 1) + datetime.timedelta(days)
        prompt, answer = tokenizer.encode(f"{date:%d %B %Y}:"), tokenizer.encode(date.isoformat())
        examples.append({"input_ids": prompt + answer, "labels": [-100] * len(prompt) + answer})
    return examples


def fine_tune(name, trainer_class, base_model, tokenizer, args):
    """Runs on every peer. Returns the validation loss before and after training."""
    transformers.set_seed(0)
    examples = make_examples(tokenizer, VALIDATION_SIZE + args.steps * args.peers * BATCH_SIZE)
    trainer = trainer_class(
        model=peft.get_peft_model(base_model, peft.LoraConfig(r=8, lora_alpha=16, task_type="CAUSAL_LM")),
        args=transformers.TrainingArguments(
            f"{args.out}/{name}",
            use_cpu=True,
            max_steps=args.steps,
            per_device_train_batch_size=BATCH_SIZE,
            per_device_eval_batch_size=BATCH_SIZE,
            learning_rate=3e-3,
            ddp_find_unused_parameters=False,
            disable_tqdm=True,
        ),
        train_dataset=examples[VALIDATION_SIZE:],
        eval_dataset=examples[:VALIDATION_SIZE],
        data_collator=transformers.DataCollatorForSeq2Seq(tokenizer),
    )
    before = trainer.evaluate()["eval_loss"]
    trainer.train()
    trainer.save_model()
    return before, trainer.evaluate()["eval_loss"]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--peers", type=int, default=2)
    parser.add_argument("--algorithm", default="d-psgd")
    parser.add_argument("--steps", type=int, default=8)
    parser.add_argument("--out", default="out/lora", help="directory for the adapters and checkpoints")
    args = parser.parse_args()

    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    trainers = {
        "DDP": transformers.Trainer,
        args.algorithm: partial(GossipTrainer, gossip={"algorithm": args.algorithm, "lr_scale": "auto"}),
    }
    results = {}
    for name, trainer_class in trainers.items():
        run = partial(fine_tune, name, trainer_class, model, tokenizer, args)
        results[name] = gossamer.launch(run, args.peers).values[0]
    print(f"\n{'validation loss':16}{'before':>8}{'after':>8}")
    for name, (before, after) in results.items():
        print(f"{name:16}{before:8.3f}{after:8.3f}")


if __name__ == "__main__":
    main()
