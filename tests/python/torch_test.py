#!/usr/bin/env python3
"""PyTorch models as peers, with the real torch.  Peers are forks of this process, which has imported torch already."""

import copy
import json
import math
import os
import tempfile

import gossamer
import models
from models import QUIET, batch, flat, must_fail, nn, peer_alone, small_model, torch, train


class Tied(nn.Module if torch else object):
    def __init__(self, seed=1):
        super().__init__()
        self.net = small_model(seed, norm=True)
        self.first = self.net[0]

    def forward(self, x):
        return self.net(x)


def peer(steps=10, make_optimizer=lambda parameters: torch.optim.SGD(parameters, lr=.1), norm=False, **settings):
    """The usual peer: returns its own last model, and the result of the run."""
    rank = int(os.environ['GOSSAMER_RANK'])
    model = small_model(seed=rank, norm=norm)  # the common start makes them equal
    optimizer = make_optimizer(model.parameters())
    gossip = gossamer.join(model, optimizer, **{**QUIET, **settings})
    train(model, optimizer, rank, steps)
    own = flat(model)
    gossip.finish()
    return own, flat(model)


def alone(steps, peers, make_optimizer):
    """One process with the batches of all peers."""
    model = small_model(seed=0)
    optimizer = make_optimizer(model.parameters())
    for step in range(steps):
        x, y = zip(*(batch(rank, step) for rank in range(peers)))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(torch.cat(x)), torch.cat(y)).backward()
        optimizer.step()
    return flat(model)


# ---- Algorithms

def test_every_algorithm_trains_and_ends_with_one_model():
    for algorithm, peers in [('all-reduce', 3), ('all-reduce-halving-doubling', 4), ('d-psgd', 4), ('choco-sgd', 4),
                             ('ad-psgd', 4), ('gradient-tracking', 3), ('sgp', 4), ('relay-sgd', 4), ('d2', 4),
                             ('qg-dsgdm', 4), ('parameter-server', 3), ('parameter-server-models', 3),
                             ('parameter-server-async', 3), ('deep-squeeze', 4), ('power-gossip', 4), ('clipped-gossip', 4)]:
        models = gossamer.launch(lambda: peer(algorithm=algorithm), peers)
        for _, result in models:
            assert torch.equal(result, models[0][1]), algorithm
        assert torch.isfinite(models[0][1]).all(), algorithm
        start = flat(small_model(seed=0))
        assert (models[0][1] - start).norm() > 1e-2, f'{algorithm} has not trained'


def test_all_reduce_is_one_process_with_all_batches():
    for make in (lambda p: torch.optim.SGD(p, lr=.1, momentum=.9), lambda p: torch.optim.AdamW(p, lr=1e-2)):
        for overlap in ({'overlap': 'none'}, {'overlap': 'layerwise', 'bucket_mib': 1e-5},
                        {'overlap': 'layerwise', 'bucket_mib': 'auto'}):
            (own, _), *_ = gossamer.launch(lambda: peer(20, make, algorithm='all-reduce', **overlap), 4)
            torch.testing.assert_close(own, alone(20, 4, make), rtol=1e-4, atol=1e-5)


def test_all_reduce_has_the_loss_of_distributed_data_parallel():
    def both(folder):
        rank = int(os.environ['GOSSAMER_RANK'])
        torch.distributed.init_process_group('gloo', f'file://{folder}/store', rank=rank, world_size=2)
        reference = small_model(seed=0)
        parallel = nn.parallel.DistributedDataParallel(reference)
        expected = train(parallel, torch.optim.AdamW(reference.parameters(), lr=1e-2), rank, 200)
        torch.distributed.destroy_process_group()
        model = small_model(seed=0)
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
        with gossamer.join(model, optimizer, algorithm='all-reduce', **QUIET):
            found = train(model, optimizer, rank, 200)
        return expected, found

    with tempfile.TemporaryDirectory() as folder:
        for expected, found in gossamer.launch(both, 2, folder):
            assert abs(expected - found) < 1e-3, (expected, found)


