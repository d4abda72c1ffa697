"""Sweeps: grids of runs with caching and tuning. docs/reference/sweep.md describes them.

``grid`` expands the axes into cells. A class in ``workloads`` turns a cell into a trial, which ``runner``
runs or finds in its cache under a key from ``fingerprint``. ``driver`` combines these with ``tuning``, and
``command`` adds sweep files and reports.
"""
