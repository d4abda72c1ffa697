"""PyTorch models as peers of a run."""

import contextlib
import math
import sys

import torch
from torch.nn.parallel import DistributedDataParallel

from .lr_scale import BatchGain
from .checkpoints import Checkpoints, random_state, set_random_state
from .layerwise import Layerwise
from .node import Node
from .peer import NAN, Error, Peer, ConfigError, own_random_numbers, why_no_device
from .safetensors import save
from .settings import settings
from .steps import follow_scalers, of_optimizer, watch_strangers
from .vector import Vector
from .workers import shield


def join(model, optimizer, algorithm=None, topology=None, compression='auto', *, run=None, out='', force=False, evaluate=None,
         lr_scale='auto', accumulate=1, node_group=None, **keys):
    """Makes this process a peer: from here on each optimizer.step() also exchanges with the neighbours.

    Waits until all peers of the run are there. Then all have the model of rank 0, and each has random numbers of its own, so
    that DataLoader(shuffle=True) gives no two peers the same batches. Start the peers with torchrun, srun,
    mpirun, `gossamer run --peers 4 -- python train.py` or gossamer.launch(); a program started alone is a run of one peer.

    model        any torch.nn.Module with float32 parameters
    optimizer    an optimizer, or a list of them that step one after the other (the exchange follows the last)
    algorithm    'd-psgd', 'choco-sgd', 'ad-psgd', 'all-reduce', ...: `gossamer algorithms` lists them
    topology     a family ('ring'), a file ('ring.yaml'), or the keys of the section, as {'family': 'torus', 'shape': [2, 4]}
    compression  a codec ('sign'), or the keys of the section, as {'codec': 'qsgd', 'bits': 4}; None: none; 'auto': that of
                 the algorithm
    run          a run file, for all that is not said here; its trainer counts for nothing
    out          the folder of the results; default out/<name>-<time>; None: no results
    force        write into that folder even if it has files
    evaluate     a function without arguments that says how good `model` is now: its loss, or (loss, accuracy).  finish()
                 calls it for this peer's model and for the mean model
    lr_scale   for Adam and its kin: how many times as long each step is; 'auto' is the square root of the number of
                 peers if models are mixed, and 1 if gradients are
    accumulate   how many backward passes make a step; only overlap='layerwise' needs to know
    node_group   lets whole nodes be the peers: a group of torch.distributed with the processes of this node, or True for
                 gossamer.node_group(). Inside, DistributedDataParallel averages the gradients, or join() does if the
                 model is none
    keys         any other key of run files: overlap='delayed', mixing={'step_size': 0.4}, seed=7, ...

    The environment (GOSSAMER_ALGORITHM=choco-sgd, ...) comes before these arguments, so that a run can be changed without
    its program.
    """
    optimizers = list(optimizer) if isinstance(optimizer, (list, tuple)) else [optimizer]
    if not isinstance(model, torch.nn.Module) or not all(isinstance(each, torch.optim.Optimizer) for each in optimizers):
        raise TypeError('join() takes a torch.nn.Module, then its optimizer or a list of them, not '
                        f'{type(model).__name__} and {", ".join(type(each).__name__ for each in optimizers)}; several models '
                        'are one torch.nn.ModuleList([...])')
    given = settings(algorithm=algorithm, topology=topology, compression=compression, **keys)
    return Gossip(model, optimizers, evaluate, lr_scale, accumulate, node_group,
                  {'file': run or '', 'arguments': given, 'out': out, 'force': force})


