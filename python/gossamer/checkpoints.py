"""Checkpoints of programs with a training loop of their own: a folder for each, with one file of every peer.

    FOLDER/500/peer-3.pt     what peer 3 needs to go on after 500 steps: a dictionary, for torch.load()
    FOLDER/500/complete      how many peers have saved, and their algorithm; made last, and without it the others do not count
"""

import contextlib
import itertools
import json
import os
import random
import shutil
import signal
import sys
import tempfile
import time
import zipfile
from pathlib import Path

import torch

from .peer import Error, ConfigError
from .workers import ASKING

SAVE, STOP = 1, 2  # why all peers pause


class Checkpoints:
    """Decides with the other peers when to save, and keeps the files. Belongs to a Gossip."""

    def __init__(self, gossip, peer):
        self._gossip, self._peer = gossip, peer
        self._last, self._asked, self.stopping = time.monotonic(), False, False
        self._asked_at = None
        self._heard = None  # signals that had no handler
        self._before = 0  # steps that the exchange does not count, because it began anew with the mean of saved models

    # ---- When

    def due(self, every):
        if self._heard is None:
            self._heard = [number for number in ASKING if _free(signal.getsignal(number))]
            for number in self._heard:
                signal.signal(number, self._stop)
        why = STOP if self._asked else 0
        if self._gossip.rank == 0 and every and time.monotonic() - self._last >= every:
            self._last = time.monotonic()
            why |= SAVE
        self._asked = False
        why = self._gossip._pause_all(why)
        self.stopping = self.stopping or bool(why & STOP)
        return bool(why) or every == 0

    def _stop(self, number=None, *_):
        """Launchers and schedulers may both send it, within seconds. One that comes later wants an end."""
        now = time.monotonic()
        if number and self._asked_at and now - self._asked_at > 10:
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)
        self._asked, self._asked_at = True, self._asked_at or now

    def end(self):
        """Signals end the program again, unless it ends already."""
        for number in () if self.stopping else self._heard or ():
            signal.signal(number, signal.SIG_DFL)
        self._heard = None

    def lock(self, folder):
        """Keeps other runs out of the folder. What else is wrong with it, the first file shows."""
        problem = None
        if self._gossip.rank == 0:
            try:
                os.makedirs(folder, exist_ok=True)
                self._peer.lock(os.fsencode(os.path.abspath(folder)))
            except ConfigError as refused:
                problem = str(refused)
            except (OSError, Error):
                pass
        self._refuse(problem)

    # ---- Save

    def save(self, folder, state, keep):
        """Returns after which step, and whether all could write. If not, the sets before stay as they were."""
        gossip, folder = self._gossip, Path(folder)
        # Peers of an asynchronous algorithm may be after different steps.
        step, = self._of_rank_0(gossip.stats()['step'] + self._before)
        path = folder / str(step) / f'peer-{gossip.rank}.pt'
        new, complete, fresh = path.with_suffix('.tmp'), path.with_name('complete'), not os.path.exists(path)
        saved = self._all_can(lambda: _write(new, lambda file: torch.save(state, file)), folder, step)
        if saved:
            os.replace(new, path)
            gossip.average(0.)  # all have
            about = json.dumps(self._about()).encode()
            saved = self._all_can(lambda: gossip.rank or _write(complete, lambda file: file.write(about)), folder, step)
        if saved:
            kept = [number for number in _sets(folder) if number <= step][:max(keep, 1)]
            oldest, = self._of_rank_0(min(kept, default=step))  # other hosts may not see which sets are complete
            for old in folder.glob('*'):
                if old.name.isdigit() and int(old.name) < oldest:
                    shutil.rmtree(old, ignore_errors=True)
        else:
            with contextlib.suppress(OSError):
                for file in (new, path, complete) if fresh else (new,):
                    file.unlink(missing_ok=True)
                path.parent.rmdir()  # the last peer can
        return step, saved

    def _all_can(self, write, folder, step):
        problem = _problem(write)
        first = self._first_with(problem)
        if first == self._gossip.rank:
            print(f'gossamer: no checkpoint after step {step}, because peer {first} cannot write into {folder}: {problem}'
                  f'{"" if self.stopping else "; the run goes on"}', file=sys.stderr, flush=True)
        return first is None

    def _about(self):
        gossip = self._gossip
        nodes = {'nodes': gossip.nodes} if gossip.nodes != gossip.peers else {}
        return {'peers': gossip.peers, 'algorithm': gossip.algorithm, **nodes, **({'sharded': True} if gossip._sharded else {})}

    # ---- Go on

    def load(self, folder, take):
        """Calls take(state) with the newest state that all peers can read, and returns what else was saved. A state without
        'exchange' has the mean of a set's models."""
        gossip, folder = self._gossip, Path(folder)
        self.lock(folder)
        problem = _problem(lambda: _try(folder))
        self._refuse(problem and f'no checkpoint can be written into {folder}: {problem}; name another folder')
        sets = _sets(folder)
        own = list(itertools.takewhile(lambda step: sets[step] == self._about(), sets))
        # Parts of models have no mean with those of other processes.
        means = [(step, about['peers']) for step, about in sets.items() if not gossip._sharded and not about.get('sharded')]
        tries = [(step, 0) for step in own] + means
        newest = next(iter(sets.values()), {})
        self._refuse(f'the checkpoints in {folder} are of {newest["peers"]} processes, which had sharded models or parts of other '
                     'sizes; start as many with the same settings, or name another folder' if sets and not tries else None)
        state = None
        while not state:
            step, peers = self._of_rank_0(*(tries.pop(0) if tries else (0, 0)))
            if not step:
                self.say(f'no checkpoint in {folder}{" can be read" if sets else ""}: begins anew')
                return {}
            state = self._mean(folder / str(step), peers) if peers else self._own(folder / str(step))
        take(state)
        if peers:
            _random_numbers_after(step)
        self._before = step - gossip.stats()['step']
        self.say(f'goes on after step {step} from {folder}' + (', with the mean of the saved models' if peers else ''))
        return state['more']

    def _own(self, folder):
        path = folder / f'peer-{self._gossip.rank}.pt'
        state, problem = _read(path)
        first = self._first_with(problem)
        if first == self._gossip.rank:
            print(f'gossamer: {problem}, so the run does not go on from there', file=sys.stderr, flush=True)
        if first is not None:
            return None
        self._refuse(self._difference(state, path))
        return state

    def _mean(self, folder, peers):
        """Each peer reads its share of the files, and at least one."""
        rank, own, difference, count = self._gossip.rank, None, None, 0.
        share = range(rank, peers, self._gossip.peers)
        for number in (*range(rank % peers, peers), *range(rank % peers)):
            if own and number not in share:
                continue
            path = folder / f'peer-{number}.pt'
            state, problem = _read(path)
            if problem:
                if number in share:
                    print(f'gossamer: {problem}, and is left out', file=sys.stderr, flush=True)
                continue
            difference = difference or self._difference(state, path)
            values = torch.cat([value.reshape(-1).float() for value in _floats(state['model'])])
            if own is None:
                own, total = state, torch.zeros_like(values)
            if number in share and not difference:
                total += values
                count += 1
        self._refuse(difference)
        if self._first_with(own is None or None) is not None:
            return None
        values = _floats(own['model'])
        mean = self._gossip.average(torch.cat([total, torch.tensor([count])]))
        *means, count = mean.split([value.numel() for value in values] + [1])
        for value, mean in zip(values, means):
            value.copy_((mean / count).view(value.shape))
        return {**own, 'exchange': None, 'random': None}

    def _difference(self, state, path):
        """Why this state does not fit, or None."""
        saved = state['model']
        for name, value in self._gossip._model_state().items():
            shape, found = getattr(value, 'shape', None), getattr(saved.get(name), 'shape', None)
            if name not in saved or shape != found:
                return (f"{path}: this is another model: its tensor '{name}' "
                        + ('does not exist' if name not in saved else f'has the shape {list(found)} and not {list(shape)}'))
        return None

    # ---- Together

    def say(self, text):
        if self._gossip.rank == 0:
            print(f'gossamer: {text}', file=sys.stderr, flush=True)

    def _first_with(self, problem):
        """The first peer that has a problem, or None."""
        having = torch.zeros(self._gossip.peers)
        having[self._gossip.rank] = problem is not None
        return next(iter(self._gossip.average(having).nonzero().flatten().tolist()), None)

    def _refuse(self, problem):
        """If peers have a problem, the first of them says it, and the others that this one has ended."""
        first = self._first_with(problem)
        if first == self._gossip.rank:
            raise ConfigError(problem)
        if first is not None:
            self._gossip.average(0.)

    def _of_rank_0(self, *numbers):
        """The numbers of rank 0, at all peers. Floats hold 24 bits."""
        own = torch.tensor([(number >> 20, number & 0xfffff) for number in numbers]) * (self._gossip.rank == 0)
        return [(high << 20) + low for high, low in (self._gossip.average(own) * self._gossip.peers).round().long().tolist()]


