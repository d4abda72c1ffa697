# PD-SGD (Li et al. 2019, arXiv 1910.09126): three local steps, then two steps with gossip.
base: task.yaml
algorithm: d-psgd
synchronization: {local_steps: 4, mixing_steps: 2}
