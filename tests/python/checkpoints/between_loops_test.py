"""The code between two loops runs again on a resume, and must then see the weights that it saw before."""

import copy
import shutil
from pathlib import Path

import pytest
import torch
from gossamer._core import record_clean_exit_now
from helpers.resumable import job, run
from helpers.training import flat, long, mlp, raises
from launching import launch
from torch.optim.swa_utils import AveragedModel


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def stages(totals, stop=None, saves=False, breaks=False, exports=True, out="out"):
    """Exports the model and its average after each stage, and distills from it in the next one."""
    model, teacher = mlp(), mlp(2)
    optimizer, ema = torch.optim.AdamW(model.parameters(), lr=0.01), AveragedModel(model)
    with job(model, optimizer, out=out) as gossip:
        gossip.register_state(ema=ema)
        for total in totals:
            for step in gossip.steps(total + 100 * (breaks and total != totals[-1])):
                x = torch.randn(4, 6, generator=torch.Generator().manual_seed(2 * step + gossip.rank))
                optimizer.zero_grad()
                (model(x) - teacher(x).detach() - 1).square().mean().backward()
                optimizer.step()
                ema.update_parameters(model)
                if gossip.step == stop:
                    gossip.request_stop()
                if breaks and gossip.step == total != totals[-1]:
                    break
            if total == totals[-1] or not exports:
                continue
            teacher = copy.deepcopy(model)
            gossip.average_module(ema)
            with gossip.averaged_model():
                if saves:
                    gossip.save(f"{out}/checkpoints")
                if gossip.rank == 0:
                    torch.save([model.state_dict(), ema.state_dict()], f"{out}-{total}.pt")
            model[-1].load_state_dict(mlp(3)[-1].state_dict())
    return flat(model).tolist(), flat(ema).tolist()


def exported(out="out"):
    return {
        path.name.removeprefix(out): [
            value.tolist() for state in torch.load(path) for value in state.values()
        ]
        for path in Path().glob(f"{out}-*.pt")
    }


def loop_ends():
    return list(Path("out/checkpoints").glob("loop-end-*"))


@pytest.mark.parametrize("options", [{"saves": True}, *long({}, {"breaks": True})], ids=str)
def test_resumed_job_exports_and_copies_the_weights_of_each_stage(options):
    for stop in 33, 38:
        launch(stages, 2, [30, 35, 40], stop, **options)
    resumed = launch(stages, 2, [30, 35, 40], **options)
    assert resumed == launch(stages, 2, [30, 35, 40], **options, out="whole")
    assert len(exported()) == 2 and exported() == exported("whole")
    assert len(loop_ends()) == 4


def test_finished_job_leaves_its_exports_as_they_were():
    def script():
        stages([30, 35])
        record_clean_exit_now()  # a fork does not run the handlers of exit()

    launch(script, 2)
    before = Path("out-30.pt").read_bytes()
    assert Path("out/checkpoints/.exits/1").exists()
    launch(script, 2)
    assert Path("out-30.pt").read_bytes() == before


def test_single_loop_leaves_no_weights_behind():
    run(stages, [3])
    assert not loop_ends()


@pytest.mark.parametrize("cause", ["many loops", "lost file"])
def test_export_without_the_earlier_weights_is_refused(cause):
    totals = list(range(2, 26, 2)) if cause == "many loops" else [10, 24]
    run(stages, totals, 23)
    assert len(loop_ends()) == (cause == "lost file")
    for path in loop_ends():
        shutil.move(path, "elsewhere")
    before = exported()
    with raises("ConfigError", "lacks the weights", "strict_checks=false"):
        run(stages, totals)
    assert exported() == before
    run(stages, totals, exports=False)


def test_ranks_that_do_not_all_call_epochs_are_told_how_to_go_on():
    def train(allow_uneven):
        model = mlp()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with job(model, optimizer, out=None) as gossip:
            batches = gossip.steps(3)
            if gossip.rank == 0:
                epochs = gossip.epochs(range(3), 1, allow_uneven=allow_uneven)
                batches = (batch for _, rest in epochs for batch in rest)
            for _ in batches:
                optimizer.zero_grad()
                model(torch.ones(6)).sum().backward()
                optimizer.step()
        return gossip.step

    with raises("epochs() without allow_uneven=True"):
        launch(train, 2, False)
    assert launch(train, 2, True) == [3, 3]
