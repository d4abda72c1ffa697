"""Follows docs/guides/sites.md on three machines.

They are a VM behind 1:1 NAT, a container with one mapped port, and an outbound-only PC.
"""

import re
import time
from pathlib import Path

import numpy
import pytest
import sites
import yaml
from internet import PORTS, PRIVATE, Internet

HERE = Path(__file__).resolve().parent
GUIDE_PAGE = (HERE.parents[1] / "docs/guides/sites.md").read_text()
GUIDE = re.findall(r"^```\w+\n(.*?)\n```", GUIDE_PAGE, re.M | re.S)
SITES = ["vm", "container", "pc"]
LINE, FILE = "--peers 3 --invite", "--topology sites.yaml"


def from_guide(text):
    return next(block for block in GUIDE if text in block)


@pytest.fixture
def internet(tmp_path):
    if reason := sites.missing():
        pytest.skip(reason)
    with Internet(tmp_path) as internet:
        internet.build()
        internet.install(HERE / "sites_session.py")
        for name in SITES:
            (internet.disk(name) / "sites.yaml").write_text(from_guide("# sites.yaml"))
        yield internet


def start(internet, command, others=("container", "pc")):
    """Runs `command` on the VM, and pastes the line that it prints on the other machines, in order."""
    terminals = {"vm": internet.start("vm", command)}
    terminals["vm"].expect("this machine is peer 0")
    line = re.search(r"^  (GOSSAMER_.* --)$", terminals["vm"].output, re.M)[1]
    for name in others:
        pasted = f"{line.replace('=NAME', f'={name}')} {command.partition(' -- ')[2]}"
        if name == "container":
            pasted = f"{from_guide('GOSSAMER_CONTROL_PORT')}; {pasted}"
        terminals[name] = internet.start(name, pasted)
        terminals[name].expect("this machine is peer")
    return terminals


def key_of(terminals):
    return re.search(r"([0-9a-f]{64})@", terminals["vm"].output)[1]


def with_one_process(command):
    return command.replace(" --nproc-per-node 2", "")


def finish(terminals):
    assert {name: terminal.wait() for name, terminal in terminals.items()} == dict.fromkeys(terminals, 0)


def check_trainer_results(internet, names):
    """Checks that all processes have one trained model, and returns the samples that they have used."""
    import torch

    results = [torch.load(internet.disk(name) / f"result-{rank}.pt") for name in names for rank in range(2)]
    assert all(torch.equal(weight, results[0][0]) for weight, _ in results)
    assert results[0][0].diagonal().mean() > 0.25  # it starts at 0, and the optimum is 1
    return sorted(sample for _, samples in results for sample in samples)


def test_job_resumes_exactly_in_another_order_and_keeps_its_key_secret(internet, monkeypatch):
    command = with_one_process(from_guide(LINE))
    finish(first := start(internet, command))
    monkeypatch.setenv("STEPS", "15")
    finish(second := start(internet, command, ("pc", "container")))
    assert all(f"this machine is peer {SITES.index(name)} " in second[name].output for name in SITES)

    key = key_of(first)
    assert [terminal.output.count(key) for terminal in second.values()] == [1, 0, 0]
    for name, terminal in second.items():
        disk = internet.disk(name)
        printed = re.findall(r"(?<! at )step (\d+)$", terminal.output, re.M)
        assert printed[-5:] == ["10", "11", "12", "13", "14"]
        assert "step 9\n" not in terminal.output
        assert (numpy.load(disk / "result.npy") == numpy.load(internet.disk("vm") / "result.npy")).all()
        assert list(disk.parent.iterdir()) == [disk], "it has used the path of another machine"
        assert not [path for path in disk.rglob("*") if path.is_file() and key.encode() in path.read_bytes()]


