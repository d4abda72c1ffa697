# D2 (Tang et al., ICML 2018): corrects for data heterogeneity.
base: task.yaml
algorithm: d2
