"""What happens when optimizers step that a peer does not expect."""

import weakref

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from .peer import ConfigError

of_optimizer = weakref.WeakKeyDictionary()  # the Gossip to which each belongs


def watch_strangers():
    """An optimizer that is made after join() would move the model, and nothing would be exchanged."""
    before = {}

    def begin(optimizer, *_):
        if optimizer not in of_optimizer:
            before[id(optimizer)] = {gossip: gossip._steps_of_optimizers for gossip in set(of_optimizer.values())}

    def end(optimizer, *_):
        for gossip, steps in before.pop(id(optimizer), {}).items():
            # If an optimizer that has joined took a step meanwhile, this one is a wrapper around it.
            if gossip._steps_of_optimizers == steps and any(
                    id(parameter) in gossip._vector.numbers for group in optimizer.param_groups for parameter in group['params']):
                raise ConfigError(f'this {type(optimizer).__name__} is not the optimizer that gossamer.join() was given, so '
                                    'nothing is exchanged; join after the last optimizer is made')

    if not hasattr(watch_strangers, 'hooks'):
        watch_strangers.hooks = register_optimizer_step_pre_hook(begin), register_optimizer_step_post_hook(end)


def follow_scalers():
    """GradScaler.step() leaves out optimizer.step() if a gradient is infinite; the neighbours wait for that step."""
    scaler = torch.amp.GradScaler
    if hasattr(scaler.step, 'gossamer'):
        return
    step = scaler.step

    def step_and_exchange(self, optimizer, *arguments, **named):
        gossip = of_optimizer.get(optimizer)
        steps = gossip._steps_of_optimizers if gossip else 0
        result = step(self, optimizer, *arguments, **named)
        if gossip and gossip._steps_of_optimizers == steps:
            gossip.skipped(optimizer)
        return result

    step_and_exchange.gossamer = True
    scaler.step = step_and_exchange
