"""Samples a peer's gradients, so that their norms can be compared with those of the peers' mean."""

import math

import numpy
import torch
from torch import Tensor, nn

from .._comm.communicator import Communicator
from .._comm.tensors import local
from .._core import UpdateRule
from .samples import Sampler

_MAX_ROWS = 1 << 18  # that are read of a dense table; the largest vocabularies have about as many


class NormSampler:
    """Maps the gradients linearly to a short vector, in which each parameter has its own elements.

    The map is the same in all steps, and in all processes that hold the same parameters or shards. Most
    parameters contribute evenly spaced elements. These would miss the few frequent tokens that make up most
    of the norm of an embedding or an output layer. Such a *table* therefore contributes one element of each
    row, with a random sign, and several rows share one element of the vector. So does a sparse gradient.

    Attributes:
        size: The length of the vector.
    """

    def __init__(self, comm: Communicator) -> None:
        self._flat = flat = comm.flat
        sizes = [view.numel() for view in flat.views]
        total = sum(parameter.numel() for parameter in flat.parameters)
        positions = [UpdateRule.choose_sample(size, len(sizes), total) for size in sizes]
        self._sampler = Sampler(comm, positions)
        self._counts = [count for _, _, count in positions]
        self.size = sum(self._counts)

        embeddings = [m for m in flat.model.modules() if isinstance(m, (nn.Embedding, nn.EmbeddingBag))]
        vocabulary = max((embedding.num_embeddings for embedding in embeddings), default=None)
        self._tables = [
            index
            for index, parameter in enumerate(flat.parameters)
            if parameter.shape[:1] == (vocabulary,) and len(flat.views[index]) > self._counts[index] > 0
        ]
        self._others = [index for index in range(len(sizes)) if index not in self._tables]
        self._folds: dict[int, tuple[Tensor, Tensor]] = {}  # by table: the elements, and their factors

        order = self._others + self._tables
        self._owners = numpy.repeat(order, [self._counts[index] for index in order])  # of each element
        self._weights = numpy.array(sizes) / numpy.maximum(self._counts, 1)

    @torch.no_grad()
    def read(self) -> Tensor:
        """Returns the float32 vector, on the model's device. A missing gradient counts as zero."""
        gradients = [parameter.grad for parameter in self._flat.parameters]
        dense = [i for i in self._others if (gradient := gradients[i]) is not None and not gradient.is_sparse]
        samples = self._sampler.read(dense, [gradients[index] for index in dense])
        if len(dense) == len(self._others):
            parts = [samples] if dense else []
        else:
            found = dict(zip(dense, samples.split([self._counts[index] for index in dense]), strict=True))
            parts = [found[i] if i in found else self._fold(i, gradients[i]) for i in self._others]
        parts += [self._fold(index, gradients[index]) for index in self._tables]
        parts = [part.to(self._flat.device) for part in parts]
        return parts[0] if len(parts) == 1 else torch.cat(parts)

    def squared_norms(self, samples: numpy.ndarray) -> numpy.ndarray:
        """Estimates the squared norm of each gradient from a result of ``read()``."""
        squares = numpy.square(samples, dtype=numpy.float64)
        return numpy.bincount(self._owners, squares, len(self._weights)) * self._weights

    def weights_of(self, indices: list[int]) -> numpy.ndarray:
        """Returns the factors of the squared samples whose sum estimates the squared norm of these."""
        weights = numpy.zeros_like(self._weights)
        weights[indices] = self._weights[indices]
        return weights[self._owners]

    def _fold(self, index: int, gradient: Tensor | None) -> Tensor:
        count, view = self._counts[index], self._flat.views[index]
        if gradient is None or not count:
            return torch.zeros(count, dtype=torch.float32, device=self._flat.device)
        if gradient.is_sparse:
            rows, values = gradient._indices()[0], gradient._values()
            values = values.reshape(len(rows), values.shape[1:].numel())
            picked = values.gather(1, (rows % values.shape[1])[:, None])[:, 0]
            # In float64, the order in which a GPU adds the terms does not show in the result.
            terms = picked.double() * _signs(rows) * math.sqrt(count / len(view))
            return terms.new_zeros(count).index_add_(0, rows % count, terms).float()
        if index not in self._folds:
            self._folds[index] = _plan_fold(view, count)
        elements, factors = self._folds[index]
        values = local(gradient)
        return (values.take(elements.to(values.device)).float() * factors.to(values.device)).sum(0)


def _plan_fold(table: Tensor, count: int) -> tuple[Tensor, Tensor]:
    """Returns the positions of a dense table's elements and their factors, each with ``count`` columns."""
    stride = math.ceil(len(table) / _MAX_ROWS)
    taken = math.ceil(len(table) / stride)
    numbers = torch.arange(math.ceil(taken / count) * count, device=table.device)
    rows = numbers.clamp(max=taken - 1) * stride
    width = table.shape[1:].numel()
    elements = rows * width + numbers % width
    factors = (_signs(rows) * (numbers < taken)).float() * math.sqrt(count / taken)
    return elements.view(-1, count), factors.view(-1, count)


def _signs(rows: Tensor) -> Tensor:
    """Returns 1 or -1 for each row, without a pattern. The generators of the script stay untouched."""
    prime = 2**31 - 1
    mixed = rows % prime * 1103515245 % prime
    return mixed * mixed % prime % 2 * 2 - 1
