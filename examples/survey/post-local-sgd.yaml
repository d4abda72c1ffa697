# Post-local SGD (Lin et al., ICLR 2020): local SGD after a phase in which every step ends with an average.
base: task.yaml
algorithm: d-psgd
synchronization: {local_steps: 8, local_sgd_start_step: 200, average_every: 1}
