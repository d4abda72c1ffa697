"""A job with CUDA graphs ends with the weights that it has without them."""

import itertools

import torch
from toy import (
    CHOCO,
    DEFAULT,
    SMALL,
    STEPS,
    adamw,
    assert_same,
    batch,
    loss_of,
    main,
    mlp,
    report,
    take_step,
    update,
    weights_of,
)

import gossamer

ALGORITHMS = {
    "the default": DEFAULT,
    "gradient tracking": {"algorithm": "gradient-tracking", "exact_steps": 3},  # which rewrites the gradients
}
if not SMALL:
    ALGORITHMS |= {"CHOCO-SGD": CHOCO, "all-reduce": {"algorithm": "all-reduce"}}
BEFORE_JOINING = -1
# The others are the first step, a step of the all-reduce warm-up, and one with an exchange in flight.
CAPTURE_STEPS = BEFORE_JOINING, 0, 2, 6


class Eager:
    def __init__(self, model):
        self.model = model

    def capture(self):
        pass

    def step(self, gossip, optimizer, step):
        take_step(self.model, optimizer, step)


class Callable(Eager):
    def capture(self):
        torch.cuda.make_graphed_callables(self.model, (batch(0)[0],))


class ByHand(Eager):
    graph = None

    def capture(self):
        self.batch = batch(0)
        torch.autograd.grad(loss_of(self.model, *self.batch), list(self.model.parameters()))  # starts cuBLAS
        self.model.zero_grad()
        self.graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(self.graph):
            loss_of(self.model, *self.batch).backward()

    def step(self, gossip, optimizer, step):
        if self.graph is None:
            return super().step(gossip, optimizer, step)
        for static, new in zip(self.batch, batch(step), strict=True):
            static.copy_(new)
        with gossip.no_sync():
            self.graph.replay()
        update(self.model, optimizer)


def train(kind, settings, capture_step=None):
    model = mlp(norm=True)
    passes = kind(model)
    optimizer = adamw(model) if settings is DEFAULT else torch.optim.SGD(model.parameters(), 0.02)
    if capture_step == BEFORE_JOINING:
        passes.capture()
    with gossamer.join(model, optimizer, out=None, **settings) as gossip:
        for step in gossip.steps(STEPS):
            if step == capture_step:
                passes.capture()
            passes.step(gossip, optimizer, step)
            if step == 7:
                with gossip.averaged_model():
                    pass
    return weights_of(model)


def capture_update():
    model = mlp()
    optimizer = adamw(model, capturable=True)
    with gossamer.join(model, optimizer, out=None, **DEFAULT):
        for step in range(5):
            take_step(model, optimizer, step)
        optimizer.zero_grad()
        static = batch(0)
        with torch.cuda.graph(torch.cuda.CUDAGraph()):
            loss_of(model, *static).backward()
            optimizer.step()


def graphs():
    for name, settings in ALGORITHMS.items():
        expected = train(Eager, settings)
        for kind, step in itertools.product([Callable, ByHand], CAPTURE_STEPS):
            moment = "before join()" if step == BEFORE_JOINING else f"in step {step}"
            assert_same(train(kind, settings, step), expected, f"{name}, {kind.__name__} {moment}")
    try:
        capture_update()
    except gossamer.ConfigError as error:
        assert "outside the graph" in str(error)
        report(case="optimizer.step() in a graph", error=str(error))
    else:
        raise AssertionError("optimizer.step() was captured")


if __name__ == "__main__":
    main(graphs)
