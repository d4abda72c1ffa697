#!/usr/bin/env python3
"""What the peers of a run find out about their hosts before the training starts.

    preflight_test.py GOSSAMER [--gtest_output=xml:FILE] [PART_OF_A_NAME...]
"""

import functools
import os
import re
import subprocess
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / 'python'))

import cases  # noqa: E402
from hosts import PREFIX, run  # noqa: E402
from runs import GOSSAMER, cluster, end, ssh, start  # noqa: E402


@functools.cache
def files():
    """Of a run with two peers on each host."""
    folder = cluster().folder
    (folder / 'six.yaml').write_text('topology: {family: ring, peers: 6}\ntrainer: {task: quadratic, steps: 20}\n')
    (folder / 'key').write_text('a' * 64)
    (folder / 'key').chmod(0o600)
    return folder


def peers(out, *more):
    """Returns the exit code and the output of each, and how long all took."""
    os.chdir(files())
    begin = time.monotonic()
    started = [cluster().hosts[rank // 2].start(
        'env', 'GOSSAMER_KEY_FILE=key', GOSSAMER, 'peer', 'six.yaml', '--rank', str(rank), '--peers', '6', '--rendezvous', 'n1:7000',
        '--out', out, *more, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) for rank in range(6)]
    ends = [(process.communicate(timeout=60)[0], process.returncode) for process in started]
    return [code for _, code in ends], [text for text, _ in ends], time.monotonic() - begin


def test_the_transport_is_named_once():
    codes, texts, _ = peers('named', '--set', 'transport.interface=eth1')
    assert codes == [0] * 6, texts
    said = [line for text in texts for line in text.splitlines() if 'transport:' in line]
    assert len(said) == 1 and 'shared memory and UCX' in said[0] and 'tcp/eth1' in said[0], said


def transport_of(text):
    return [line for line in text.splitlines() if 'transport:' in line]


def test_a_network_that_one_host_lacks_is_not_taken():
    """Both are equally fast, so the payloads go where the control plane is."""
    cluster().hosts[2].run('ip', 'link', 'set', 'eth1', 'down')
    try:
        codes, texts, _ = peers('lacks')
    finally:
        cluster().hosts[2].run('ip', 'link', 'set', 'eth1', 'up')
    assert codes == [0] * 6, texts
    assert 'tcp/eth0' in ''.join(transport_of(texts[0])), texts[0]


def test_a_network_that_was_asked_for_and_is_down():
    cluster().hosts[2].run('ip', 'link', 'set', 'eth1', 'down')
    try:
        codes, texts, took = peers('down', '--set', 'transport.interface=eth1')
    finally:
        cluster().hosts[2].run('ip', 'link', 'set', 'eth1', 'up')
    assert set(codes) <= {3, 11} and took < 20, (codes, took, texts)
    assert 'network interface eth1 is down or has no address' in texts[4], texts[4]


def test_a_host_whose_shared_memory_is_full():
    host = cluster().hosts[2]
    host.run('mount', '-o', 'remount,size=100k', '/dev/shm')
    try:
        codes, texts, took = peers('full')
    finally:
        host.run('mount', '-o', 'remount,size=1g', '/dev/shm')
    assert set(codes) <= {7, 11} and took < 20, (codes, took, texts)
    assert all('/dev/shm has too little room' in text for text in texts), texts


def test_the_fastest_network_is_taken_and_shown():
    """eth0 becomes a port of a bridge, whose speed counts as unknown."""
    hosts = cluster().hosts
    for i, host in enumerate(hosts):
        host.run('bash', '-ec', f'ip link add br0 type bridge; ip addr flush dev eth0; ip link set eth0 master br0; '
                                f'ip addr add 10.80.0.{i + 1}/24 dev br0; ip link set br0 up')
    try:
        codes, texts, _ = peers('fastest')
        said = end(start(GOSSAMER, 'doctor', '--hosts', 'n1,n2,n3', GOSSAMER_SSH=ssh().command))
    finally:
        for i, host in enumerate(hosts):
            host.run('bash', '-ec', f'ip link del br0; ip addr add 10.80.0.{i + 1}/24 dev eth0')
    assert codes == [0] * 6, texts
    assert 'tcp/eth1' in ''.join(transport_of(texts[0])), texts[0]
    assert re.search(r'\nn3 +10.80.0.3 \(br0\) +10.81.0.3 \(eth1\) ', said), said


def test_hosts_that_do_not_reach_each_other_are_named_before_the_start():
    cable = 'ip', '-n', f'{PREFIX}-hub', 'link', 'set', 'port2-1'  # of the second network, to n3
    run(*cable, 'down')
    try:
        codes, texts, took = peers('cut', '--set', 'transport.interface=10.81.0.0/16')
    finally:
        run(*cable, 'up')
    assert set(codes) <= {4, 11} and took < 20, (codes, took)
    assert 'peer 0 (n1) cannot reach peer 4 (n3) at 10.81.0.3: ' in texts[0], texts[0]
    assert 'peer 4 (n3) cannot reach peer 0 (n1) at 10.81.0.1: ' in texts[4], texts[4]
    assert all('cannot reach peer' in text and 'lost the connection' not in text for text in texts), texts


if __name__ == '__main__':
    cases.main(dict(globals()))
