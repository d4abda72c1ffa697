# The sources of this directory are part of the gossip library.
update_proto = custom_target(input: 'update.proto', kwargs: compile_proto)
update_state_proto = custom_target(input: 'update_state.proto', kwargs: compile_proto)