def test_adam_steps_grow_with_the_number_of_peers():
    """Gradients that do not depend on the model, so optimizer and mixing alone decide; values from a program in double."""
    def adam(**settings):
        rank = int(os.environ['GOSSAMER_RANK'])
        model = nn.ParameterList([nn.Parameter(torch.tensor([.1, .2, .3]))])
        optimizer = torch.optim.AdamW(model.parameters(), lr=.01, betas=(.9, .99), weight_decay=.1)
        gossip = gossamer.join(model, optimizer, 'd-psgd', 'one-peer-hypercube', **settings, **QUIET)
        for t in range(7):
            model[0].grad = torch.tensor([math.sin(1 + rank + 2 * k + 3 * t) for k in range(3)])
            optimizer.step()
            assert optimizer.param_groups[0]['lr'] == .01 and optimizer.param_groups[0]['weight_decay'] == .1
        own = flat(model)
        gossip.finish()
        return own

    found = gossamer.launch(adam, 4)
    expected = [[.086732069, .213489617, .297210517]] * 2 + [[.088097187, .217299292, .292631921]] * 2
    torch.testing.assert_close(torch.stack(found), torch.tensor(expected), rtol=0, atol=1e-6)
    without = gossamer.launch(lambda: adam(lr_scale=1), 4)
    assert (torch.stack(without) - torch.tensor(expected)).abs().max() > 1e-3
    must_fail(lambda: peer_alone(lr_scale=2), 'lr_scale', 'Adam')


def test_an_outer_optimizer_and_local_steps_that_change():
    """Constant gradients of 1, 2 and 3, so two local steps move the mean by 4."""
    def run():
        rank = int(os.environ['GOSSAMER_RANK'])
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.)
        gossip = gossamer.join(model, optimizer, 'd-psgd', 'complete', synchronization={'local_steps': 2},
                               outer={'rate': .5, 'momentum': .5}, **QUIET)
        after = []
        for step in range(5):
            if step == 4:
                gossip.set_local_steps(1)
            model.weight.grad = torch.tensor([[1. + rank]])
            optimizer.step()
            after.append(model.weight.item())
        gossip.finish()
        return after

    for rank, after in enumerate(gossamer.launch(run, 3)):
        torch.testing.assert_close(after, [-1. - rank, -2., -3. - rank, -5., -7.5], rtol=0, atol=1e-5)


# ---- The mean model

def test_the_mean_model_has_the_mean_of_the_statistics():
    def run():
        rank = int(os.environ['GOSSAMER_RANK'])
        model = small_model(norm=True)
        optimizer = torch.optim.SGD(model.parameters(), lr=.1)
        gossip = gossamer.join(model, optimizer, 'd-psgd', 'ring', synchronization={'local_steps': 100}, **QUIET)
        train(model, optimizer, rank, 5)
        own = copy.deepcopy(model.state_dict())
        with gossip.mean() as mean:
            assert mean is model
            inside = copy.deepcopy(model.state_dict())
        for name, value in model.state_dict().items():
            assert torch.equal(value, own[name]), name
        gossip.finish()
        return own, inside

    peers = gossamer.launch(run, 3)
    for name in peers[0][0]:
        if peers[0][0][name].is_floating_point():
            mean = torch.stack([own[name] for own, _ in peers]).double().mean(0).float()
            for _, inside in peers:
                torch.testing.assert_close(inside[name], mean, rtol=0, atol=1e-6)
    assert not torch.equal(peers[0][0]['1.running_mean'], peers[1][0]['1.running_mean'])


