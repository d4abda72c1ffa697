"""Data loaders in the style of those that vision libraries put around PyTorch's."""

from torch.utils.data import DataLoader


class Prefetcher:
    """Fetches one batch ahead, and exposes nothing of its loader."""

    def __init__(self, loader):
        self._loader = loader

    def __len__(self):
        return len(self._loader)

    def __iter__(self):
        ahead = []
        for batch in self._loader:
            yield from ahead
            ahead = [batch]
        yield from ahead


class _Repeated:
    def __init__(self, sampler):
        self.sampler = sampler

    def __iter__(self):
        while True:
            yield from self.sampler


class KeepsIterator(DataLoader):
    """Keeps one iterator, and so its workers, for all epochs."""

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        vars(self)["batch_sampler"] = _Repeated(self.batch_sampler)
        self._batches = super().__iter__()

    def __len__(self):
        return len(self.batch_sampler.sampler)

    def __iter__(self):
        return (next(self._batches) for _ in range(len(self)))
