# Static exponential graph (Ying et al., NeurIPS 2021).
base: task.yaml
algorithm: d-psgd
topology: {family: static-exponential}
