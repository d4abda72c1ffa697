# NoLoCo (Kolehmainen et al. 2025, arXiv 2506.10911): DiLoCo with random pairs instead of a global average.
base: task.yaml
algorithm: d-psgd
topology: {family: random-matching}
synchronization: {local_steps: 20}
outer: {lr: 0.7, momentum: 0.5, pull: 0.7}
