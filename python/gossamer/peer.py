"""One peer of a run, over the C functions of library.h."""

import atexit
import ctypes
import json
import os
import random
import sys
import time
import weakref

from ._library import load

NAN = float('nan')
_CODES = {2: 'invalid argument', 3: 'not found', 4: 'system error', 5: 'corrupt data', 6: 'unsupported', 7: 'peer gone',
          8: 'timed out', 9: 'different version or settings', 10: 'address in use', 11: 'interrupted', 12: 'diverged',
          13: 'internal error', 14: 'finished', 16: 'another peer has failed'}


class Error(RuntimeError):
    """What Gossamer refuses or cannot do. The message names the cause and the remedy."""


class ConfigError(Error, ValueError):
    """Settings that make no sense, or do not fit together."""


class PeerLostError(Error):
    """Another peer has ended before its time, so this one cannot go on."""

    code = 11  # of the library's error

    @property
    def exit_code(self):
        """Of a program that ends with it: 11 if the other peer had an error of its own."""
        return 11 if self.code == 16 else 5


_KINDS = {2: ConfigError, 7: PeerLostError, 8: PeerLostError, 9: ConfigError, 16: PeerLostError}


def _failure(code, message):
    if code == 12:
        message = f'training has diverged, so use a smaller learning rate ({message})'
    failure = _KINDS.get(code, Error)(message or _CODES.get(code, f'error {code}'))
    failure.code = code
    return failure


def _functions():
    library = load()
    pointer, text, size, number = ctypes.c_void_p, ctypes.c_char_p, ctypes.c_size_t, ctypes.c_double
    for name, result, *arguments in (
            ('version', text), ('place', text), ('error', text), ('join', pointer, text), ('facts', text, pointer), ('stats', text, pointer),
            ('start', ctypes.c_int, pointer, pointer), ('gradient', ctypes.c_int, pointer, pointer, number),
            ('gradient_part', ctypes.c_int, pointer, size, pointer, number),
            ('exchange', ctypes.c_int, pointer, pointer, number, number), ('log', None, pointer, number, number, number),
            ('average', ctypes.c_int, pointer, pointer, pointer, size), ('finish', ctypes.c_int, pointer, pointer, number),
            ('members', size, pointer), ('set_local_steps', ctypes.c_int, pointer, size), ('row_due', ctypes.c_int, pointer),
            ('record', ctypes.c_int, pointer, pointer, size, number, number, number, number), ('load', ctypes.c_int, pointer, ctypes.c_char_p, size),
            ('save', ctypes.c_int, pointer, pointer, number, ctypes.POINTER(pointer), ctypes.POINTER(size)),
            ('pause', ctypes.c_int, pointer, ctypes.c_int, ctypes.POINTER(ctypes.c_int)), ('lock', ctypes.c_int, pointer, text),
            ('conclude', ctypes.c_int, pointer, pointer, pointer, number, number, number, number),
            ('has_device', ctypes.c_int, ctypes.c_int), ('stream', ctypes.c_int, pointer, pointer),
            ('leave', ctypes.c_int, pointer), ('give_up', None, pointer, text, ctypes.c_int), ('close', None, pointer)):
        function = getattr(library, 'gossamer_' + name)
        function.restype, function.argtypes = result, arguments
    return library


def version():
    """The version of the library, which all peers of a run share."""
    return _functions().gossamer_version().decode()


def place():
    """Where a launcher has put this process: rank, peers and rendezvous."""
    library = _functions()
    found = library.gossamer_place()
    if found is None:
        raise ConfigError(library.gossamer_error().decode())
    return json.loads(found)


def why_no_device(device):
    """Why the library cannot use vectors on this CUDA device, or None if it can."""
    return _functions().gossamer_error().decode() if _functions().gossamer_has_device(device) else None


