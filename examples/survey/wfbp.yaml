# Wait-free backpropagation (Zhang et al., ATC 2017): sends each layer's gradients while the backward pass
# continues.
base: task.yaml
algorithm: all-reduce
overlap: layerwise
