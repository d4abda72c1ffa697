"""Mixed precision, stops, failures and Trainer on a GPU."""

import importlib.util
import os
import signal
import time
from pathlib import Path

import torch
from toy import (
    DEFAULT,
    RANK,
    SMALL,
    STEPS,
    adamw,
    assert_has_learned,
    assert_same,
    batch,
    loss_of,
    main,
    mlp,
    report,
    skip,
    take_step,
    train,
    weights_of,
)

import gossamer


def scaler():
    for fused in False, True:
        model = mlp()
        optimizer, grad_scaler = adamw(model, fused=fused), torch.amp.GradScaler(init_scale=1024)
        with gossamer.join(model, optimizer, out=None, **DEFAULT) as gossip:
            for step in gossip.steps(STEPS + 2):
                optimizer.zero_grad()
                with torch.autocast("cuda", torch.float16):
                    loss = loss_of(model, *batch(step))
                overflows = RANK == 1 and step in (1, 6)
                grad_scaler.scale(loss * 1e30 if overflows else loss).backward()
                grad_scaler.unscale_(optimizer)
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                grad_scaler.step(optimizer)
                grad_scaler.update()
        # All peers see the overflow of the all-reduce warm-up, and only its own peer sees the later one.
        assert grad_scaler.get_scale() == (256 if RANK == 1 else 512)
        assert_has_learned(model, "fused" if fused else "foreach")


def bf16():
    train(model := mlp().bfloat16(), DEFAULT)
    assert_has_learned(model, "bf16 weights")


def stop_or_resume():
    """The first run stops halfway. The second one continues, and then trains again without a stop."""
    model = mlp()
    optimizer, steps = adamw(model), []
    with gossamer.join(model, optimizer, out="job", **DEFAULT) as gossip:
        for step in gossip.steps(STEPS):
            take_step(model, optimizer, step)
            steps.append(step)
            if steps[0] == 0 and step == STEPS // 2:
                gossip.barrier()
                gossip.request_stop()
    assert steps[0] > 0, "the job has started over"
    assert_same(weights_of(model), train(mlp(), DEFAULT), f"resumed at step {steps[0]}")


def killed_peer():
    """The others train on, and the launcher starts the peer again, which then catches up."""
    killed, returned = Path("killed"), Path("returned")
    model = mlp()
    optimizer = adamw(model)
    with gossamer.join(model, optimizer, **DEFAULT) as gossip:
        for step in gossip.steps(100_000):
            take_step(model, optimizer, step)
            if RANK == 1 and not killed.exists() and step == 5:
                killed.touch()
                os.kill(os.getpid(), signal.SIGKILL)
            if RANK == 1 and killed.exists() and not returned.exists():
                assert step > 6, "the others have not trained on"
                returned.touch()
            if not returned.exists():
                time.sleep(0.2)
            elif step > STEPS:
                break
    assert_has_learned(model, f"ended at step {step}")


def trainer():
    if not all(map(importlib.util.find_spec, ["transformers", "accelerate"])):
        skip("needs Transformers and Accelerate")
    os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")  # Accelerate's barrier takes that for the GPU
    from transformers import LlamaConfig, LlamaForCausalLM, TrainingArguments

    from gossamer.integrations.transformers import GossipTrainer

    width = 8 if SMALL else 128
    sizes = {"hidden_size": width, "intermediate_size": 2 * width, "num_hidden_layers": 1 if SMALL else 2}
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(vocab_size=16, num_attention_heads=2, **sizes))
    data = [{"input_ids": row, "labels": row} for row in (torch.arange(2000) % 16).unfold(0, 16, 1)]
    arguments = TrainingArguments(
        "trainer",
        ddp_backend="gloo",  # NCCL refuses processes that share a GPU
        bf16=True,
        max_steps=STEPS,
        learning_rate=0.03 if SMALL else 1e-3,
        gradient_accumulation_steps=2,
        gradient_checkpointing=True,
        save_steps=STEPS // 2,
        disable_tqdm=True,
    )
    job = GossipTrainer(model, arguments, train_dataset=data[64:], eval_dataset=data[:64], gossip=DEFAULT)
    job.train()
    loss = job.evaluate()["eval_loss"]
    report(case="Llama", loss=loss)
    assert loss < (2.5 if SMALL else 1.5), "a guess has a loss of 2.77"


if __name__ == "__main__":
    main(scaler, bf16, stop_or_resume, killed_peer, trainer)
