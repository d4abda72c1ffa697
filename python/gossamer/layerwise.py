"""overlap: layerwise. Gradients leave while the backward pass computes those of the layers below."""

import torch

from .peer import ConfigError


class Layerwise:
    """Sends each part of the gradient as soon as all its parameters have theirs."""

    def __init__(self, vector, send, parts, accumulate):
        """`send` gets the number of a part and its gradient; `parts` are pairs of an offset and a length."""
        self._vector, self._send_part, self._accumulate = vector, send, accumulate
        self._parts, at = [], 0
        starts = [offset for offset, _ in parts]
        for index, parameter in enumerate(vector.parameters):
            if at in starts:
                self._parts.append([])
            self._parts[-1].append(index)
            at += parameter.numel()
        self._part_of = {index: part for part, members in enumerate(self._parts) for index in members}
        self._begin()
        self.hooks = [parameter.register_post_accumulate_grad_hook(lambda _, index=index: self._ready(index))
                      for index, parameter in enumerate(vector.parameters)]

    def _begin(self):
        self._passes = [0] * len(self._vector.parameters)
        self._missing = [len(members) for members in self._parts]
        self._sent = set()

    def _ready(self, index):
        self._passes[index] += 1
        if self._passes[index] > self._accumulate:
            raise ConfigError(f"a backward pass more than the {self._accumulate} of join(accumulate=...): with "
                                "overlap='layerwise' the gradients have left already")
        if self._passes[index] == self._accumulate:
            part = self._part_of[index]
            self._missing[part] -= 1
            if self._missing[part] == 0:
                self._send(part)

    def _send(self, part):
        self._sent.add(part)
        with torch.no_grad():
            self._send_part(part, self._vector.gather_gradient(self._parts[part]))

    def complete(self):
        """Sends the parts of parameters that had no gradient in this step."""
        for part in range(len(self._parts)):
            if part not in self._sent:
                self._send(part)
        self._begin()
