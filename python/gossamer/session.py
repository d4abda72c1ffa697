"""NumPy vectors as the models of peers."""

from .peer import NAN, Peer, ConfigError, own_random_numbers
from .settings import settings


class Session:
    """One peer of a run whose training loop is yours, and whose model is a NumPy array of float32.

        session = gossamer.Session(model, algorithm='d-psgd', topology='ring')
        for step in range(1000):
            model -= rate * gradient_of(model)
            session.exchange(model, rate)          # mixes it with the neighbours' models, in place
        session.finish(model)                      # now it is the mean of all

    Algorithms that work on gradients need session.gradient(gradient, rate) before each step of the optimizer; it changes the
    gradient in place. The other arguments are those of gossamer.join().
    """

    def __init__(self, model, algorithm=None, topology=None, compression='auto', *, run=None, out='', force=False, **keys):
        given = settings(algorithm=algorithm, topology=topology, compression=compression, **keys)
        self._shape = model.shape
        address = self._address(model)
        self._peer = Peer(tensors=[['model', list(model.shape)]], file=run or '', arguments=given, out=out, force=force)
        self.rank, self.peers = self._peer.rank, self._peer.peers
        self.out, self.settings = self._peer.out, self._peer.settings
        self._call('start', address)
        own_random_numbers(self.rank)

    def _address(self, array, any_shape=False):
        if array.dtype != 'float32' or not array.flags.c_contiguous or not array.flags.writeable:
            raise ConfigError('a vector must be a writable, contiguous array of float32; make one by '
                                'numpy.ascontiguousarray(x, "float32")')
        if any_shape or array.shape == self._shape:
            return array.ctypes.data
        raise ConfigError(f'an array of shape {array.shape}, where the model has {self._shape}')

    def _call(self, name, *arguments):
        if self._peer is None:
            raise ConfigError(f'{name}: this session has ended')
        try:
            return getattr(self._peer, name)(*arguments)
        except ConfigError:
            raise  # changes nothing
        except BaseException as problem:
            self._end(problem)
            raise

    def _end(self, problem=None):
        peer, self._peer = self._peer, None
        if peer:
            peer.end(problem)

    def gradient(self, gradient, rate):
        """Lets the algorithm average or correct the gradient, in place."""
        self._call('gradient', self._address(gradient), rate)

    def exchange(self, model, rate, loss=None):
        """Ends a step: mixes the model with the neighbours' models, in place. `loss` is for the report."""
        self._call('exchange', self._address(model), rate, NAN if loss is None else float(loss))

    def log(self, test_loss=None, accuracy=None):
        """For the report: how good the model is after the last step."""
        self._call('log', NAN, *(NAN if value is None else float(value) for value in (test_loss, accuracy)))

    def mean(self, array):
        """The mean of all peers' models, or of other arrays, as a new array. All peers call it after the same number of steps."""
        mean = array.copy()
        self._call('average', self._address(array, True), self._address(mean, True), array.size)
        return mean

    def stats(self):
        """As Gossip.stats()."""
        return self._call('stats')

    def finish(self, model, rate=0.):
        """Waits until all peers have taken their last steps, writes the results, and leaves the mean in `model`."""
        address = self._address(model)
        self._call('finish', address, rate)
        mean = self.mean(model)
        if self.out:
            self._call('conclude', address, self._address(mean), NAN, NAN, NAN, NAN)
        model[...] = mean
        self._call('leave')
        self._end()

    def __enter__(self):
        return self

    def __exit__(self, kind, problem, trace):
        if problem is not None:
            self._end(problem)
        elif self._peer is not None:
            self._end(ConfigError('its block ended before finish(model)'))
