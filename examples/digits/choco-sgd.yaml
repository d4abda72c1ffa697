# CHOCO-SGD (Koloskova et al. 2019, arXiv 1902.00340): peers exchange 4-bit model differences, with a
# different neighbour in each round.
algorithm: choco-sgd
topology: {family: one-peer-hypercube, peers: 8}
synchronization: {mode: sync, local_steps: 1}
compression: {codec: qsgd, bits: 4, scope: tensor}
mixing: {step_size: 0.4}
overlap: none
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
