# Elastic averaging (Zhang, Choromanska and LeCun, NeurIPS 2015): peers and a centre pull each other. The centre is the
# hub of a star, and trains
# as well.
base: task.yaml
algorithm: d-psgd
topology: {family: star}
synchronization: {local_steps: 4}
