# Trains on eight nodes over InfiniBand. Submit it with train.sbatch.
algorithm: d-psgd
topology: {file: topology.yaml}
# The built-in trainer. Remove this section to use the config with a PyTorch script.
trainer:
  task: mlp
  hidden: [64]
  data: {format: idx, images: ../data/digits-images.idx3.gz, labels: ../data/digits-labels.idx1.gz}
  optimizer: {name: sgd, learning_rate: 0.1, momentum: 0.9}
  batch_size: 32
  steps: 200
