# Backup workers (Chen et al. 2016): the server averages the first gradients to arrive, here all but one.
base: task.yaml
algorithm: parameter-server
synchronization: {backup_workers: 1}
