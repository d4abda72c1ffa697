"""The asynchronous peers of a Trainer share the steps, and its callbacks see each step once."""

import contextlib
import multiprocessing
import os
import signal
from collections import Counter
from statistics import mean

import pytest
import torch
from accelerate import DataLoaderConfiguration
from entry_points import Job, launch, rank, train
from torch.utils.data import DataLoader, IterableDataset
from transformers import TrainerCallback, TrainingArguments

import gossamer
from gossamer.integrations.accelerate import GossipAccelerator
from gossamer.integrations.transformers import GossipTrainer

SLOWEST_DECIDES = "the slowest peer will decide"
LR = 0.01


class Model(torch.nn.Module):
    """Its loss is the same in all steps of a rank. Rank `slow` waits for four steps of rank 0 in each."""

    main_input_name = "index"

    def __init__(self, turns, slow, patience):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(4))
        self.turns, self.slow, self.patience, self.samples = turns, slow, patience, []

    def forward(self, index, labels=None):
        if self.training:
            self.samples.append(index.tolist())
            if rank() == 0 and len(self.samples) % 4 == 0:
                self.turns.release()
            elif rank() == self.slow:
                self.turns.acquire(timeout=self.patience)  # rank 0 may be waiting to log
        product = self.weight.sum() * index.float().mean()
        return {"loss": product - product.detach() + rank() + 1}


class Stream(IterableDataset):
    def __init__(self, length):
        self.length = length

    def __iter__(self):
        return ({"index": index, "labels": 0} for index in range(self.length))


class Recorder(TrainerCallback):
    def __init__(self, stop_at):
        self.events, self.lags, self.stop_at = [], [], stop_at

    def on_step_begin(self, args, state, control, **objects):
        self.events.append(("begin", state.global_step))

    def on_optimizer_step(self, args, state, control, optimizer, **objects):
        self.lags.append((1 - optimizer.param_groups[0]["lr"] / LR) * state.max_steps - state.global_step)

    def on_step_end(self, args, state, control, **objects):
        self.events.append(("end", state.global_step, state.epoch))
        control.should_evaluate |= state.global_step == 37
        if state.global_step == self.stop_at and rank() == 0:
            os.kill(os.getpid(), signal.SIGTERM)

    def on_epoch_end(self, args, state, control, **objects):
        self.events.append(("epoch", state.global_step))


def run(directory, data=None, peers=2, gossip=None, stop_at=None, patience=0.1, **arguments):
    """Returns each rank's callback, batches and logs."""

    def peer():
        options = {
            "per_device_train_batch_size": 2,
            "num_train_epochs": 2,
            "logging_steps": 50,
            "save_steps": 60,
        }
        args = TrainingArguments(
            str(directory),
            use_cpu=True,
            disable_tqdm=True,
            report_to="none",
            learning_rate=LR,
            **options | arguments,
        )
        settings = {"algorithm": "ad-psgd", "exact_steps": 0, **(gossip or {})}
        if peers == 4:
            settings["node_group"] = gossamer.node_group(2)
        model, recorder = Model(turns, peers - 1, patience), Recorder(stop_at)
        trainer = GossipTrainer(
            model,
            args,
            train_dataset=data or samples,
            eval_dataset=(data if isinstance(data, list) else samples)[:8],
            callbacks=[recorder],
            gossip=settings,
        )
        with pytest.raises(SystemExit) if stop_at else contextlib.nullcontext():
            trainer.train()
        return recorder.events, recorder.lags, model.samples, trainer.state.log_history

    turns, samples = multiprocessing.Semaphore(0), list(Stream(100 * peers))
    return zip(*launch(peer, peers), strict=True)


def expected_events(first, last, epoch):
    events = []
    for step in range(first, last):
        events += [("begin", step), ("end", step + 1, pytest.approx((step + 1) / epoch))]
        if (step + 1) % epoch == 0:
            events.append(("epoch", step + 1))
    return events


