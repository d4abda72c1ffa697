"""How much longer the steps of Adam and its kin become.

Adam divides by the root of the squared gradients' mean. That of one peer holds the noise of its own small batch, so the mean of
n peers' steps is up to sqrt(n) times shorter than a step with all their gradients. docs/algorithms.md, "Adam".
"""

import math
import sys

import torch

from .peer import ConfigError


class BatchGain:
    """Lengthens a step while it is taken, so that schedulers see the learning rate of the program."""

    def __init__(self, wanted, optimizers, peer, rank):
        adams = [optimizer for optimizer in optimizers if _is_adam(optimizer)]
        self._peer, self._follows = peer, wanted == 'auto' and adams and not peer.exchanges_gradients
        if wanted == 'auto':
            self._gain = math.sqrt(peer.members()) if self._follows else 1.
        elif (adams or wanted == 1) and isinstance(wanted, (int, float)) and 0 < wanted < math.inf:
            self._gain = float(wanted)
        else:
            raise ConfigError(f'lr_scale={wanted!r} must be "auto" or a number above 0, and belongs to Adam and its kin')
        if self._gain != 1 and rank == 0:
            print(f"gossamer: each step of {type(adams[0]).__name__} is {self._gain:.3g} times as long, because a peer's batch is "
                  'smaller than that of all (lr_scale)', file=sys.stderr, flush=True)

    def lengthen(self, optimizer):
        self.shorten(optimizer)  # if the last step ended with an exception
        if self._follows and self._peer.elastic:
            self._gain = math.sqrt(self._peer.members())
        if self._gain == 1 or not _is_adam(optimizer):
            return
        for group in optimizer.param_groups:
            group['gossamer'] = {key: group[key] for key in ('lr', 'eps', 'weight_decay')}
            group['lr'] = group['lr'] * self._gain
            group['eps'] = group['eps'] * self._gain
            if group.get('decoupled_weight_decay', isinstance(optimizer, torch.optim.AdamW)):  # goes past the division
                group['weight_decay'] = group['weight_decay'] / self._gain

    def shorten(self, optimizer):
        for group in optimizer.param_groups:
            group.update(group.pop('gossamer', {}))


def _is_adam(optimizer):
    return all('betas' in group and 'eps' in group for group in optimizer.param_groups)
