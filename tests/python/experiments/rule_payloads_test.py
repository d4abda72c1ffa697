"""A rule pays for the payloads of its compressed values, or is told how to send them."""

import pytest
import torch
from helpers.rules import quadratic, run

from gossamer import ConfigError, launch

pytestmark = pytest.mark.filterwarnings("error:.*at its full size")

SIZE = 40_000  # elements, against which headers do not matter


def vectors_sent(send, **settings):
    """Returns the traffic of one step on a ring, in units of the float32 vector that ``send`` gets."""

    def rule(peer, x):
        for _ in peer.steps():
            send(peer, torch.randn(SIZE))
            peer.report(x)

    results = run(quadratic(4), rule, steps=1, **{"compression": "bf16"} | settings)
    return results.runs.bytes_sent.item() / (4 * SIZE)


def layers(peer, value):
    return [peer.compress(layer.view(100, -1)) for layer in value.split(SIZE // 2)]


def assigned(peer, value):
    result = torch.zeros_like(value)
    result[: SIZE // 2] = peer.compress(value[: SIZE // 2])
    return result


def copied_to_view(peer, value):
    result = torch.zeros_like(value)
    for part, layer in zip(result.split(SIZE // 2), layers(peer, value), strict=True):
        part.copy_(layer.flatten())
    return result


def changed_in_place(peer, value):
    result = peer.compress(value)
    result[:10] += 1
    return result


def already_sent(peer, value):
    parts = layers(peer, value)
    peer.mix(*parts)
    return 2 * torch.cat(parts)


WITHOUT_PAYLOAD = {
    "cat": lambda peer, value: torch.cat([layer.flatten() for layer in layers(peer, value)]),
    "stack": lambda peer, value: torch.stack(tensors=layers(peer, value)),
    "reshape": lambda peer, value: peer.compress(value).view(100, -1),
    "slice": lambda peer, value: peer.compress(value)[10:],
    "clone": lambda peer, value: peer.compress(value).clone(),
    "cast": lambda peer, value: peer.compress(value).double(),
    "scaled": lambda peer, value: peer.lr * peer.compress(value),
    "changed in place": changed_in_place,
    "already sent": already_sent,
}
COMBINED = {
    "with a dense part": lambda peer, value: torch.cat([peer.compress(value), value[:10]]),
    "sum": lambda peer, value: value + peer.compress(value),
    "where": lambda peer, value: torch.where(peer.rank > 0, peer.compress(value), value),
    "assigned": assigned,
    "copied to a view": copied_to_view,
}


@pytest.mark.parametrize("name", WITHOUT_PAYLOAD)
def test_refuses_what_restates_a_compressed_value(name):
    with pytest.raises(ConfigError, match=r"peer.mix\(\) would send .* peer.compress\(\) at its full size"):
        vectors_sent(lambda peer, value: peer.mix(WITHOUT_PAYLOAD[name](peer, value)))


@pytest.mark.parametrize("network", [{}, {"in_order": False}], ids=["lockstep", "engine"])
@pytest.mark.parametrize(
    "send",
    [
        lambda peer, value: peer.neighbours(peer.compress(value) / 2),
        lambda peer, value: peer.fetch(value, peer.compress(value).flip(0), ranks=0),
        lambda peer, value: peer.average(peer.compress(value)),
    ],
)
def test_every_way_to_send_refuses_it(send, network):
    with pytest.raises(Exception, match="at its full size"):
        vectors_sent(send, network=network)


@pytest.mark.parametrize("name", COMBINED)
def test_combined_value_is_dense_and_warns(name):
    with pytest.warns(UserWarning, match=r"peer.mix\(\) has sent .* full size.*\n.* pass each result"):
        sent = vectors_sent(lambda peer, value: peer.mix(COMBINED[name](peer, value)))
    assert sent == pytest.approx(2, abs=0.03)


def quantized_gradient(peer, x):
    for _ in peer.steps():
        x = x - peer.lr * peer.compress(peer.gradient(x))
        peer.report(peer.mix(x))


@pytest.mark.parametrize(
    "options", [{}, {"network": {"in_order": False}}, {"start": launch}], ids=["lockstep", "engine", "launch"]
)
def test_a_run_warns_once(options):
    with pytest.warns(UserWarning, match="at its full size") as caught:
        run(quadratic(2), quantized_gradient, steps=3, compression="bf16", **options)
    assert sum("at its full size" in str(each.message) for each in caught) == 1


def test_payload_may_be_sent_a_step_later():
    def rule(peer, x):
        public, delayed = torch.zeros(SIZE), None
        for _ in peer.steps():
            if delayed is not None:
                peer.mix(delayed)
            delayed = peer.compress(torch.randn(SIZE))
            public = public + delayed
            peer.mix(public)
            peer.report(x)

    sent = run(quadratic(4), rule, steps=3, compression="bf16").runs.bytes_sent.item() / (4 * SIZE)
    assert sent == pytest.approx(3 * 2 + 2 * 1, abs=0.1)


def with_payload_afterwards(peer, value):
    compressed = peer.compress(value)
    peer.mix(value - compressed)
    peer.mix(compressed)


def with_dense_model(peer, value):
    """As in CHOCO-SGD with an exact round: the model has absorbed a payload that was paid for."""
    compressed = peer.compress(value)
    model = value - compressed
    peer.mix(model + peer.mix(compressed))


def with_only_its_form(peer, value):
    compressed = peer.compress(value)
    peer.mix(torch.ones_like(compressed), value.view_as(compressed) / compressed.norm(), compressed.norm())


@pytest.mark.parametrize(
    ("send", "expected"),
    [
        (lambda peer, value: torch.cat([each.flatten() for each in peer.mix(*layers(peer, value))]), 1),
        (lambda peer, value: peer.fetch(peer.compress(value), ranks=[0, 1, 2, 3]).mean(0), 1.5),
        (lambda peer, value: peer.mix(peer.compress(value - peer.compress(value))), 1),
        (with_dense_model, 3),
        (with_payload_afterwards, 3),
        (with_only_its_form, 4),
    ],
)
def test_payloads_and_dense_values_cost_their_size(send, expected):
    assert vectors_sent(send) == pytest.approx(expected, abs=0.03)


def test_a_rule_without_a_codec_may_send_anything():
    sent = vectors_sent(lambda peer, value: peer.mix(WITHOUT_PAYLOAD["cat"](peer, value)), compression=None)
    assert sent == pytest.approx(2, abs=0.03)
