# Written by Gossamer. The next run in this directory replaces it.
name: job
algorithm: one-bit-gossip
preset: tuned
exact_steps: 25
seed: 1
overlap: none
buffer_mib: auto
check_memory: true
max_weight_growth: 20
topology:
  peers: 3
  graph: {family: matchings}
synchronization:
  mode: sync
  backup_workers: 0
  local_steps: 1
  fragments: 1
  mixing_steps: 1
  local_sgd_start_step: 0
  average_every: 0
compression:
  codec: sign
  scope: tensor
  scales: per-block
mixing:
  order: adapt-then-combine
  optimizer_state_every: 0
  hops: 2
  step_size: auto
outer:
  lr: 1
  momentum: 0
  nesterov: false
  pull: 1
trainer:
  task: quadratic
  dimension: 16
  tensors: 1
  condition: 10
  heterogeneity: 1
  noise: 1
  batch_size: 32
  gradient_accumulation_steps: 1
  steps: 41
  time: 0 s
  adapt_every: 0
  min_step_time: 0 s
  optimizer:
    name: sgd
    learning_rate: 0.02
    weight_decay: 0
    clip: 0
    momentum: 0.9
    nesterov: false
  schedule:
    kind: constant
    warmup_epochs: 0
transport:
  backend: auto
control:
  port: 0
membership:
  mode: fixed
  force_restart: false
timeouts:
  join: 60 s
  heartbeat_interval: 1 s
  heartbeat: 600 s
  stall: 5 s
  hang: 600 s
  stop: 30 s
checkpoint:
  every: auto
  keep: 1
  accept_changed_job: false
report:
  interval_steps: 0
  evaluate_every_epochs: 1
  save_models: true
  watch: "off"
