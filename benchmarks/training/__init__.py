"""Compares training with Gossamer, DDP and their alternatives; see docs/benchmark.md."""
