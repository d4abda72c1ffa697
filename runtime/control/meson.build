# The control plane: rendezvous, messages and failure detection. control.h exposes neither protobuf nor Asio.
control_proto = custom_target('control.proto',
  input: 'control.proto',
  output: ['control.pb.cc', 'control.pb.h'],
  command: [protoc, '--proto_path=@CURRENT_SOURCE_DIR@', '--cpp_out=@OUTDIR@', '@INPUT@'])

# Warnings are disabled for generated code.
control_proto_lib = static_library('gossamer_control_proto', control_proto,
  cpp_args: cpp.get_supported_arguments('-w'), override_options: ['werror=false', 'optimization=1'],
  dependencies: [protobuf_dep])

control_lib = static_library('gossamer_control',
  'addresses.cc', 'agent.cc', 'control.cc', 'failure_detector.cc', 'graceful_shutdown.cc', 'inviter.cc',
  'key.cc', 'launcher_store.cc', 'link.cc', 'link_pool.cc', 'listener.cc', 'mailbox.cc', 'member_table.cc',
  'membership_log.cc', 'membership_reporter.cc', 'message_channel.cc', 'peer_connections.cc', 'preflight.cc',
  'printable.cc', 'rejoin_service.cc', 'relay.cc', 'rendezvous.cc', 'rendezvous_client.cc',
  'rendezvous_coordinator.cc', 'rendezvous_state.cc',
  'inquiry.cc', 'invitation.cc', 'rank_offers.cc',
  'dialer.cc', 'knock.cc', 'port_check.cc', 'scout.cc', 'switchboard.cc',
  'protocol.cc', 'send_window.cc', control_proto[1],
  cpp_args: asio_args,
  include_directories: root_inc, link_with: [control_proto_lib, tcp_lib],
  dependencies: [base_dep, protobuf_dep, boost_dep, openssl_dep, threads_dep],
  override_options: ['unity=on', 'unity_size=64', 'optimization=1'])
control_dep = declare_dependency(link_with: [control_lib, control_proto_lib, tcp_lib],
  include_directories: root_inc,
  dependencies: [base_dep, protobuf_dep, openssl_dep])
