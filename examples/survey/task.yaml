# The training task shared by all configs in this directory.
topology: {peers: 8}
trainer:
  task: mlp
  hidden: [64]
  data: {format: idx, images: ../data/digits-images.idx3.gz, labels: ../data/digits-labels.idx1.gz}
  optimizer: {name: sgd, learning_rate: 0.3}
  batch_size: 32
  schedule: {kind: cosine}
  steps: 400
