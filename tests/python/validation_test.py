#!/usr/bin/env python3
"""What PyTorch programs may do wrong, and how runs end."""

import contextlib
import io
import math
import multiprocessing
import os
import subprocess
import tempfile
import time
from pathlib import Path

import gossamer
import models
from models import QUIET, batch, flat, must_fail, nn, peer_alone, small_model, torch, train


def test_what_does_not_work_says_what_does():
    model = small_model()
    sgd = torch.optim.SGD(model.parameters(), lr=.1)
    must_fail(lambda: gossamer.join(model, sgd, 'd-psdg', **QUIET), 'd-psdg', 'did you mean', 'd-psgd')
    must_fail(lambda: gossamer.join(model, sgd, topologie='ring', **QUIET), 'topologie', 'topology')
    must_fail(lambda: gossamer.join(model, sgd, trainer={'steps': 3}, **QUIET), 'trainer', 'loop is yours')
    must_fail(lambda: gossamer.join(model, torch.optim.SGD(model[0].parameters(), lr=.1), **QUIET), '2.weight', 'optimizers')
    must_fail(lambda: peer_alone(make_optimizer=torch.optim.AdamW, algorithm='qg-dsgdm', topology={'family': 'ring'}),
              'qg-dsgdm', 'SGD')
    must_fail(lambda: peer_alone(algorithm='d-psgd', overlap='layerwise'), 'layerwise', 'delayed')
    must_fail(lambda: peer_alone(algorithm='all-reduce', overlap='layerwise', priority_scheduling=True), 'all layers at once', 'leave it out')
    must_fail(lambda: gossamer.join(sgd, model, **QUIET), 'Module, then its optimizer', 'SGD')
    must_fail(lambda: gossamer.join(model.double(), sgd, **QUIET), 'float64', 'model.float()')
    model.float()
    must_fail(lambda: gossamer.join(model, sgd, local_steps=5, **QUIET), "synchronization={'local_steps': 5}")
    frozen = small_model().requires_grad_(False)
    must_fail(lambda: gossamer.join(frozen, sgd, **QUIET), 'no trainable')


def test_before_and_after_the_end():
    def run(finish):
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=.1)
        gossip = gossamer.join(model, optimizer, 'd-psgd', **QUIET)
        train(model, optimizer, 0, 2)
        if finish:
            gossip.finish()
            gossip.finish()
            train(model, optimizer, 0, 1)  # it is an ordinary model again
            must_fail(gossip.mean().__enter__, 'has left the run')

    with contextlib.redirect_stdout(io.StringIO()) as said:
        gossamer.launch(run, 2, True)
        assert not said.getvalue(), said.getvalue()
        gossamer.launch(run, 1, False)
    assert 'without finish()' in said.getvalue(), said.getvalue()


def test_two_optimizers_with_a_backward_pass_each():
    def run(algorithm):
        rank = int(os.environ['GOSSAMER_RANK'])
        pair = nn.ModuleList([small_model(1), small_model(2)])
        optimizers = [torch.optim.SGD(model.parameters(), lr=.1) for model in pair]
        with gossamer.join(pair, optimizers, algorithm, **QUIET) as gossip:
            for step in range(5):
                for model, optimizer in zip(pair, optimizers):
                    train(model, optimizer, rank + 10 * step, 1)
            own = flat(pair)
            return own, gossip.average(own)

    for own, mean in gossamer.launch(run, 3, 'all-reduce'):
        torch.testing.assert_close(own, mean)
    must_fail(lambda: gossamer.launch(run, 2, 'gradient-tracking'), 'backward() for all before the first step()')


def test_parameters_and_optimizers_that_come_after_join():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=.1)
    with contextlib.suppress(gossamer.Error), gossamer.join(model, optimizer, **QUIET) as gossip:
        train(model, optimizer, 0, 1)
        with gossip.mean():
            must_fail(lambda: train(model, optimizer, 0, 1), 'end the block first')
        must_fail(lambda: gossamer.join(model, optimizer, **QUIET), 'in a run already', 'ModuleList')
        must_fail(lambda: train(model, torch.optim.SGD(model.parameters(), lr=.1), 0, 1), 'not the optimizer', 'join after')
        train(model, optimizer, 0, 1)
        layer, model[2] = model[2], nn.Linear(8, 3)
        must_fail(lambda: train(model, optimizer, 0, 1), '2 of the model was replaced', 'assign=True')
        model[2] = layer
        weight, layer.weight = layer.weight, nn.Parameter(layer.weight.clone())
        must_fail(lambda: train(model, optimizer, 0, 1), '2.weight of the model was replaced')
        layer.weight = weight
        optimizer.add_param_group({'params': nn.Linear(3, 3).parameters()})
        must_fail(lambda: train(model, optimizer, 0, 1), 'not in the joined model', 'when the model is complete')
    other = small_model()
    train(other, torch.optim.SGD(other.parameters(), lr=.1), 0, 1)  # has nothing to do with it


