# P3 (Jayarajan et al., MLSys 2019) and ByteScheduler (Peng et al., SOSP 2019): the first layers are exchanged first,
# because the next step begins with them.
base: task.yaml
algorithm: all-reduce
overlap: layerwise
priority_scheduling: true
