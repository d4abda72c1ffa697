"""Sweeps: grids of runs with caching and tuning. docs/guides/experiments.md describes them.

``grid`` expands the axes into cells, and ``code_axis`` finds what each of them trains. A class in
``workloads`` turns a cell into a trial, which ``runner`` finds in its cache under a key from ``fingerprint``.
Otherwise a function of ``training`` runs in a fork or, with ``remote``, through an executor. ``driver``
combines these with ``tuning``, and ``command`` adds sweep files and reports, which ``outputs`` lists.
"""
