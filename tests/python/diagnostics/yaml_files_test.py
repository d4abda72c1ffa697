"""YAML files as people write and save them."""

import math
import subprocess
from pathlib import Path

import pytest
from gossamer._core import parse_yaml, read_yaml

import gossamer

# From the specification of YAML 1.2, section 10.3.2.
VALUES = {
    **dict.fromkeys(["true", "True", "TRUE"], True),
    **dict.fromkeys(["false", "False", "FALSE"], False),
    **dict.fromkeys(["null", "Null", "NULL", "~"], None),
    **{"0": 0, "-19": -19, "+7": 7, "010": 10, "0o17": 15, "0x3A": 58, "1" + "0" * 30: 10**30},
    **{"1.10": 1.1, "0.": 0.0, "-.5": -0.5, "+12e03": 12000.0, "1e-3": 0.001, "-2E+05": -200000.0},
    **{".inf": math.inf, "-.Inf": -math.inf, "+.INF": math.inf, ".NaN": math.nan},
    **{text: text for text in ["tRUE", "no", "off", "inf", "nan", "1_000", "1e", ".", "0x", "-0x1", "1.2.3"]},
}
FILES = {
    "CONFIG": "algorithm: d-psgd\ntrainer:\n  task: quadratic\n  steps: 4\n  noise: 0.5\n",
    "--topology": "peers: 3\nedges:\n  - [0, 1]\n  - [1, 2]\ndirected: false\n",
    "--network": "in_order: false\nstragglers:\n  - peer: 1\n    factor: 2\n",
    "--faults": "pauses:\n  - peer: 1\n    at: 1 ms\n    length: 1 s\n",
}
SAME_RESULT = {
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "Windows": lambda text: text.replace("\n", "\r\n").encode(),
    "capitals": lambda text: text.replace("false", "False").encode(),
    "signs": lambda text: text.replace(": 4", ": +4").replace("0.5", "+.5").replace(": 2", ": 0x2").encode(),
    "tabs between values": lambda text: text.replace(": ", ":\t").replace("\n", "\t\n").encode(),
}
REFUSED = {
    "UTF-16": lambda text: text.encode("utf-16"),
    "UTF-8": lambda text: f"# für später\n{text}".encode("latin-1"),
    "no-break space": lambda text: text.replace(": ", ":\N{NO-BREAK SPACE}", 1).encode(),
    "tab": lambda text: text.replace("  ", "\t").encode(),
    "with a tab": lambda text: text.replace("\n  ", "\n\t", 1).encode(),
}


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.quick
def test_values_have_the_types_of_yaml_1_2():
    for text, value in VALUES.items():
        assert repr(parse_yaml(f"- {text}\n- '{text}'", "file")) == repr([value, text])
    assert parse_yaml("{0: a, '1': b, 0.5: c}", "file") == {0: "a", "1": "b", 0.5: "c"}
    with pytest.raises(gossamer.ConfigError, match="same value as an earlier key"):
        parse_yaml("{1.1: a, 1.10: b}", "file")


def test_words_of_a_command_stay_as_written():
    Path("sweep.yaml").write_text("command: [train, 1.10, True]\ngrid: {command: [1.10]}")
    expected = {"command": ["train", "1.10", "True"], "grid": {"command": [1.1]}}
    assert read_yaml("sweep.yaml", text_keys=["command"]) == expected


@pytest.mark.parametrize("kind", FILES)
def test_file_gives_the_clean_result_or_names_the_cause(gossamer_cli, kind):
    def simulate(encode):
        command = [gossamer_cli, "simulate", "--json"]
        for index, (flag, text) in enumerate(FILES.items()):
            Path(f"{index}.yaml").write_bytes(encode(text) if flag == kind else text.encode())
            command += [flag, f"{index}.yaml"] if flag.startswith("-") else [f"{index}.yaml"]
        return subprocess.run(command, capture_output=True, text=True)

    clean = simulate(str.encode)
    assert clean.returncode == 0, clean.stderr
    for name, encode in SAME_RESULT.items():
        done = simulate(encode)
        assert done.stdout == clean.stdout, f"{name}: {done.stderr}"
    for cause, encode in REFUSED.items():
        done = simulate(encode)
        assert done.returncode == 2 and cause in done.stderr, done.stderr
