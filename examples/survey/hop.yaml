# Hop (Luo et al., ASPLOS 2019): a peer goes on without its last neighbour, which may lag by four rounds.
base: task.yaml
algorithm: d-psgd
topology: {family: torus}
synchronization: {backup_workers: 1, max_lag: 4}
