"""Only the runtime's watchdog limits how long the processes of a node wait for each other."""

import datetime
import time

import torch.distributed as dist
from helpers.training import mlp, sgd, train
from launching import launch

import gossamer


def test_extend_timeout_outlasts_the_timeout_of_pytorch():
    def run():
        dist.init_process_group("gloo")
        dist.distributed_c10d.default_pg_timeout = datetime.timedelta(seconds=1)
        model = mlp()
        optimizer = sgd(model)
        with gossamer.join(model, optimizer, "d-psgd", node_group=gossamer.node_group(2), out=None) as gossip:
            with gossip.extend_timeout(3600):
                if gossip.rank == 0:
                    time.sleep(2)
            train(model, optimizer, 2)
        return gossip.step

    assert launch(run, 4) == [2] * 4
