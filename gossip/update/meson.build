# The sources of this directory are part of the gossip library.
update_proto = custom_target(input: 'update.proto', kwargs: compile_proto)
