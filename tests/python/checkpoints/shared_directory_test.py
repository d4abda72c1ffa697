"""What the peers of an elastic job read and leave behind in one checkpoint directory."""

import ctypes
import os
import struct
from pathlib import Path

import numpy
import pytest

import gossamer


def count_reads():
    return int(dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())["syscr"])


def count_listings(directories, action):
    """Returns how often ``action`` lists a subdirectory of one of ``directories``, according to inotify."""
    access, opened, is_directory = 0x1, 0x20, 0x40000000
    libc = ctypes.CDLL(None)
    with open(libc.inotify_init1(os.O_NONBLOCK), "rb", buffering=0) as watcher:
        for directory in directories:
            directory.mkdir(parents=True)
            # The kernel merges equal events, unless others come between them.
            assert libc.inotify_add_watch(watcher.fileno(), bytes(directory), access | opened) > 0
        action()
        events = watcher.readall()
    count = 0
    while events:
        _, mask, _, length = struct.unpack_from("iIII", events)
        count += mask == access | is_directory and events[16 : 16 + length].rstrip(b"\0").isdigit()
        events = events[16 + length :]
    return count


def train(*directories, steps):
    model = numpy.zeros(64, "float32")
    checkpoint = {"every": "4 steps", "keep": 2}
    session = gossamer.Session(model, membership="elastic", exact_steps=2, checkpoint=checkpoint)
    session.resume(directories[session.rank % len(directories)])
    for _ in session.steps(steps):
        model += 0.01
        session.exchange(model, 0.01)
    session.finish(model)


def test_reads_of_a_peer_do_not_grow_with_their_number(tmp_path):
    def reads_per_peer(peers):
        before = count_reads()
        gossamer.simulate(lambda: train(tmp_path / str(peers), steps=12), peers)
        return (count_reads() - before) / peers

    _, few, many = map(reads_per_peer, (2, 6, 24))  # the first run also imports modules
    assert many < 1.5 * few


@pytest.mark.parametrize("disks", [1, 2])
def test_only_one_peer_of_a_disk_lists_the_files_of_all(tmp_path, disks):
    def listings(peers):
        roots = [tmp_path / f"{peers}-peers" / f"disk-{disk}" for disk in range(disks)]
        return count_listings(roots, lambda: gossamer.simulate(lambda: train(*roots, steps=16), peers))

    assert 0 < listings(12) <= listings(disks * 2)


def test_files_of_former_members_are_removed(tmp_path):
    gossamer.simulate(lambda: train(tmp_path / "saved", steps=8), 4)
    gossamer.simulate(lambda: train(tmp_path / "saved", steps=20), 2)
    files = {str(path.relative_to(tmp_path / "saved")) for path in tmp_path.glob("saved/*/manifest*")}
    assert files == {f"{step}/manifest-{peer}.json" for step in (16, 20) for peer in (0, 1)}
    assert len(list(tmp_path.glob("saved/*/*.safetensors"))) == 4
