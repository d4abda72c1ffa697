#!/usr/bin/env python3
"""Runs of `gossamer peer` under real launchers, on several hosts.  Each ends with the model of a run on one machine, to the bit.

    launchers_test.py GOSSAMER [--gtest_output=xml:FILE] [PART_OF_A_NAME...]
"""

import json
import re
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / 'python'))

import cases  # noqa: E402
from hosts import need, until  # noqa: E402
from runs import GOSSAMER, check, cluster, end, peer, slurm, ssh, start  # noqa: E402


def by_hand(out, *more, host='n1'):
    """Four peers on two hosts, which meet at this name or address."""
    peers = [start(*peer(out, '--rank', rank, '--peers', 4, '--rendezvous', f'{host}:7000', *more), host=rank // 2)
             for rank in range(4)]
    for each in peers:
        end(each)
    check(out)


def sent(card):
    """Bytes, by the first host."""
    return int(cluster().hosts[0].run('cat', f'/sys/class/net/{card}/statistics/tx_bytes'))


def test_models_do_not_go_over_the_control_plane():
    """Neither at the start, which is the same everywhere, nor at the end."""
    before = sent('eth0')
    words = '--set', 'trainer={task: quadratic, dimension: 1000000, steps: 1}', '--set', 'transport.interface=eth1', '--out', 'million'
    peers = [start(GOSSAMER, 'peer', 'run.yaml', '--quiet', '--rank', rank, '--peers', 2, '--rendezvous', 'n1:7000', *words, host=rank)
             for rank in range(2)]
    for each in peers:
        end(each)
    assert (cluster().folder / 'million/model-1.safetensors').stat().st_size > 4e6
    assert sent('eth0') - before < 1e6


def test_control_and_data_on_different_networks():
    before = sent('eth0'), sent('eth1')
    by_hand('networks', '--set', 'transport.interface=10.81.0.0/16')
    control, data = sent('eth0') - before[0], sent('eth1') - before[1]
    assert 0 < control < data / 4, (control, data)
    # Both on the second one, where a name leads to the first.
    before = sent('eth0')
    by_hand('second', '--set', 'transport.interface=eth1', '--set', 'control.interface=eth1', host='10.81.0.1')
    assert sent('eth0') - before < 1000, 'a few bytes of ARP at most'


def test_a_name_that_resolves_late():
    """As the name of a pod does, also for the pod itself."""
    names = cluster().folder / 'hosts'
    peers = [start(*peer('late', '--rank', rank, '--peers', 4, '--rendezvous', 'train-0:7000'), host=rank % 2) for rank in range(4)]
    until(lambda: all(host.processes('train-0:7000') for host in cluster().hosts[:2]), 'the peers')
    with names.open('a') as file:
        file.write('10.80.0.1 train-0\n')
    for each in peers:
        end(each)
    check('late')


def test_two_steps_of_srun_at_once():
    """Of one job and one run file: each has a rendezvous and a folder of its own."""
    step = f'srun --overlap -n 4 {GOSSAMER} peer run.yaml --quiet & '
    said = end(start('salloc', '-N', '3', '-n', '4', 'sh', '-c', f'{step} first=$!; {step} wait $! && wait $first',
                     **slurm().variables))
    job = re.search(r'job allocation (\d+)', said)[1]
    check(f'out/run-{job}.0')
    check(f'out/run-{job}.1')


def test_a_task_of_srun_with_another_setting_ends_all():
    said = end(start('srun', '-N', '2', '-n', '4', 'sh', '-c', f'{GOSSAMER} peer run.yaml --set trainer.steps=$((40 + SLURM_PROCID / 3)); '
                     'echo "ended with $?"', **slurm().variables))
    assert said.count('its trainer.steps is 41, that of the peer at the rendezvous is 40') >= 4, said
    assert said.count('ended with 9') == 4, said


class Job:
    """A batch job with this run file, which is slow until it is interrupted.  Slurm starts it again at once."""

    def __init__(self, name, settings=''):
        script = cluster().folder / f'{name}.sh'
        script.write_text(f'''#!/bin/sh
            [ "$SLURM_RESTART_COUNT" ] || export GOSSAMER_TRAINER_MIN_STEP_TIME=100ms
            srun {GOSSAMER} peer run.yaml {settings}
            status=$?
            if [ $status -gt 128 ]; then scontrol requeue "$SLURM_JOB_ID"; fi
            exit $status''')
        self.log = cluster().folder / f'{name}.log'
        self.number = slurm().run('sbatch', '--parsable', '--requeue', '--open-mode=append', '-N', '2', '-n', '4', '-o', str(self.log),
                                  '-D', str(cluster().folder), str(script)).strip()
        self.out = f'out/run-{self.number}.0'
        self.folder = cluster().folder / self.out

    def reaches(self, file):
        until(lambda: (self.folder / file).exists() and (self.folder / file).stat().st_size > 0, file)

    def goes_on(self):
        """Waits for the end of the second start, which begins after a step of the first, and ends as an unbroken run."""
        until(lambda: 'PENDING' in slurm().run('squeue', '--noheader', '--format=%T', '-j', self.number), 'the job to be queued', 40)
        # Slurm would start it after two minutes.  A node refuses a job that starts in the second in which it ended.
        slurm().run('scontrol', 'update', f'jobid={self.number}', 'starttime=now+2')
        try:
            until((self.folder / 'model.safetensors').exists, f'the model of {self.out}', 40)
            check(self.out)
        except AssertionError as problem:
            state = slurm().run('sh', '-c', f'scontrol show job {self.number} 2>&1; tail -n 20 {slurm().folder}/slurmctld.log', check=False)
            raise AssertionError(f'{problem}\n{self.log.read_text()}{state}') from None
        said = self.log.read_text()
        assert said.count('gossamer: asked to stop') <= 1, said
        steps = re.findall(r'goes on after step (\d+) of 40', said)
        assert len(steps) == 1 and 0 < int(steps[0]) < 40, said
        assert [folder.name for folder in self.folder.parent.glob(f'*-{self.number}*')] == [self.folder.name]
        return int(steps[0])


def test_a_requeued_job_goes_on():
    """Slurm ends it by SIGTERM, upon which all peers save."""
    job = Job('requeued')
    job.reaches('peer-3.jsonl')
    slurm().run('scontrol', 'requeue', job.number)
    job.goes_on()


def test_a_job_whose_time_ends_goes_on():
    """With `sbatch --signal=USR1@60` this signal comes 60 s before."""
    job = Job('timely')
    job.reaches('peer-3.jsonl')
    slurm().run('scancel', '--signal=USR1', job.number)
    job.goes_on()


def test_peers_that_slurm_kills_go_on_from_the_last_checkpoint():
    job = Job('killed', '--set checkpoint.every="5 steps"')
    job.reaches('checkpoints/10/manifest.json')
    slurm().run('scancel', '--signal=KILL', f'{job.number}.0')
    assert job.goes_on() % 5 == 0


def test_a_killed_peer_returns_by_a_new_step():
    words = [word for value in ('membership.mode=elastic', 'trainer.min_step_time=50ms', 'trainer.steps=200', 'name=elastic')
             for word in ('--set', value)]
    run = start('srun', '-N', '3', '-n', '4', GOSSAMER, 'peer', 'run.yaml', *words, **slurm().variables)
    text = ''
    while 'step' not in text:  # the status line: the run has begun
        text += run.stdout.readline()
    job, address = re.search(r'output in out/elastic-(\d+)\.0', text)[1], re.search(r'collecting 4 peers at (\S+)', text)[1]
    victim = cluster().hosts[2].processes('peer run.yaml')[0].split()[0]
    cluster().hosts[2].run('kill', '-KILL', victim)
    again = start('srun', '--jobid', job, '--overlap', '-n', '1', '-w', 'n2', GOSSAMER, 'peer', 'run.yaml', *words, '--rank', '3',
                  '--peers', '4', '--rendezvous', address, **slurm().variables)
    page = json.loads((cluster().folder / f'out/elastic-{job}.0/watch.json').read_text())['address']
    read = f'import urllib.request; print(urllib.request.urlopen("http://{page}/metrics").read())'
    until(lambda: 'peer="3",host="n2"' in start(sys.executable, '-c', read).communicate()[0], 'the metrics to name the new host')
    end(again)
    text += run.communicate(timeout=60)[0]
    assert 'peer 3 is back' in text, text
    assert (cluster().folder / f'out/elastic-{job}.0/model-3.safetensors').exists(), text


def test_scancel_ends_every_peer():
    run = start('srun', '-N', '3', '-n', '4', *peer('cancelled', '--set', 'trainer.min_step_time=1s'), **slurm().variables)
    until((cluster().folder / 'cancelled' / 'peer-3.jsonl').exists, 'the first rows')
    slurm().run('scancel', '--user=root')
    run.communicate(timeout=60)
    until(lambda: not any(host.processes('cancelled') for host in cluster().hosts), 'the peers to end')


def test_srun_with_task_0_on_any_host():
    (cluster().folder / 'order').write_text('n3\nn1\nn3\nn2\n')
    end(start('srun', '-n', '4', '--distribution=arbitrary', *peer('arbitrary'), SLURM_HOSTFILE='order', **slurm().variables))
    check('arbitrary')
    end(start('srun', '-n', '1', '-w', 'n3', *peer('mixed'), ':', '-n', '3', '-w', 'n1', *peer('mixed'), **slurm().variables))
    check('mixed')


def test_mpirun_on_one_host_and_on_two():
    need(('mpirun', 'openmpi-bin'))
    words = ['mpirun', '--allow-run-as-root', '--oversubscribe', '--mca', 'plm_rsh_agent', ssh().command, '-n', '4']
    end(start(*words, *peer('mpirun-1')))
    check('mpirun-1')
    end(start(*words, '-H', 'n2:3,n3:1', *peer('mpirun-2')))
    check('mpirun-2')
    # As an Open MPI with a PMIx of its own, which no other program can load.
    end(start(*words, '-H', 'n1:1,n3:3', 'env', '-u', 'PMIX_RANK', *peer('mpirun-3')))
    check('mpirun-3')


def test_a_signal_to_mpirun_saves_the_run():
    """Open MPI's library starts threads in each peer before it trains."""
    need(('mpirun', 'openmpi-bin'))
    run = start('mpirun', '--allow-run-as-root', '--mca', 'plm_rsh_agent', ssh().command, '-n', '4', '-H', 'n1:2,n2:2',
                *peer('stopped', '--set', 'trainer.min_step_time=100ms'))
    out = cluster().folder / 'stopped'
    until(lambda: (out / 'peer-3.jsonl').exists() and (out / 'peer-3.jsonl').stat().st_size > 0, 'the first rows')
    cluster().hosts[0].run('pkill', '-USR1', 'mpirun')
    said = run.communicate(timeout=60)[0]
    assert run.returncode == 130, f'ended with {run.returncode}:\n{said}'
    assert list(out.glob('checkpoints/*/manifest.json')), said
    end(start('mpirun', '--allow-run-as-root', '--mca', 'plm_rsh_agent', ssh().command, '-n', '4', '-H', 'n1:2,n2:2',
              GOSSAMER, 'peer', 'stopped', '--resume', '--quiet', '--set', 'trainer.min_step_time=0s'))
    check('stopped')


def test_mpiexec_of_mpich():
    need(('mpiexec.hydra', 'mpich'))
    words = ['mpiexec.hydra', '-launcher-exec', cluster().folder / 'ssh-program', '-n', '4']
    (cluster().folder / 'ssh-program').write_text(f'#!/bin/sh\nexec {ssh().command} "$@"\n')
    (cluster().folder / 'ssh-program').chmod(0o755)
    end(start(*words, *peer('hydra-1')))
    check('hydra-1')
    end(start(*words, '-hosts', 'n2:3,n3:1', *peer('hydra-2')))
    check('hydra-2')


def torchrun():
    if subprocess.run([sys.executable, '-c', 'import torch.distributed.run'], stderr=subprocess.DEVNULL).returncode != 0:
        raise cases.Skip('no torch: tests/python/environment installs it')
    return [sys.executable, '-m', 'torch.distributed.run', '--no-python']


def on_nodes(count, *words):
    """What torchrun's agents on so many hosts say, each started with these words."""
    nodes = [start(*torchrun(), '--nnodes', count, *(word.replace('NODE', str(node)) for word in words), host=node)
             for node in range(count)]
    return [end(node) for node in nodes]


def test_torchrun_on_two_nodes():
    on_nodes(2, '--node-rank', 'NODE', '--master-addr', 'n1', '--master-port', '29500', '--nproc-per-node', '2',
             *peer('torchrun-2'))
    check('torchrun-2')


def test_torchrun_starts_all_again():
    """The store keeps the rendezvous of the first attempt, in which one peer fails while the others wait for it."""
    script = '''
        if [ $RANK = 3 ] && [ ! -e failed ]; then sleep 1; touch failed; exit 9; fi
        exec "$@"'''
    on_nodes(2, '--rdzv-backend', 'c10d', '--rdzv-endpoint', 'n1:29400', '--max-restarts', '1', '--nproc-per-node', '2',
             'sh', '-c', script, 'sh', *peer('again', '--force'))
    assert (cluster().folder / 'failed').exists()
    check('again')


if __name__ == '__main__':
    cases.main(dict(globals()))
