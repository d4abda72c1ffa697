"""Gossip in Hugging Face Trainer, Accelerate, Lightning and torchtitan.

The framework keeps its process group, which it uses to shard data and gather metrics. Gossamer only takes the
place of the DistributedDataParallel wrapper, or of FSDP2's replication over the nodes. Each submodule imports
its framework, whose tested versions the installation guide lists.
"""
