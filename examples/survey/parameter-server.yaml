# Synchronous SGD with a parameter server (Li et al., OSDI 2014). The server also trains.
base: task.yaml
algorithm: parameter-server
