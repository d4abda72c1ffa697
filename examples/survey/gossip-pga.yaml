# Gossip-PGA (Chen et al., ICML 2021): gossip, and an exact average in every sixth round.
base: task.yaml
algorithm: d-psgd
synchronization: {average_every: 6}
