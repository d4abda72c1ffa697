# Gossamer with its CUDA kernels, PyTorch, and a UCX that supports RDMA and GPU memory:
#
#   docker build -t gossamer .
#   docker run --gpus all --device /dev/infiniband --ulimit memlock=-1 --network host --ipc host gossamer
FROM debian:12-slim AS build
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates
COPY --from=mambaorg/micromamba:2 /bin/micromamba /usr/local/bin/
WORKDIR /src
COPY . .
RUN tools/wheel

FROM debian:12-slim
# torch.compile needs a compiler.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates g++ && rm -rf /var/lib/apt/lists/*
# Debian's UCX lacks CUDA and PyPI's lacks verbs; conda-forge's has both.
COPY --from=mambaorg/micromamba:2 /bin/micromamba /usr/local/bin/
RUN micromamba create -y -p /opt/gossamer -c conda-forge python=3.12 pip ucx libfabric=1.22 libhwloc \
    && micromamba clean -y --all
# Lets Gossamer find UCX, and NCCL find libibverbs. The name sorts last, so that system libraries take precedence.
RUN echo /opt/gossamer/lib > /etc/ld.so.conf.d/zz-gossamer.conf && ldconfig
ENV PATH=/opt/gossamer/bin:$PATH NVIDIA_VISIBLE_DEVICES=all NVIDIA_DRIVER_CAPABILITIES=compute,utility
RUN pip install --no-cache-dir torch
COPY --from=build /src/wheelhouse /wheels
RUN pip install --no-cache-dir /wheels/*.whl
# The IDs are numeric, so that Kubernetes can verify runAsNonRoot.
RUN useradd --create-home --uid 1000 --user-group gossamer && install -d -o gossamer -g gossamer /workspace
USER 1000:1000
WORKDIR /workspace
COPY --chown=1000:1000 examples examples
CMD ["gossamer", "doctor"]
