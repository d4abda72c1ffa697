# Overlap SGP (Assran et al., ICML 2019): overlaps communication by letting payloads arrive one round late.
base: task.yaml
algorithm: sgp
synchronization: {mode: stale, stale: 1}
