group_proto = custom_target(input: 'group.proto', kwargs: compile_proto)
