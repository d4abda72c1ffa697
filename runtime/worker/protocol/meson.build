worker_proto = custom_target(input: 'worker.proto', kwargs: compile_proto)
