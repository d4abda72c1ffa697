"""Runs a *rule*: a synchronous algorithm that is written as a function for one peer.

The rule always runs under ``torch.vmap``, over the peers of this process. Those are all of them in a lockstep
simulation, and one in ``launch()`` and on the simulator's engine. Only the ``Links`` differ between the two.
Outside of the rule, a tensor is *stacked*: its first dimension has a row for each of those peers.
"""