def test_results_are_those_of_any_run():
    with tempfile.TemporaryDirectory() as folder:
        out = folder + '/run'

        def run():
            rank = int(os.environ['GOSSAMER_RANK'])
            model = Tied()
            optimizer = torch.optim.SGD(model.parameters(), lr=.1)
            x, y = batch(99, 0, 100)

            def evaluate():
                model.eval()
                with torch.no_grad():
                    scores = model(x)
                model.train()
                return nn.functional.cross_entropy(scores, y), (scores.argmax(1) == y).float().mean()

            gossip = gossamer.join(model, optimizer, 'choco-sgd', compression={'codec': 'qsgd', 'bits': 4}, out=out,
                                   evaluate=evaluate)
            for step in range(20):
                gossip.log(loss=train(model, optimizer, rank, 1))
            optimizer.param_groups[0]['lr'] = 0  # as a schedule at its end
            stats = gossip.stats()
            assert stats['rounds'] == 20 and stats['bytes_sent'] > 0 and len(stats['staleness']) == 2
            assert (stats['consensus_distance'] is None) == (rank != 0)
            gossip.finish()
            return {name: value.clone() for name, value in model.state_dict().items()}, evaluate()[0]

        models = gossamer.launch(run, 4)
        rows = open(out + '/peer-3.jsonl').read().splitlines()
        assert {json.loads(row)['learning_rate'] for row in rows} == {.1}, 'the schedule ends after the last step'
        assert len(rows) >= 20 and '"loss":null' not in rows[3]
        summary = json.load(open(out + '/summary.json'))
        assert abs(summary['mean_model']['loss'] - float(models[0][1])) < 1e-6
        assert 0 < summary['mean_model']['accuracy'] <= 1 and summary['peers'][2]['loss'] > 0
        assert os.path.getsize(out + '/report.html') > 10_000
        from safetensors.torch import load_model
        fresh = Tied(seed=77)
        load_model(fresh, out + '/model.safetensors')
        for name, value in fresh.state_dict().items():
            assert torch.equal(value, models[0][0][name]), name
        must_fail(lambda: peer_alone(out=out), 'not empty', 'force')


def test_what_is_logged_belongs_to_its_step():
    for first in (True, False):
        with tempfile.TemporaryDirectory() as folder:
            model = small_model()
            optimizer = torch.optim.SGD(model.parameters(), lr=.1)
            with gossamer.join(model, optimizer, out=folder) as gossip:
                for step in range(1, 6):
                    if first:
                        gossip.log(loss=step)
                    train(model, optimizer, 0, 1)
                    if not first:
                        gossip.log(loss=torch.tensor(float(step)))
                    if step in (2, 5):
                        gossip.log(accuracy=step / 10)
            with open(folder + '/peer-0.jsonl') as file:
                rows = [json.loads(line) for line in file]
            assert [(row['step'], row['loss'], row['accuracy']) for row in rows] == \
                [(1, 1, None), (2, 2, .2), (3, 3, None), (4, 4, None), (5, 5, .5)], rows


def test_asynchronous_peers_have_an_exact_mean_and_go_on():
    """Each has a constant gradient of its own, so the mean of all models is known after any step."""
    def peer(folder):
        model = nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=.1)
        gossip = gossamer.join(model, optimizer, 'ad-psgd', **QUIET)
        first, means = gossip.resume(folder).get('step', 0), []
        for step in range(first, first + 20):
            (model.weight * -float(gossip.rank)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            if step % 5 == 4:
                with gossip.mean():
                    means.append(model.weight.item() / (step + 1))
        gossip.save(folder, step=first + 20)
        gossip.finish()
        return means

    with tempfile.TemporaryDirectory() as folder:
        for _ in range(2):
            for means in gossamer.launch(peer, 4, folder):
                assert all(abs(mean - .15) < 1e-5 for mean in means), f'the means per step are {means}, not 0.15'


def test_the_average_of_numbers_and_tensors():
    def run():
        rank = int(os.environ['GOSSAMER_RANK'])
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=.1)
        with gossamer.join(model, optimizer, **QUIET) as gossip:
            steps = 0
            while gossip.average(rank == 1 and steps >= 3) == 0:  # one peer wants to stop, and all do
                train(model, optimizer, rank, 1)
                steps += 1
            return steps, gossip.average(rank), gossip.average(torch.tensor([[rank, 2.], [3, 4 * rank]]))

    for steps, mean, means in gossamer.launch(run, 3):
        assert (steps, mean) == (3, 1) and means.tolist() == [[1, 2], [3, 4]], (steps, mean, means)


