"""Replacements for DDP in Hugging Face Trainer, Accelerate and Lightning.

The framework keeps its process group, which it uses to shard data and gather metrics. Gossamer only takes the
place of the DistributedDataParallel wrapper. Each submodule imports its framework and has an extra of the
same name, such as ``gossamer[lightning]``.
"""
