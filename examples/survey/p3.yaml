# P3 (Jayarajan et al., MLSys 2019) and ByteScheduler (Peng et al., SOSP 2019): prioritizes the first layers,
# which the next forward pass needs first.
base: task.yaml
algorithm: all-reduce
overlap: layerwise
priority_scheduling: true