# ---- What PyTorch programs do

def same_as_two_joined(train_both, peers=2, **settings):
    """`train_both(model, rank, join)` trains; with equal batches at all peers, gossip changes nothing."""
    def run():
        return train_both(lambda model, optimizer: gossamer.join(model, optimizer, lr_scale=1, **{**QUIET, **settings}))

    expected = train_both(lambda *_: None)
    for found in gossamer.launch(run, peers):
        torch.testing.assert_close(found, expected, rtol=1e-5, atol=1e-6)


def test_schedules_accumulation_and_clipping():
    def train_both(join):
        model = small_model()
        optimizer = torch.optim.AdamW(model.parameters(), lr=.05)
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, .1, total_steps=6)
        gossip = join(model, optimizer)
        for step in range(6):
            for part in range(2):
                x, y = batch(part, step)
                nn.functional.cross_entropy(model(x), y).backward()
            nn.utils.clip_grad_norm_(model.parameters(), .5)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
        if gossip:
            gossip.finish()
        return flat(model)

    for algorithm in ('d-psgd', 'all-reduce'):
        same_as_two_joined(train_both, algorithm=algorithm)


def test_two_optimizers_and_tied_weights():
    def train_both(join):
        torch.manual_seed(1)
        model = nn.Sequential(nn.Embedding(9, 5), nn.Linear(5, 5), nn.Linear(5, 9, bias=False))
        model[2].weight = model[0].weight
        ids = torch.arange(9)
        optimizers = [torch.optim.SGD(model[0].parameters(), lr=.1), torch.optim.AdamW(model[1].parameters(), lr=.01)]
        gossip = join(model, optimizers)
        for _ in range(5):
            for optimizer in optimizers:
                optimizer.zero_grad()
            nn.functional.cross_entropy(model(ids), ids).backward()
            for optimizer in optimizers:
                optimizer.step()
        if gossip:
            assert gossip.stats()['rounds'] == 5
            gossip.finish()
        assert model[2].weight is model[0].weight
        return flat(model)

    for algorithm in ('d-psgd', 'all-reduce'):
        same_as_two_joined(train_both, algorithm=algorithm)


def test_frozen_parameters_are_not_exchanged():
    def run(differ=False):
        rank = int(os.environ['GOSSAMER_RANK'])
        model = small_model()
        model[0].requires_grad_(False)
        if differ and rank == 1:
            model[0].weight.data += 1
        optimizer = torch.optim.SGD(model[2].parameters(), lr=.1)
        gossip = gossamer.join(model, optimizer, 'd-psgd', deadlines={'join': '5s'}, **QUIET)
        train(model, optimizer, rank, 3)
        bytes_sent = gossip.stats()['bytes_sent']
        model[0].requires_grad_(True)
        must_fail(lambda: train(model, optimizer, rank, 1), 'frozen', 'join again')
        model[0].requires_grad_(False)
        gossip.finish()
        return bytes_sent

    parameters = 8 * 3 + 3
    for bytes_sent in gossamer.launch(run, 2):
        assert 3 * 4 * parameters <= bytes_sent < 3 * 4 * parameters + 3000, bytes_sent
    must_fail(lambda: gossamer.launch(run, 2, True), 'frozen')


