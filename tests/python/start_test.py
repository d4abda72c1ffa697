#!/usr/bin/env python3
"""One script under all launchers.

    start_test.py GOSSAMER [--gtest_output=xml:FILE] [PART_OF_A_NAME...]
"""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import cases

GOSSAMER = os.path.abspath(sys.argv.pop(1))
SCRIPT = '''
import sys, time, numpy, gossamer
model = numpy.zeros(1000, 'float32')
session = gossamer.Session(model, sys.argv[1], topology=sys.argv[2], out=None)
print(f'peer {session.rank} of {session.peers} began', flush=True)
for step in range(int(sys.argv[3])):
    gradient = model - session.rank
    if sys.argv[1] == 'all-reduce':
        session.gradient(gradient, .5)
    model -= .5 * gradient
    session.exchange(model, .5)
    if len(sys.argv) > 4 and session.rank == 1 and step == 3:
        raise LookupError(sys.argv[4])
session.finish(model)
print(f'peer {session.rank} of {session.peers} ends at {model[7]:.4f}', flush=True)
'''


def environment(**more):
    return {name: value for name, value in os.environ.items()
            if name in ('GOSSAMER_LIBRARY', 'GOSSAMER_LOG') or not name.startswith('GOSSAMER_')} | more


def run(command, folder, status=0, **variables):
    script = Path(folder) / 'train.py'
    script.write_text(SCRIPT)
    words = [str(script) if word == 'SCRIPT' else word for word in command]
    ended = subprocess.run(words, cwd=folder, env=environment(**variables), stdout=subprocess.PIPE,
                           stderr=subprocess.STDOUT, text=True, timeout=120)
    assert ended.returncode == status, f'{words} ended with {ended.returncode}:\n{ended.stdout}'
    return ended.stdout


def check(output, peers):
    """All peers have begun, and end with the same mean, that of their optima."""
    ends = sorted(re.findall(r'peer (\d+) of (\d+) ends at ([\d.]+)', output))
    assert [int(rank) for rank, _, _ in ends] == list(range(peers)) and {int(n) for _, n, _ in ends} == {peers}, output
    assert len({value for *_, value in ends}) == 1, output
    assert abs(float(ends[0][2]) - (peers - 1) / 2) < 1e-2, output


def torchrun():
    try:
        import torch.distributed.run  # noqa: F401
    except ImportError:
        raise cases.Skip('no torch: tests/python/environment installs it') from None
    return [sys.executable, '-m', 'torch.distributed.run']


def test_alone():
    with tempfile.TemporaryDirectory() as folder:
        output = run([sys.executable, 'SCRIPT', 'd-psgd', 'ring', '20'], folder)
        check(output, 1)
        assert 'gossamer run --peers 4' in output


def test_gossamer_run():
    with tempfile.TemporaryDirectory() as folder:
        for algorithm, topology, peers in [('d-psgd', 'ring', 2), ('all-reduce', 'complete', 3), ('d-psgd', 'hypercube', 8)]:
            check(run([GOSSAMER, 'run', '--peers', str(peers), '--', sys.executable, 'SCRIPT', algorithm, topology, '60'],
                      folder), peers)
        output = run([GOSSAMER, 'run', '--peers', '3', '--set', 'algorithm=d-psdg', '--', sys.executable, 'SCRIPT', 'd-psgd',
                      'ring', '9'], folder, status=1)
        assert 'did you mean' in output, output
        output = run([GOSSAMER, 'run', '--peers', '3', '--', sys.executable, 'SCRIPT', 'd-psdg', 'ring', '9'], folder, status=1)
        assert output.count('Traceback') == 1, output


