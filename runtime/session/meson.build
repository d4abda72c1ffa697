# The ExchangeSession API, through which a training loop communicates with other peers.
subdir('exchange')
session_sources = files(
  'partial_start.cc',
  'session.cc',
  'session_join.cc',
  'exchange/algorithm_state.cc',
  'exchange/bucket_exchange.cc',
  'exchange/bucket_tuner.cc',
  'exchange/exact_step_status.cc',
  'exchange/exact_steps.cc',
  'exchange/gradient_copy.cc',
  'exchange/momentum_checkpoint.cc',
  'exchange/replica_check.cc',
  'exchange/script_messages.cc',
  'exchange/update_copy.cc',
  'exchange/vector_exchange.cc',
)
session_sources += exchange_proto
