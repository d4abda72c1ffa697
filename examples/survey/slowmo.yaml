# SlowMo (Wang et al., ICLR 2020): outer momentum on top of local SGD.
base: task.yaml
algorithm: d-psgd
synchronization: {local_steps: 8, average_every: 1}
outer: {momentum: 0.5}
