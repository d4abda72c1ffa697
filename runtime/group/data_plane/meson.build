data_plane_proto = custom_target(input: 'data_plane.proto', kwargs: compile_proto)
session_state_proto = custom_target(input: 'session_state.proto', kwargs: compile_proto)
