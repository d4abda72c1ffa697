"""An ordinary step of a framework does not make all peers wait for each other, even if it logs."""

import contextlib
import multiprocessing
from unittest import mock

import pytest
import torch
from entry_points import FRAMEWORKS, Job, launch, rank, train, training_arguments
from transformers import PrinterCallback, Trainer, TrainerCallback

import gossamer
from gossamer._comm.communicator import Communicator
from gossamer.integrations.transformers import GossipTrainer

COLLECTIVES = ["barrier", "all_gather", "broadcast_tensor", "average", "average_statistic"]
LOGGING = {"logging_strategy": "steps", "logging_steps": 1}


@pytest.mark.long_except("trainer-auto")
@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd", "ad-psgd"])
@pytest.mark.parametrize("entry_point", FRAMEWORKS)
def test_steps_within_an_epoch_have_no_collectives(tmp_path, entry_point, algorithm):
    def peer():
        def count(index, loss):
            of_torch = torch.distributed.group.WORLD._get_sequence_number_for_group()
            counts.append(of_torch + sum(spy.call_count for spy in spies))
            return loss

        counts, spies = [], []
        options = {}
        if entry_point == "trainer":  # in a fixed order, so that asynchronous peers take all their steps
            options = LOGGING | {"train_sampling_strategy": "sequential"}
        settings = {"algorithm": algorithm, "exact_steps": 0}
        with contextlib.ExitStack() as stack:
            for name in COLLECTIVES:
                spy = mock.patch.object(
                    Communicator, name, autospec=True, side_effect=vars(Communicator)[name]
                )
                spies.append(stack.enter_context(spy))
            train(Job(entry_point, tmp_path, settings, save=True, on_batch=count, options=options))
        return counts

    for counts in launch(peer):
        assert counts[0] > 0 and counts[1:6] == [counts[1]] * 5


class LabelLoss(torch.nn.Linear):
    """Its loss is the mean of the labels, whatever the weights are."""

    def forward(self, labels, num_items_in_batch=None, **kwargs):
        total = labels.clamp(min=0).sum() + 0 * (self.weight.sum() + self.bias.sum())
        return {"loss": total / (num_items_in_batch or labels.ne(-100).sum())}

    main_input_name = "labels"

    def num_parameters(self, exclude_embeddings):
        return 2


def create(trainer_class, directory, options, **arguments):
    lengths = torch.randint(1, 17, (192,), generator=torch.Generator().manual_seed(0)).tolist()
    data = [{"labels": torch.tensor([n] * n + [-100] * (16 - n))} for n in lengths]
    args = training_arguments(Job("trainer", directory, None, options=LOGGING | options))
    return trainer_class(LabelLoss(1, 1), args, train_dataset=data, eval_dataset=data[:16], **arguments)


def fields(history):
    names = "step", "epoch", "loss", "learning_rate", "train_loss", "total_flos"
    return [{name: row[name] for name in names if name in row} for row in history]


@pytest.mark.long_except("2-auto")
@pytest.mark.parametrize(("peers", "algorithm"), [(2, "auto"), (2, "choco-sgd"), (4, "auto")])
def test_history_and_checkpoints_are_those_of_ddp(tmp_path, peers, algorithm):
    options = {"logging_steps": 2, "num_train_epochs": 2, "logging_first_step": True}
    options |= {"eval_strategy": "steps", "eval_steps": 9, "save_strategy": "steps", "save_steps": 11}

    def fit(trainer_class, name, **arguments):
        trainer = create(trainer_class, tmp_path / name, options, **arguments)
        # A library's callback, such as the one for TensorBoard, labels the values with the state's step.
        printer = trainer.pop_callback(PrinterCallback)
        printer.on_log = mock.Mock(__module__=PrinterCallback.__module__)
        steps = []
        printer.on_log.side_effect = lambda args, state, *_, **__: steps.append(state.global_step)
        trainer.add_callback(printer)
        trainer.train()
        assert steps == [row["step"] for row in trainer.state.log_history]
        saved = trainer.state.load_from_json(tmp_path / name / "checkpoint-11/trainer_state.json")
        return fields(trainer.state.log_history + saved.log_history) + [{"total_flos": saved.total_flos}]

    def peer():
        expected = fit(Trainer, "ddp")
        settings = {"algorithm": algorithm, "exact_steps": 3}
        if peers == 4:
            settings["node_group"] = gossamer.node_group(2)
        return expected, fit(GossipTrainer, "gossip", gossip=settings)

    for expected, actual in launch(peer, peers):
        assert actual == [pytest.approx(row, rel=1e-5) for row in expected]


