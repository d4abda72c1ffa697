"""Selects test cases that cover all factor values, or all pairs of them."""

import collections
import itertools


def pairwise(factors, is_possible):
    """Returns few cases that together contain every possible pair of values, the most varied ones first.

    Args:
        factors: A named tuple with a list of values in each field. The cases have its type.
        is_possible: Returns whether a case can occur.
    """
    cases = filter(is_possible, itertools.starmap(type(factors), itertools.product(*factors)))
    pairs = {case: set(itertools.combinations(enumerate(case), 2)) for case in cases}
    missing, chosen = set().union(*pairs.values()), []
    while missing:
        chosen.append(max(pairs, key=lambda case: len(pairs[case] & missing)))
        missing -= pairs[chosen[-1]]
    return chosen


def each_value(cases):
    """Returns the indices of few cases that together contain every value of every factor.

    Args:
        cases: A list of tuples with one hashable value per factor.
    """
    values = [set(enumerate(case)) for case in cases]
    missing, uses, chosen = set().union(*values), collections.Counter(), []

    def merit(index):
        return len(values[index] & missing), -sum(uses[value] for value in values[index])

    while missing:
        chosen.append(max(range(len(cases)), key=merit))
        missing -= values[chosen[-1]]
        uses.update(values[chosen[-1]])
    return chosen
