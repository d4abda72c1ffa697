# The choices that fit a run to its links and its computation, as pure functions.
plan_sources = files(
  'fragment_policy.cc',
  'link_model.cc',
  'plan.cc',
  'plan_table.cc',
  'share_policy.cc',
  'shares.cc',
)
