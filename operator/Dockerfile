# The operator and ensemblectl: kopf, the planner, no torch. Build from the root of the repository:
#   docker build -f operator/Dockerfile -t ensemble-operator .
# `make lock` copies the default from .python-version.
ARG PYTHON=3.14
ARG BASE=docker.io/library/python:${PYTHON}-slim-bookworm

FROM ${BASE} AS build
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
# A mirror of PyPI. If its URL has credentials, pass `--secret id=PIP_INDEX_URL,env=PIP_INDEX_URL` instead.
ARG PIP_INDEX_URL
WORKDIR /src
COPY operator/ensemblectl/cluster/push/images/data/with-mirrors.sh /src/
COPY requirements requirements
ARG PYTHON
# Two environments: one with pip that builds and installs, and the one that goes into the image.
# A lock file is complete. If pip resolved it again, a new release of a dependency with extras would fail the build.
RUN --mount=type=secret,id=PIP_INDEX_URL \
    python${PYTHON} -m venv /opt/builder \
 && bash /src/with-mirrors.sh /opt/builder/bin/pip install --no-deps --require-hashes --requirement requirements/build.lock \
 && python${PYTHON} -m venv --without-pip /opt/ensembles
ENV INSTALL="/opt/builder/bin/pip --python /opt/ensembles/bin/python install --no-deps --require-hashes --requirement"
RUN --mount=type=secret,id=PIP_INDEX_URL bash /src/with-mirrors.sh ${INSTALL} requirements/operator.lock
COPY . .
RUN /opt/builder/bin/pip wheel --no-build-isolation --no-deps --wheel-dir /wheels . \
 && /opt/builder/bin/pip --python /opt/ensembles/bin/python install --no-index --no-deps /wheels/*.whl \
 && find /opt/ensembles -type d -name tests -prune -exec rm -rf {} +

FROM ${BASE}
# The base image has no bytecode of the standard library, and a pod's file system is read-only.
RUN python3 -c 'import compileall, sysconfig; compileall.compile_dir(sysconfig.get_path("stdlib"), quiet=2)'
COPY --from=build /opt/ensembles /opt/ensembles
# kopf asks for its user's name, and the number below (or whichever a cluster assigns) has none in /etc/passwd.
ENV PATH=/opt/ensembles/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 LOGNAME=ensembles
# A number, so that Kubernetes can see that it is not root.
USER 65532:65532
ENTRYPOINT ["python", "-m", "ensemble_operator.controller"]