@pytest.mark.long
@pytest.mark.parametrize("mode", ["fixed", "elastic"])
def test_renewed_invitation_shuts_a_member_out(internet, monkeypatch, mode):
    monkeypatch.setenv("STEPS", "1000000")
    command = with_one_process(from_guide(LINE)).replace(" -- ", f" --set membership.mode={mode} -- ")
    first = start(internet, command)
    first["pc"].expect("step 20")
    for terminal in first.values():
        terminal.interrupt()
    assert [terminal.wait() for terminal in first.values()] == [130] * 3

    assert internet.start("vm", from_guide("invitation-id")).wait() == 0
    if mode == "elastic":
        command = command.replace(" -- ", " --set membership.force_restart=true -- ")
    second = start(internet, command.replace("--peers 3", "--peers 2"), ["pc"])
    assert "force_restart" not in re.search(r"^  GOSSAMER_JOIN.*", second["vm"].output, re.M)[0]
    second["pc"].expect("0\nstep ")
    assert int(re.search(r"^step (\d+)$", second["pc"].output, re.M)[1]) >= 20
    former = internet.start("container", from_guide("KEY@203.0.113.1:29700 ").replace("KEY", key_of(first)))
    assert former.wait() != 0 and "has another key" in former.output


@pytest.mark.long
@pytest.mark.parametrize("way", [LINE, FILE], ids=["line", "file"])
def test_trainer(internet, monkeypatch, way):
    internet.install(HERE / "sites_trainer.py")
    monkeypatch.setenv("STEPS", "30")
    finish(terminals := start(internet, from_guide(way)))
    assert all("step 30 gossips among 3 peers" in terminal.output for terminal in terminals.values())
    assert check_trainer_results(internet, SITES) == list(range(30 * 6 * 8))


@pytest.mark.long
def test_evaluation_of_trainer_sends_differences_on_a_slow_link(internet):
    internet.install(HERE / "sites_evaluation.py")
    for name in "vm", "pc":
        internet.limit_uplink(name, 4)
    command = with_one_process(from_guide(LINE)).replace("--peers 3", "--peers 2")
    finish(terminals := start(internet, command, ["pc"]))
    for terminal in terminals.values():
        # A float32 all-reduce of two peers sends 4. Up to three exchanges of one bit count too.
        assert 1 <= float(re.search(r"([\d.]+) bytes per parameter$", terminal.output, re.M)[1]) < 2


@pytest.mark.long
def test_elastic_trainer_survives_a_new_address_and_a_new_first_machine(internet, monkeypatch):
    def wait_for_steps(name):
        for _ in range(3):
            terminals[name].expect("gossips among 3 peers", since=len(terminals[name].output))

    internet.install(HERE / "sites_trainer.py")
    monkeypatch.setenv("STEPS", "200")
    (internet.disk("container") / "slow").touch()
    terminals = start(internet, from_guide(LINE).replace(" -- ", " --set membership.mode=elastic -- "))
    replacement = from_guide(":29700,").replace("KEY", key_of(terminals))
    wait_for_steps("pc")
    internet.move("pc")
    wait_for_steps("pc")

    internet.drop("vm", "")
    terminals.pop("vm").kill()
    terminals["spare"] = internet.start("spare", "GOSSAMER_RANK=0 " + replacement)
    terminals["spare"].expect("this machine is peer 0 of 3")
    wait_for_steps("spare")
    (internet.disk("container") / "slow").unlink()
    finish(terminals)
    check_trainer_results(internet, terminals)


@pytest.mark.long
def test_elastic_job_resumes_after_its_only_open_port_restarts(internet, monkeypatch):
    monkeypatch.setenv("STEPS", "1000000")
    command = with_one_process(from_guide(LINE))
    command = command.replace("--peers 3", "--peers 2 --set membership.mode=elastic")
    terminals = start(internet, command, ["pc"])
    terminals["pc"].expect("step 20")
    terminals["vm"].kill()
    internet.start("vm", command).expect("resuming from step")


