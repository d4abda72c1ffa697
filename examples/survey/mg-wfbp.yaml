# MG-WFBP (Shi et al., INFOCOM 2019): merges layers into buckets, using a cost model to minimize step time.
base: task.yaml
algorithm: all-reduce
overlap: layerwise
bucket_mib: auto
