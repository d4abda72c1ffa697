# EquiDyn (Song et al., NeurIPS 2022): random pairs, with a consensus rate independent of the peer count.
base: task.yaml
algorithm: d-psgd
topology: {family: equidyn}
