"""Gossamer: decentralized data-parallel training.

    import gossamer
    gossip = gossamer.join(model, optimizer, algorithm='choco-sgd')    # a PyTorch model, after its optimizer is made
    ...                                                                # your training loop, as it was
    gossip.finish()                                                    # the model is now the mean of all peers' models

    gossamer run --peers 4 -- python train.py

join()        a PyTorch model as a peer; help(gossamer.join) lists the choices
Session       the same for NumPy vectors and training loops of any kind
node_group()  the processes of this node, for join(node_group=...) and DistributedDataParallel
launch()      calls a function in several peers, from a notebook
results()     what a run has recorded, as a data frame
"""

from . import workers  # children of a forkserver import the program, and need this
from .launch import launch
from .peer import Error, PeerLostError, ConfigError, version
from .results import results
from .session import Session

__all__ = ['join', 'Gossip', 'node_group', 'Session', 'launch', 'results', 'Error', 'ConfigError', 'PeerLostError', 'version']


def __getattr__(name):
    """PyTorch takes seconds to import, and only join() needs it."""
    if name in ('join', 'Gossip'):
        from . import gossip
        globals().update(join=gossip.join, Gossip=gossip.Gossip)
        return globals()[name]
    if name == 'node_group':
        from .node import node_group
        return node_group
    if name == '__version__':
        return version()
    raise AttributeError(f'module gossamer has no attribute {name}')