def test_parameters_that_lose_their_place():
    def run():
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=.1)
        gossip = gossamer.join(model, optimizer, 'd-psgd', **QUIET)
        other = {name: value.clone() for name, value in small_model(seed=5).state_dict().items()}
        model.load_state_dict(other, assign=True)  # other tensors
        for parameter in model.parameters():
            parameter.requires_grad_(True)
        optimizer.param_groups[0]['params'] = list(model.parameters())
        must_fail(lambda: train(model, optimizer, 0, 1), 'join')
        return True

    # load_state_dict(assign=True) makes new parameters, which no optimizer follows; its values can be put back.
    must_fail(lambda: peer_alone(model=small_model().half()), 'float32', 'autocast')
    model = small_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=.1)
    with gossamer.join(model, optimizer, **QUIET):
        for parameter in model.parameters():
            parameter.data = parameter.data.clone()
        train(model, optimizer, 0, 2)
        assert len({parameter.untyped_storage().data_ptr() for parameter in model.parameters()}) == 1
    assert len({parameter.untyped_storage().data_ptr() for parameter in model.parameters()}) == 4
    with gossamer.join(model, optimizer, **QUIET) as gossip:
        model.half()
        must_fail(lambda: train(model.float(), optimizer, 0, 1) if False else gossip._vector.attach(), 'float16')
        model.float()
        train(model, optimizer, 0, 1)


def test_a_skipped_step_still_takes_part():
    def run():
        rank = int(os.environ['GOSSAMER_RANK'])
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=.1)
        scaler = torch.amp.GradScaler('cpu', init_scale=1024.)
        gossip = gossamer.join(model, optimizer, algorithm, **QUIET)
        for step in range(4):
            x, y = batch(rank, step)
            loss = nn.functional.cross_entropy(model(x), y)
            optimizer.zero_grad()
            scaler.scale(loss).backward()
            if step == 1 and rank == 1:
                model[0].weight.grad.fill_(math.inf)
            scaler.step(optimizer)
            scaler.update()
            with gossip.mean():
                pass
        rounds = gossip.stats()['rounds']
        gossip.finish()
        return rounds

    for algorithm in ('d-psgd', 'all-reduce'):
        assert gossamer.launch(run, 2) == [4, 4], algorithm


def test_autocast_workers_and_channels_last():
    def run():
        torch.manual_seed(1)
        model = nn.Sequential(nn.Conv2d(3, 4, 3), nn.ReLU(), nn.Flatten(), nn.Linear(4 * 36, 3)).to(memory_format=torch.channels_last)
        optimizer = torch.optim.AdamW(model.parameters(), lr=.01, fused=True)
        data = torch.utils.data.TensorDataset(torch.randn(24, 3, 8, 8), torch.randint(3, (24,)))
        with gossamer.join(model, optimizer, 'd-psgd', **QUIET) as gossip:
            for x, y in torch.utils.data.DataLoader(data, 8, num_workers=2):
                with torch.autocast('cpu', torch.bfloat16):
                    loss = nn.functional.cross_entropy(model(x.to(memory_format=torch.channels_last)), y)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
            assert model[0].weight.is_contiguous(memory_format=torch.channels_last)
            assert gossip.stats()['rounds'] == 3
        return flat(model)

    one, other = gossamer.launch(run, 2)
    assert torch.equal(one, other)


def test_peers_draw_different_batches():
    def run():
        model = small_model()
        with gossamer.join(model, torch.optim.SGD(model.parameters(), lr=.1), **QUIET):
            return next(iter(torch.utils.data.DataLoader(torch.arange(1000), 20, shuffle=True))).tolist()

    small_model()
    expected = next(iter(torch.utils.data.DataLoader(torch.arange(1000), 20, shuffle=True))).tolist()
    batches = gossamer.launch(run, 4)
    assert batches[0] == expected and len(set(map(tuple, batches))) == 4, batches


def test_peers_whose_data_end_at_different_steps():
    def run():
        rank = int(os.environ['GOSSAMER_RANK'])
        model = small_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=.1)
        with gossamer.join(model, optimizer, algorithm, **QUIET):
            train(model, optimizer, rank, 5 + 3 * rank)
        return flat(model)

    for algorithm in ('d-psgd', 'choco-sgd', 'all-reduce', 'ad-psgd'):
        models = gossamer.launch(run, 3)
        assert all(torch.equal(model, models[0]) for model in models), algorithm


if __name__ == '__main__':
    models.main(dict(globals()))