def test_a_model_that_is_no_number_ends_the_run():
    def run(algorithm):
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=.1)
        with gossamer.join(model, optimizer, algorithm, **QUIET) as gossip:
            for step in range(20):
                x, y = batch(gossip.rank, step)
                loss = nn.functional.cross_entropy(model(x), y) * (math.nan if gossip.rank == 1 and step == 4 else 1)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()

    for algorithm in ('all-reduce', 'd-psgd'):
        must_fail(lambda: gossamer.launch(run, 2, algorithm), 'NaN or infinite')


def test_layers_without_a_gradient_stay():
    """As without Gossamer, where optimizers leave out parameters that have none."""
    def run():
        model = small_model()
        optimizer = torch.optim.AdamW(model.parameters(), lr=.1)
        with gossamer.join(model, optimizer, 'all-reduce', lr_scale=1, **QUIET) as gossip:
            train(model, optimizer, gossip.rank, 3)
            model[0].requires_grad_(False)
            before = model[0].weight.clone()
            train(model, optimizer, gossip.rank, 3)
            return torch.equal(before, model[0].weight)

    assert gossamer.launch(run, 2) == [True, True]


def test_buffers_of_any_kind():
    def run(folder):
        model = small_model()
        model.register_buffer('rope', torch.polar(torch.ones(3), torch.ones(3)))
        model.register_buffer('count', torch.tensor(100000020., dtype=torch.float64))
        with gossamer.join(model, torch.optim.SGD(model.parameters(), lr=.1), out=folder + '/out') as gossip:
            with gossip.mean():
                pass
            return model.count.item()

    with tempfile.TemporaryDirectory() as folder:
        assert gossamer.launch(run, 2, folder) == [100000020.] * 2
        assert os.path.exists(folder + '/out/model.safetensors')


def test_models_that_differ_are_told_apart():
    def run():
        model = nn.Linear(3, 4 + int(os.environ['GOSSAMER_RANK']))
        gossamer.join(model, torch.optim.SGD(model.parameters(), lr=.1), **QUIET)

    must_fail(lambda: gossamer.launch(run, 2), 'shape of weight is [5,3], that of the peer', 'is [4,3]')


def test_no_compression_is_none():
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=.1)
    for compression, codec in ((None, 'none'), ('auto', 'qsgd'), ('sign', 'sign')):
        with gossamer.join(model, optimizer, 'choco-sgd', compression=compression, **QUIET) as gossip:
            assert 'codec: ' + codec in gossip.settings, gossip.settings


def test_random_numbers_are_those_of_each_peer():
    def run(seeded):
        import random
        import numpy
        model = small_model()
        if seeded:
            torch.manual_seed(1), numpy.random.seed(1), random.seed(1)
        with gossamer.join(model, torch.optim.SGD(model.parameters(), lr=.1), **QUIET):
            return torch.rand(1).item(), numpy.random.rand(), random.random()

    for seeded in (True, False):
        for numbers in zip(*gossamer.launch(run, 3, seeded=seeded)):
            assert len(set(numbers)) == 3, numbers


def test_a_state_belongs_to_its_algorithm_and_number_of_peers():
    def run(file, algorithm):
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=.1)
        with gossamer.join(model, optimizer, algorithm, **QUIET) as gossip:
            if os.path.exists(f'{file}{gossip.rank}'):
                gossip.load_state_dict(torch.load(f'{file}{gossip.rank}'))
            train(model, optimizer, gossip.rank, 3)
            torch.save(gossip.state_dict(), f'{file}{gossip.rank}')

    with tempfile.TemporaryDirectory() as folder:
        gossamer.launch(run, 3, folder + '/state', 'choco-sgd')
        must_fail(lambda: gossamer.launch(run, 2, folder + '/state', 'choco-sgd'), 'with 3 peers', 'with 2')
        must_fail(lambda: gossamer.launch(run, 3, folder + '/state', 'deep-squeeze'), 'choco-sgd', 'deep-squeeze')


