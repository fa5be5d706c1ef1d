# Runlane's images. They use the locked dependencies, run as a non-root user and contain no backing servers.
#
#   runtime   All processes, selected by the command: `admin serve api`, `worker queue`, … The default target.
#   tasks     The queue worker with your code from deploy/tasks.
#   scanner   The scan worker with nmap, Chromium and ProjectDiscovery's programs.

FROM python:3.12-slim-bookworm AS base
RUN python -m venv /opt/runlane \
    && mkdir -p /run/secrets \
    && useradd --system --uid 10001 --no-create-home --home-dir /var/lib/runlane --shell /usr/sbin/nologin runlane \
    && install --directory --owner runlane --mode 0700 /var/lib/runlane
ENV PATH=/opt/runlane/bin:$PATH \
    PIP_DISABLE_PIP_VERSION_CHECK=1 \
    PIP_NO_CACHE_DIR=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    RUNLANE_LOG_FORMAT=json \
    RUNLANE_SECRETS_DIR=/run/secrets \
    RUNLANE_STATE_DIR=/var/lib/runlane
WORKDIR /var/lib/runlane
ENTRYPOINT ["runlane"]

FROM base AS dependencies
COPY deploy/build.lock deploy/requirements.lock /src/
RUN python -m venv /build \
    && /build/bin/pip install --require-hashes --only-binary :all: -r /src/build.lock \
    && pip install --compile --require-hashes --only-binary :all: -r /src/requirements.lock

FROM dependencies AS build
WORKDIR /src
COPY LICENSE README.md pyproject.toml ./
COPY activities activities
COPY api api
COPY lanes lanes
COPY migrations migrations
COPY runlane runlane
COPY sdk/LICENSE sdk/README.md sdk/pyproject.toml sdk/
COPY sdk/runlane_sdk sdk/runlane_sdk
COPY workflows workflows
# Becomes the local part of the version: 0.1.0+REVISION.
ARG REVISION=dev
RUN sed -i "s/^version = \"[^\"]*/&+$REVISION/" pyproject.toml \
    && /build/bin/pip wheel --no-build-isolation --no-deps --wheel-dir /dist ./sdk . \
    && pip install --compile --no-deps --no-index --root /staged /dist/*.whl

# Runlane's own code is a separate layer, so that two versions share the rest.
FROM base AS runtime
COPY --from=dependencies /opt/runlane /opt/runlane
COPY --from=build /staged/opt/runlane /opt/runlane
USER runlane
EXPOSE 7243 8300
CMD ["--help"]

# The tasks' packages go into an environment of their own, which falls back on Runlane's for the SDK.
FROM runtime AS tasks
USER root
COPY --chown=runlane deploy/tasks /opt/tasks
RUN cd /opt/tasks \
    && python -m venv --without-pip .venv \
    && echo /opt/runlane/lib/python*/site-packages >"$(echo .venv/lib/python*/site-packages)/runlane.pth" \
    && if [ -f requirements.txt ]; then .venv/bin/python -m pip install -r requirements.txt; fi
ENV RUNLANE_WORK_APP_DIR=/opt/tasks
USER runlane
CMD ["worker", "queue"]

FROM base AS scanner
# ProjectDiscovery builds its images on Alpine, so the programs may need musl's loader. Playwright needs libatomic.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends chromium-headless-shell fonts-liberation libatomic1 musl nmap \
    && rm -rf /var/lib/apt/lists/*
COPY --from=projectdiscovery/dnsx:v1.2.2 /usr/local/bin/dnsx /usr/local/bin/
COPY --from=projectdiscovery/httpx:v1.9.0 /usr/local/bin/httpx /usr/local/bin/
COPY --from=projectdiscovery/katana:v1.2.2 /usr/local/bin/katana /usr/local/bin/
COPY --from=projectdiscovery/nuclei:v3.10.0 /usr/local/bin/nuclei /usr/local/bin/
COPY --from=projectdiscovery/subfinder:v2.11.0 /usr/local/bin/subfinder /usr/local/bin/
COPY --from=dependencies /opt/runlane /opt/runlane
COPY --from=build /staged/opt/runlane /opt/runlane
USER runlane
CMD ["worker", "scan"]

# The last stage is the default target.
FROM runtime
