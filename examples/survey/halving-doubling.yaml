# Recursive halving-doubling all-reduce (Rabenseifner 2004): 2 log2 n messages per step.
base: task.yaml
algorithm: all-reduce-halving-doubling
