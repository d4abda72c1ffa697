# AD-PSGD (Lian et al. 2018, arXiv 1710.06952): no peer waits for another. The tuned preset adds the
# exact start and 8-bit models.
algorithm: ad-psgd
preset: tuned
topology: {peers: 8}
trainer:
  task: mlp
  hidden: [128, 64]
  data:
    format: idx
    images: ../data/digits-images.idx3.gz
    labels: ../data/digits-labels.idx1.gz
    test_fraction: 0.2
  partition: {scheme: iid}
  optimizer: {name: sgd, learning_rate: 0.1, momentum: 0.9}
  batch_size: 32
  schedule: {kind: cosine}
  epochs: 100
seed: 1