def test_damaged_checkpoints_and_those_of_another_run():
    def run(folder, steps, algorithm='choco-sgd'):
        model = small_model(norm=True)
        optimizer = torch.optim.SGD(model.parameters(), lr=.1)
        with gossamer.join(model, optimizer, algorithm, **QUIET) as gossip:
            found, began = gossip.resume(folder), flat(model)
            for step in range(steps):
                train(model, optimizer, gossip.rank, 1)
                gossip.save(folder, step=found.get('step', 0) + step + 1)
            return found.get('step'), began, flat(model)

    def launch(*arguments):
        with contextlib.redirect_stdout(io.StringIO()) as said:
            return gossamer.launch(run, *arguments), said.getvalue()

    with tempfile.TemporaryDirectory() as folder:
        launch(2, folder, 3)
        saved = [torch.load(f'{folder}/2/peer-{rank}.pt', weights_only=False)['model'] for rank in range(2)]
        mean = torch.cat([(one + other).reshape(-1) / 2 for (name, one), other in zip(saved[0].items(), saved[1].values())
                          if 'running' not in name and 'num' not in name])
        path = Path(folder, '3/peer-1.pt')
        whole = path.read_bytes()
        weight = whole.index(torch.load(path, weights_only=False)['model']['0.weight'].numpy().tobytes())
        for damaged in (whole[:weight] + bytes([whole[weight] ^ 1]) + whole[weight + 1:], whole[:1000]):
            path.write_bytes(damaged)
            peers, said = launch(2, folder, 0)
            assert [step for step, *_ in peers] == [2, 2] and said.count('peer-1.pt is damaged') == 1, said
            assert f'goes on after step 2 from {folder}\n' in said, said
        os.remove(f'{folder}/3/complete')
        peers, said = launch(3, folder, 2, 'd-psgd')
        assert [step for step, *_ in peers] == [2, 2, 2] and 'with the mean of the saved models' in said, said
        for _, began, _ in peers:
            torch.testing.assert_close(began, mean)
        assert sorted(os.listdir(folder)) == ['3', '4'], os.listdir(folder)
        peers, said = launch(3, folder, 0, 'd-psgd')
        assert [step for step, *_ in peers] == [4, 4, 4] and 'goes on after step 4' in said, said


def test_with_other_peers_the_first_batches_do_not_come_again():
    def run(folder):
        torch.manual_seed(0)
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=.1)
        with gossamer.join(model, optimizer, **QUIET) as gossip:
            gossip.resume(folder)
            first = torch.rand(1).item()
            train(model, optimizer, gossip.rank, 1)
            gossip.save(folder)
            return first

    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        assert gossamer.launch(run, 2, folder)[0] != gossamer.launch(run, 3, folder)[0]


def test_only_a_peer_ends_its_workers():
    model = small_model()
    with gossamer.join(model, torch.optim.SGD(model.parameters(), lr=.1), **QUIET):
        worker = multiprocessing.get_context('fork').Process(target=time.sleep, args=(60,))
        worker.start()
        time.sleep(.2)
        subprocess.run(['kill', '-TERM', str(worker.pid)], check=True)
        worker.join(.5)
        assert worker.is_alive(), 'ended by another process'
        worker.terminate()
        worker.join(10)
        assert not worker.is_alive()


def test_a_state_that_only_one_peer_saves():
    def run():
        rank = int(os.environ['GOSSAMER_RANK'])
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=.1)
        with gossamer.join(model, optimizer, 'd-psgd', deadlines={'stall': '200 ms'}, **QUIET) as gossip:
            train(model, optimizer, rank, 3)
            if rank == 0:
                gossip.state_dict()

    must_fail(lambda: gossamer.launch(run, 3), 'let every peer do that after the same number of steps')


def test_the_exception_of_one_peer_is_what_the_user_sees():
    def run():
        rank = int(os.environ['GOSSAMER_RANK'])
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=.1)
        with gossamer.join(model, optimizer, 'd-psgd', **QUIET):
            for step in range(1000):
                if rank == 2 and step == 5:
                    raise LookupError('no such sample')
                train(model, optimizer, rank, 1)

    must_fail(lambda: gossamer.launch(run, 3), 'peer 2', 'LookupError: no such sample')


def test_many_joins_leave_nothing():
    def use():
        with open('/proc/self/statm') as memory:
            return int(memory.read().split()[1]) * 4096, len(os.listdir('/proc/self/fd')), len(os.listdir('/proc/self/task'))

    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=.1)

    def join(times):
        for _ in range(times):
            with gossamer.join(model, optimizer, **QUIET):
                train(model, optimizer, 0, 1)
        return use()

    os.environ['GOSSAMER_LOG'] = 'warn'
    memory, files, threads = join(20)
    memory_after, files_after, threads_after = join(100)
    del os.environ['GOSSAMER_LOG']
    assert files_after == files and threads_after == threads, (files, files_after, threads, threads_after)
    assert memory_after - memory < 3e6, f'{(memory_after - memory) / 1e6:.1f} MB more after 100 joins'


if __name__ == '__main__':
    models.main(dict(globals()))