@pytest.mark.long
@pytest.mark.parametrize(
    ("others", "processes"),
    [(["pc"], 1), (["pc", "container"], 1), (["pc"], 2)],
    ids=["two", "three", "nodes"],
)
def test_clean_restart_of_the_only_open_port_does_not_split_the_job(internet, others, processes):
    internet.install(HERE / "sites_members.py")
    internet.drop("container", "iifname eth0 ct state new")
    command = from_guide(LINE) if processes == 2 else with_one_process(from_guide(LINE))
    command = command.replace("--peers 3", f"--peers {1 + len(others)} --set membership.mode=elastic")
    terminals = start(internet, command, others)
    together = f"training with {len(terminals)} members"
    terminals["pc"].expect(together)
    terminals["vm"].interrupt()
    assert terminals["vm"].wait() == 130
    terminals["vm"] = internet.start("vm", command)
    terminals["vm"].expect(together)
    for terminal in terminals.values():
        terminal.expect(together, since=len(terminal.output))


@pytest.mark.long
def test_stop_saves_nodes_that_are_waiting_for_a_departed_member(internet):
    """Only the first process of a node hears of the request, and no step boundary follows."""
    internet.install(HERE / "sites_clipping.py")
    internet.drop("container", "iifname eth0 ct state new")
    terminals = start(internet, from_guide(LINE).replace(" -- ", " --set membership.mode=elastic -- "))
    terminals["pc"].expect("step 8")
    terminals["vm"].interrupt()
    terminals["vm"].expect("stopped after saving")
    commands = [internet.start(name, "gossamer stop out/job") for name in ("container", "pc")]
    assert [command.wait() for command in commands] == [0, 0]
    assert [terminal.wait() for terminal in terminals.values()] == [130] * 3
    for name in SITES:
        assert list(internet.disk(name).glob("out/job/checkpoints/*/peer-*.local-1.safetensors"))


@pytest.mark.long
def test_returning_node_follows_the_fragments(internet):
    internet.install(HERE / "sites_clipping.py")
    for name in SITES:
        internet.limit_uplink(name, 1)
    terminals = start(internet, from_guide(LINE).replace(" -- ", " --set membership.mode=elastic -- "))
    terminals["pc"].expect("step 20")
    terminals["pc"].kill()
    terminals["vm"].expect("continuing without it")
    for name in SITES:
        internet.limit_uplink(name, 100)
    terminals["pc"] = internet.start("pc", from_guide(":29700,").replace("KEY", key_of(terminals)))
    terminals["pc"].expect("became a member")
    for name in SITES:
        internet.limit_uplink(name, 1)
    terminals["pc"].expect("the number of fragments is now")
    change, step = re.search(r"(step (\d+): the number of .*)", terminals["pc"].output).groups()
    for terminal in terminals.values():
        terminal.expect(change)
        terminal.expect(f"step {int(step) + 20}")


@pytest.mark.long
def test_every_site_shows_progress_on_slow_links_and_during_a_return(internet, monkeypatch):
    internet.install(HERE / "sites_progress.py")
    monkeypatch.setenv("STEPS", "180")
    for name, megabits in {"vm": 6, "container": 16, "pc": 4}.items():
        internet.limit_uplink(name, megabits)
    command = with_one_process(from_guide(LINE)).replace(" -- ", " --set membership.mode=elastic -- ")
    terminals = start(internet, command)
    terminals["vm"].expect("times as fast")
    lost = terminals["pc"]
    lost.kill()
    terminals["container"].expect("continuing without it")
    terminals["vm"].expect("continuing without it")
    replacement = with_one_process(from_guide(":29700,")).replace("KEY", key_of(terminals))
    terminals["pc"] = internet.start("pc", replacement)
    finish(terminals)

    def shows(terminal, transfer):
        return re.search(transfer + r".*: [\d.]+ .?B of [\d.]+ MB, .+ left", terminal.output)

    assert shows(terminals["vm"], "starting .* sending to peer 1")
    assert shows(terminals["container"], "starting .* receiving from peer 0")
    assert shows(lost, "exact start .* averaging gradients")
    assert shows(terminals["container"], "training .* sending to peer 2")
    assert shows(terminals["pc"], "joining .* receiving from peer 1")
    for terminal in terminals.values():
        assert shows(terminal, "finishing .* averaging the model")
        assert terminal.longest_silence_s < 60
        assert not re.search(r"\b(round|view|incarnation)\b", terminal.output)
        assert all("peer 2" in line for line in re.findall("warning .*", terminal.output))


