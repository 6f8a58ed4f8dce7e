# docker build -f infra/docker/Dockerfile -t holdfast .
# The image runs nodes, routers, the agent and all other commands: docker run holdfast COMMAND

FROM python:3.11-slim AS build
# HOLDFAST_COMPILE=1 compiles the hot modules, which needs a C compiler. "ls" checks the result.
RUN apt-get update \
    && apt-get install -y --no-install-recommends gcc libc6-dev \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /source
COPY pyproject.toml setup.py constraints.txt build-constraints.txt README.md CHANGELOG.md LICENSE ./
COPY clientsdk clientsdk
COPY infra/holdfast_cli infra/holdfast_cli
COPY router router
COPY shard shard
RUN python -m venv /opt/holdfast \
    && HOLDFAST_COMPILE=1 PIP_CONSTRAINT=build-constraints.txt PIP_BUILD_CONSTRAINT=build-constraints.txt \
        /opt/holdfast/bin/pip install --no-cache-dir -c constraints.txt '.[server]' \
    && ls /opt/holdfast/lib/python3.11/site-packages/*__mypyc.* \
    && /opt/holdfast/bin/pip uninstall -y pip

FROM python:3.11-slim
RUN useradd --system --uid 8420 --create-home --home-dir /var/lib/holdfast holdfast
COPY --from=build /opt/holdfast /opt/holdfast
ENV PATH=/opt/holdfast/bin:$PATH
USER 8420
WORKDIR /var/lib/holdfast
# Nodes use port 7001. With HOLDFAST_NODE_PROCESSES, they also use 7302 to 7364.
EXPOSE 8420 8421 8422 8423
# This health check is for a router. For a node, pass --health-cmd with the node's port.
HEALTHCHECK --interval=5s --timeout=3s \
    CMD ["python", "-c", "import socket; socket.create_connection(('127.0.0.1', 8420), 2)"]
ENTRYPOINT ["holdfast"]
CMD ["--help"]
