# DiLoCo (Douillard et al. 2023, arXiv 2311.08105): infrequent global averages with a Nesterov outer
# optimizer.
base: task.yaml
algorithm: d-psgd
synchronization: {local_steps: 20, average_every: 1}
outer: {lr: 0.7, momentum: 0.9, nesterov: true}
