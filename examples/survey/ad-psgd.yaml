# AD-PSGD (Lian et al., ICML 2018): asynchronous pairwise averaging without global rounds.
base: task.yaml
algorithm: ad-psgd
