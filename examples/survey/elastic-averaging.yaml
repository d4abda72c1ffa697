# Elastic averaging (Zhang, Choromanska and LeCun, NeurIPS 2015): local models are coupled to a centre model.
# Here it is the centre of a star, which also trains.
base: task.yaml
algorithm: d-psgd
topology: {family: star}
synchronization: {local_steps: 4}
