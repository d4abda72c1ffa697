#!/usr/bin/env python3
"""Runs the commands and files of docs/clusters.md as they stand there, on hosts of these names, and that of docs/gpu.md.

    pages_test.py GOSSAMER [--gtest_output=xml:FILE] [PART_OF_A_NAME...]

Each `##` section is a test.  A command ends with the host on which it starts if that is not n1, as in `# on n2`; those of one block then run
at the same time.  tests/docs/run_pages.py skips these blocks.
"""

import functools
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path += [str(ROOT / 'tests' / folder) for folder in ('python', 'docs')]

import cases  # noqa: E402
import run_pages  # noqa: E402
from hosts import need, until  # noqa: E402
from runs import GOSSAMER, RUN, cluster, end, slurm, ssh, start  # noqa: E402

TRAIN = '''
import gossamer, numpy
model = numpy.zeros(3, 'float32')
session = gossamer.Session(model, algorithm='d-psgd', out=None)
for step in range(100):
    model -= .1 * (model - session.rank)
    session.exchange(model, .1)
session.finish(model)
assert session.peers == 8 and abs(model[0] - 3.5) < .01, model
'''
PAGE = (ROOT / 'docs' / 'clusters.md').read_text()
GPU_PAGE = (ROOT / 'docs' / 'gpu.md').read_text()


@functools.cache
def prepare():
    """The page's run file has eight peers."""
    folder = cluster().folder
    (folder / 'run.yaml').write_text(RUN.replace('peers: 4', 'peers: 8'))
    (folder / 'train.py').write_text(TRAIN)
    return {'PATH': f'{Path(GOSSAMER).parent}:{ROOT}/build/python/bin:{os.environ["PATH"]}', 'GOSSAMER_SSH': ssh().command,
            'OMPI_MCA_plm_rsh_agent': ssh().command, 'OMPI_ALLOW_RUN_AS_ROOT': 1, 'OMPI_ALLOW_RUN_AS_ROOT_CONFIRM': 1}


def blocks(title):
    """Language, text and mark of each block in the section of that title."""
    begin = PAGE.index(f'\n## {title}\n') if title else 0
    section = PAGE[begin:PAGE.find('\n## ', begin + 1)]
    for block in run_pages.BLOCK.finditer(section):
        mark = run_pages.NOT_RUN.search(section, 0, block.start())
        if mark or block[1] == 'text':
            yield block[1], block[2], mark and mark[1]


def run(title, **variables):
    """Runs the section, and returns what its last command has said."""
    said = ''
    variables = prepare() | variables
    for language, text, mark in blocks(title):
        if language == 'text':
            run_pages.compare(text, said)
        elif text.startswith('#!') or language == 'yaml':
            (cluster().folder / re.search('# (.*)', text)[1]).write_text(text)
        elif 'pages_test.py' in mark:
            lines = [text + '# on n1', text + '# on n2'] if 'on each host' in mark else text.splitlines()
            hosts = [re.search(r'# on n(\d)$', line) for line in lines]
            if not any(hosts):
                lines, hosts = [text], [None]
            running = [start('bash', '-euo', 'pipefail', '-c', line, host=int(host[1]) - 1 if host else 0, **variables)
                       for line, host in zip(lines, hosts)]
            said = ''.join(end(each) for each in running)
    return said


def test_beginning():
    if not (ROOT / 'build' / 'python' / 'complete').exists():
        raise cases.Skip('no torch: tests/python/environment installs it')
    run('')


def test_ssh():
    run('ssh')


def test_slurm():
    job = re.search(r'Submitted batch job (\d+)', run('Slurm', GOSSAMER_TRAINER_MIN_STEP_TIME='50ms', **slurm().variables))[1]
    out = cluster().folder / f'out/run-{job}.0'

    def state():
        return slurm().run('squeue', '--noheader', '--format=%T', '-j', job, check=False).strip()

    def trains():
        file = out / 'peer-7.jsonl'
        return file.exists() and file.stat().st_size > 0
    until(trains, 'the first rows')
    slurm().run('scancel', '--signal=USR1', job)
    until(lambda: state() == 'PENDING', 'the job to be queued again')
    log = cluster().folder / f'slurm-{job}.out'

    def went_on():
        return len(re.findall(r'goes on after step [1-9]\d* of', log.read_text()))
    slurm().run('scontrol', 'update', f'jobid={job}', 'starttime=now+2')
    until(went_on, 'the second start')
    victim = cluster().hosts[1].processes('gossamer peer run.yaml')[-1].split()[0]
    cluster().hosts[1].run('kill', '-KILL', victim)
    until(lambda: state() == 'PENDING', 'the job to be queued again after the loss of a peer')
    assert re.findall(r'(.*)gossamer: peer \d on n2 \(pid \d+\) is gone', log.read_text()) == ['[peer 0] '], log.read_text()
    assert re.search(r'gossamer: `gossamer peer out/run-\d+.0 --resume` goes on after step', log.read_text()), log.read_text()
    slurm().run('scontrol', 'update', f'jobid={job}', 'starttime=now+2')
    until((out / 'model.safetensors').exists, 'the model', 60)
    assert went_on() == 2, log.read_text()
    until(lambda: not state(), 'the end of the job')
    [again] = [text for _, text, _ in blocks('Slurm') if 'peer out/run-1234.0 --resume' in text]
    said = end(start('bash', '-c', again.replace('1234', job), **slurm().variables, **prepare()))
    assert 'goes on after step' in said, said


