# The hooks use the tools that tests/run installs, so they agree with tests/scripts/lint_test.py.
repos:
  - repo: local
    hooks:
      - id: clang-format
        name: clang-format
        language: system
        entry: clang-format-14 -i
        files: \.(cc|h|cu|cuh)$
      - id: ruff-check
        name: ruff check
        language: system
        entry: build/python/bin/ruff check --fix
        types: [python]
      - id: ruff-format
        name: ruff format
        language: system
        entry: build/python/bin/ruff format
        types: [python]
      - id: mypy
        name: mypy
        language: system
        entry: build/python/bin/mypy
        files: ^python/gossamer/
        pass_filenames: false
