#!/usr/bin/env python3
"""`gossamer run --hosts` and `gossamer doctor --hosts` over a real ssh.

    ssh_test.py GOSSAMER [--gtest_output=xml:FILE] [PART_OF_A_NAME...]
"""

import contextlib
import re
import shutil
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / 'python'))

import cases  # noqa: E402
from hosts import until  # noqa: E402
from runs import GOSSAMER, check, cluster, end, ssh, start  # noqa: E402


def run(out, hosts, *more, **variables):
    """Starts a run on the first host, where the command is."""
    return start(GOSSAMER, 'run', '--hosts', hosts, 'run.yaml', '--out', out, *more, GOSSAMER_SSH=ssh().command, **variables)


def processes(text):
    return [process for host in cluster().hosts for process in host.processes(text)]


def test_the_model_of_a_run_on_one_machine():
    said = end(run('both', 'n1:2,n2:2'))
    assert '4 peers on n1 (0 to 1), n2 (2 to 3)' in said, said
    check('both')
    (cluster().folder / 'machines').write_text('# none of them is this one\nn3 slots=3\n\nn2:1\n')
    said = end(run('file', 'machines'))
    assert 'report: file/report.html' in said, said
    check('file')
    end(run('one', 'n2'))
    check('one')
    end(run('shared', 'n3,localhost', '--quiet'))
    check('shared')


def test_a_program_has_the_folder_environment_and_key_of_the_command():
    (cluster().folder / 'tell.sh').write_text('''
        key=$(cat "$GOSSAMER_KEY_FILE")
        [ "$key" = "$(cat "$1")" ] && ! grep -qa "[0]123456789abcdef" /proc/[0-9]*/cmdline && key=right
        echo "$GOSSAMER_RANK of $GOSSAMER_PEERS on $(hostname): $MY_OWN, $GOSSAMER_SEED, $OMP_NUM_THREADS threads, key $key" > told-$GOSSAMER_RANK
        if [ $GOSSAMER_RANK = 0 ]; then echo on standard output; fi
        [ $GOSSAMER_RANK = 3 ] || sleep 100
        until [ -s told-0 ] && [ -s told-1 ] && [ -s told-2 ]; do sleep .1; done
        echo "the batch is empty" >&2
        exit 77''')
    key = cluster().folder / 'a key'
    key.write_text('0123456789abcdef' * 4)
    key.chmod(0o600)
    said = end(start(GOSSAMER, 'run', '--hosts', 'n2:2,n3:2', '--set', 'seed=5', '--', 'sh', 'tell.sh', key, GOSSAMER_SSH=ssh().command,
                     MY_OWN="it's \n mine", GOSSAMER_KEY_FILE=key, OMP_NUM_THREADS=3), 77)
    told = [(cluster().folder / f'told-{rank}').read_text() for rank in range(4)]
    assert told == [f"{rank} of 4 on n{2 + rank // 2}: it's \n mine, 5, 3 threads, key right\n" for rank in range(4)], told
    lines = said.splitlines()
    assert 'on standard output' in lines and '[peer 3] the batch is empty' in lines, said
    assert lines[-1] == 'gossamer: peer 3 (n3) ended with exit code 77; its last line: the batch is empty', said


def test_a_network_with_ipv6_only():
    names = cluster().folder / 'hosts'
    before = names.read_text()
    names.write_text(before + ''.join(f'fd00::{i} six{i}\n' for i in (1, 2, 3)))
    for i, host in enumerate(cluster().hosts, 1):
        host.run('sh', '-ec', f'ip addr flush dev eth1; ip addr add fd00::{i}/64 dev eth1 nodad')
    try:
        for transport in 'ucx', 'libfabric':
            end(run(f'six-{transport}', 'six2:2,six3:2', '--set', f'transport={{backend: {transport}, interface: eth1}}'))
            check(f'six-{transport}')
    finally:
        names.write_text(before)
        for i, host in enumerate(cluster().hosts, 1):
            host.run('sh', '-ec', f'ip addr flush dev eth1; ip addr add 10.81.0.{i}/24 dev eth1')


def test_the_peer_with_the_error_is_named():
    """Whichever host hears of it first."""
    end(run('failing', 'n1:2,n2:2', '--set', 'checkpoint.every=20 steps', '--quiet'))
    for _ in range(3):
        said = end(start(GOSSAMER, 'run', 'failing', '--resume', '--set', 'trainer.hidden=[32]', '--quiet', GOSSAMER_SSH=ssh().command), 2)
        last = said.splitlines()[-1]
        assert 'ended with exit code 2' in last and 'this is another model' in last, said


