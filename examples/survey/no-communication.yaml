# A lower bound: peers train independently, and are averaged once at the end (Zinkevich et al., NeurIPS 2010).
base: task.yaml
algorithm: d-psgd
synchronization: {local_steps: 1000000}
