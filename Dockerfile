# Builds two images: `operator` (the controller, and the runtime that it puts into worker pods) and `trainer` (PyTorch and
# the examples). Jobs can use any other image with PyTorch instead of `trainer`. The other targets are for the demo and tests.
#
#   docker build --target operator -t local.invalid/disttrain/operator:dev .
#   docker build --target trainer  -t local.invalid/disttrain/trainer:dev .
#   docker build --target trainer  -t local.invalid/disttrain/trainer:dev-cpu --build-arg TORCH_VARIANT=cpu .
#
# Without Docker, `python -m dev.cluster image-build` builds this file with buildah.
# Two optional build secrets pass the build machine's package settings without storing them in an image:
# `packages` (a shell file that exports pip, uv and conda settings) and `certificates` (a PEM bundle).

ARG BASE_IMAGE=docker.io/library/debian:bookworm-slim
# `cuda` installs the standard torch wheel. `cpu` installs conda-forge's much smaller CPU-only build (x86-64 only).
ARG TORCH_VARIANT=cuda

# ---------------------------------------------------------------- installer: Python, uv, a user and an empty environment
# A .pth file puts /opt/disttrain on the import path, so a code change only rebuilds the layers that copy code.
# uv (45 MB) stays in the image, so that a derived image can add packages. BusyBox is the bundle's shell.
FROM ${BASE_IMAGE} AS installer
ENV PATH=/opt/venv/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    UV_PYTHON=/opt/venv/bin/python \
    UV_NO_CACHE=1
