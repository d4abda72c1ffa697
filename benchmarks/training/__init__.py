"""Compares training with Gossamer, DDP and their alternatives; see docs/concepts/benchmark.md."""
