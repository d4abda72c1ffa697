# Image for the Kubernetes example in docs/clusters.md: docker build -t gossamer .
#
# The build stage has no CUDA toolkit, so the image exchanges models through host memory.
FROM debian:12-slim AS build
RUN apt-get update && apt-get install -y --no-install-recommends python3-dev python3-venv
WORKDIR /src
COPY tools tools
RUN tools/setup run
COPY . .
RUN python3 -m venv /opt/build && . /opt/build/bin/activate \
    && pip install auditwheel patchelf \
    && pip wheel --no-deps --wheel-dir dist . \
    && auditwheel repair --strip --wheel-dir /wheels dist/*.whl

FROM debian:12-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends python3-venv libucx0 libfabric1 ibverbs-providers \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /wheels /wheels
RUN python3 -m venv /opt/gossamer && /opt/gossamer/bin/pip install --no-cache-dir /wheels/*.whl torch
ENV PATH=/opt/gossamer/bin:$PATH
WORKDIR /workspace
COPY examples examples
CMD ["gossamer", "--help"]
