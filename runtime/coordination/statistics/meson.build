statistics_proto = custom_target(input: 'statistics.proto', kwargs: compile_proto)