@pytest.mark.long_except("auto")
@pytest.mark.parametrize("algorithm", ["auto", "choco-sgd", "ad-psgd"])
def test_peer_goes_on_while_another_has_not_logged(tmp_path, algorithm):
    class Lagging(TrainerCallback):
        def on_step_end(self, args, state, control, **objects):
            if (rank(), state.global_step) == (1, 10):
                assert has_gone_on.wait(60)

        def on_step_begin(self, args, state, control, **objects):
            if (rank(), state.global_step) == (0, 10):
                has_gone_on.set()

    def peer():
        settings = {"algorithm": algorithm, "exact_steps": 0}
        trainer = create(
            GossipTrainer, tmp_path, {"logging_steps": 10}, callbacks=[Lagging()], gossip=settings
        )
        trainer.train()
        return [row for row in fields(trainer.state.log_history) if "loss" in row]

    has_gone_on = multiprocessing.Event()
    first, second = launch(peer)
    assert first == second and [row["step"] for row in first] == [10, 20]


@pytest.mark.long_except("callback")
@pytest.mark.parametrize("kind", ["callback", "subclass"])
def test_code_of_the_script_gets_each_loss_in_its_own_step(tmp_path, kind):
    class Observer(TrainerCallback):
        def __init__(self):
            self.ended, self.seen = 0, []

        def on_step_end(self, args, state, control, **objects):
            self.ended = state.global_step

    class LogObserver(Observer):
        def on_log(self, args, state, control, logs, **objects):
            self.seen.append(self.ended)

    def peer():
        class Subclass(Trainer):
            def log(self, *args, **kwargs):
                observer.seen.append(observer.ended)
                super().log(*args, **kwargs)

        class Combined(GossipTrainer, Subclass):
            pass

        observer = LogObserver() if (kind, rank()) == ("callback", 1) else Observer()
        trainer_class = Combined if kind == "subclass" else GossipTrainer
        options = {"logging_steps": 7}
        create(trainer_class, tmp_path, options, callbacks=[observer], gossip={"exact_steps": 0}).train()
        return observer.seen

    assert launch(peer)[1] == [7, 14, 21, 24]


def test_local_metrics_let_code_of_the_script_log_without_waiting(tmp_path):
    class Measuring(Trainer):
        """Like TRL's trainers, it adds what it has measured since the last entry."""

        def training_step(self, *args, **kwargs):
            self.measured = [*getattr(self, "measured", []), self.state.global_step]
            return super().training_step(*args, **kwargs)

        def log(self, logs, start_time=None):
            measured, self.measured = self.measured, []
            super().log({**logs, "measured": sum(measured)}, start_time)

    class Combined(GossipTrainer, Measuring):
        pass

    class Lagging(TrainerCallback):
        def on_step_end(self, args, state, control, **objects):
            if (rank(), state.global_step) == (1, 10):
                assert has_gone_on.wait(60)

        def on_step_begin(self, args, state, control, **objects):
            if (rank(), state.global_step) == (0, 10):
                has_gone_on.set()

    def fit(trainer_class, *callbacks, **arguments):
        class Recorder(TrainerCallback):
            def on_log(self, args, state, control, logs, **objects):
                seen.append([state.global_step, logs.get("loss", 0), logs["measured"]])

        seen = []
        callbacks = [Recorder(), *callbacks]
        trainer = create(trainer_class, tmp_path, {"logging_steps": 10}, callbacks=callbacks, **arguments)
        trainer.train()
        assert seen == [
            [row["step"], row.get("loss", 0), row["measured"]] for row in trainer.state.log_history
        ]
        return seen

    def peer():
        return fit(Measuring), fit(Combined, Lagging(), gossip={"exact_steps": 0}, local_metrics=True)

    has_gone_on = multiprocessing.Event()
    for expected, actual in launch(peer):
        assert len(actual) == 3 and actual == [pytest.approx(row, rel=1e-5) for row in expected]