RUN --mount=type=secret,id=packages --mount=type=secret,id=certificates \
    if [ -f /run/secrets/packages ]; then . /run/secrets/packages; fi \
 && export DEBIAN_FRONTEND=noninteractive \
 && packages="python3 python3-distutils python3-pip-whl ca-certificates busybox-static" \
 && { dpkg --status $packages > /dev/null 2>&1 \
      || { apt-get update -qq && apt-get install -y -qq --no-install-recommends $packages > /dev/null; }; } \
 && PYTHONPATH="$(echo /usr/share/python-wheels/pip-*.whl)" \
    python3 -m pip install --quiet --no-cache-dir --root-user-action=ignore --target /tmp/uv uv==0.14.1 \
 && cp /tmp/uv/bin/uv /usr/local/bin/uv \
 && rm -rf /tmp/uv /var/lib/apt/lists/* /var/cache/apt /var/log/apt /var/log/dpkg.log \
 && groupadd --gid 1000 disttrain \
 && useradd --uid 1000 --gid 1000 --create-home --shell /bin/sh disttrain \
 && uv venv --quiet --python /usr/bin/python3 /opt/venv \
 && mkdir /opt/disttrain \
 && echo /opt/disttrain > "$(python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/disttrain.pth"

# ---------------------------------------------------------------- requirements: versions and checksums from uv.lock
# The lists get a fixed timestamp, so an unrelated change to pyproject.toml does not invalidate the layers that use them.
FROM installer AS requirements
COPY pyproject.toml uv.lock /tmp/project/
RUN list() { name=$1; shift; uv export --quiet --project /tmp/project --frozen --no-emit-project --no-header "$@" -o "/tmp/$name.txt"; } \
 && list operator --extra operator --prune safetensors --prune xxhash \
 && list trainer --extra worker --extra examples --prune torch \
 && list conda --only-group conda \
 && list constraints --extra dev --extra worker --no-hashes --prune torch \
 && touch --date=@0 /tmp/operator.txt /tmp/trainer.txt /tmp/conda.txt /tmp/constraints.txt

# ---------------------------------------------------------------- python: Python 3.15 from conda-forge
# Debian's Python is too old for the operator, and only runs the installers.
FROM installer AS conda
COPY dev/conda.py /tmp/conda/
COPY --from=requirements /tmp/conda.txt /tmp/conda/
RUN --mount=type=secret,id=packages --mount=type=secret,id=certificates \
    if [ -f /run/secrets/packages ]; then . /run/secrets/packages; fi \
 && uv pip install --quiet --no-deps --require-hashes --target /tmp/conda --requirements /tmp/conda/conda.txt \
 && rm -r /opt/venv

FROM conda AS python-build
COPY dev/locks/python-x86_64.json dev/locks/python-aarch64.json /tmp/conda/
# The link makes Python trust the certificates that a derived image adds with update-ca-certificates.
RUN --mount=type=secret,id=packages --mount=type=secret,id=certificates \
    if [ -f /run/secrets/packages ]; then . /run/secrets/packages; fi \
 && /usr/bin/python3 /tmp/conda/conda.py "/tmp/conda/python-$(uname -m).json" /usr/local/python \
 && ln -sf /etc/ssl/certs/ca-certificates.crt /usr/local/python/ssl/cert.pem \
 && /usr/local/python/bin/python -m compileall -q -j 0 -x '/(test|idlelib|tkinter|turtledemo)/' /usr/local/python/lib/python3.15

FROM installer AS python
COPY --from=python-build /usr/local/python /usr/local/python
RUN uv venv --quiet --clear --python /usr/local/python/bin/python /opt/venv \
 && echo /opt/disttrain > "$(python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/disttrain.pth"

# ---------------------------------------------------------------- torch: one stage per variant
# torch.compile needs g++. Without ibverbs-providers, NCCL silently falls back from InfiniBand to TCP.
FROM python AS torch-cuda
# Optionally another package index, and another version within the tested range (2.14 to 2.16).
ARG TORCH_INDEX=
ARG TORCH_VERSION=2.16
RUN --mount=type=secret,id=packages --mount=type=secret,id=certificates \
    if [ -f /run/secrets/packages ]; then . /run/secrets/packages; fi \
 && export DEBIAN_FRONTEND=noninteractive \
 && apt-get update -qq \
 && apt-get install -y -qq --no-install-recommends g++ ibverbs-providers > /dev/null \
 && rm -rf /var/lib/apt/lists/* /var/cache/apt /var/log/apt /var/log/dpkg.log \
 && uv pip install --quiet --compile-bytecode ${TORCH_INDEX:+--index "$TORCH_INDEX"} "torch==${TORCH_VERSION}.*"

# conda-forge has no torch for Python 3.15, so a conda environment with Python 3.13 replaces the virtual environment.
# torch uses none of the MKL interfaces that are removed.
FROM installer AS torch-cpu
COPY dev/conda.py dev/locks/torch-cpu.json /tmp/conda/
COPY --from=requirements /tmp/conda.txt /tmp/conda/
RUN --mount=type=secret,id=packages --mount=type=secret,id=certificates \
    if [ -f /run/secrets/packages ]; then . /run/secrets/packages; fi \
 && uv pip install --quiet --no-deps --require-hashes --target /tmp/conda --requirements /tmp/conda/conda.txt \
 && rm -rf /opt/venv \
 && /usr/bin/python3 /tmp/conda/conda.py /tmp/conda/torch-cpu.json /opt/venv \
 && echo /opt/disttrain > "$(python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/disttrain.pth" \
 && cd /opt/venv/lib \
 && rm -rf /tmp/conda libmkl_*ilp64* libmkl_gf_* libmkl_tbb_* libmkl_scalapack_* libmkl_blacs_* libarcher* libompd*

# Only for the demo image of the local cluster, whose builder mounts the packages of the `cpu` variant at /opt/venv and
# later loads that directory as a layer (dev/cluster/images/mounted.py). A change to the lock repeats the later steps.
FROM installer AS torch-mounted
LABEL dev.disttrain.mounted=/opt/venv
COPY dev/locks/torch-cpu.json /tmp/conda/
RUN echo /opt/disttrain > "$(python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/disttrain.pth"

FROM torch-${TORCH_VARIANT} AS torch

# ---------------------------------------------------------------- demo: torch and the digits example, without the frameworks
# Importing the example compiles only the modules that it uses, which are a fraction of all.
FROM torch AS demo
COPY --from=requirements /tmp/constraints.txt /tmp/
RUN --mount=type=secret,id=packages --mount=type=secret,id=certificates \
    if [ -f /run/secrets/packages ]; then . /run/secrets/packages; fi \
 && unset PYTHONDONTWRITEBYTECODE \
 && { python -W ignore -c 'import torch._dynamo, torch.distributed.tensor; torch.optim.AdamW([torch.ones(1)]).step()' & torch=$!; } \
 && grep -v '^numpy==' /tmp/constraints.txt > /tmp/others.txt \
 && uv pip install --quiet --constraints /tmp/others.txt scikit-learn \
 && python -c 'import sklearn.datasets, asyncio, ssl' \
 && wait $torch
COPY examples/digits /opt/disttrain/digits
# As in the trainer image, this copy lends the job its bytecode.
COPY trainer_image /opt/disttrain
RUN python -m compileall -q --invalidation-mode checked-hash /opt/disttrain
ENV HOME=/home/disttrain
USER 1000:1000

# ---------------------------------------------------------------- frameworks: what the trainer and the stock image share
# torch.compile needs g++. To save time, apt runs in the background, and what training does not import is not compiled.
FROM torch AS frameworks
COPY --from=requirements /tmp/constraints.txt /tmp/
RUN --mount=type=secret,id=packages --mount=type=secret,id=certificates \
    if [ -f /run/secrets/packages ]; then . /run/secrets/packages; fi \
 && export DEBIAN_FRONTEND=noninteractive \
 && { (command -v g++ || { apt-get update -qq && apt-get install -y -qq --no-install-recommends g++; }) > /dev/null & apt=$!; } \
 && uv pip install --quiet --constraints /tmp/constraints.txt transformers accelerate \
 && python -m compileall -q -j 0 -x '/(tests?|testing/_internal|idlelib|networkx|setuptools|scikit_build_core)/' /opt/venv/lib/python3.?? \
 && wait $apt \
 && rm -rf /var/lib/apt/lists/* /var/cache/apt /var/log/apt /var/log/dpkg.log

# ---------------------------------------------------------------- stock: test images that contain nothing of disttrain
FROM frameworks AS stock
RUN --mount=type=secret,id=packages --mount=type=secret,id=certificates \
    if [ -f /run/secrets/packages ]; then . /run/secrets/packages; fi \
 && uv pip install --quiet --compile-bytecode --constraints /tmp/constraints.txt lightning \
 && userdel --remove disttrain 2> /dev/null \
 && rm -r /opt/disttrain /opt/venv/lib/python3.??/site-packages/disttrain.pth /usr/local/bin/uv /tmp/constraints.txt \
 && install -d -o 1000 /app
WORKDIR /app

# The oldest Python, torch and NumPy, in a conda environment that is not on PATH.
FROM conda AS stock-oldest
COPY dev/locks/stock-oldest.json /tmp/conda/
RUN --mount=type=secret,id=packages --mount=type=secret,id=certificates \
    if [ -f /run/secrets/packages ]; then . /run/secrets/packages; fi \
 && /usr/bin/python3 /tmp/conda/conda.py /tmp/conda/stock-oldest.json /opt/conda/envs/train \
 && uv pip install --quiet --compile-bytecode --python /opt/conda/envs/train 'transformers==5.*' accelerate 'numpy<2' \
 && /opt/conda/envs/train/bin/python -m compileall -q -j 0 -x '/(tests?|testing/_internal)/' /opt/conda/envs/train/lib/python3.10 \
 && rm -r /tmp/conda /opt/disttrain /usr/local/bin/uv

# The newest Python and torch, from pip in a virtual environment, without NumPy. It takes 6 GB.
FROM python AS stock-newest
RUN --mount=type=secret,id=packages --mount=type=secret,id=certificates \
    if [ -f /run/secrets/packages ]; then . /run/secrets/packages; fi \
 && /usr/local/python/bin/python -m venv --clear /opt/venv \
 && uv pip install --quiet --compile-bytecode 'torch==2.16.*' \
 && rm -r /opt/disttrain /usr/local/bin/uv

# ---------------------------------------------------------------- bundle: what an init container copies into worker pods
# It must work with every supported Python. Compiled modules have the version in their names, so they share a directory.
# Only xxhash needs one for each version. obstore has one for 3.10, and one with the stable ABI for later versions.
FROM python AS bundle-packages
COPY dev/locks/bundle.txt dev/locks/bundle-remote.txt dev/locks/bundle-git.txt dev/locks/bundle-hub.txt \
     dev/locks/bundle-pip.txt /tmp/
WORKDIR /opt/bundle
RUN --mount=type=secret,id=packages --mount=type=secret,id=certificates \
    if [ -f /run/secrets/packages ]; then . /run/secrets/packages; fi \
 && add() { uv pip install --quiet --no-deps --require-hashes --only-binary :all: --python-version "$1" \
      --python-platform "$(uname -m)-manylinux_2_28" --target "$2" --requirements "$3"; } \
 && add 3.10 packages /tmp/bundle.txt && add 3.10 /tmp/pip /tmp/bundle-pip.txt \
 && add 3.10 git /tmp/bundle-git.txt && add 3.10 hub /tmp/bundle-hub.txt \
 && find packages git hub -name '*.cpython-*.so' -delete \
 && sed -n '/^xxhash==/,/[^\\]$/p' /tmp/bundle.txt > /tmp/xxhash.txt \
 && for version in 3.10 3.11 3.12 3.13 3.14 3.15; do \
      add $version /tmp/$version /tmp/xxhash.txt && cp /tmp/$version/xxhash/*.so packages/xxhash || exit 1; done \
 && add 3.10 remote /tmp/bundle-remote.txt && add 3.11 /tmp/remote /tmp/bundle-remote.txt \
 && cp /tmp/remote/obstore/*.abi3.so remote/obstore \
 && (cd /tmp/pip && python -m zipfile --create /opt/bundle/pip.zip pip) \
 && install -D /bin/busybox bin/sh \
 && rm -rf packages/bin git/bin hub/bin hub/hf_xet* packages/.lock remote/.lock git/.lock hub/.lock /tmp/*

# ---------------------------------------------------------------- operator
# The operator does not import the generated classes of the Kubernetes client, which would take most of the time to compile.
FROM bundle-packages AS operator-packages
COPY --from=requirements /tmp/operator.txt /tmp/requirements.txt
RUN --mount=type=secret,id=packages --mount=type=secret,id=certificates \
    if [ -f /run/secrets/packages ]; then . /run/secrets/packages; fi \
 && uv pip install --quiet --no-deps --require-hashes --requirements /tmp/requirements.txt \
 && python -m compileall -q -x '/kubernetes/(.*/)?(api|models|test|e2e_test)/[^_]' /opt/venv/lib

