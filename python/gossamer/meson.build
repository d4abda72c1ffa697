# The type stub of gossamer._core. It is built in this directory so that mypy finds it under the name of the
# package; see mypy_path in pyproject.toml.
core_stub = custom_target(output: '_core.pyi', depends: core_module, build_by_default: true,
  command: [python, files('../generate_stub.py'), '--quiet', '--import', binding_build_dir,
            '--module', '_core', '--output-file', '@OUTPUT@'],
  install: wheel, install_dir: python.get_install_dir() / 'gossamer', install_tag: 'python-runtime')