class Gossip:
    """This process as a peer. Made by join().

    rank, peers   which process this is, and how many there are: this one's share of the data is data[rank::peers]
    node, nodes   which node this is, and how many there are; without node_group each process is one
    model         the one that has joined
    algorithm     its name
    out           the folder of the results, or ''
    settings      the run as a run file (YAML), with every choice written out
    """

    def __init__(self, model, optimizers, evaluate, lr_scale, accumulate, node_group, request):
        self.model, self._optimizers, self._evaluate = model, optimizers, evaluate
        self._bare = model.module if isinstance(model, DistributedDataParallel) else model
        self._sharded = any(hasattr(parameter, 'to_local') for parameter in model.parameters())  # by fully_shard()
        if self._sharded:
            if not node_group:
                raise ConfigError('the model is sharded over several processes, which are one peer; name them in join(node_group=...)')
            from .shards import ShardedNode, Shards
            self._node = ShardedNode(node_group)
            self._vector = Shards(self._bare, self._node)
        else:
            self._node = Node(node_group) if node_group else None
            self._vector = Vector(self._bare, *([self._node.room] if self._node else []))
        if not self._node and any(isinstance(module, DistributedDataParallel) and torch.distributed.get_world_size(module.process_group) > 1
                                  for module in model.modules()):
            raise ConfigError('DistributedDataParallel averages the gradients of several processes; if these are one node, name '
                                'them in join(node_group=...), and else join the model without DistributedDataParallel')
        self._check_optimizers()
        # Statistics such as BatchNorm's stay with each peer, and are averaged for the mean model.
        self._buffers = [buffer for buffer in model.buffers() if buffer.is_floating_point()]
        agreement = {**self._vector.agreement(), 'buffers': f'{[tuple(buffer.shape) for buffer in self._buffers]}'}
        self._averages_in_node = self._node is not None and not self._node.averages(model)
        self._device = self._choose_device()
        self._peer = Peer(self._node, tensors=self._vector.tensors(), agreement=agreement, models=False, device=self._device,
                          **request)
        self.rank, self.peers = self.node, self.nodes = self._peer.rank, self._peer.peers
        if self._node:
            self.rank, self.peers = self._node.place
            self._node.release_port()
        self.out, self.settings, self.algorithm = self._peer.out, self._peer.settings, self._peer.algorithm
        self._gradients = self._peer.works_on_gradients or self._averages_in_node
        self._loss, self._loss_comes_first, self._gradient_given, self._stepped = NAN, None, False, set()
        self._hooks, self._layerwise, self._rate_of_step = [], None, NAN
        self._steps_of_optimizers, self._marks, self._in_mean, self._last_stats = 0, None, False, None
        self._checkpoints = Checkpoints(self, self._peer)
        shield()
        try:
            self._check_algorithm()
            self._gain = BatchGain(lr_scale, self._optimizers, self._peer, self.rank)
            with torch.no_grad():
                if self._node:
                    self.out = self._node.text_of_first(self.out)
                    self._node.share(self._vector.data)
                self._exchange_model(self._peer.start)
            self._hook(accumulate)
            own_random_numbers(self.rank)
        except BaseException as problem:
            self._leave(problem)
            raise

    # ---- What users call

    def log(self, loss=None, test_loss=None, accuracy=None):
        """For the report: the training loss of each step, and now and then how good the model is on test data.

        The loss may come before or after optimizer.step(), but always at the same place. What test data say belongs to the
        last step.
        """
        loss, test_loss, accuracy = (NAN if value is None else float(getattr(value, 'detach', lambda: value)())
                                     for value in (loss, test_loss, accuracy))
        if self._loss_comes_first is not False:
            self._loss, loss = loss if loss == loss else self._loss, NAN
        self._peer.log(loss, test_loss, accuracy)

    def stats(self):
        """What happened so far, as a dictionary.

        step, rounds, bytes_sent, bytes_received, waited_s (seconds inside of calls, for neighbours), staleness (rounds since
        the last payload of each neighbour), correction_norm (how far the neighbours moved this model last), and
        consensus_distance (between the peers' models at the last row of the results; only the peer that records them knows it,
        the others have None).
        """
        stats = self._last_stats or self._peer.stats()
        return {key: value for key, value in stats.items() if key not in ('exchanged', 'recorder')}

    @contextlib.contextmanager
    def mean(self):
        """Puts the mean of all peers' models in place while the block lasts, with the mean of their BatchNorm statistics.

            with gossip.mean():
                evaluate(model)

        All peers must come here after the same number of steps.
        """
        if self._peer.asynchronous and not self._peer.elastic:  # ends the exchanges that only one side has applied
            self.state_dict()
        mean = self._average()
        own, statistics = self._values(), [buffer.clone() for buffer in self._buffers]  # which may be of float64
        self._put(mean)
        self._in_mean = True
        try:
            yield self.model
        finally:
            self._in_mean = False
            self._put(own)
            with torch.no_grad():
                for buffer, value in zip(self._buffers, statistics):
                    buffer.copy_(value)

    def average(self, value):
        """The mean of the peers' values: of numbers, or of tensors that have the same shape at all peers. It is computed in
        float32, which has seven digits.

            if gossip.average(float(wants_to_stop)) > 0: break       # all stop at the same step

        All peers must come here after the same number of steps.
        """
        own = torch.as_tensor(value).detach().to(torch.float32, copy=True).contiguous()
        mean = self._mean_of(own.view(-1)).view(own.shape)
        return mean.to(value.device) if isinstance(value, torch.Tensor) else mean.item()

    def set_local_steps(self, steps):
        """From here on there are so many steps from one exchange to the next. All peers call it after the same step."""
        self._peer.set_local_steps(steps)

    def state_dict(self):
        """What a run that goes on later needs besides the model and the optimizer: rounds, replicas, error memory.

        save() and resume() do all of this; state_dict() is for programs with a format of their own.

            torch.save({'gossip': gossip.state_dict(), 'model': model.state_dict(), 'optimizer': optimizer.state_dict()},
                       f'checkpoint-{gossip.rank}.pt')

        All peers call it after the same number of steps, each for a file of its own. It comes before model.state_dict(), because
        it ends exchanges that are under way, which may move the model.
        """
        state = []
        with torch.no_grad():
            self._exchange_model(lambda address, rate: state.append(self._peer.state(address, rate)), self._rate())
        return {'exchange': torch.frombuffer(bytearray(state[0]), dtype=torch.uint8)}

    def load_state_dict(self, state):
        """Goes on where state_dict() was called: after join() and before the first step, at all peers.

        Load the model, the optimizer and the state of the random numbers of the same checkpoint too. Where synchronization is bulk,
        the run then has the same bits as one that was never interrupted. It has as many peers as before.
        """
        state = bytes(state['exchange'].numpy())
        self._peer.load(state, len(state))

    def should_checkpoint(self, every=600):
        """Whether all peers save now, after the same step: `every` so many seconds, and when one of them was asked to stop.

            if gossip.should_checkpoint():
                gossip.save('checkpoints', epoch=epoch)
                if gossip.stopping: sys.exit(130)

        Call it after every step. 0 saves after each, and None only before the end. A peer is asked to stop by SIGTERM, SIGUSR1
        or SIGHUP, as schedulers do it before a job's time ends.
        """
        return self._checkpoints.due(every)

    @property
    def stopping(self):
        """Whether should_checkpoint() has said that the run ends here."""
        return self._checkpoints.stopping

    def save(self, folder, keep=2, **more):
        """Saves all that this peer needs to go on from here, and whatever else is named.

        All peers call it after the same number of steps. A checkpoint counts only when all have written their files; `keep` so
        many stay. The files hold the model, the optimizers, random numbers and the state of the exchange. If a peer cannot write,
        a warning says so, and the run goes on. If `stopping`, the run has ended for this peer when save() returns.
        """
        with self._leaves_on_error():
            self._checkpoints.lock(folder)
        exchange = self.state_dict()  # comes first, because it may move the model
        step, saved = self._checkpoints.save(folder, {
            'exchange': exchange, 'model': self._model_state(), 'random': random_state(), 'more': more,
            'optimizers': [self._vector.to_files(optimizer.state_dict()) for optimizer in self._optimizers]}, keep)
        if self.stopping:
            end = f'was asked to stop, and ended after step {step}, ' + (f'saved in {folder}' if saved else 'which is not saved')
            self._checkpoints.say(f'the run {end}')
            self._last_stats = self._peer.stats()
            self._peer.leave()
            self._peer.left = f'the run {end}; leave the training loop when gossip.stopping'
            self._leave()

    def resume(self, folder):
        """Goes on from the newest checkpoint in `folder`. Returns what save() was given, or {} if there is none.

            first = gossip.resume('checkpoints').get('epoch', 0)

        All peers call it before the first step. Where synchronization is bulk, the run then has the same bits as one that was never
        interrupted. If there were more or fewer peers, or another algorithm, it begins with the mean of the saved models.
        """
        with self._leaves_on_error():
            return self._checkpoints.load(folder, self._take)

    def _model_state(self):
        """The part of the model that this process saves."""
        return self._vector.to_files(self.model.state_dict())

    def _take(self, state):
        self._vector.load(self.model, state['model'])
        for optimizer, saved in zip(self._optimizers, state['optimizers'], strict=True):
            optimizer.load_state_dict(self._vector.of_optimizer(optimizer, saved))
        if state['exchange']:
            self.load_state_dict(state['exchange'])
            set_random_state(state['random'])

    def average_gradients(self):
        """Lets the algorithm change the gradients now, and not at the beginning of optimizer.step().

        For clipping by the norm of the mean gradient, as DistributedDataParallel users do it. Does nothing with algorithms
        that mix models.
        """
        if self._gradients and not self._gradient_given:
            self._gradient_given = True
            with torch.no_grad():
                if self._layerwise:
                    self._layerwise.complete()
                gradient = self._vector.gather_gradient()
                if self._averages_in_node:
                    self._node.sum(gradient).div_(self._node.processes)
                if self._peer.works_on_gradients:
                    self._exchange(self._peer.gradient, gradient, self._rate())
                self._vector.scatter_gradient()

    def finish(self):
        """Ends the run for this peer, and leaves the result in the model: the mean of all peers' models.

        Waits until the others have taken their last steps, which may be more or fewer than here. Writes the report and
        the models (model.safetensors) into `out`.
        """
        if not self._peer:
            return
        try:
            with torch.no_grad():
                self._vector.attach()
                self._exchange_model(self._peer.finish, self._rate())
                self._record()
                mean = self._average()
                if self.out:
                    self._conclude(mean)
                self._put(mean)
                self._vector.release()
            self._last_stats = self._peer.stats()
            self._peer.leave()
        except BaseException as problem:
            self._leave(problem)
            raise
        self._leave()

    def __enter__(self):
        return self

    def __exit__(self, kind, problem, trace):
        if problem is None:
            self.finish()
        else:
            self._leave(problem)

    def __repr__(self):
        node = f', node {self.node} of {self.nodes}' if self._node else ''
        return f'<gossamer peer {self.rank} of {self.peers}{node}{"" if self._peer else ", finished"}>'

    # ---- A step

    def _hook(self, accumulate):
        for optimizer in self._optimizers:
            self._hooks.append(optimizer.register_step_pre_hook(self._before))
            self._hooks.append(optimizer.register_step_post_hook(self._after))
        if self._peer.parts:
            self._layerwise = Layerwise(self._vector, lambda part, gradient: self._exchange(
                lambda address: self._peer.gradient_part(part, address, self._rate()), gradient), self._peer.parts, accumulate)
            self._hooks += self._layerwise.hooks
        of_optimizer.update((optimizer, self) for optimizer in self._optimizers)
        follow_scalers()
        watch_strangers()

    def _before(self, optimizer, arguments, _):
        if self._in_mean:
            raise ConfigError('optimizer.step() inside of `with gossip.mean():` would train the mean model, which is put away at '
                                'the end of the block; end the block first')
        if self._gradients and any(callable(argument) for argument in arguments[1:]):
            raise ConfigError(f'{self._peer.algorithm} changes gradients before the optimizer uses them, which '
                                'optimizer.step(closure) computes too late; call backward() before step()')
        self._vector.attach()
        if sum(len(group['params']) for group in optimizer.param_groups) != self._counts[id(optimizer)]:
            self._check_optimizers()
        self._follow_backward(optimizer)
        self.average_gradients()
        self._gain.lengthen(optimizer)

    def _follow_backward(self, optimizer):
        """Notices gradients that were computed between the steps of two optimizers, as those of a GAN."""
        if not self._gradients or len(self._optimizers) == 1:
            return
        def marks(optimizer):
            return [(id(parameter.grad), getattr(parameter.grad, '_version', None)) for group in optimizer.param_groups
                    for parameter in group['params']]
        if not self._stepped:
            self.average_gradients()
            self._marks = {id(each): marks(each) for each in self._optimizers}
        elif self._marks[id(optimizer)] != marks(optimizer):
            if self._peer.works_on_gradients and not self._peer.exchanges_gradients:
                raise ConfigError(f'{self._peer.algorithm} corrects all gradients at the first of several optimizers, but there was '
                                    'a backward pass after it; call backward() for all before the first step()')
            self._gradient_given = False

    def _after(self, optimizer, *_):
        self._gain.shorten(optimizer)
        self._steps_of_optimizers += 1
        self._took_step(optimizer)

    def _took_step(self, optimizer):
        self._stepped.add(id(optimizer))
        if len(self._stepped) < len(self._optimizers):
            return
        self._stepped.clear()
        self._gradient_given = False
        if self._loss_comes_first is None:
            self._loss_comes_first = self._loss == self._loss
        loss, self._loss = self._loss, NAN
        self._rate_of_step = self._rate()
        with torch.no_grad():
            self._exchange_model(self._peer.exchange, self._rate_of_step, loss)
            if self._node and self._peer.row_due():
                self._record()

    def skipped(self, optimizer):
        """A GradScaler found infinite gradients: the neighbours get the unchanged model."""
        if self._layerwise:
            raise ConfigError("overlap='layerwise' sends gradients before a GradScaler can look at them; use "
                                "overlap='delayed', or bfloat16, which needs no scaler")
        if self._averages_in_node:
            raise ConfigError('a GradScaler may leave out a step in one process of a node and not in the others; wrap the model '
                                'in DistributedDataParallel(model, process_group=node), or use bfloat16, which needs no scaler')
        self._vector.attach()
        if self._gradients and not self._gradient_given:
            for parameter in self._vector.parameters:
                parameter.grad = None
            self.average_gradients()
        self._took_step(optimizer)

    def _choose_device(self):
        """The CUDA device on which the library works, or None for the host."""
        device = _cuda_device(self._vector.data)
        why_not = None if device is None else why_no_device(device)
        if why_not:
            print(f'gossamer: models go through host memory, which costs time: {why_not}', file=sys.stderr, flush=True)
        return None if why_not else device

    def _for_library(self, tensor):
        """The tensor itself, or a copy of it where the library works; its stream is the present one."""
        if self._device is None:
            return tensor.cpu()
        if torch.cuda.is_available() and torch.cuda.is_current_stream_capturing():
            raise ConfigError('an exchange cannot be part of a CUDA graph; capture the forward and backward pass alone, and '
                                'call optimizer.step() outside')
        self._peer.stream(_stream(self._device))
        return tensor.to(self._vector.data.device)

    def _mean_of(self, values):
        """Over all processes."""
        if self._node:
            return self._node.mean(values, self._mean_of_peers, self._vector.data.device)
        return self._mean_of_peers(values)

    def _mean_of_peers(self, values):
        own = self._for_library(values)
        mean = torch.empty_like(own)
        self._peer.average(own.data_ptr(), mean.data_ptr(), own.numel())
        return mean

    def _exchange_model(self, call, *numbers):
        self._vector.read()
        self._exchange(call, self._vector.data, *numbers)
        self._vector.write()

    def _exchange(self, call, whole, *numbers):
        """Calls the library with a vector that it changes."""
        data = self._node.slice(whole) if self._node else whole
        vector = self._for_library(data)
        try:
            call(vector.data_ptr(), *numbers)
        except ConfigError:
            raise  # changes nothing
        except Error as problem:  # the session is over, and another join() is possible
            self._leave(problem)
            raise
        if vector is not data:
            data.copy_(vector)
        if self._node and (call != self._peer.exchange or self._moves_model()):
            self._node.gather(whole)

    def _moves_model(self):
        """Whether the exchange after this step may have changed the model."""
        return not self._peer.exchanges_gradients and self._peer.stats()['exchanged']

    def _record(self):
        """Gives the results of a node its whole model, and what all its processes have counted."""
        if not self._node:
            return
        stats = self._peer.stats()
        own = [stats['bytes_sent'], stats['bytes_received'], (stats['correction_norm'] or 0) ** 2]
        whole, first = self._node.whole(self._vector.data), self._node.process == 0
        others = self._node.sum(torch.tensor([0.] * 3 if first else own, dtype=torch.float64, device=self._vector.data.device))
        if first:
            sent, received, square = others.tolist()
            data = whole.cpu()
            self._peer.record(data.data_ptr(), data.numel(), self._rate_of_step, sent, received, math.sqrt(square))

    def _pause_all(self, why):
        return self._node.pause_all(why, self._peer.pause_all, self._vector.data.device) if self._node else self._peer.pause_all(why)

    def _rate(self):
        return float(self._optimizers[0].param_groups[0]['lr'])

    # ---- Whole models

    def _values(self):
        """Parameters and statistics in one new vector."""
        self._vector.read()
        return torch.cat([self._vector.data] + [buffer.detach().reshape(-1).float() for buffer in self._buffers])

    def _put(self, values):
        with torch.no_grad():
            at = self._vector.data.numel()
            self._vector.attach()
            self._vector.data.copy_(values[:at])
            self._vector.write()
            for buffer in self._buffers:
                buffer.copy_(values[at:at + buffer.numel()].view(buffer.shape))
                at += buffer.numel()

    def _average(self):
        values = self._values()
        hub = self._peer.hub  # its model is the result, so the others add nothing
        if hub is not None and hub != self.node:
            values.zero_()
        if self._sharded:  # each process has its own part of the model, but all have the same statistics
            own, statistics = values.split([self._vector.data.numel(), values.numel() - self._vector.data.numel()])
            mean = torch.cat([self._mean_of_peers(own), self._mean_of(statistics) if self._buffers else statistics])
        else:
            mean = self._mean_of(values)
        return mean if hub is None else mean * self.nodes

    def _conclude(self, mean):
        whole = self._node.whole if self._node else lambda data: data
        data, mean_data = whole(self._vector.data).cpu(), whole(mean[:self._vector.data.numel()]).cpu()
        about = {'algorithm': self._peer.algorithm, 'format': 'pt'}
        own_result = self._measure()  # in all processes of a node, because DistributedDataParallel may need them
        writes = not self._node or self._node.process == 0
        state = self._vector.whole_state(self._bare)
        if writes:
            save(state, f'{self.out}/model-{self.node}.safetensors', about)
        mean_result = (NAN, NAN)
        if self._peer.stats()['recorder'] == self.node:
            own = self._values()
            self._put(mean)
            mean_result = self._measure()
            state = self._vector.whole_state(self._bare)
            if writes:
                save(state, f'{self.out}/model.safetensors', about)
            self._put(own)
        if writes:
            self._peer.conclude(data.data_ptr(), mean_data.data_ptr(), *own_result, *mean_result)

    def _measure(self):
        if self._evaluate is None:
            return NAN, NAN
        found = self._evaluate()
        loss, accuracy = found if isinstance(found, (tuple, list)) else (found, NAN)
        return float(loss), float(accuracy)

    # ---- Ends and refusals

    @contextlib.contextmanager
    def _leaves_on_error(self):
        try:
            yield
        except Error as problem:
            self._leave(problem)
            raise

    def _leave(self, problem=None):
        for hook in self._hooks:
            hook.remove()
        self._checkpoints.end()
        for optimizer in self._optimizers:
            of_optimizer.pop(optimizer, None)
        self._hooks = []
        self._peer.end(problem)

    def _check_optimizers(self):
        self._counts = {id(optimizer): sum(len(group['params']) for group in optimizer.param_groups) for optimizer in self._optimizers}
        trained = {id(parameter): parameter for optimizer in self._optimizers for group in optimizer.param_groups
                   for parameter in group['params'] if parameter.requires_grad}
        strange = [tuple(parameter.shape) for number, parameter in trained.items() if number not in self._vector.numbers]
        if strange:
            raise ConfigError(f'the optimizer trains a parameter of shape {strange[0]} that is not in the joined model, '
                                'so the peers would not exchange it; join when the model is complete')
        for name, parameter in zip(self._vector.names, self._vector.parameters):
            if id(parameter) not in trained:
                raise ConfigError(f'{name} is trainable, but in none of the optimizers; name them all, or freeze it '
                                    '(requires_grad_(False))')

    def _check_algorithm(self):
        peer = self._peer
        if peer.own_momentum:
            for optimizer in self._optimizers:
                if not isinstance(optimizer, torch.optim.SGD) or any(group['momentum'] for group in optimizer.param_groups):
                    raise ConfigError(f'{peer.algorithm} says itself how gradients become steps; use torch.optim.SGD without '
                                        'momentum')
        if peer.parts and not peer.exchanges_gradients:
            raise ConfigError(f"overlap='layerwise' sends gradients while they are computed, but {peer.algorithm} mixes models, "
                                "which move only in optimizer.step(); use overlap='delayed'")


def _cuda_device(tensor):
    return tensor.device.index if tensor.is_cuda else None


def _stream(device):
    return torch.cuda.current_stream(device).cuda_stream