class Peer:
    """Calls that wait end if the program gets a signal whose handler raises, as Ctrl-C does."""

    _here = weakref.WeakSet()  # peers that have not left
    _said_alone = False
    joined = False  # whether this process was ever in a run
    left = 'this peer has left the run'

    def __init__(self, node=None, **request):
        """`node` is the Node (node.py) of which this process is a part, if nodes are the peers."""
        self._library, self._node = _functions(), node
        if node:
            request.update(node.request(request['tensors']))
        self._process = os.getpid()
        if any(peer._process == self._process for peer in Peer._here):
            raise ConfigError('this process is in a run already; finish() that first. Two models in one run are one '
                                'torch.nn.ModuleList')
        request.setdefault('script', os.path.basename(getattr(sys.modules['__main__'], '__file__', None) or 'notebook'))
        self._peer = self._library.gossamer_join(json.dumps(request).encode())
        if not self._peer:
            code, _, message = self._library.gossamer_error().decode().partition(' ')
            raise self._failure(int(code), message)
        for name, value in json.loads(self._library.gossamer_facts(self._peer)).items():
            setattr(self, name, value)
        Peer._here.add(self)
        Peer.joined = True
        if self.alone and not Peer._said_alone:
            Peer._said_alone = True
            print('gossamer: this process is the only peer of its run; `gossamer run --peers 4 -- python train.py` starts several',
                  file=sys.stderr, flush=True)

    def __bool__(self):
        """Whether this peer is still in the run."""
        return self._peer is not None

    def __getattr__(self, name):
        """The other functions of the library, as methods."""
        function = getattr(self._library, 'gossamer_' + name)

        def call(*arguments):
            if not self._peer:
                raise Error(self.left)
            if os.getpid() != self._process:
                raise Error(f'{name}: this is a child of the process that joined the run; each peer joins by itself')
            code = function(self._peer, *arguments)
            if code:
                raise self._failure(code, self._library.gossamer_error().decode())
        setattr(self, name, call)
        return call

    def _failure(self, code, message):
        return _failure(code, self._node.names(message) if self._node else message)

    def stats(self):
        if not self._peer:
            raise Error(self.left)
        return json.loads(self._library.gossamer_stats(self._peer))

    def members(self):
        return self._library.gossamer_members(self._peer)

    def row_due(self):
        return self._library.gossamer_row_due(self._peer) != 0

    def lost(self, problem):
        """What other process of this peer's node has ended, if that is the cause of an error."""
        return self._node and self._node.lost(problem)

    def state(self, address, rate):
        """The state of the exchange as bytes."""
        state, size = ctypes.c_void_p(), ctypes.c_size_t()
        self.save(address, rate, ctypes.byref(state), ctypes.byref(size))
        return ctypes.string_at(state, size.value)

    def pause_all(self, why):
        """Whether all peers pause after this call, for which reasons (bits); they call it as often."""
        all_reasons = ctypes.c_int()
        self.pause(why, ctypes.byref(all_reasons))
        return all_reasons.value

    def end(self, why=None):
        """Frees the peer; tells the others why, an exception or a text, if that is before its time."""
        peer, self._peer = self._peer, None
        if not peer or os.getpid() != self._process:
            return
        Peer._here.discard(self)
        if why:
            code = why.code if isinstance(why, PeerLostError) else 13 if isinstance(why, Exception) else 11
            self._library.gossamer_give_up(peer, describe(why).encode(), code)
        elif self.out and self.rank == 0 and os.path.exists(f'{self.out}/report.html'):
            print(f'gossamer: wrote {min(self.out, os.path.relpath(self.out), key=len)}/report.html', file=sys.stderr, flush=True)
        self._library.gossamer_close(peer)


def own_random_numbers(rank):
    """After a common seed, or as forks of launch(), all peers would draw the same batches. Rank 0 keeps its numbers."""
    if rank == 0:
        return
    random.seed(random.getrandbits(64) + rank)
    if numpy := sys.modules.get('numpy'):
        numpy.random.seed((numpy.random.randint(2**31) + rank) % 2**32)
    if torch := sys.modules.get('torch'):
        torch.manual_seed((torch.initial_seed() + rank) % 2**64)


def describe(why):
    """An exception as its traceback ends."""
    if isinstance(why, Error) and not isinstance(why, ConfigError):
        return str(why)
    return f'{type(why).__name__}: {why}'.rstrip(': ') if isinstance(why, BaseException) else why


def end_all(why=None):
    """For programs that end without finish(): the others learn the reason at once."""
    why = why or getattr(sys, 'last_value', None)
    for peer in list(Peer._here):
        if not why:
            print('gossamer: the program has ended without finish(), so there is no result', file=sys.stderr, flush=True)
        peer.end(why or Error('its program ended before finish()'))


def _report(kind, problem, trace, before=sys.excepthook):
    """The exception of the peer that failed is what a user needs to see, not how the others noticed."""
    for peer in list(Peer._here):
        if lost := peer.lost(problem):
            peer.end(lost)
            kind, problem = PeerLostError, PeerLostError(lost)
    if issubclass(kind, KeyboardInterrupt) and os.environ.get('GOSSAMER_RANK', '0') != '0':
        sys.exit(130)  # peer 0 shows where it was
    if not issubclass(kind, PeerLostError):
        if not Peer.joined and os.environ.get('GOSSAMER_RANK', '0') != '0':
            time.sleep(1)  # if peer 0 has made the same mistake, its traceback is enough, and the launcher ends this process
        return before(kind, problem, trace)
    # torch.distributed catches what its processes write to sys.stderr meanwhile, and loses it at sys.exit().
    print(f'gossamer: {problem}', file=sys.__stderr__, flush=True)
    sys.exit(problem.exit_code)  # for `gossamer run`, which reports the peer that failed first


sys.excepthook = _report
atexit.register(end_all)
