# Hop (Luo et al., ASPLOS 2019): a peer proceeds without its slowest neighbour, which may lag by up to four
# rounds.
base: task.yaml
algorithm: d-psgd
topology: {family: torus}
synchronization: {backup_workers: 1, max_lag: 4}