FROM operator-packages AS operator
COPY trainer_image/bundle /opt/bundle
COPY trainer_image/disttrain_runtime /opt/bundle/lib/disttrain_runtime
COPY trainer_image/disttrain_contract /opt/bundle/lib/disttrain_contract
COPY operator /opt/disttrain
# Pods cannot write bytecode. It is validated by hash because a derived image may replace a file and keep its timestamp.
RUN cp -R /opt/bundle/lib/disttrain_contract /opt/disttrain \
 && python -m compileall -q --invalidation-mode checked-hash /opt/disttrain /opt/bundle/lib /opt/bundle/packages/websockets \
 && chmod -R a+rX /opt/bundle/lib /opt/bundle/bin /opt/bundle/tools
ENV HOME=/home/disttrain
USER 1000:1000
WORKDIR /home/disttrain
# The exec form makes the program PID 1, so that it receives every signal.
ENTRYPOINT ["/opt/venv/bin/python", "-m", "disttrain_operator"]

# ---------------------------------------------------------------- trainer
# This is the default image of `disttrain run`, so it also has what a Hugging Face Trainer script needs.
FROM frameworks AS trainer
COPY --from=requirements /tmp/trainer.txt /tmp/requirements.txt
RUN --mount=type=secret,id=packages --mount=type=secret,id=certificates \
    if [ -f /run/secrets/packages ]; then . /run/secrets/packages; fi \
 && uv pip install --quiet --compile-bytecode --no-deps --require-hashes --requirements /tmp/requirements.txt
# Jobs use the operator's runtime. This copy serves `docker run` and `kubectl exec`, and lends the jobs its bytecode.
COPY trainer_image/disttrain_runtime /opt/disttrain/disttrain_runtime
COPY trainer_image/disttrain_contract /opt/disttrain/disttrain_contract
COPY examples /workspace/examples
# Only the examples with a Task are importable. Otherwise `import lightning` would find the example if the package is missing.
RUN python -m compileall -q --invalidation-mode checked-hash /opt/disttrain /workspace \
 && mkdir /opt/tasks \
 && for task in /workspace/examples/*/task.py; do ln -s "$(dirname "$task")" /opt/tasks/; done
# UV_COMPILE_BYTECODE applies to packages that a derived image installs. A pod would otherwise compile them at every start.
ENV HOME=/home/disttrain \
    UV_COMPILE_BYTECODE=1 \
    PYTHONPATH=/workspace:/opt/tasks \
    NVIDIA_DRIVER_CAPABILITIES=compute,utility
USER 1000:1000
WORKDIR /workspace
