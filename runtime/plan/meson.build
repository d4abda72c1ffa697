# The choices that the user leaves to a run, as pure functions.
plan_sources = files(
  'fragment_policy.cc',
  'link_model.cc',
  'plan.cc',
  'plan_table.cc',
  'settings.cc',
  'share_policy.cc',
  'shares.cc',
)
