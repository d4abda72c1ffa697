# One-peer exponential graph (Ying et al., NeurIPS 2021): one neighbour per round, exact after log2 n rounds.
base: task.yaml
algorithm: d-psgd
topology: {family: one-peer-exponential}
