# The default: 25 steps of all-reduce, then one-bit gossip.
algorithm: auto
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
