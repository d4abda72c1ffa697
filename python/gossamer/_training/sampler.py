"""The public sampler for a dataset that all peers share."""

from collections.abc import Sized
from typing import Any

from torch.utils.data import BatchSampler, DistributedSampler

from .._data.dealt import Dealer, StepSampler
from .._data.orders import SampleOrder
from .._runtime.loop import check_count
from .gossip import Gossip


class DealtSampler(StepSampler):
    """A batch sampler that deals one dataset out to all processes, and follows the job's step.

    An epoch uses each sample once, and has as many steps as under DDP. That also holds with ``balance``, and
    across a resume, because the indices depend only on the seed, the job's step and the shares. Without
    ``balance``, they are those of a ``DistributedSampler`` with the same arguments. For example::

        sampler = gossamer.DealtSampler(gossip, dataset, batch_size=8)
        loader = DataLoader(dataset, batch_sampler=sampler)
        batches = itertools.chain.from_iterable(itertools.repeat(loader))
        for step in gossip.steps(1000):
            for batch in itertools.islice(batches, gossip.micro_batches):
                ...

    A pass begins at the current step, and ends with the epoch, so there is no ``set_epoch()``. The sampler
    assumes that the job has read it since step 0, with ``gradient_accumulation_steps`` batches per step.
    ``gossip.micro_batches`` becomes the number of its batches in the current step, which is smaller in the
    last step of an epoch. An asynchronous peer reads its share at its own pace. Evaluation
    needs whole passes, so give it a ``DistributedSampler`` instead.

    ``epochs()`` accepts such a loader too. Only that loop discards what workers have loaded in advance, as it
    must after a rejoin, or if they read further ahead than ``balance="auto"`` announces its shares.

    Args:
        gossip: The run.
        dataset: A dataset with a length, which is the same on all processes.
        batch_size: The samples per batch.
        shuffle: Whether each epoch has another order.
        seed: That of the order. It must be the same on all processes.
        drop_last: Whether to leave out the samples that would not fill a batch on every process.

    Raises:
        ConfigError: ``batch_size`` is not positive, or it, the order or the dataset's length differs from the
            other peers' or the checkpoint's. During a pass: the dataset has no whole step, the checkpoint's
            steps had another number of samples, or the loader has read further ahead than the shares are
            known.
    """

    def __init__(
        self,
        gossip: Gossip,
        dataset: Sized,
        batch_size: int,
        *,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
    ) -> None:
        check_count("batch_size", batch_size)
        source: Any = dataset
        whole: DistributedSampler[int] = DistributedSampler(source, 1, 0, shuffle, seed, drop_last)
        order = SampleOrder(BatchSampler(whole, batch_size, drop_last))
        nominal = gossip._step.nominal_batches
        super().__init__(Dealer(order, gossip._state.shares, nominal))
        with gossip._comm.guard(recoverable=False):
            gossip._peer.progress.declare_data(len(dataset), batch_size, nominal)
        gossip._state.shares.declare_job(
            {
                "the order of the data": f"seed {seed}" if shuffle else "fixed",
                "the sampler's drop_last": str(bool(drop_last)),
            }
        )
