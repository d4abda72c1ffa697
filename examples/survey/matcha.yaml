# MATCHA (Wang et al. 2019, arXiv 1905.09435): random matchings activate half of the edges in each round.
base: task.yaml
algorithm: d-psgd
topology: {graph: {family: torus, matcha: 0.5}}
