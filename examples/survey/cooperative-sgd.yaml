# Cooperative SGD (Wang and Joshi 2018, arXiv 1808.07576): gossip after every eighth step.
base: task.yaml
algorithm: d-psgd
synchronization: {local_steps: 8}