@pytest.mark.long_except("stream")
@pytest.mark.parametrize("kind", ["epochs", "stream", "nodes", "by length"])
def test_fast_peer_takes_over(kind, tmp_path, capfd):
    stream = {"data": Stream(300), "max_steps": 100, "accelerator_config": {"dispatch_batches": False}}
    samples = [sample | {"input_ids": [0] * (1 + sample["index"] % 7)} for sample in Stream(200)]
    by_length = {"data": samples, "train_sampling_strategy": "group_by_length"}
    options = {"epochs": {}, "stream": stream, "nodes": {"peers": 4}, "by length": by_length}[kind]
    events, lags, batches, logs = run(tmp_path, patience=1, **options)  # outlasts steps on a busy machine
    assert list(events) == [expected_events(0, 100, 100 if kind == "stream" else 50)] * len(events)
    taken = list(map(len, batches))
    assert taken[0] > 1.5 * taken[-1] and mean(taken) == pytest.approx(100, abs=4)
    assert max(abs(lag) for own in lags for lag in own) < 1e-6  # the schedule follows the job
    assert [row["step"] for row in logs[0] if "loss" in row] == [50, 100]
    assert [row["step"] for row in logs[0] if "eval_loss" in row] == [37]
    weighted = sum(loss * count for loss, count in enumerate(taken, 1)) / sum(taken)
    assert logs[0][-1]["train_loss"] == pytest.approx(weighted, abs=0.03)
    output = "".join(capfd.readouterr())
    assert SLOWEST_DECIDES not in output and "% of all steps" not in output


@pytest.mark.long_except("{}")
@pytest.mark.parametrize(
    "options",
    [{}, {"use_seedable_sampler": True}, {"use_stateful_dataloader": True}, {"dispatch_batches": True}],
    ids=str,
)
def test_fast_peer_takes_over_with_a_prepared_loader(options):
    def peer():
        config = DataLoaderConfiguration(**options)
        accelerator = GossipAccelerator(cpu=True, dataloader_config=config, gossip={"algorithm": "ad-psgd"})
        module = Model(turns, 1, patience=0 if dispatches else 1)
        model, optimizer, loader = accelerator.prepare(
            module, torch.optim.SGD(module.parameters(), LR), DataLoader(range(160), 2, shuffle=True)
        )
        for _, batches in accelerator.gossip.epochs(loader, 2):
            for batch in batches:
                accelerator.backward(model(batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
        accelerator.end_training()
        return len(module.samples)

    if "use_stateful_dataloader" in options:
        pytest.importorskip("torchdata")
    turns = multiprocessing.Semaphore(0)
    dispatches = "dispatch_batches" in options  # every batch is then a collective
    fast, slow = launch(peer, 2)
    if dispatches:
        assert fast == slow == 80
    else:
        assert fast > 1.5 * slow and fast + slow == pytest.approx(160, abs=8)


@pytest.mark.long
@pytest.mark.parametrize("save_peer_state", [True, False])
def test_stopped_job_continues_at_its_step(save_peer_state, tmp_path):
    gossip = {"save_peer_state": save_peer_state}
    before, _, early, _ = run(tmp_path, gossip=gossip, stop_at=20)
    stop = before[0][-1][1]
    assert before[0] == before[1] and 20 <= stop < 50
    after, lags, late, _ = run(tmp_path, gossip=gossip)
    assert list(after) == [expected_events(stop, 100, 50)] * 2
    assert sum(map(len, early + late)) / 2 == pytest.approx(100, abs=6)
    assert max(abs(lag) for own in lags for lag in own) < 4


@pytest.mark.long_except("{'include_num_input_tokens_seen': 'all'}")
@pytest.mark.parametrize(
    "arguments",
    [{"train_sampling_strategy": "sequential"}, {"include_num_input_tokens_seen": "all"}],
    ids=str,
)
def test_every_peer_takes_every_step_of_a_loop_that_cannot_share_them(arguments, tmp_path, capfd):
    events, _, batches, _ = run(tmp_path, max_steps=20, **arguments)
    assert events[0] == events[1] and list(map(len, batches)) == [20, 20]
    assert max(Counter(index for own in batches for batch in own for index in batch).values()) == 1
    assert "".join(capfd.readouterr()).count(SLOWEST_DECIDES) == 1


@pytest.mark.long_except("accelerate")
@pytest.mark.parametrize("entry_point", ["lightning", "accelerate"])
def test_other_frameworks_warn_that_they_do_not_share_steps(entry_point, tmp_path, capfd):
    first, second = launch(
        lambda: train(Job(entry_point, tmp_path, {"algorithm": "ad-psgd", "exact_steps": 2}))
    )
    assert len(first.losses) == len(second.losses) > 2
    assert "".join(capfd.readouterr()).count(SLOWEST_DECIDES) == 1


@pytest.mark.long
def test_sampler_may_overestimate_its_length(tmp_path, monkeypatch):
    class Packed:
        def __len__(self):
            return 10

        def __iter__(self):
            return iter(torch.randperm(4).view(-1, 1).tolist())

    def make_loader(trainer):
        return DataLoader(trainer.train_dataset, batch_sampler=Packed())

    monkeypatch.setattr(GossipTrainer, "get_train_dataloader", make_loader)
    events, *_ = run(tmp_path, num_train_epochs=3)
    assert list(events) == [expected_events(0, 30, 10)] * 2
