# Gossip as in Lian et al. 2017 (arXiv 1705.09056): after every step each peer averages its model with its
# two neighbours on a ring.
algorithm: d-psgd
topology: {family: ring, peers: 8}
synchronization: {mode: sync, local_steps: 1}
compression: {codec: none}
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
