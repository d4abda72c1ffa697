"""What the peers of an elastic job read and leave behind in one checkpoint directory."""

from pathlib import Path

import numpy

import gossamer


def count_reads():
    return int(dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())["syscr"])


def train(directory, steps):
    model = numpy.zeros(64, "float32")
    checkpoint = {"every": "4 steps", "keep": 2}
    session = gossamer.Session(model, membership="elastic", exact_steps=2, checkpoint=checkpoint)
    session.resume(directory)
    for _ in session.steps(steps):
        model += 0.01
        session.exchange(model, 0.01)
    session.finish(model)


def test_reads_of_a_peer_do_not_grow_with_their_number(tmp_path):
    def reads_per_peer(peers):
        before = count_reads()
        gossamer.simulate(lambda: train(tmp_path / str(peers), 12), peers)
        return (count_reads() - before) / peers

    _, few, many = map(reads_per_peer, (2, 6, 24))  # the first run also imports modules
    assert many < 1.5 * few


def test_files_of_former_members_are_removed(tmp_path):
    gossamer.simulate(lambda: train(tmp_path / "saved", 8), 4)
    gossamer.simulate(lambda: train(tmp_path / "saved", 20), 2)
    files = {str(path.relative_to(tmp_path / "saved")) for path in tmp_path.glob("saved/*/manifest*")}
    assert files == {f"{step}/manifest-{peer}.json" for step in (16, 20) for peer in (0, 1)}
    assert len(list(tmp_path.glob("saved/*/*.safetensors"))) == 4
