# Downpour SGD (Dean et al., NeurIPS 2012): an asynchronous parameter server.
base: task.yaml
algorithm: parameter-server-async
