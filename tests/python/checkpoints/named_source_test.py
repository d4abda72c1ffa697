"""Continuing from a run, its checkpoint directory or one step, compared with the run's own history."""

import shutil
from pathlib import Path

import numpy
import pytest
from launching import launch

import gossamer

# The path, and the step that it stands for.
SOURCES = {
    "trunk": 12,
    "trunk/": 12,
    "trunk/checkpoints": 12,
    "trunk/checkpoints/4": 4,
    "trunk/checkpoints/8/": 8,
    "renamed": 4,
    "link": 8,
}


def run(prepare=lambda session: None, out="branch", total=12, peers=2, **settings):
    """Returns each peer's model before each of its steps."""

    def train():
        model, history = numpy.zeros(4, "float32"), {}
        checkpoint = {"every": "4 steps", "keep": 10}
        with gossamer.Session(model, "d-psgd", out=out, checkpoint=checkpoint, **settings) as session:
            prepare(session)
            for step in session.steps(total):
                history[step] = model.tolist()
                model += numpy.sin(step + session.rank + model)
                session.exchange(model, 0.1)
            session.finish(model)
        return history

    return launch(train, peers)


def reading(path):
    return lambda session: session.resume(path, read_only=True)


def trunk_files():
    return {path: path.read_bytes() for path in Path("trunk/checkpoints").rglob("*") if path.is_file()}


def since(step, histories):
    return [{key: model for key, model in history.items() if key >= step} for history in histories]


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    directory = tmp_path_factory.mktemp("source")
    run(out=directory / "trunk")
    return directory / "trunk", run(out=directory / "uninterrupted", total=14)


@pytest.fixture(autouse=True)
def reference(saved, tmp_path, monkeypatch):
    """Provides a run of 12 steps in `trunk`, and returns the history of one with 14."""
    monkeypatch.chdir(tmp_path)
    shutil.copytree(saved[0], "trunk")
    shutil.copytree("trunk/checkpoints/4", "renamed")
    Path("link").symlink_to("trunk/checkpoints/8")
    return saved[1]


@pytest.mark.parametrize(("path", "step"), SOURCES.items())
def test_any_source_is_read_and_left_alone(path, step, reference):
    before = trunk_files()
    assert run(reading(path), total=14) == since(step, reference)
    mean = numpy.mean([history[step] for history in reference], axis=0)
    for history in run(lambda session: session.start_from(path), "new", total=1):
        numpy.testing.assert_allclose(history[0], mean, rtol=1e-6)
    assert trunk_files() == before


@pytest.mark.parametrize("settings", [{"peers": 3}, {"membership": {"mode": "elastic"}}], ids=str)
def test_other_peers_continue_from_the_average_of_a_step(settings, reference):
    mean = numpy.mean([history[4] for history in reference], axis=0)
    for history in run(reading("trunk/checkpoints/4"), **settings):
        assert min(history) == 4
        numpy.testing.assert_allclose(history[4], mean, rtol=1e-6)


@pytest.mark.parametrize("own", [None, "elsewhere"])
@pytest.mark.parametrize("read_only", [False, True])
def test_restarted_branch_continues_itself_after_its_source_is_pruned(own, read_only, reference):
    def prepare(session):
        if own:
            session.resume(own)
        assert session.resume("trunk/checkpoints/4", read_only=read_only)

    assert min(run(prepare, total=7)[0]) == 4
    shutil.rmtree("trunk/checkpoints/4")
    assert run(prepare, total=14) == since(7, reference)


def test_step_on_one_disk_is_enough():
    histories = run(lambda session: session.resume(["blank/4", "trunk/checkpoints/4"][session.rank]))
    assert [min(history) for history in histories] == [4, 4]
    assert not Path("blank").exists()


def test_run_that_is_not_read_only_receives_the_checkpoints(reference):
    def prepare(session):
        session.resume("trunk")
        session.save("trunk")

    assert run(prepare, total=14) == since(12, reference)
    assert Path("trunk/checkpoints/14/manifest.json").exists()
    assert not list(Path("trunk").glob("[0-9]*"))


def test_job_may_name_its_own_newest_step(reference):
    assert run(reading("trunk/checkpoints/12"), "trunk", total=14) == since(12, reference)


@pytest.mark.parametrize(
    ("prepare", "settings", "message"),
    [
        (reading("trunk/chekpoints"), {}, "has no checkpoint"),
        (reading("trunk/checkpoints/5"), {}, "has kept: 4, 8, 12"),
        (reading("trunk/checkpoints/5"), {"out": "trunk"}, "has kept: 4, 8, 12"),
        (lambda session: session.resume("trunk/checkpoints/5"), {}, "has kept: 4, 8, 12"),
        (lambda session: session.start_from("trunk/checkpoints/5"), {}, "has kept: 4, 8, 12"),
        (lambda session: session.resume("renamed"), {}, "read_only=True"),
        (reading("trunk/checkpoints/4"), {"out": "trunk"}, "cannot go back to step 4"),
        (reading("link"), {"out": "trunk"}, "cannot go back to step 8"),
        (reading("trunk"), {"out": "trunk", "force": True}, "would replace"),
    ],
)
def test_source_is_never_ignored(prepare, settings, message):
    before = trunk_files()
    with pytest.raises(gossamer.Error, match=message):
        run(prepare, **settings)
    assert trunk_files() == before


def test_damaged_step_is_not_replaced_by_another():
    Path("trunk/checkpoints/8/manifest.json").unlink()
    with pytest.raises(gossamer.Error, match="none is usable.*name another checkpoint"):
        run(lambda session: session.resume("trunk/checkpoints/8"))


def test_rollback_logs_only_the_step_that_it_resumes_from(capsys):
    run(reading("trunk/checkpoints/4"))
    output = capsys.readouterr().out
    assert "resuming from step 4" in output and "from step 0" not in output
