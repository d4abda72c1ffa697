"""A script for emulated_faults_test.py. It imitates its computation, so the CPU's speed hardly matters."""

import json
import sys
import time

import numpy

import gossamer

NAP_S = 0.1


def compute(seconds):
    """Takes short naps, so that a suspension stops the step as it would stop a computation."""
    while seconds > 0:
        began = time.monotonic()
        time.sleep(min(seconds, NAP_S))
        seconds -= min(time.monotonic() - began, 2 * NAP_S)


def train(parameters, steps, evaluated_step, step_seconds=0, **settings):
    model = numpy.zeros(parameters, numpy.float32)
    with gossamer.Session(model, **settings) as session:
        for step in session.steps(steps):
            compute(step_seconds)
            model[::97] += 1e-3 * session.rank * (-1) ** step
            session.exchange(model, 1e-3)
            if step == evaluated_step:
                with session.averaged_model():
                    pass
        session.finish(model)


if __name__ == "__main__":
    train(**json.loads(sys.argv[1]))
