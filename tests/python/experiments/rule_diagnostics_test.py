"""Diagnostics measure all peers together, and leave the run as it would be without them."""

import numpy
import pytest
import torch
from helpers.rules import WAYS, classifier, optima, quadratic, run, values_of
from numpy.testing import assert_allclose, assert_array_equal
from torch import nn

import gossamer
from gossamer import ConfigError


def gradient_norm(peers, x):
    return peers.gradients(x.mean(0)).mean(0).norm()


@pytest.mark.parametrize("way", WAYS)
def test_diagnostics_equal_numpy(way):
    def rule(peer, x):
        for step in peer.steps():
            x = x - 0.1 * (peer.rank + 1) * peer.gradient(x)
            peer.report(x)
            peer.diagnose(
                x, gradient_norm=gradient_norm, own=lambda peers, x: peers.losses(x) * peers.samples
            )
            if step == 2:
                peer.diagnose(once=lambda peers: step + 0.5)  # noqa: B023

    results = run(quadratic(3), rule, steps=5, report={"interval_steps": 2}, **WAYS[way])
    curves, targets = results.curves.set_index("step"), optima(3)
    assert curves.once.dropna().to_dict() == {3: 2.5}
    for step in range(1, 6):
        x = targets * (1 - (1 - 0.1 * numpy.arange(1, 4)[:, None]) ** step)
        assert curves.gradient_norm[step] == pytest.approx(numpy.linalg.norm((x - targets).mean(0)))
        assert_allclose(results.metrics.query(f"step == {step}").own, ((x - targets) ** 2).sum(1) / 2, 1e-6)


@pytest.mark.parametrize("way", ["lockstep", "engine"])
def test_diagnostics_cost_nothing_and_cannot_feed_the_training(way):
    def rule(peer, x, diagnoses):
        heard = [0.0]

        def meddle(peers, x):
            heard[0] += 1
            torch.manual_seed(int(numpy.random.randint(10)))
            return gradient_norm(peers, x.mul_(2)) + peers.losses(x)

        for _ in peer.steps():
            x = peer.mix(x - 0.1 * peer.gradient(x, "all") + heard[0] + torch.randn_like(x) / 100)
            peer.report(x)
            if diagnoses:
                assert peer.diagnose(x, meddle=meddle) is None
        return torch.cat([x, *peer.buffers.values()])

    task = classifier(nn.BatchNorm1d(8), nn.Dropout())
    network = {"nic_bandwidth": "1 Mbit/s"} | WAYS[way].get("network", {})
    plain, diagnosed = (run(task, rule, 3, 4, params={"diagnoses": each}, network=network) for each in (0, 1))
    assert diagnosed.curves.meddle.count() == 4
    assert_array_equal(values_of(plain), values_of(diagnosed))
    columns = ["seconds", "bytes_sent", "loss", "test_loss", "local_test_loss"]
    assert_array_equal(plain.curves[columns], diagnosed.curves[columns])
    assert plain.peers.job_micro_batches.equals(diagnosed.peers.job_micro_batches)


def with_step(body):
    def rule(peer, x):
        for _ in peer.steps():
            body(peer, x)
            peer.report(x, taken=0)

    return rule


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (lambda peer, x: peer.diagnose(x), "needs functions by name"),
        (lambda peer, x: peer.diagnose(norm=x.norm()), "needs functions by name"),
        (lambda peer, x: peer.diagnose(norm=lambda peers: x.norm()), "such tensors as arguments"),
        (lambda peer, x: peer.diagnose(x, mean=lambda peers, x: peer.loss(x)), "such tensors as arguments"),
        (lambda peer, x: peer.diagnose(x, loss=gradient_norm), "already have a column `loss`"),
        (lambda peer, x: peer.diagnose(x, taken=gradient_norm), "both a metric and a diagnostic"),
        (lambda peer, x: peer.diagnose(x, all=lambda peers, x: x), r"one number.* the shape \(4, 3\)"),
        (lambda peer, x: peer.diagnose(x, none=lambda peers, x: None), "one number.* a NoneType"),
        (lambda peer, x: peer.diagnose(x, part=lambda peers, x: peers.losses(x[:2])), "a row for each peer"),
    ],
)
def test_wrong_diagnostics(body, message):
    with pytest.raises(ConfigError, match=message):
        run(quadratic(4), with_step(body))


def test_rule_cannot_listen_through_a_global_variable_of_a_module(tmp_path, monkeypatch):
    source = "heard = []\ndef tell(peers):\n    heard.append(1)\n    return 0\n"
    (tmp_path / "telling.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    from telling import heard, tell

    def rule(peer, x):
        for _ in peer.steps():
            peer.diagnose(tell=tell)
            peer.report(peer.mix(x + len(heard)))

    with pytest.raises(ConfigError, match="the rule changes .*heard"):
        run(quadratic(3), rule)


@pytest.mark.parametrize("way", WAYS)
def test_bug_of_a_diagnostic_is_named(way):
    rule = with_step(lambda peer, x: peer.diagnose(broken=lambda peers: 1 / 0))
    with pytest.raises(gossamer.Error, match="the diagnostic `broken` failed: ZeroDivisionError"):
        run(quadratic(2), rule, **WAYS[way])
