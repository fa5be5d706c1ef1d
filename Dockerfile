# One image for all Runlane processes, selected by the command: `api`, `lanes`, `worker core`, …
# It uses the locked dependencies, runs as a non-root user and contains no backing servers.
# `--target scanner` builds a variant for scan workers, with nmap, Chromium and ProjectDiscovery's programs.

FROM python:3.12-slim-bookworm AS build
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PYTHONDONTWRITEBYTECODE=1

RUN python -m venv /build && python -m venv /opt/runlane
WORKDIR /src
COPY deploy/build.lock deploy/requirements.lock ./
RUN /build/bin/pip install --require-hashes --only-binary :all: -r build.lock \
    && /opt/runlane/bin/pip install --compile --require-hashes --only-binary :all: -r requirements.lock

COPY LICENSE README.md pyproject.toml ./
COPY activities activities
COPY api api
COPY lanes lanes
COPY migrations migrations
COPY runlane runlane
COPY sdk/runlane_sdk sdk/runlane_sdk
COPY workflows workflows
RUN /build/bin/pip wheel --no-build-isolation --no-deps --wheel-dir /dist . \
    && /opt/runlane/bin/pip install --compile --no-deps --no-index /dist/*.whl

FROM python:3.12-slim-bookworm AS runtime
ENV PATH=/opt/runlane/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    RUNLANE_LOG_FORMAT=json \
    RUNLANE_SECRETS_DIR=/run/secrets \
    RUNLANE_STATE_DIR=/var/lib/runlane
RUN useradd --system --uid 10001 --no-create-home --home-dir /var/lib/runlane --shell /usr/sbin/nologin runlane \
    && install --directory --owner runlane --mode 0700 /var/lib/runlane
COPY --from=build /opt/runlane /opt/runlane
USER runlane
WORKDIR /var/lib/runlane
EXPOSE 7243 8300
STOPSIGNAL SIGTERM
ENTRYPOINT ["runlane"]
CMD ["--help"]

FROM runtime AS scanner
USER root
# ProjectDiscovery builds its images on Alpine, so the programs may need musl's loader.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends chromium-headless-shell fonts-liberation musl nmap \
    && rm -rf /var/lib/apt/lists/*
COPY --from=projectdiscovery/dnsx:v1.2.2 /usr/local/bin/dnsx /usr/local/bin/
COPY --from=projectdiscovery/httpx:v1.9.0 /usr/local/bin/httpx /usr/local/bin/
COPY --from=projectdiscovery/katana:v1.2.2 /usr/local/bin/katana /usr/local/bin/
COPY --from=projectdiscovery/nuclei:v3.10.0 /usr/local/bin/nuclei /usr/local/bin/
COPY --from=projectdiscovery/subfinder:v2.11.0 /usr/local/bin/subfinder /usr/local/bin/
USER runlane
CMD ["worker", "scan"]

# The last stage is the default target.
FROM runtime
