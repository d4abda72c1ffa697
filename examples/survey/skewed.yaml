# Reproduces the ranking on non-IID data from Vogels et al. (RelaySGD, NeurIPS 2021).
# See docs/concepts/algorithms.md.
base: task.yaml
budget: {steps: 400}
points: 4
grid:
  peers: [16]
  method:
    D-PSGD: {algorithm: d-psgd, topology: {family: ring}, optimizer: {momentum: 0.9}}
    QG-DSGDm: {algorithm: qg-dsgdm, topology: {family: ring}}
    RelaySGD: {algorithm: relay-sgd, topology: {family: binary-tree}, optimizer: {momentum: 0.9}}
  data: {dirichlet: {partition.scheme: dirichlet}}
  alpha: {key: trainer.partition.alpha, values: [1, 0.1, 0.01]}
tune: {learning_rate: [0.01, 0.03, 0.1, 0.3, 1, 3]}
tables:
  - {rows: method, value: local_accuracy}
