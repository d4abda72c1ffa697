# The local model and the training state.
state_sources = files(
  'consensus_observer.cc',
  'local_model.cc',
  'metrics_recorder.cc',
  'sketch_queue.cc',
  'state_guard.cc',
  'transferred_state.cc',
)
