"""The trainable parameters of a model, as views of one vector."""

import hashlib

import torch

from .peer import ConfigError


def trainable(model):
    """The named parameters that peers exchange, and the frozen ones."""
    named, frozen = [], []
    for name, parameter in model.named_parameters():  # lists a tied parameter once
        if parameter.requires_grad:
            named.append((name.replace('_orig_mod.', ''), parameter))
        else:
            frozen.append((name, parameter))
    if not named:
        raise ConfigError('the model has no trainable parameter; set requires_grad before gossamer.join()')
    devices = {parameter.device for _, parameter in named}
    if len(devices) > 1:
        raise ConfigError(f'the parameters are on several devices ({", ".join(map(str, devices))}); '
                            'a peer trains a model that is on one')
    for name, parameter in named:
        if parameter.dtype != torch.float32:
            raise ConfigError(f'{name} is {parameter.dtype}, but peers exchange float32; call model.float() before the '
                                'optimizer is made (torch.autocast computes in less)')
    return named, frozen


class Vector:
    """Owns the memory of all trainable parameters, so that one address says where the model lies.

    Optimizers, schedulers, torch.compile and state_dict() see the same parameters as before. If other code gives a
    parameter new memory, attach() takes the values back into the vector.
    """

    def __init__(self, model, room=lambda size: size):
        """`room` says how many elements the memory of a vector of some size has."""
        named, self.frozen = trainable(model)
        self.names = [name for name, _ in named]
        self.parameters = [parameter for _, parameter in named]
        self.numbers = {id(parameter) for parameter in self.parameters}
        size = sum(parameter.numel() for parameter in self.parameters)
        self.data = torch.zeros(room(size), device=named[0][1].device)[:size]
        self._room = room(size)
        self._views, at = [], 0
        for parameter in self.parameters:
            # Dense tensors keep their order of dimensions (channels_last).
            dense = sorted(zip(parameter.stride(), parameter.shape))
            strides = parameter.stride() if _fills(dense) else torch.empty(parameter.shape, device='meta').stride()
            self._views.append(torch.as_strided(self.data, parameter.shape, strides, at))
            at += parameter.numel()
        self._gradient, self._gradient_views = None, []
        self._places = places(model, self.numbers)
        self.attach()

    def attach(self):
        """Takes back the parameters that other code has moved elsewhere. Costs microseconds if there are none."""
        for owner, key, value, name in self._places:
            if owner.get(key) is not value:
                raise ConfigError(f'{name} of the model was replaced after gossamer.join(), so the peers would not exchange it; copy values into '
                                    'the parameters that there are (load_state_dict() without assign=True), or join when the model '
                                    'is complete')
        for name, parameter, view in zip(self.names, self.parameters, self._views):
            if parameter.data_ptr() == view.data_ptr() and parameter.dtype == view.dtype:
                continue
            if parameter.dtype != view.dtype or parameter.device != view.device or parameter.shape != view.shape:
                raise ConfigError(f'{name} is now {tuple(parameter.shape)}, {parameter.dtype} on {parameter.device}; '
                                    'convert or move a model before gossamer.join()')
            view.copy_(parameter.data)
            parameter.data = view
        for name, parameter in self.frozen:
            if parameter.requires_grad:
                raise ConfigError(f'{name} was frozen at gossamer.join(), so the peers do not exchange it; '
                                    'finish(), and join again with the parameters that train now')

    def read(self):
        """Takes the values of parameters that are not views of the vector. Here all are."""

    def write(self):
        """Gives them the vector's values."""

    def gather_gradient(self, indices=None):
        """The gradients of some parameters, or all, in one vector; zeros where the last backward pass made none."""
        if self._gradient is None:
            self._gradient = self.data.new_zeros(self._room)[:self.data.numel()]
            self._gradient_views = [torch.as_strided(self._gradient, view.shape, view.stride(), view.storage_offset())
                                    for view in self._views]
        indices = range(len(self.parameters)) if indices is None else indices
        for index in indices:
            gradient = self.parameters[index].grad
            if gradient is None:
                self._gradient_views[index].zero_()
            else:
                self._gradient_views[index].copy_(gradient)
        first, last = self._gradient_views[indices[0]], self._gradient_views[indices[-1]]
        return self._gradient[first.storage_offset():last.storage_offset() + last.numel()]

    def scatter_gradient(self):
        """Gives the changed vector back to the optimizer."""
        for parameter, view in zip(self.parameters, self._gradient_views):
            if parameter.grad is not None:
                parameter.grad.copy_(view)
            elif view.any():  # the neighbours have a gradient for it; else the optimizer leaves it alone
                parameter.grad = view.clone()

    def release(self):
        """Gives each parameter memory of its own, as it had before."""
        for parameter in self.parameters:
            parameter.data = parameter.data.clone()

    def whole_state(self, model):
        """What the files of results hold."""
        return model.state_dict()

    def to_files(self, state):
        """What a checkpoint holds of a state_dict()."""
        return state

    def load(self, model, state):
        model.load_state_dict(state)

    def of_optimizer(self, optimizer, state):
        """The state for load_state_dict(), from that of a checkpoint."""
        return state

    def tensors(self):
        return [[name, list(parameter.shape)] for name, parameter in zip(self.names, self.parameters)]

    def agreement(self):
        """What must be the same at all peers although it is never exchanged."""
        strides = [view.stride() for view in self._views if not view.is_contiguous()]
        return {'memory formats': f'{strides}', 'frozen parameters': hash_of(parameter for _, parameter in self.frozen)}


def places(model, numbers):
    """Where the modules of a model keep these parameters, and the modules that have them: (dictionary, key, value, name)."""
    found = []
    for path, module in model.named_modules():
        for owner, has in ((module._parameters, lambda value: id(value) in numbers),
                           (module._modules, lambda value: any(id(each) in numbers for each in value.parameters()))):
            found += [(owner, key, value, f'{path}.{key}'.strip('.')) for key, value in owner.items() if value is not None and has(value)]
    return found


def hash_of(tensors):
    """Their number and the hash of their values."""
    values, count = hashlib.sha256(), 0
    for count, tensor in enumerate(tensors, 1):
        values.update(tensor.detach().cpu().contiguous().view(torch.uint8).numpy().tobytes())
    return f'{count} {values.hexdigest()}'


def _fills(dense):
    """Whether dimensions, as ascending (stride, length), leave no gap."""
    expected = 1
    for stride, length in dense:
        if length > 1 and stride != expected:
            return False
        expected *= length
    return True
