# How the workers of a job act together.
safepoint_proto = custom_target(input: 'safepoint.proto', kwargs: compile_proto)
worker_proto = custom_target(input: 'worker.proto', kwargs: compile_proto)
subdir('statistics')
coordination_sources = files(
  'job_stop.cc',
  'messages.cc',
  'node_membership.cc',
  'node_planning.cc',
  'run_connection.cc',
  'safepoint_coordinator.cc',
  'safepoint_driver.cc',
  'stop_state.cc',
  'progress/balancer.cc',
  'progress/job_progress.cc',
  'progress/loop_totals.cc',
  'progress/progress_table.cc',
  'progress/step_counts.cc',
  'progress/step_window.cc',
  'statistics/async_all_reduce.cc',
  'statistics/norm_exchange.cc',
  'statistics/sample_exchange.cc',
)
coordination_sources += [safepoint_proto, worker_proto, statistics_proto]