def test_hosts_that_share_no_files():
    """Each keeps what its own peers write."""
    own = cluster().folder / 'own'
    own.mkdir()
    cluster().hosts[2].run('mount', '-t', 'tmpfs', 'tmpfs', own)
    end(run('own/run', 'n1:2,n3:2'))
    check('own/run')
    assert sorted(path.name for path in (own / 'run').glob('model-*')) == ['model-0.safetensors', 'model-1.safetensors']
    assert 'model-2.safetensors\nmodel-3.safetensors\n' in cluster().hosts[2].run('ls', own / 'run')


def long_run(out, *more, steps=9999):
    """A run that takes its time, after its first steps."""
    process = run(out, 'n2:2,n1:1,n3:1', '--set', f'trainer.steps={steps}', *more, GOSSAMER_TRAINER_MIN_STEP_TIME='50ms')
    file = cluster().folder / out / 'peer-3.jsonl'
    until(lambda: file.exists() and file.stat().st_size > 0, 'the first rows')
    return process


def tell(out, signal):
    """Sends a signal to the command that has started this run."""
    [own] = cluster().hosts[0].processes(f'gossamer run .*--out {out} ')
    cluster().hosts[0].run('kill', f'-{signal}', own.split()[0])


def test_ctrl_c_saves_and_the_run_goes_on():
    process = long_run('asked', steps=40)
    tell('asked', 'INT')
    said = end(process, 130)
    assert 'and has saved it' in said and '\ngossamer: stopped by a signal\n' in said, said
    assert not processes('gossamer peer .*--out asked'), 'all peers have ended before the command'
    said = end(start(GOSSAMER, 'run', 'asked', '--resume', GOSSAMER_SSH=ssh().command))
    assert '4 peers on n2 (0 to 1), n1 (2), n3 (3) as before' in said and 'goes on after step ' in said, said
    check('asked')


def test_a_signal_before_the_peers_have_started():
    slow = cluster().folder / 'slow-ssh'
    slow.write_text(f'#!/bin/sh\nsleep 2\nexec {ssh().command} "$@"\n')
    slow.chmod(0o755)
    process = start(GOSSAMER, 'run', '--hosts', 'n1:2,n2:2', 'run.yaml', '--out', 'early', '--quiet', GOSSAMER_SSH=slow)
    until(lambda: cluster().hosts[0].processes('^sleep 2'), 'the question to n2')
    tell('early', 'TERM')
    said = end(process, 130)
    assert 'stopped by a signal' in said and 'has not answered' not in said and not (cluster().folder / 'early').exists(), said


def test_two_numbers_of_peers():
    said = end(run('never', 'n1:2,n2:1', '--set', 'topology.peers=4'), 2)
    assert 'there are 3 peers by --hosts or --peers, but 4 by --set topology.peers' in said, said


def test_nothing_outlives_the_command():
    process = long_run('killed')
    tell('killed', 'KILL')
    process.wait()
    until(lambda: not processes('gossamer peer .*--out killed'), 'the peers to end', 15)


def test_a_peer_that_is_killed_is_the_cause():
    process = long_run('victim', '--set', 'checkpoint.every=5 steps')
    until(lambda: list(cluster().folder.glob('victim/checkpoints/*/manifest.json')), 'a checkpoint')
    victim = cluster().hosts[2].processes('gossamer peer .*--out victim')[0].split()[0]
    cluster().hosts[2].run('kill', '-KILL', victim)
    said = end(process, 5)
    cause, remedy = said.splitlines()[-2:]
    assert cause.startswith('gossamer: peer 3 (n3) was killed by signal 9 (Killed)'), said
    assert said.count('peer 3 on n3') == 1, f'one of the others says so:\n{said}'
    assert re.fullmatch(r'gossamer: `gossamer run victim --resume` goes on after step \d+', remedy), said
    assert not processes('gossamer peer .*--out victim')


def test_libfabric_on_hosts_of_which_one_lacks_a_network():
    cluster().hosts[2].run('ip', 'link', 'set', 'eth1', 'down')
    libfabric = 'n1:1,n3:3', '--set', 'transport={backend: libfabric, provider: tcp}'
    began = time.monotonic()
    try:
        end(run('lacks', *libfabric))
        said = end(run('insists', *libfabric, '--set', 'transport.interface=eth1'), 3)
    finally:
        cluster().hosts[2].run('ip', 'link', 'set', 'eth1', 'up')
    check('lacks')
    took = time.monotonic() - began
    assert took < 20 and 'eth1' in said, f'it took {took:.0f} s:\n{said}'