def test_which_ends_start_a_job_again():
    """With an srun that ends like this, and a scontrol that writes down its words."""
    [script] = [text for _, text, _ in blocks('Slurm') if text.startswith('#!')]
    with tempfile.TemporaryDirectory() as folder:
        for name, text in (('srun', 'exit $STATUS'), ('scontrol', 'echo "$@"')):
            Path(folder, name).write_text(f'#!/bin/sh\n{text}\n')
            Path(folder, name).chmod(0o755)

        def end_of(status):
            ended = subprocess.run(['bash', '-c', script], cwd=folder, text=True, stdout=subprocess.PIPE,
                                   env={'PATH': f'{folder}:{os.environ["PATH"]}', 'STATUS': str(status), 'SLURM_JOB_ID': '7'})
            return ended.returncode, ended.stdout
        for status in 0, 1, 2, 4, 9, 10, 11:  # the same would come again
            assert end_of(status) == (status, ''), status
        for status in 5, 6, 130, 137, 138:  # 138: SIGUSR1 came while Python imported its modules
            assert end_of(status) == (status, 'requeue 7\n'), status
        summary = Path(folder, 'out', 'run-7.0', 'summary.json')
        summary.parent.mkdir(parents=True)
        summary.touch()
        assert end_of(137) == (0, ''), 'an elastic run has ended well without a peer that was killed'


def test_scancel_ends_the_job_for_good():
    [script] = [text for _, text, _ in blocks('Slurm') if text.startswith('#!')]
    (cluster().folder / 'job.sh').write_text(script)
    job = re.search(r'\d+', end(start('sbatch', 'job.sh', GOSSAMER_TRAINER_MIN_STEP_TIME='1s', **slurm().variables, **prepare())))[0]
    until((cluster().folder / f'out/run-{job}.0/peer-7.jsonl').exists, 'the peers')
    slurm().run('scancel', job)
    until(lambda: not any(host.processes('gossamer peer') for host in cluster().hosts), 'the peers to end')
    until(lambda: 'COMPLETING' not in slurm().run('scontrol', 'show', 'job', job), 'the job to end')
    assert 'JobState=CANCELLED' in slurm().run('scontrol', 'show', 'job', job), slurm().run('scontrol', 'show', 'job', job)


def test_mpi():
    need(('mpirun', 'openmpi-bin'))
    run('MPI')


def test_torchrun():
    if not shutil.which('torchrun', path=prepare()['PATH']):
        raise cases.Skip('no torch: tests/python/environment installs it')
    run('torchrun')


def test_by_hand():
    run('By hand')


def test_kubernetes():
    """The container of each pod, with the name and the variable that the job gives it."""
    [[_, text, _]] = blocks('Kubernetes')
    command = [word.strip(' "') for word in re.search(r'command: \[(.*)\]', text)[1].split(',')]
    key = cluster().folder / 'secret'
    subprocess.run(f'umask 077; openssl rand -hex 32 > {shlex.quote(str(key))}', shell=True, check=True)
    pods = [start(*command, host=rank % 3, GOSSAMER_RANK=rank, GOSSAMER_KEY_FILE=key, **prepare()) for rank in range(4)]
    with (cluster().folder / 'hosts').open('a') as names:
        names.write('10.80.0.1 train-0.train\n')
    for pod in pods:
        end(pod)
    assert (cluster().folder / 'out/train/model.safetensors').exists()


def test_nodes_as_peers():
    if not shutil.which('torchrun', path=prepare()['PATH']):
        raise cases.Skip('no torch: tests/python/environment installs it')
    [script] = [block[2] for block in run_pages.BLOCK.finditer(GPU_PAGE) if block[2].startswith('# nodes.py')]
    [command] = re.findall(r'^gossamer run --hosts .*', GPU_PAGE, re.M)
    (cluster().folder / 'nodes.py').write_text(script)
    said = end(start('sh', '-c', command, **prepare()))
    for rank in range(4):
        assert f'process {rank} of 4, node {rank // 2} of 2: loss' in said, said
    (cluster().folder / 'dies.py').write_text(script.replace('    loss.backward()', '    loss.backward()\n    if step == 50 and gossip.rank == 3: '
                                                             'import os; os.kill(os.getpid(), 9)'))
    said = end(start('sh', '-c', command.replace('nodes.py', 'dies.py'), **prepare()), 5)
    assert 'peer 3 (n2) was killed by signal 9' in said.splitlines()[-1], said


def test_several_networks():
    run('Several networks')


def test_the_messages_of_the_table_are_those_of_the_program():
    program = Path(GOSSAMER).read_bytes()
    messages = re.findall(r'^\|[^|`]*`([^`]+)`', PAGE[PAGE.index('\n## If it does not work'):], re.M)
    assert len(messages) > 5
    for message in messages:
        assert message.encode() in program, message


if __name__ == '__main__':
    cases.main(dict(globals()))