def start_skypilot_task(internet):
    script = yaml.safe_load(from_guide("# task.yaml"))["run"].strip()
    variables = f"KEY={'5a' * 32} SKYPILOT_NUM_NODES=2 SKYPILOT_NODE_IPS='203.0.113.1\n203.0.113.4'"
    terminals = {}
    for rank, name in enumerate(["vm", "spare"]):
        terminals[name] = internet.start(name, f"{variables} SKYPILOT_NODE_RANK={rank}; {script}")
    return terminals


@pytest.mark.long
def test_skypilot_task(internet):
    finish(start_skypilot_task(internet))


def start_with_line_of_guide(internet, line, flags=""):
    terminals = start(internet, from_guide(LINE).replace(" -- ", f" {flags} -- "), ["container"])
    terminals["pc"] = internet.start("pc", from_guide(line).replace("KEY", key_of(terminals)))
    return terminals


JOBS_OF_GUIDE = {
    "line": lambda internet: start_with_line_of_guide(internet, "KEY@203.0.113.1:29700 "),
    "elastic": lambda internet: start_with_line_of_guide(
        internet, ":29700,", "--set membership.mode=elastic"
    ),
    "file": lambda internet: start(internet, from_guide(FILE)),
    "skypilot": start_skypilot_task,
}


@pytest.mark.long_except("line")
@pytest.mark.parametrize("job", JOBS_OF_GUIDE)
def test_each_machine_exposes_one_port(internet, job):
    internet.install(HERE / "sites_torch.py")
    for name in PORTS:  # by default, Gloo listens on the address of the host name
        (internet.disk(name) / "hosts").write_text(f"127.0.0.1 localhost\n{PRIVATE} ubuntu\n")
    for name, terminal in JOBS_OF_GUIDE[job](internet).items():
        terminal.expect("gossiping")
        assert internet.public_sockets(name) == {"tcp/7000" if name == "container" else "tcp/29700"}
        assert "listens on all addresses" not in terminal.output


@pytest.mark.long
def test_torchrun_is_refused(internet):
    command = with_one_process(from_guide(LINE)).replace("python", "torchrun --standalone")
    start(internet, command, others=())["vm"].expect("instead of torchrun or another launcher")


@pytest.mark.long
def test_doctor_tests_the_links_between_machines_of_one_name(internet):
    terminals = start(internet, from_guide("doctor"))
    sockets = set()
    while terminals["vm"].process.poll() is None:
        sockets |= internet.public_sockets("vm")
        time.sleep(0.1)
    finish(terminals)
    assert sockets == {"tcp/29700"}
    report = terminals["vm"].output
    assert "Tested 6 of the 6" in report and "port 29700 of 203.0.113.3 (ubuntu#3) is blocked" in report


@pytest.mark.long
@pytest.mark.parametrize("rank", ["", "GOSSAMER_RANK=1"], ids=["launcher", "doctor"])
@pytest.mark.parametrize(
    ("packets", "cause"),
    [("tcp dport 29700", "port 29700 of 203.0.113.1 is blocked"), ("meta length > 1280", "loses large ones")],
    ids=["port", "mtu"],
)
def test_broken_path_is_named(internet, monkeypatch, rank, packets, cause):
    monkeypatch.setenv("GOSSAMER_TIMEOUTS_JOIN", "30s")
    internet.drop("vm", packets)
    key = key_of(start(internet, from_guide("doctor"), others=()))
    line = f"{rank} GOSSAMER_JOIN={key}@203.0.113.1:29700 gossamer run --peers 3 --"
    pc = internet.start("pc", f"{line} gossamer doctor --fabric")
    assert pc.wait() != 0 and cause in pc.output