def test_a_frozen_host():
    """The command does not wait for it, and what runs there ends when it goes on."""
    process = long_run('frozen', '--set', 'timeouts={heartbeat_interval: 300 ms, heartbeat: 3 s}')
    there = [line.split()[0] for text in ('gossamer host$', 'gossamer peer .*--out frozen') for line in cluster().hosts[2].processes(text)]
    assert len(there) == 2, there
    began = time.monotonic()
    cluster().hosts[2].run('kill', '-STOP', *there)
    said = end(process, 5)
    took = time.monotonic() - began
    assert took < 25, f'it took {took:.0f} s:\n{said}'
    assert 'gossamer: lost the connection to n3, so processes of the run may be left there\n' in said and 'were killed' not in said, said
    cluster().hosts[2].run('sh', '-c', f'kill -CONT {" ".join(there)} || true')  # the end of the session may have done it
    until(lambda: not processes('gossamer peer .*--out frozen'), 'its processes to end')


def test_an_elastic_run_starts_a_peer_again():
    process = long_run('elastic', '--set', 'membership={mode: elastic, restarts: 1}', steps=150)
    victim = cluster().hosts[2].processes('gossamer peer .*--out elastic')[0].split()[0]
    cluster().hosts[2].run('kill', '-KILL', victim)
    said = end(process)
    assert 'peer 3 (n3) was killed by signal 9 (Killed); it is started again' in said and 'peer 3 is back' in said, said


def test_an_elastic_run_goes_on_without_a_host():
    """That of peer 0, which writes the results and shows them."""
    process = start(GOSSAMER, 'run', '--hosts', 'n3:1,n1:1,n2:2', 'run.yaml', '--out', 'less', '--set', 'membership.mode=elastic',
                    '--set', 'trainer.steps=100', GOSSAMER_SSH=ssh().command, GOSSAMER_TRAINER_MIN_STEP_TIME='50ms')
    until((cluster().folder / 'less/peer-3.jsonl').exists, 'the peers')
    time.sleep(1)
    [there] = cluster().hosts[2].processes('gossamer host$')
    cluster().hosts[2].run('kill', '-KILL', there.split()[0])
    said = end(process)
    assert 'the run goes on without that host, if enough peers are left' in said and (cluster().folder / 'less/model.safetensors').exists(), said


def test_a_host_whose_connection_is_lost():
    """The others are stopped, and so is what runs there."""
    process = start(GOSSAMER, 'run', '--hosts', 'n1,n2,n3', '--peers', 3, '--', 'sleep', 98765, GOSSAMER_SSH=ssh().command)
    until(lambda: len(processes('^sleep 98765')) == 3, 'the programs')
    cluster().cut(2)
    try:
        said = end(process, 5)
        assert 'gossamer: lost the connection to n3' in said.splitlines()[-1], said
        until(lambda: not processes('^sleep 98765'), 'the programs to end', 40)
    finally:
        cluster().cut(2, 'up')


def test_a_run_goes_on_without_the_host_that_was_lost():
    process = long_run('lost', '--set', 'checkpoint.every=5 steps', '--set', 'timeouts={heartbeat_interval: 300 ms, heartbeat: 3 s}', steps=40)
    until(lambda: list(cluster().folder.glob('lost/checkpoints/*/manifest.json')), 'a checkpoint')
    cluster().cut(2)
    try:
        cause, remedy = end(process, 5).splitlines()[-2:]
        assert cause == 'gossamer: lost the connection to n3, so processes of the run may be left there', cause
        assert remedy.startswith('gossamer: `gossamer run lost --resume` goes on after step '), remedy
        said = end(start(GOSSAMER, 'run', 'lost', '--resume', GOSSAMER_SSH=ssh().command), 7)
        assert 'cannot reach n3 (' in said and '--hosts names others' in said, said
        end(start(GOSSAMER, 'run', 'lost', '--resume', '--hosts', 'n1:2,n2:2', GOSSAMER_SSH=ssh().command))
        check('lost')
    finally:
        cluster().cut(2, 'up')


def test_a_network_of_payloads_that_fails():
    """The control plane has another one, so no peer is missed."""
    process = long_run('apart', '--set', 'transport.interface=eth1', '--set', 'timeouts.stall=50 ms', '--set', 'checkpoint.every=5 steps')
    until(lambda: list(cluster().folder.glob('apart/checkpoints/*/manifest.json')), 'a checkpoint')
    cluster().cut(2, networks=[1])
    try:
        said = process.communicate(timeout=60)[0]
    finally:
        cluster().cut(2, 'up', networks=[1])
    assert process.returncode in (5, 6) and 'all peers have waited for each other for' in said, said
    assert re.search(r'\ngossamer: `gossamer run apart --resume` goes on after step \d+\n$', said), said