def _free(handler):
    """Whether nobody hears a signal, or only an earlier run of this process."""
    return handler is signal.SIG_DFL or getattr(handler, '__func__', None) is Checkpoints._stop


def _problem(do):
    """Why the system refuses this, or None."""
    try:
        do()
    except (OSError, RuntimeError) as problem:  # torch.save() makes the second of the first
        cause = problem
        while cause and not isinstance(cause, OSError):
            cause = cause.__context__
        return cause.strerror if cause else str(problem).partition('\n')[0]
    return None


def _try(folder):
    folder.mkdir(parents=True, exist_ok=True)
    tempfile.TemporaryFile(dir=folder).close()


def _write(path, write):
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(path, 'wb') as file:
        write(file)
        file.flush()
        os.fsync(file.fileno())


def _read(path):
    """A state, or why there is none."""
    try:
        with zipfile.ZipFile(path) as file:
            if file.testzip():  # compares checksums, which torch.load() does not
                return None, f'{path} is damaged'
        return torch.load(path, map_location='cpu', weights_only=False), None
    except (FileNotFoundError, PermissionError) as problem:
        return None, f'{path}: {problem.strerror}'
    except Exception:  # whatever a damaged file makes of it
        return None, f'{path} is damaged'


def _sets(folder):
    """What is known of the complete ones, newest first."""
    sets = {}
    for path in sorted(folder.glob('*/complete'), key=lambda path: path.parent.name.zfill(20), reverse=True):
        with contextlib.suppress(OSError, ValueError):
            sets[int(path.parent.name)] = json.loads(path.read_text())
    return sets


def _floats(model):
    return [value for value in model.values() if isinstance(value, torch.Tensor) and value.is_floating_point()]


def random_state():
    """Of all sources of random numbers that a training loop may use."""
    numpy = sys.modules.get('numpy')
    return {'torch': torch.get_rng_state(), 'cuda': torch.cuda.get_rng_state_all() if torch.cuda.is_available() else [],
            'python': random.getstate(), 'numpy': numpy and numpy.random.get_state()}


def _random_numbers_after(step):
    """For a run whose saved numbers do not fit: not those of its first steps again."""
    seeds = random.Random(f'{torch.initial_seed()} {step}')
    torch.manual_seed(seeds.getrandbits(63))
    random.seed(seeds.getrandbits(64))
    if numpy := sys.modules.get('numpy'):
        numpy.random.seed(seeds.getrandbits(32))


def set_random_state(state):
    torch.set_rng_state(state['torch'])
    if state['cuda'] and torch.cuda.device_count() == len(state['cuda']):
        torch.cuda.set_rng_state_all(state['cuda'])
    random.setstate(state['python'])
    if state['numpy']:
        import numpy
        numpy.random.set_state(state['numpy'])
