exchange_proto = custom_target(input: 'exchange.proto', kwargs: compile_proto)