def test_a_full_disk_of_one_host():
    """Its checkpoints are not whole, but the run goes on.  Once there is room again, the next one counts."""
    full, there = cluster().folder / 'full', cluster().hosts[2]
    full.mkdir()
    there.run('mount', '-t', 'tmpfs', '-o', 'size=1m', 'tmpfs', full)
    there.run('sh', '-c', f'head -c 1M /dev/zero > {full}/filler; truncate -s -50K {full}/filler')
    process = start(GOSSAMER, 'run', '--hosts', 'n1:2,n3:2', 'run.yaml', '--out', 'full/run', '--set', 'trainer.hidden=[128]',
                    '--set', 'trainer.steps=9999', '--set', 'checkpoint.every=10 steps', GOSSAMER_SSH=ssh().command, GOSSAMER_TRAINER_MIN_STEP_TIME='20ms')
    said = ''
    while said.count('is not whole, so the one before it counts: peer') < 5:
        said += process.stdout.readline()
        assert process.poll() is None, said
    assert 'the disk is full' in said, said
    left = there.run('ls', f'{full}/run/checkpoints').split()
    assert len(left) <= 2, f'what is left of {left} takes the room of the next one'
    there.run('rm', f'{full}/filler')
    until(lambda: list(full.glob('run/checkpoints/*/manifest.json')), 'a whole checkpoint')
    tell('full/run', 'INT')
    end(process, 130)


@contextlib.contextmanager
def mounted(source, target):
    """On the third host."""
    host = cluster().hosts[2]
    host.run('mount', '--bind', source, target)
    yield
    host.run('umount', target)


def test_a_host_that_cannot_take_part():
    def refused(hosts, *words, status=7, **variables):
        began = time.monotonic()
        said = end(run('never', hosts, **variables), status)
        assert time.monotonic() - began < 15 and not (cluster().folder / 'never').exists()
        for each in words:
            assert each in said, f'{each} is not in:\n{said}'
    refused('n1:1,n4:1', 'cannot reach n4 (', '`ssh n4 true` has to work without a question')
    refused('n1:1,10.80.0.9:1,n5:1', 'cannot reach 10.80.0.9 (', 'cannot reach n5 (')
    said = end(start(GOSSAMER, 'run', '--hosts', 'n2:1', 'run.yaml', GOSSAMER_SSH='no-such-ssh -v'), 7)
    assert 'cannot start ssh here (' in said and 'no-such-ssh: not found' in said, said
    program, other = Path(GOSSAMER), cluster().folder / 'other'
    other.mkdir()
    with mounted(other, program.parent):
        refused('n1:1,n3:1', 'n3 cannot start gossamer (', f'install the same version there as {program}')
    other = other / 'program'
    other.write_text('#!/bin/sh\necho "gossamer: unknown command host" >&2\necho "see: gossamer --help" >&2\nexit 2')
    other.chmod(0o755)
    with mounted(other, program):
        refused('n1:1,n3:1', 'n3: ', 'install the same version on all hosts', status=9)


def doctor(hosts, *more, status=0, **variables):
    return end(start(GOSSAMER, 'doctor', '--hosts', hosts, *more, GOSSAMER_SSH=ssh().command, **variables), status)


def test_doctor():
    said = doctor('n1,n2,n3')
    assert re.search(r'\nn3 +10.80.0.3 \(eth0\) +10.80.0.3 \(eth0\) +none\n', said), said
    assert said.endswith('\nReady: a run on these hosts can start.\n'), said
    said = doctor('n2,n3', '--set', 'transport.interface=eth1')
    assert re.search(r'\nn2 +10.80.0.2 \(eth0\) +10.81.0.2 \(eth1\) ', said), said


def test_doctor_has_a_line_for_each_problem():
    key, none = cluster().folder / 'key', cluster().folder / 'no key'
    key.write_text('0123456789abcdef' * 4 + '\n')
    none.write_text('')
    key.chmod(0o600)
    none.chmod(0o600)
    # The third host has little room for open files, and a clock of its own.
    program, copy, wrapper = Path(GOSSAMER), cluster().folder / 'copy', cluster().folder / 'wrapper'
    shutil.copy(program, copy)
    wrapper.write_text(f'#!/bin/bash\nulimit -n 100\n{copy} "$@" | sed "s/.time.:[0-9]*/\\"time\\":100/"\n')
    wrapper.chmod(0o755)
    cluster().hosts[1].run('ip', 'route', 'add', 'prohibit', '10.81.0.3')
    with mounted(none, key), mounted(wrapper, program):
        said = doctor('n1,n2,n3,n4', '--set', 'transport.interface=eth1', status=7, GOSSAMER_KEY_FILE=key)
    cluster().hosts[1].run('ip', 'route', 'del', 'prohibit', '10.81.0.3')
    problems = said.split('\n\n')[1].splitlines()
    assert len(problems) == 6, said
    for each in ('cannot reach n4 (', f'n3: {key} is no key', 'n2 cannot reach n3 at 10.81.0.3: ', 'n3 cannot reach n2 at 10.81.0.2: ', 'n3: open files: 100',
                 'the clock of n3 is 1'):
        assert any(line.startswith(each) for line in problems), f'no line begins with {each}:\n{said}'


if __name__ == '__main__':
    cases.main(dict(globals()))
