"""A member with the key forges each field of the state that it sends to a process that joins or returns.

The victim is a real process with fused kernels. It must train on with state of its own form, or fail with an
error. It must neither crash nor hang.
"""

import contextlib
import itertools
import json
import math
import os
import signal
import sys
import time
from pathlib import Path

import pytest
import torch
from helpers.elastic_job import Job, read, wait_until
from helpers.training import loss_of, mlp, rank
from torch.utils.data import DataLoader, DistributedSampler

import gossamer
from gossamer._comm.serialization import encode
from gossamer._state.state import TrainingState

pytestmark = [pytest.mark.full, pytest.mark.timeout(1800)]

ALGORITHMS = ["auto", "d-psgd", "ad-psgd", "choco-sgd", "balanced"]  # the last is the default with `balance`
EVENTS = ["join", "return"]
EXACT_STEPS = 2
MAPPINGS = ("dict", "OrderedDict", "Counter")


def posing_subclass(shape, path, tensors):
    """One of PyTorch's own classes, which reports the shape of one inner tensor and also holds a scalar."""
    parts = {"_local_tensor_0": torch.zeros(shape), "_local_tensor_1": torch.zeros(())}
    kind = "torch.distributed._local_tensor.LocalTensor"
    return ["subclass", kind, encode([parts, (), (), ()], path, tensors)]


# Each takes the shape of the honest value.
FORGERIES = {
    "short": lambda shape: torch.zeros(1),
    "long": lambda shape: torch.zeros(*shape, 4096),
    "empty": lambda shape: torch.zeros(0),
    "narrow": lambda shape: torch.zeros(shape, dtype=torch.uint8),
    "sparse": lambda shape: torch.ones(shape or [1]).to_sparse(),
    "none": lambda shape: None,
    "false": lambda shape: False,
    "huge": lambda shape: 2**62,
    "negative": lambda shape: -(2**62),
    "nan": lambda shape: math.nan,
    "text": lambda shape: "../text",
    "list": lambda shape: [[]],
    "dict": lambda shape: {"scheduler": 2**62},
}
KINDS = [*FORGERIES, "subclass", "removed"]


def fields_in(node, path=""):
    """Yields the path of each field in an encoded state, a list or dict, and the field's key in that."""
    if isinstance(node, dict):
        children = [(name, node, name) for name in node]
    elif isinstance(node, list) and node[0] in MAPPINGS:
        children = [(pair[0], pair, 1) for pair in node[1]]
    elif isinstance(node, list) and node[0] in ("list", "tuple"):
        is_long = len(node[1]) > 4  # such as the words of a random number generator, which are all alike
        children = [(index, node[1], index) for index in range(1 if is_long else len(node[1]))]
    else:
        children = []
    for name, parent, key in children:
        yield f"{path}/{name}", parent, key
        yield from fields_in(parent[key], f"{path}/{name}")


def forge(message, field, kind):
    """Changes a field of an encoded state in place, and returns the tensors that it then needs."""
    tensors = {}
    [(parent, key)] = [(parent, key) for path, parent, key in fields_in(message) if path == field]
    honest = parent[key]
    shape = honest[3] if isinstance(honest, list) and honest[0] == "tensor" else []
    if kind == "subclass":
        parent[key] = posing_subclass(shape, "forged", tensors)
    elif kind != "removed":
        parent[key] = encode(FORGERIES[kind](shape), "forged", tensors)
    elif len(parent) == 2 and key == 1:  # an item of a mapping gets a key that the receiver does not know
        parent[0] = "unknown"
    else:
        del parent[key]
    return tensors


def become_dishonest(field, kind):
    honest = TrainingState.export_state

    def export_state(self, with_parameters):
        metadata, entries = honest(self, with_parameters)
        message = json.loads(metadata)
        Path("fields").write_text(json.dumps([path for path, _, _ in fields_in(message)]))
        tensors = forge(message, field, kind) if field else {}
        role = gossamer._core.TensorRole.ESSENTIAL
        entries += [
            self._stored._entry(name, value, False, role) for name, value in tensors.items() if value.numel()
        ]
        Path("sent").touch()
        return json.dumps(message).encode(), entries

    TrainingState.export_state = export_state


def form_of(tensor):
    return type(tensor), tensor.layout, tensor.dtype, tensor.shape


