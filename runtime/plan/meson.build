# What a run chooses from measurements, and how the peers agree on it.
plan_proto = custom_target(input: 'plan.proto', kwargs: compile_proto)
plan_sources = files(
  'fragment_policy.cc',
  'fragment_tuner.cc',
  'measuring.cc',
  'plan.cc',
  'plan_message.cc',
  'plan_table.cc',
  'overlap_policy.cc',
  'planner.cc',
  'share_policy.cc',
  'shares.cc',
  'timing_report.cc',
  'agenda/agenda.cc',
  'agenda/agenda_driver.cc',
  'agenda/agenda_entry.cc',
)
plan_sources += plan_proto
