#!/usr/bin/env python3
"""Nodes as peers: four processes on this machine as two nodes of two."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import gossamer
from models import QUIET, batch, flat, main, must_fail, nn, small_model, torch, train

if torch:
    import torch.distributed as dist
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard
    from torch.nn.parallel import DistributedDataParallel

STEPS = 10


def on_nodes(function, *arguments, **named):
    """Calls function(node, ...) in all processes; `node` is the group of two to which each belongs."""
    return gossamer.launch(lambda: function(gossamer.node_group(2), *arguments, **named), 4)


def join(node, model=None, rate=.1, ddp=False, **settings):
    model = model or small_model()
    model = DistributedDataParallel(model, process_group=node) if ddp else model
    optimizer = torch.optim.SGD(model.parameters(), lr=rate)
    return gossamer.join(model, optimizer, node_group=node, **{**QUIET, **settings}), model, optimizer


def trained(gossip, model, optimizer):
    """What the peer has before finish() replaces it by the mean."""
    train(model, optimizer, gossip.rank, STEPS)
    own = flat(model)
    gossip.finish()
    return own


def same(values, others, what, tolerance=1e-6):
    difference = max((value - other).abs().max().item() for value, other in zip(values, others, strict=True))
    assert difference <= tolerance, f'{what}: they differ by {difference}'


def test_equals_flat_gossip_with_the_kronecker_matrix():
    """X <- (W (x) P) X: four peers that mix with these weights have the models of two nodes that mix with W."""
    def nodes(node, ddp):
        gossip, model, optimizer = join(node, ddp=ddp, algorithm='d-psgd', topology={'edges': [[0, 1, .3]], 'weights': 'explicit'})
        return trained(gossip, model, optimizer)

    def peers():
        edges = [[0, 1, .35], [2, 3, .35], [0, 2, .15], [0, 3, .15], [1, 2, .15], [1, 3, .15]]
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=.1)
        gossip = gossamer.join(model, optimizer, 'd-psgd', {'edges': edges, 'weights': 'explicit'}, **QUIET)
        return trained(gossip, model, optimizer)

    expected = gossamer.launch(peers, 4)
    assert (expected[0] - expected[2]).abs().max() > 1e-3, 'the nodes have equal models, so this test cannot fail'
    for ddp in False, True:
        models = on_nodes(nodes, ddp)
        assert torch.equal(models[0], models[1]) and torch.equal(models[2], models[3]), 'the processes of a node have different models'
        same(models, expected, f'nodes and flat gossip (ddp={ddp})')


def test_the_model_of_distributed_data_parallel_and_the_bytes_between_nodes():
    def process(node, ddp):
        torch.manual_seed(1)
        wide = nn.Sequential(nn.Linear(6, 3000), nn.ReLU(), nn.Linear(3000, 3))
        if ddp:
            model = DistributedDataParallel(wide)
            train(model, torch.optim.SGD(model.parameters(), lr=.1), dist.get_rank(), STEPS)
            return flat(model), None, None
        gossip, model, optimizer = join(node, wide, ddp=True, algorithm='d-psgd', topology='complete')
        train(model, optimizer, gossip.rank, STEPS)
        stats = gossip.stats()
        gossip.finish()
        return flat(model), stats, (gossip.rank, gossip.peers, gossip.node, gossip.nodes)

    expected, found = on_nodes(process, True), on_nodes(process, False)
    same([model for model, *_ in found], [model for model, *_ in expected], 'nodes and one group of four')
    assert [place for *_, place in found] == [(rank, 4, rank // 2, 2) for rank in range(4)], found
    size = expected[0][0].numel()
    first = -(-size // 512) * 256  # half, in whole lines of 256
    slices = [first, size - first] * 2
    for (_, stats, _), elements in zip(found, slices):
        extra = stats['bytes_sent'] - 4 * elements * STEPS
        assert 0 <= extra <= 400 * STEPS, f'{stats["bytes_sent"]} bytes, expected 4 * {elements} * {STEPS} and headers'


def test_every_algorithm_on_nodes_or_a_reason():
    cases = [('all-reduce', {}), ('parameter-server', {'topology': 'star'}), ('parameter-server-models', {'topology': 'star'}),
             ('parameter-server-async', {'topology': 'star'}), ('choco-sgd', {}), ('deep-squeeze', {}), ('ad-psgd', {}), ('sgp', {}),
             ('relay-sgd', {'topology': 'path'}), ('gradient-tracking', {}), ('d2', {}), ('qg-dsgdm', {}),
             ('d-psgd', {'overlap': 'delayed'}), ('d-psgd', {'synchronization': {'local_steps': 4}}), ('all-reduce', {'overlap': 'delayed'}),
             ('d-psgd', {'synchronization': {'mode': 'stale', 'stale': 1}})]

    def process(node):
        ends = []
        for number, (algorithm, settings) in enumerate(cases):
            gossip, model, optimizer = join(node, small_model(number), algorithm=algorithm, **settings)
            train(model, optimizer, gossip.rank, 6)
            largest = flat(model)
            dist.all_reduce(largest, dist.ReduceOp.MAX, group=node)
            within = largest - flat(model)
            gossip.finish()
            ends.append((within.abs().max().item(), flat(model)))
        return ends

    for (algorithm, settings), *ends in zip(cases, *on_nodes(process)):
        assert max(within for within, _ in ends) == 0, f'{algorithm} {settings}: the processes of a node have different models'
        same([model for _, model in ends], [ends[0][1]] * 4, f'{algorithm} {settings}', 0)
        assert ends[0][1].isfinite().all(), algorithm


def test_evaluation_results_and_values_of_all_processes():
    def process(node, out):
        model = small_model(norm=True)
        gossip, model, optimizer = join(node, model, ddp=True, algorithm='choco-sgd', out=out, evaluate=lambda: measure(model))
        train(model, optimizer, gossip.rank, STEPS)
        with gossip.mean():
            mean = flat(model)
        rank = gossip.average(float(gossip.rank))
        ranks = gossip.average(torch.tensor([gossip.rank == each for each in range(4)], dtype=torch.float32))
        gossip.finish()
        return mean, flat(model), rank, ranks.tolist(), gossip.out, gossip.stats()['bytes_sent']

    def measure(model):
        x, y = batch(9, 9)
        return float(nn.functional.cross_entropy(model(x), y))

    with tempfile.TemporaryDirectory() as folder:
        found = on_nodes(process, f'{folder}/out')
        for mean, model, rank, ranks, out, _ in found:
            same([mean, model], [found[0][0]] * 2, 'the mean model')
            assert rank == 1.5 and ranks == [.25] * 4 and out == f'{folder}/out', (rank, ranks, out)
        rows = gossamer.results(out)
        assert sorted(os.listdir(out)) >= ['model-0.safetensors', 'model-1.safetensors', 'model.safetensors'], os.listdir(out)
        assert set(rows.peer) == {0, 1}, rows.peer
        with open(f'{out}/peer-1.jsonl', 'a') as file:
            file.write('{"peer":1,"st')  # a run that goes on
        assert len(gossamer.results(out)) == len(rows)
        sent = rows.groupby('peer').bytes_sent.max().tolist()
        for node, row in enumerate(sent):
            first, second = found[2 * node][-1], found[2 * node + 1][-1]
            assert first < row <= first + second, f'node {node} has sent {row} bytes, its processes {first} and {second}'


def test_goes_on_from_a_checkpoint_with_the_same_bits():
    def process(node, folder, stop):
        gossip, model, optimizer = join(node, ddp=True, algorithm='choco-sgd')
        first = gossip.resume(folder).get('step', 0)
        for step in range(first, 12):
            x, y = batch(gossip.rank, step)
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            if stop and gossip.rank == 3 and step == 4:
                gossip._checkpoints._stop()  # as a signal does
            if gossip.should_checkpoint(every=None):
                gossip.save(folder, step=step + 1)
                return step + 1
        gossip.finish()
        return flat(model)

    with tempfile.TemporaryDirectory() as folder:
        whole = on_nodes(process, f'{folder}/none', False)
        steps = on_nodes(process, f'{folder}/some', True)
        assert len(set(steps)) == 1 and 5 <= steps[0] < 12, f'the processes stopped after the steps {steps}'
        same(on_nodes(process, f'{folder}/some', False), whole, 'a run that went on', 0)


def sharded(node, norm=False, mesh=None):
    model = small_model(norm=norm)
    mesh = mesh or DeviceMesh.from_group(node, 'cpu')
    for layer in model:
        if list(layer.parameters()):
            fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def whole(model):
    return torch.cat([parameter.detach().full_tensor().flatten() for parameter in model.parameters()])


def test_sharded_models_equal_whole_ones():
    """Of algorithms that mix element by element, and with one that works on gradients."""
    cases = [('d-psgd', {}), ('all-reduce', {}), ('gradient-tracking', {}), ('d-psgd', {'overlap': 'delayed'}), ('sgp', {})]

    def process(node, cut):
        models = []
        for algorithm, settings in cases:
            model = sharded(node) if cut else small_model()
            gossip, model, optimizer = join(node, model, ddp=not cut, algorithm=algorithm, topology='complete', **settings)
            train(model, optimizer, gossip.rank, STEPS)
            with gossip.mean():
                mean = whole(model) if cut else flat(model)
            own = whole(model) if cut else flat(model)
            with torch.no_grad():
                model(batch(0, 0)[0])  # leaves whole parameters in the outer module, which finish() replaces
            gossip.finish()
            models.append((own, mean, whole(model) if cut else flat(model)))
        return models

    for expected, found in zip(on_nodes(process, False), on_nodes(process, True), strict=True):
        for (algorithm, settings), whole_models, sharded_models in zip(cases, expected, found):
            same(sharded_models, whole_models, f'{algorithm} {settings}: sharded and whole models')


def test_results_and_checkpoints_of_sharded_models():
    def process(node, folder, out, stop):
        model = sharded(node, norm=True)
        optimizer = torch.optim.AdamW(model.parameters(), lr=.01)
        gossip = gossamer.join(model, optimizer, 'choco-sgd', node_group=node, **{**QUIET, 'out': out},
                               evaluate=lambda: float(model(batch(9, 9)[0]).square().mean()))
        for step in range(gossip.resume(folder).get('step', 0), 8):
            x, y = batch(gossip.rank, step)
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            if stop and step == 4:
                gossip.save(folder, step=step + 1)
                gossip.finish()
                return None
        gossip.finish()
        return whole(model)

    def other_number(folder):
        rank = int(os.environ['GOSSAMER_RANK'])
        node = gossamer.node_group(2)
        model = sharded(node)
        gossip = gossamer.join(model, torch.optim.AdamW(model.parameters()), 'choco-sgd', node_group=node, **QUIET)
        try:
            gossip.resume(folder)
        except gossamer.Error as problem:
            return rank, str(problem)

    with tempfile.TemporaryDirectory() as folder:
        unbroken = on_nodes(process, f'{folder}/none', f'{folder}/out', False)
        from safetensors.torch import load_file
        for name in 'model-0', 'model-1', 'model':
            saved = load_file(f'{folder}/out/{name}.safetensors')
            assert {key: list(value.shape) for key, value in saved.items()} == {
                key: list(value.shape) for key, value in small_model(norm=True).state_dict().items()}, name
        result = torch.cat([saved[name].flatten() for name, _ in small_model(norm=True).named_parameters()])
        same([result], unbroken[:1], 'model.safetensors and the model in memory', 0)
        on_nodes(process, f'{folder}/some', None, True)
        same(on_nodes(process, f'{folder}/some', None, False), unbroken, 'a run that went on', 0)
        said = gossamer.launch(lambda: other_number(f'{folder}/some'), 2)
        assert any('are of 4 processes' in text for _, text in said), said


def test_two_agents_of_torchrun_are_two_nodes_and_a_killed_process_ends_both():
    with tempfile.TemporaryDirectory() as folder:
        script = Path(folder) / 'train.py'
        script.write_text('''
import os, torch, gossamer
model = torch.nn.Linear(8, 8)
gossip = gossamer.join(model, torch.optim.SGD(model.parameters(), lr=.1), algorithm='d-psgd', node_group=True, out=None)
print(gossip, flush=True)
for step in range(100000):
    if step == 100 and gossip.rank == 1:
        os.kill(os.getpid(), 9)
    gossip.model(torch.randn(4, 8)).square().mean().backward()
    for optimizer in gossip._optimizers:
        optimizer.step()
''')
        port = 20000 + os.getpid() % 20000
        agents = [subprocess.Popen(
            [sys.executable, '-m', 'torch.distributed.run', '--nnodes', '2', '--node-rank', str(node), '--master-addr', '127.0.0.1',
             '--master-port', str(port), '--nproc-per-node', '2', str(script)], cwd=folder, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, text=True) for node in range(2)]
        said = [agent.communicate(timeout=150)[0] for agent in agents]
        for rank in range(4):
            assert f'<gossamer peer {rank} of 4, node {rank // 2} of 2>' in said[rank // 2], said
        assert re.search(r'process 1 \(node 0\).* is gone', said[1]), said[1]
        assert all(agent.returncode for agent in agents), 'a run without one of its processes has ended well'


def test_refusals():
    def process(node):
        for settings, *words in [({'algorithm': 'clipped-gossip'}, 'norm of the whole model', 'd-psgd'),
                                 ({'algorithm': 'power-gossip'}, 'whole matrices', 'choco-sgd'),
                                 ({'algorithm': 'd-psgd', 'membership': {'mode': 'elastic'}}, 'mode: fixed'),
                                 ({'algorithm': 'all-reduce', 'overlap': 'layerwise'}, 'overlap: delayed')]:
            must_fail(lambda: join(node, **settings), 'with nodes as peers', *words)
        must_fail(lambda: join(node, nn.Linear(1, 1, bias=False)), '1 parameters', 'leave node_group out')
        must_fail(lambda: join('n1'), 'gossamer.node_group()')
        must_fail(lambda: join(node, DistributedDataParallel(small_model())), 'process_group=node')
        ddp = DistributedDataParallel(small_model(), process_group=node)
        must_fail(lambda: gossamer.join(ddp, torch.optim.SGD(ddp.parameters(), lr=.1)), 'join(node_group=...)')
        cut = sharded(node)
        must_fail(lambda: gossamer.join(cut, torch.optim.SGD(cut.parameters(), lr=.1), **QUIET), 'join(node_group=...)')
        must_fail(lambda: join(node, sharded(node, mesh=DeviceMesh.from_group(dist.group.WORLD, 'cpu'))), 'mesh=DeviceMesh')
        some = small_model()
        fully_shard(some[0], mesh=DeviceMesh.from_group(node, 'cpu'))
        must_fail(lambda: join(node, some), 'is whole', 'fully_shard(model)')
        uneven = dist.new_group([0, 1, 2]), dist.new_group([3])
        must_fail(lambda: join(uneven[dist.get_rank() == 3]), '[0, 1, 2], [3]', 'as many')

    on_nodes(process)

    def group_of_some():
        rank = int(os.environ['GOSSAMER_RANK'])
        with tempfile.TemporaryDirectory() as folder:
            dist.init_process_group('gloo', init_method=f'file://{folder}/store', rank=0, world_size=1)
            must_fail(lambda: join(dist.group.WORLD), 'torch.distributed has 1 processes', 'has started 2')
        return rank

    gossamer.launch(group_of_some, 2)


if __name__ == '__main__':
    main(dict(globals()))
