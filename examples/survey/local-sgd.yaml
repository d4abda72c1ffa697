# Local SGD (Stich, ICLR 2019; FedAvg, McMahan et al. 2017): averages all models every eight steps.
base: task.yaml
algorithm: d-psgd
synchronization: {local_steps: 8, average_every: 1}
