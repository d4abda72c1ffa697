# SwarmSGD (Nadiradze et al., NeurIPS 2021): random pairs average after a few local steps.
base: task.yaml
algorithm: d-psgd
topology: {family: random-matching}
synchronization: {local_steps: 3}