class Trainee:
    """A script with each kind of state: buffers, an optimizer, a scheduler, a module and a data position."""

    def __init__(self):
        self.model = mlp(norm=True)
        self.model[:2].requires_grad_(False)  # keeps the number of fields small
        self.teacher = torch.nn.BatchNorm1d(3, affine=False)
        self.optimizer = torch.optim.AdamW(self.model[3].parameters(), fused=True)
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 1000)
        self._forms = self._current_forms()

    def _current_forms(self):
        tensors = [*self.model.parameters(), *self.model.buffers(), *self.teacher.buffers()]
        return list(map(form_of, tensors)), self.optimizer.param_groups[0]["fused"]

    def has_own_form(self):
        for parameter in self.model[3].parameters():
            state = self.optimizer.state.get(parameter, {})
            for key in "exp_avg", "exp_avg_sq":
                if isinstance(state.get(key), torch.Tensor) and form_of(state[key]) != form_of(
                    parameter.data
                ):
                    return False
        return self._current_forms() == self._forms

    def train(self, algorithm):
        """Yields the peer after each step."""
        settings = {
            "membership": {"mode": "elastic", "max_peers": 2},
            "checkpoint": {"every": "never"},
            "exact_steps": EXACT_STEPS,
            "out": None,
        }
        batches_per_step = None
        if algorithm == "balanced":
            algorithm, batches_per_step = "auto", 4
            settings |= {"balance": [3, 1], "gradient_accumulation_steps": batches_per_step}
        with gossamer.join(self.model, self.optimizer, algorithm, **settings) as gossip:
            gossip.register_state(scheduler=self.scheduler, teacher=self.teacher)
            data = range(10**4)
            loader = DataLoader(data, sampler=DistributedSampler(data, gossip.world_size, gossip.rank))
            for _, steps in gossip.epochs(loader, 1000, batches_per_step=batches_per_step):
                for _ in steps:
                    self.optimizer.zero_grad()
                    loss_of(self.model, gossip.step).backward()
                    self.optimizer.step()
                    self.scheduler.step()
                    yield gossip


def run_member(algorithm, field, kind):
    become_dishonest(field, kind)
    for gossip in Trainee().train(algorithm):
        if gossip.step > EXACT_STEPS + 2:
            Path("training").touch()
        time.sleep(0.01)


def run_victim(algorithm, event):
    """Writes its fate to the file "outcome". After bad weights, a peer returns as an evicted one does."""
    trainee, steps_after_loading = Trainee(), 0
    try:
        for gossip in trainee.train(algorithm):
            if not trainee.has_own_form():
                return end("took another form")
            if Path("sent").exists() and not gossip.in_dry_run:
                steps_after_loading += 1
                if steps_after_loading == 4:
                    return end("continued")
            elif event == "return" and Path("training").exists():
                trainee.model[3].bias.data.fill_(math.nan)
            time.sleep(0.01)
    except Exception as error:
        return end(f"failed: {error!r}" if trainee.has_own_form() else "took another form")
    return end("left its loop")


def end(outcome):
    Path("outcome").write_text(outcome)
    os._exit(0)


def attack(algorithm, event, field=None, kind=None):
    """Returns the victim's outcome."""
    for name in "training", "sent", "outcome":
        Path(name).unlink(missing_ok=True)
    with contextlib.ExitStack() as cleanup:
        job = Job(cleanup)
        cleanup.callback(lambda: job.kill(*job.processes))
        job.function = lambda: run_victim(algorithm, event) if rank() else run_member(algorithm, field, kind)
        job.start(0, 1, peers=2, GOSSAMER_INVITED=1)
        if event == "join":  # a new process takes the place of the first one
            wait_until(Path("training").exists)
            job.kill(1)
            job.start(1, peers=2, GOSSAMER_INVITED=1)
        wait_until(lambda: not job.processes[1].is_alive())
        code = job.processes[1].exitcode
    assert Path("sent").exists(), f"{field} was not sent: {read('outcome')}"
    return f"crashed with {signal.Signals(-code).name}" if code < 0 else read("outcome")


def is_contained(outcome):
    return outcome.startswith(("continued", "left its loop", "failed"))


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def honest_fields(algorithm, event):
    assert attack(algorithm, event) == "continued"
    return json.loads(read("fields"))


@pytest.mark.sampled
@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize(
    ("ending", "kind", "expected"),
    [
        ("/state/0/exp_avg", "subclass", "a tensor subclass can only replace"),
        ("/model/1.running_mean", "short", "resizable=['1.running_mean']"),
        ("/param_groups/0/fused", "false", "continued"),
        ("/schedulers/unmade", "dict", "has missed"),
    ],
    ids=["class", "shape", "option", "count"],
)
def test_known_attacks(ending, kind, expected, algorithm, event):
    [field] = [field for field in honest_fields(algorithm, event) if field.endswith(ending)]
    assert expected in attack(algorithm, event, field, kind).replace("\\", "")


@pytest.mark.long
@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_each_field(algorithm, event):
    """Each field gets one forgery, and another one in each other case. FUZZ_EXAMPLES tries all in each."""
    case = list(itertools.product(ALGORITHMS, EVENTS)).index((algorithm, event))
    outcomes = {}
    for index, field in enumerate(honest_fields(algorithm, event)):
        kinds = KINDS if "FUZZ_EXAMPLES" in os.environ else [KINDS[(index + 2 * case) % len(KINDS)]]
        for kind in kinds:
            print(field, kind, file=sys.stderr)  # the last such line explains a timeout
            outcomes[field, kind] = attack(algorithm, event, field, kind)
    assert {key: outcome for key, outcome in outcomes.items() if not is_contained(outcome)} == {}
    assert "continued" in outcomes.values()
