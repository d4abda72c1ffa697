# Backup workers (Chen et al. 2016): the server averages the gradients that come first, here all but one.
base: task.yaml
algorithm: parameter-server
synchronization: {backup_workers: 1}
