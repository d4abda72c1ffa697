"""The algorithms give the results of a CPU, whatever the timing of the CUDA streams and the transport."""

import itertools

import torch
from toy import (
    CHOCO,
    DEFAULT,
    GPU,
    RANK,
    SMALL,
    STEPS,
    TUNED,
    assert_has_learned,
    assert_same,
    main,
    mlp,
    skip,
    train,
    weights_of,
)

import gossamer

ALGORITHMS = {
    "the default": DEFAULT,
    "delayed hops": DEFAULT | {"overlap": "delayed"},
    "D-PSGD": {"algorithm": "d-psgd", "topology": "ring"},
    "CHOCO-SGD": CHOCO,
    "AD-PSGD": {"algorithm": "ad-psgd", "topology": "ring"},
}
TUNED_ALGORITHMS = {
    f"tuned {name}": {"algorithm": name, **TUNED} for name in ("d-psgd", "choco-sgd", "ad-psgd")
}


def follow_gradients(device, settings):
    """Returns the final weights after updates that every processor rounds in the same way."""
    model = mlp(device, width=12 if SMALL else 300)
    optimizer = torch.optim.SGD(model.parameters(), 2.0**-10, momentum=0.5, foreach=False)
    generator = torch.Generator().manual_seed(RANK)
    with gossamer.join(model, optimizer, out=None, **settings):
        for _ in range(STEPS // 2):
            optimizer.zero_grad()
            terms = [p * torch.randn(p.shape, generator=generator).to(device) for p in model.parameters()]
            sum(term.sum() for term in terms).backward()
            optimizer.step()
    return weights_of(model)


def algorithms():
    for name, settings in ALGORITHMS.items():
        # The order of asynchronous exchanges affects the mean only through rounding.
        tolerance = 1e-5 if name == "AD-PSGD" else 0.0
        assert_same(follow_gradients(GPU, settings), follow_gradients("cpu", settings), name, tolerance)
    for name, settings in (ALGORITHMS | ({} if SMALL else TUNED_ALGORITHMS)).items():
        train(model := mlp(), settings)
        assert_has_learned(model, name)


def stalls():
    calls = itertools.count(RANK)

    def stall():
        if next(calls) % 3 == 0:
            torch.cuda._sleep(6_000_000)  # cycles, which take about 3 ms

    names = ["the default"] if SMALL else ["the default", "D-PSGD", "CHOCO-SGD"]
    for name, overlap in itertools.product(names, ["none", "delayed"]):
        settings = ALGORITHMS[name] | {"overlap": overlap}
        expected = train(mlp(), settings, torch.cuda.synchronize)
        assert_same(train(mlp(), settings, stall), expected, f"{name}, overlap {overlap}")
        with torch.cuda.stream(torch.cuda.Stream()):
            assert_same(train(mlp(), settings, stall), expected, f"{name}, overlap {overlap}, side stream")


def ucx():
    direct = {"backend": "ucx", "gpu_memory": "direct"}
    for name in "the default", "D-PSGD":
        try:
            actual = train(mlp(), ALGORITHMS[name] | {"transport": direct})
        except gossamer.Error as error:
            if error.code.name != "UNSUPPORTED":
                raise
            skip(error)
        assert_same(actual, train(mlp(), ALGORITHMS[name] | {"transport": "tcp"}), name)


if __name__ == "__main__":
    main(algorithms, stalls, ucx)
