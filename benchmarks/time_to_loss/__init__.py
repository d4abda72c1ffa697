"""Compares Gossamer with DDP and its alternatives; see docs/benchmark.md."""
