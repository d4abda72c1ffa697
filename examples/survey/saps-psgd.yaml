# SAPS-PSGD (Tang, Shi and Chu, ICDCS 2020): pairs average a random 1 % of the parameters.
base: task.yaml
algorithm: saps-psgd
topology: {family: random-matching}
compression: {codec: random-k, ratio: 0.01}
