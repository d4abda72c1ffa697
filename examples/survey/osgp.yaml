# Overlap SGP (Assran et al., ICML 2019): payloads may arrive a round late, beside the computation.
base: task.yaml
algorithm: sgp
synchronization: {mode: stale, stale: 1}
