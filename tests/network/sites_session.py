"""A script for across_sites_test.py that starts quickly, because it does not import PyTorch."""

import os

import numpy

import gossamer

model = numpy.zeros(4096, "float32")
with gossamer.Session(model, exact_steps=0, out="out") as session:
    for step in session.steps(int(os.environ.get("STEPS", 10))):
        print(f"step {step}\n", end="")  # one write, which no line of the log can interrupt
        model -= 0.1 * (model - session.rank)
        session.exchange(model, 0.1)
    session.finish(model)
numpy.save("result.npy", model)
