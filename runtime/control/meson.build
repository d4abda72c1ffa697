# The control plane: rendezvous, small messages, heartbeats.  Protocol Buffers and Asio stay inside.
control_proto = custom_target('control.proto',
  input: 'control.proto',
  output: ['control.pb.cc', 'control.pb.h'],
  command: [protoc, '--proto_path=@CURRENT_SOURCE_DIR@', '--cpp_out=@OUTDIR@', '@INPUT@'])

# The generated code is not ours to warn about.
control_proto_lib = static_library('gossamer_control_proto', control_proto,
  cpp_args: cpp.get_supported_arguments('-w'), override_options: ['werror=false', 'optimization=1'], dependencies: [protobuf_dep],
  install: true)

# One thread runs each io_context, and its queue's lock orders everything: fences add nothing, and ThreadSanitizer
# does not see them.
control_asio_args = ['-DBOOST_ASIO_NO_DEPRECATED', '-DBOOST_ASIO_SEPARATE_COMPILATION', '-DBOOST_ASIO_DISABLE_FENCED_BLOCK']

control_lib = static_library('gossamer_control',
  'addresses.cc', 'asio.cc', 'control.cc', 'rendezvous_state.cc', 'key.cc', 'launcher_store.cc', 'send_window.cc', 'link.cc', 'mailbox.cc', 'membership_updates.cc', 'node.cc',
  'node_invite.cc', 'node_join.cc', 'node_leave.cc', 'node_links.cc', 'node_messages.cc', 'node_return.cc', 'node_seek.cc', 'preflight.cc', 'printable.cc', 'stream.cc', control_proto[1],
  cpp_args: control_asio_args,
  include_directories: root_inc, link_with: control_proto_lib,
  dependencies: [base_dep, protobuf_dep, boost_dep, openssl_dep, threads_dep],
  override_options: unity + ['optimization=1'], install: true)
control_dep = declare_dependency(link_with: [control_lib, control_proto_lib], include_directories: root_inc,
  dependencies: [base_dep, protobuf_dep, openssl_dep])
