"""Scripts for which torch.distributed spans one machine of the job, as under --nproc-per-node."""

import os

import pytest
import torch
import torch.distributed as dist
from helpers.nodes import needs_fsdp, on_machines, replicate, shard
from helpers.training import loss_of, mlp, raises, sgd
from torch.distributed import all_reduce

import gossamer


def train(model, optimizer, each_step=lambda gossip: None, **settings):
    with gossamer.join(model, optimizer, exact_steps=2, out=None, **settings) as gossip:
        for step in gossip.steps(4):
            optimizer.zero_grad()
            loss_of(model, step, gossip.rank).backward()
            optimizer.step()
            each_step(gossip)
    return gossip.step


@pytest.mark.parametrize("size", [1, 2])
def test_refuses_what_combines_values_over_one_machine(size, tmp_path):
    def each_step(gossip):
        count = torch.ones(1)
        for call, remedy in [
            (lambda: all_reduce(count), "gossip.all_reduce()"),
            (lambda: dist.all_reduce(count, group=dist.group.WORLD, async_op=True), "gossip.estimate_mean()"),
            (lambda: dist.reduce(count, 0), "gossip.all_reduce()"),
            (lambda: dist.all_gather([count.clone() for _ in range(size)], count), "gossip.all_gather()"),
            (lambda: dist.all_gather_object([None] * size, 1), "gossip.all_gather()"),
        ]:
            with raises(f"has {size} of the job's {2 * size} processes", remedy, "node_group="):
                call()
        dist.barrier()
        assert gossip.all_reduce(count, "sum") == 2 * size

    def run():
        model, count = mlp(), torch.ones(1)
        dist.all_reduce(count)  # before joining, nothing is known about the job
        train(model, sgd(model), each_step)
        with raises(f"has {size} of the job's {2 * size} processes", "before finish()", "node_group="):
            all_reduce(count)
        with raises("gossip.all_gather() before finish()"):
            dist.all_gather_object([None] * size, 1)
        dist.barrier()
        dist.broadcast(count, 0)
        return count.item()

    assert on_machines(run, size, tmp_path) == [size] * 2 * size


def test_metric_of_the_final_model_covers_the_job_before_finish(tmp_path):
    def run():
        model = mlp()
        with gossamer.join(model, optimizer := sgd(model), exact_steps=0, out=None) as gossip:
            for step in gossip.steps(3):
                loss_of(model, step, gossip.rank).backward()
                optimizer.step()
            with gossip.averaged_model():
                mean = gossip.all_reduce(loss_of(model, 9, gossip.rank).item())
        assert mean == pytest.approx(sum(loss_of(model, 9, shard).item() for shard in range(2)) / 2)

    on_machines(run, 1, tmp_path)


@pytest.mark.parametrize("has_variable", [True, False], ids=["WORLD_SIZE", "by hand"])
def test_refuses_a_default_group_that_is_created_after_joining(has_variable, tmp_path):
    def reduce_in_new_group(*_):
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        with raises("has 1 of the job's 2 processes"):
            all_reduce(torch.ones(1))
        dist.destroy_process_group()

    def run():
        dist.destroy_process_group()
        if not has_variable:
            for name in "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GOSSAMER_NPROC_PER_NODE":
                del os.environ[name]
        model = mlp()
        train(model, sgd(model), reduce_in_new_group)
        if has_variable:
            reduce_in_new_group()

    on_machines(run, 1, tmp_path)


def test_next_job_may_declare_that_the_machine_is_meant(tmp_path):
    def run():
        model, count = mlp(), torch.ones(1)
        train(model, sgd(model))
        train(model, sgd(model), node_group=dist.group.WORLD)
        dist.all_reduce(count)
        return count.item()

    assert on_machines(run, 2, tmp_path) == [2] * 4


@pytest.mark.long_except("1-join")
@pytest.mark.parametrize("place", ["join", "collective"])
@pytest.mark.parametrize("size", [1, 2])
def test_node_group_says_that_the_machine_is_meant(size, place, tmp_path):
    def run():
        model, node, count = mlp(), gossamer.node_group(), torch.ones(1)
        if place == "join":
            train(model, sgd(model), lambda _: dist.all_reduce(count), node_group=node)
            dist.all_reduce(count)
        else:
            train(model, sgd(model), lambda _: dist.all_reduce(count, group=node))
            dist.all_reduce(count, group=node)
        return count.item()

    assert on_machines(run, size, tmp_path) == [size**5] * 2 * size


class Communicating(torch.optim.SGD):
    def step(self, closure=None):
        dist.all_reduce(torch.ones(1))
        return super().step(closure)


@pytest.mark.long_except("optimizer")
@pytest.mark.parametrize("user", ["optimizer", "ddp", pytest.param("fsdp", marks=needs_fsdp)])
def test_optimizers_and_parallelism_may_use_the_world(user, tmp_path):
    def run():
        model = mlp()
        if user == "optimizer":
            return train(model, Communicating(model.parameters(), lr=0.1), lr_scale=1)
        model = (shard if user == "fsdp" else replicate)(model, dist.group.WORLD)
        steps = train(model, sgd(model))
        loss_of(model, 0).backward()  # also after finish()
        return steps

    assert on_machines(run, 2, tmp_path) == [4] * 4


def test_refuses_batches_that_are_chosen_by_the_repeating_ranks(tmp_path):
    def run():
        model = mlp()
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, out=None) as gossip:
            for step in gossip.steps(10):
                loss_of(model, step, dist.get_rank()).backward()
                optimizer.step()

    with raises("identical batches", "gossip.rank"):
        on_machines(run, 1, tmp_path)