def test_torchrun_on_one_node_and_on_two():
    with tempfile.TemporaryDirectory() as folder:
        script = ['SCRIPT', 'd-psgd', 'ring', '60']
        check(run([*torchrun(), '--standalone', '--nproc-per-node', '3', *script], folder), 3)
        port = 20000 + os.getpid() % 20000
        nodes = [[*torchrun(), '--nnodes', '2', '--node-rank', str(node), '--master-addr', '127.0.0.1', '--master-port',
                  str(port), '--nproc-per-node', '2', str(Path(folder) / 'train.py'), *script[1:]] for node in range(2)]
        started = [subprocess.Popen(node, cwd=folder, env=environment(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                                    text=True) for node in nodes]
        check(''.join(node.communicate(timeout=120)[0] for node in started), 4)


def test_mpirun():
    if not shutil.which('mpirun'):
        raise cases.Skip('no mpirun (tools/setup bench installs Open MPI)')
    with tempfile.TemporaryDirectory() as folder:
        check(run(['mpirun', '--allow-run-as-root', '--oversubscribe', '-n', '3', sys.executable, 'SCRIPT', 'd-psgd', 'ring',
                   '60'], folder), 3)


def test_srun():
    if not shutil.which('sinfo') or subprocess.run(['sinfo'], capture_output=True).returncode != 0:
        raise cases.Skip('no Slurm that runs')
    with tempfile.TemporaryDirectory() as folder:
        check(run(['srun', '-n', '3', sys.executable, 'SCRIPT', 'd-psgd', 'ring', '60'], folder), 3)


def test_a_peer_that_was_killed_returns_to_an_elastic_run():
    with tempfile.TemporaryDirectory() as folder:
        script = Path(folder) / 'return.py'
        script.write_text('''
import os, signal, sys, time, numpy, gossamer
model = numpy.zeros(10, 'float32')
session = gossamer.Session(model, 'd-psgd', 'complete')
began = session.stats()['step']
while session.stats()['step'] < 200:
    model += 1
    session.exchange(model, 1.)
    time.sleep(.01)
    if session.rank == 1 and began == 0 and session.stats()['step'] == 20:
        os.kill(os.getpid(), signal.SIGKILL)
session.finish(model)
print(f'peer {session.rank} began at {began} and ends at {model[0]:.0f}', flush=True)
''')
        sets = ['mode=elastic', 'restarts=1', 'restart_after=10 ms']
        output = run([GOSSAMER, 'run', '--peers', '3', *(word for each in sets for word in ('--set', f'membership.{each}')), '--',
                      sys.executable, str(script)], folder)
        found = dict(re.findall(r'peer (\d) began at (\d+) and ends at 200', output))
        assert len(found) == 3 and found['0'] == found['2'] == '0' and int(found['1']) >= 20, output
        assert len(list(Path(folder).glob('out/return-*/model-1.safetensors'))) == 1, 'peer 1 writes into the same folder'


def test_a_peer_that_was_silent_returns_by_itself():
    with tempfile.TemporaryDirectory() as folder:
        script = Path(folder) / 'sleep.py'
        script.write_text('''
import os, signal, subprocess, time, numpy, gossamer
model = numpy.zeros(10, 'float32')
session = gossamer.Session(model, 'd-psgd', 'complete', out=None)
while session.stats()['step'] < 300:
    model += 1
    session.exchange(model, 1.)
    time.sleep(.01)
    if session.rank == 1 and session.stats()['step'] == 20:
        subprocess.Popen(['sh', '-c', f'sleep 2; kill -CONT {os.getpid()}'])
        os.kill(os.getpid(), signal.SIGSTOP)
session.finish(model)
print(f'peer {session.rank} ends at {model[0]:.0f}', flush=True)
''')
        sets = ['membership=elastic', 'deadlines.silence=1 s', 'deadlines.heartbeat=200 ms']
        output = run([GOSSAMER, 'run', '--peers', '3', *(word for each in sets for word in ('--set', each)), '--',
                      sys.executable, str(script)], folder)
        assert 'rejoining the run' in output, output
        # The neighbour may have gone on since it sent its model.
        assert len(re.findall(r'peer \d ends at (?:300|29\d)', output)) == 3, output


signal.signal(signal.SIGHUP, signal.SIG_DFL)  # peers leave it ignored if these tests run under nohup
STOPS = '''
import os, resource, sys, time, torch, gossamer
folder, pause, every, workers = sys.argv[1], float(sys.argv[2]), eval(sys.argv[3]), int(sys.argv[4])
width = int(os.environ.get('WIDTH', 8))
torch.manual_seed(7)
model = torch.nn.Sequential(torch.nn.Linear(8, width), torch.nn.BatchNorm1d(width), torch.nn.Linear(width, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
gossip = gossamer.join(model, optimizer, algorithm='choco-sgd', out='results' if workers else None, force=True)
first = gossip.resume(folder).get('step', 0)
print(f'peer {gossip.rank} begins at {first}', flush=True)
data = iter(torch.utils.data.DataLoader(torch.randn(32 * 100, 8), 32, num_workers=workers)) if workers else None
for step in range(first, 100):
    optimizer.zero_grad()
    model(next(data) if data else torch.randn(32, 8)).square().mean().backward()
    optimizer.step()
    time.sleep(pause)
    if step == first + 30:
        print(f'peer {gossip.rank} trains', flush=True)
    if step == 20 and gossip.rank == 1 and 'FULL' in os.environ:
        resource.setrlimit(resource.RLIMIT_FSIZE, (2000, 2000))  # as on a disk with 2000 bytes left
    if gossip.should_checkpoint(every):
        gossip.save(folder, step=step + 1)
        if gossip.stopping:
            try:
                gossip.should_checkpoint()
            except gossamer.Error as problem:
                print(f'then: {problem}', flush=True)
            sys.exit(130)
sums = [value.double().sum().item() for value in model.state_dict().values()]
sys.stdout.write(f'peer {gossip.rank} has {sums}\\n')  # print() would write the end of the line by itself
gossip.finish()
'''


def stops(folder, checkpoints, pause=0, every=None, workers=0, peers=2):
    script = Path(folder) / 'stops.py'
    script.write_text(STOPS)
    return [GOSSAMER, 'run', '--peers', str(peers), '--', sys.executable, str(script), checkpoints, str(pause), str(every),
            str(workers)]


def stop(folder, number, everywhere, checkpoints, every=None, workers=0, **variables):
    """Trains until one peer, or all processes of all peers, get this signal."""
    started = subprocess.Popen(stops(folder, checkpoints, .05, every, workers), cwd=folder, env=environment(**variables),
                               stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    output = ''
    while output.count('trains') < 2 and (line := started.stdout.readline()):
        output += line
    found = subprocess.run(['pgrep', '-f', f'^{sys.executable} {folder}/stops.py'], capture_output=True, text=True).stdout.split()
    assert len(found) == 2 + 2 * workers, (found, output)
    for process in found if everywhere else found[:1]:
        os.kill(int(process), number)
    output += started.communicate(timeout=60)[0]
    assert started.returncode == 130, (started.returncode, output)
    return output


def test_a_run_that_was_asked_to_stop_goes_on_with_the_same_bits():
    with tempfile.TemporaryDirectory() as folder:
        whole = re.findall('(peer . has .*)', run(stops(folder, 'none'), folder))
        output = stop(folder, signal.SIGUSR1, False, 'some')
        step = re.search(r'ended after step (\d+), saved in some\n', output)[1]
        assert 'no checkpoint in some: begins anew' in output, output
        assert len(re.findall(f'then: .*after step {step}, saved in some; leave the training loop', output)) >= 2, output
        again = run(stops(folder, 'some'), folder)
        assert f'goes on after step {step} from some' in again, again
        assert len(whole) == 2 and sorted(re.findall('(peer . has .*)', again)) == sorted(whole), (whole, again)
        # More peers begin with the mean model, and another model is refused once.
        more = run(stops(folder, 'some', every=0, peers=3), folder)
        assert f'goes on after step {step} from some, with the mean of the saved models' in more, more
        assert more.count(f'begins at {step}') == 3, more
        assert sorted(path.name for path in Path(folder, 'some').iterdir()) == ['100', '99'], 'every=0 saves after each step'
        other = run(stops(folder, 'some', peers=3), folder, status=1, WIDTH='9')
        assert other.count('Traceback') == 1, other
        assert "peer-0.pt: this is another model: its tensor '0.weight' has the shape [8, 8] and not [9, 8]" in other, other


def test_two_runs_do_not_share_their_checkpoints():
    with tempfile.TemporaryDirectory() as folder:
        first = subprocess.Popen(stops(folder, 'some', .5), cwd=folder, env=environment(), stdout=subprocess.PIPE,
                                 stderr=subprocess.STDOUT, text=True)
        while 'begins at' not in (line := first.stdout.readline()):
            assert line, first.wait()
        second = run(stops(folder, 'some'), folder, status=1)
        assert re.search(r'another run writes into .*/some now \(pid \d+ on .*\); name another folder', second), second
        assert second.count('Traceback') == 1, second
        first.send_signal(signal.SIGTERM)
        output = first.communicate(timeout=60)[0]
        assert first.returncode == 130 and 'saved in some' in output, output
        assert 'goes on after step' in run(stops(folder, 'some'), folder)


def test_a_signal_to_all_processes_leaves_the_workers_of_data_loaders():
    with tempfile.TemporaryDirectory() as folder:
        for number in signal.SIGTERM, signal.SIGHUP:
            output = stop(folder, number, True, 'some', workers=1)
            assert 'saved in some' in output and 'killed' not in output and 'report.html' not in output, output


def test_a_disk_that_is_full():
    with tempfile.TemporaryDirectory() as folder:
        output = stop(folder, signal.SIGTERM, False, 'full', every=0, FULL='1')
        assert 'no checkpoint after step 21, because peer 1 cannot write into full: File too large; the run goes on' in output, output
        assert 'which is not saved' in output, output
        left = sorted(str(path.relative_to(folder)) for path in Path(folder, 'full').glob('*/*'))
        assert left == [f'full/{step}/{name}' for step in (19, 20) for name in ('complete', 'peer-0.pt', 'peer-1.pt')], left
        Path(folder, 'file').touch()
        output = run(stops(folder, 'file/some'), folder, status=1)
        assert 'no checkpoint can be written into file/some: Not a directory' in output, output


def test_an_exception_is_the_last_word():
    with tempfile.TemporaryDirectory() as folder:
        output = run([GOSSAMER, 'run', '--peers', '4', '--', sys.executable, 'SCRIPT', 'd-psgd', 'ring', '1000000', 'no such sample'],
                     folder, status=1)
        last = output.strip().splitlines()[-1]
        assert 'peer 1' in last and 'LookupError: no such sample' in last, output
        assert output.count('Traceback') == 1, output


def test_the_exit_code_tells_an_error_from_the_loss_of_a_peer():
    """Where no `gossamer run` sees all of them: a job of Slurm starts again after a loss."""
    with tempfile.TemporaryDirectory() as folder, socket.socket() as probe:
        probe.bind(('127.0.0.1', 0))
        (Path(folder) / 'train.py').write_text(SCRIPT)
        address = f'127.0.0.1:{probe.getsockname()[1]}'
        probe.close()
        for more, expected in (['no such sample'], [11, 1, 11]), ([], [5, -signal.SIGKILL, 5]):
            peers = [subprocess.Popen([sys.executable, 'train.py', 'd-psgd', 'ring', '1000000', *more], cwd=folder, text=True,
                                      env=environment(GOSSAMER_RANK=str(rank), GOSSAMER_PEERS='3', GOSSAMER_RENDEZVOUS=address),
                                      stdout=subprocess.PIPE, stderr=subprocess.STDOUT) for rank in range(3)]
            if not more:
                assert 'began' in peers[1].stdout.readline()
                time.sleep(.3)
                peers[1].kill()
            said = [peer.communicate(timeout=60)[0] for peer in peers]
            assert [peer.returncode for peer in peers] == expected, said


def test_ctrl_c_ends_all_and_leaves_nothing():
    with tempfile.TemporaryDirectory() as folder:
        script = Path(folder) / 'train.py'
        script.write_text(SCRIPT)
        for launcher in ([GOSSAMER, 'run', '--peers', '3', '--'], []):
            command = [*launcher, sys.executable, str(script), 'd-psgd', 'ring', '100000000']
            started = subprocess.Popen(command, cwd=folder, env=environment(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                                       text=True, start_new_session=True)
            for line in started.stdout:
                if 'began' in line:
                    break
            time.sleep(.3)
            began = time.monotonic()
            os.kill(started.pid, signal.SIGINT)
            output = started.communicate(timeout=30)[0]
            assert time.monotonic() - began < 8, output
            assert started.returncode in (130, -signal.SIGINT), (started.returncode, output)
            left = subprocess.run(['pgrep', '-f', str(script)], capture_output=True, text=True).stdout
            assert not left, left


def test_ctrl_c_while_waiting_for_another_peer():
    with tempfile.TemporaryDirectory() as folder:
        script = Path(folder) / 'train.py'
        script.write_text(SCRIPT)
        port = 20000 + os.getpid() % 20000
        waiting = subprocess.Popen([sys.executable, str(script), 'd-psgd', 'ring', '9'], cwd=folder, stderr=subprocess.PIPE,
                                   text=True, env=environment(GOSSAMER_RANK='0', GOSSAMER_PEERS='2',
                                                              GOSSAMER_RENDEZVOUS=f'127.0.0.1:{port}'))
        time.sleep(2)
        began = time.monotonic()
        waiting.send_signal(signal.SIGINT)
        output = waiting.communicate(timeout=30)[1]
        assert time.monotonic() - began < 2 and 'KeyboardInterrupt' in output, output


if __name__ == '__main__':
    cases.main(dict(globals()))
