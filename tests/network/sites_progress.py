"""A silent script for across_sites_test.py, each of whose transfers takes long on a slow link."""

import os
import time

import numpy

import gossamer

SIZE = 3_000_000
model = numpy.random.default_rng().standard_normal(SIZE, "float32")  # so rank 0 has to send its weights
state = {"history": numpy.ones(2 * SIZE, "float32")}
with gossamer.Session(model, state=state, exact_steps=1, exact_dtype="bf16", out="out") as session:
    for step in session.steps(int(os.environ["STEPS"])):
        time.sleep(1)
        gradient = model - numpy.float32(session.rank)
        session.gradient(gradient, 0.01)
        model -= 0.01 * gradient
        session.exchange(model, 0.01, loss=1 / (step + 1))
    session.finish(model)
