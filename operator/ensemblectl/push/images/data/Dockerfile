# Written by ensemblectl push.
ARG BASE={base}

FROM $BASE AS build
RUN python{python} -m venv /opt/builder && python{python} -m venv --without-pip /opt/ensembles
# A mirror of PyPI. If its URL has credentials, pass `--secret id=PIP_INDEX_URL,env=PIP_INDEX_URL` instead.
ARG PIP_INDEX_URL
WORKDIR /src
COPY with-mirrors.sh requirements.in preferred.txt trained.txt ./
# uv keeps the versions in an existing output file wherever the requirements allow them.
RUN --mount=type=secret,id=PIP_INDEX_URL \
    set -eu; \
    bash with-mirrors.sh /opt/builder/bin/pip install --quiet --no-cache-dir uv==0.13.15; \
    export PATH="/opt/builder/bin:$PATH" UV_PYTHON=/opt/ensembles/bin/python UV_CACHE_DIR=/src/cache UV_SYSTEM_CERTS=true; \
    cp preferred.txt /opt/ensembles/requirements.txt; \
    bash with-mirrors.sh uv pip compile requirements.in --output-file /opt/ensembles/requirements.txt --python "$UV_PYTHON" \
      --quiet --no-header --no-annotate --no-emit-package ensemblectl {wheels}; \
    bash with-mirrors.sh uv pip install --no-deps --requirement /opt/ensembles/requirements.txt {wheels}; \
    grep -vxFf /opt/ensembles/requirements.txt trained.txt | sed 's/.*/warning: the image has another version than &/'; \
    rm -rf /src/cache; \
    "$UV_PYTHON" -m compileall -qq -j 0 -x /tests/ /opt/ensembles/lib || echo "some files are compiled on import"

FROM $BASE
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends ca-certificates libgomp1 \
 && rm -rf /var/lib/apt/lists/* /var/cache/apt /var/log/*
COPY --from=build /opt/ensembles /opt/ensembles
ENV PATH=/opt/ensembles/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 \
    NVIDIA_DRIVER_CAPABILITIES=compute,utility LD_LIBRARY_PATH=/usr/local/nvidia/lib64:/usr/local/nvidia/lib
COPY project /opt/project
# Pods cannot write bytecode, and the official Python images have none for the standard library.
RUN set -eu; \
    chmod -R a+rX /opt/project; \
    install /opt/project/scripts/* /opt/ensembles/bin; \
    echo /opt/project > /opt/ensembles/lib/python{python}/site-packages/ensemblectl.pth; \
    stdlib=$(python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))'); \
    python -m compileall -q -x '/(tests?|site-packages)/' /opt/project "$stdlib"; \
    python -m ensemble_runtime.engines.trees.compiler || echo "the trees keep their other engines"; \
    ensemble-runtime --help > /dev/null
USER 65532:65532
EXPOSE 8000
ENTRYPOINT ["ensemble-runtime"]
