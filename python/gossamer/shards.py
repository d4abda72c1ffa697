"""Models that fully_shard() has cut (FSDP2): each process of a node has a part of every parameter, and exchanges just that."""

import torch
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from .node import Node, gather_objects
from .peer import ConfigError
from .vector import hash_of, trainable


class ShardedNode(Node):
    """A node whose processes have different parts of the model. So there is nothing to put together after an exchange."""

    def request(self, tensors):
        size = sum(torch.Size(shape).numel() for _, shape in tensors)
        self._sizes = gather_objects(size, self._group)
        if not all(self._sizes):
            raise ConfigError(f'the model is so small that process {self._sizes.index(0)} of its node has no part of it; use '
                                'DistributedDataParallel(model, process_group=node) in place of fully_shard()')
        return {'tensors': [tensor for tensor in tensors if 0 not in tensor[1]], 'node': self.about(sum(self._sizes))}

    def slice(self, vector):
        return vector

    def gather(self, vector):
        pass

    def share(self, vector):
        pass

    def whole(self, vector):
        each = max(self._sizes)
        parts = vector.new_zeros(self.processes * each)
        parts[self.process * each:][:vector.numel()] = vector
        self._gather_equal(parts)
        return torch.cat([part[:size] for part, size in zip(parts.split(each), self._sizes)])

    def averages(self, model):
        return True  # fully_shard() does

    def check(self, model):
        for name, parameter in model.named_parameters():
            if not isinstance(parameter, DTensor):
                raise ConfigError(f'{name} is whole, while other parameters are sharded; call fully_shard(model) for the whole model '
                                    'after its layers')
            if parameter.device_mesh.ndim > 1 or parameter.device_mesh.mesh.tolist() != self._ranks:
                raise ConfigError('fully_shard() has cut the model among other processes than those of node_group; give both the '
                                    "same: fully_shard(model, mesh=DeviceMesh.from_group(node, 'cuda'))")


class Shards:
    """This process's part of each trainable parameter, copied into one vector for the exchange. Has the functions of Vector.

    FSDP2 owns the memory of the parameters, so they cannot be views of the vector.
    """

    def __init__(self, model, node):
        node.check(model)
        named, self.frozen = trainable(model)
        self._modules = [module for module in model.modules() if isinstance(module, FSDPModule)]
        self.names, self.parameters = [name for name, _ in named], [parameter for _, parameter in named]
        self.numbers = {id(parameter) for parameter in self.parameters}
        parts = self._parts()
        self.data = torch.empty(sum(part.numel() for part in parts), device=parts[0].device)
        self._views = self._cut(self.data)
        self.read()

    def _parts(self):
        return [parameter.detach().to_local() for parameter in self.parameters]

    def _cut(self, vector):
        parts = self._parts()
        return [piece.view(part.shape) for piece, part in zip(vector.split([part.numel() for part in parts]), parts)]

    def read(self):
        torch._foreach_copy_(self._views, self._parts())

    def write(self):
        self._reshard()
        torch._foreach_copy_(self._parts(), self._views)

    def _reshard(self):
        """After a forward pass without a backward pass a module still has whole parameters, and would go on with their values."""
        for module in self._modules:
            module.reshard()

    def attach(self):
        pass

    def release(self):
        pass

    def gather_gradient(self):
        gradient = torch.zeros_like(self.data)
        for parameter, view in zip(self.parameters, self._cut(gradient)):
            if parameter.grad is not None:
                view.copy_(parameter.grad.to_local())
        self._gradient = gradient
        return gradient

    def scatter_gradient(self):
        for parameter, view in zip(self.parameters, self._cut(self._gradient)):
            parameter.grad = _as_part_of(parameter, view)

    def tensors(self):
        return [[name, list(view.shape)] for name, view in zip(self.names, self._views)]

    def agreement(self):
        return {'frozen parameters': hash_of(parameter.to_local() for _, parameter in self.frozen)}

    # ---- Files

    def whole_state(self, model):
        """The complete tensors of the model. All processes of the node call it."""
        whole = {}

        def complete(tensor):
            key = tensor.to_local().data_ptr(), tensor.shape  # a tied parameter has several names
            whole[key] = whole[key] if key in whole else tensor.full_tensor()
            return whole[key]
        return _replace(model.state_dict(), complete)

    def to_files(self, state):
        return _replace(state, lambda tensor: tensor.to_local())

    def load(self, model, state):
        self._reshard()
        with torch.no_grad():
            for name, value in self.to_files(model.state_dict()).items():
                value.copy_(state[name])
        self.read()

    def of_optimizer(self, optimizer, state):
        """Adam's means are parts of tensors, as the parameters are."""
        parameters = [parameter for group in optimizer.param_groups for parameter in group['params']]

        def part(parameter, value):
            same = isinstance(value, torch.Tensor) and value.dim() and value.shape == parameter.to_local().shape
            return _as_part_of(parameter, value.to(parameter.device)) if same else value
        return {**state, 'state': {index: {key: part(parameters[index], value) for key, value in values.items()}
                                   for index, values in state['state'].items()}}


def _as_part_of(parameter, tensor):
    return DTensor.from_local(tensor, parameter.device_mesh, parameter.placements, run_check=False, shape=parameter.shape,
                              stride=parameter.stride())


def _replace(state, function):
    """The same dictionaries and lists with function(tensor) in place of each sharded tensor."""
    if isinstance(state, DTensor):
        return function(state)
    if isinstance(state, dict):
        return {key: _replace(value, function) for key, value in state.items()}
    return [_replace(value, function) for value in state] if isinstance(state, list) else state
