# Post-local SGD (Lin et al., ICLR 2020): averages after every step at first, then switches to local SGD.
base: task.yaml
algorithm: d-psgd
synchronization: {local_steps: 8, local_sgd_start_step: 200, average_every: 1}
