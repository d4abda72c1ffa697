# One-step delay (OD-SGD, Xu et al. 2020; Pipe-SGD, Li et al., NeurIPS 2018): overlaps each exchange with the
# next step.
base: task.yaml
algorithm: all-reduce
overlap: delayed
