# Written by ensemblectl push.
ARG BASE={base}

FROM $BASE
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends ca-certificates libgomp1 \
 && rm -rf /var/lib/apt/lists/* /var/cache/apt /var/log/* \
 && python{python} -m venv --without-pip /opt/ensembles
ENV PATH=/opt/ensembles/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 \
    NVIDIA_DRIVER_CAPABILITIES=compute,utility LD_LIBRARY_PATH=/usr/local/nvidia/lib64:/usr/local/nvidia/lib
# A mirror of PyPI. The image's history records it, so pass one with credentials as
# `--secret id=PIP_INDEX_URL,env=PIP_INDEX_URL` instead.
ARG PIP_INDEX_URL
COPY shared /src/shared
RUN --mount=type=secret,id=PIP_INDEX_URL bash /src/shared/install.sh /src/shared

# The layers above are the same for all ensembles with this Python and torch.
COPY {lists} /src/
{packages}RUN --mount=type=secret,id=PIP_INDEX_URL bash /src/shared/install.sh /src
COPY project /opt/project
RUN set -eu; \
    chmod -R a+rX /opt/project; \
    install /opt/project/scripts/* /opt/ensembles/bin; \
    echo /opt/project > /opt/ensembles/lib/python{python}/site-packages/ensemblectl.pth; \
    python -m compileall -q /opt/project; \
    python -m ensemble_runtime.models.engines.trees.compiler || echo "the trees keep their other engines"; \
    ensemble-runtime --help > /dev/null
USER 65532:65532
EXPOSE 8000
ENTRYPOINT ["ensemble-runtime"]
