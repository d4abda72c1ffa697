# Epidemic learning (De Vos et al., NeurIPS 2023): each peer sends its model to a few random peers.
base: task.yaml
algorithm: d-psgd
topology: {family: epidemic, fanout: 3}
