data_plane_proto = custom_target(input: 'data_plane.proto', kwargs: compile_proto)
