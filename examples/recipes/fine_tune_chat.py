#!/usr/bin/env python3
"""Fine-tunes a Hugging Face chat model on conversations, with TRL and LoRA.

    gossamer run --peers 2 --out out/chat -- python fine_tune_chat.py chats.jsonl

Each line of the file is one conversation:

    {"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello!"}]}

The result is a LoRA adapter for `from_pretrained()`. Requires trl and peft.
"""

import argparse

import datasets
import peft
import torch
import trl

from gossamer.integrations.transformers import GossipTrainer


class ChatTrainer(GossipTrainer, trl.SFTTrainer):
    """TRL's trainer, which gossips instead of all-reducing the gradients."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("chats", help="a JSON Lines file")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--adapter", default="out/chat-adapter", help="directory for the result")
    parser.add_argument("--steps", type=int, default=200, help="optimizer steps")
    parser.add_argument("--lr", type=float, default=3e-4, help="peak learning rate")
    args = parser.parse_args()

    chats = datasets.Dataset.from_json(args.chats).train_test_split(test_size=0.1, seed=0)
    has_gpu = torch.cuda.is_available()
    trainer = ChatTrainer(
        model=args.model,
        args=trl.SFTConfig(
            args.adapter,
            max_steps=args.steps,
            learning_rate=args.lr,
            per_device_train_batch_size=2,
            eval_strategy="steps",
            eval_steps=max(1, args.steps // 4),
            use_cpu=not has_gpu,
            bf16=has_gpu and torch.cuda.is_bf16_supported(including_emulation=False),
        ),
        train_dataset=chats["train"],
        eval_dataset=chats["test"],
        peft_config=peft.LoraConfig(r=8, lora_alpha=16, task_type="CAUSAL_LM"),
        local_metrics=True,  # TRL would otherwise make all peers wait for its metrics in every step
    )
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main()
