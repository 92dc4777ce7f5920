# docker build --tag quorate .
# Settings are variables such as QUORATE_BIND: deploy/container/compose.yaml has those of a cluster.
ARG BASE=python:3.15-slim

FROM ${BASE} AS build
COPY . /source
ARG EXTRAS=grpc,s3
RUN python3 -m venv --without-pip /opt/quorate \
    && python3 -m pip --python /opt/quorate/bin/python install --no-cache-dir "/source[${EXTRAS}]"

FROM ${BASE}
RUN apt-get update && apt-get install --yes --no-install-recommends tini && apt-get clean && rm -rf /var/lib/apt/lists/*
# A server needs no pip. The base has no bytecode, and the user below cannot write any,
# so every probe would compile the standard library again.
RUN python3 -m pip uninstall --yes pip && python3 -m compileall -q /usr/local/lib
RUN useradd --uid 7946 --user-group --home-dir /var/lib/quorate --shell /usr/sbin/nologin quorate \
    && install --directory --owner quorate --group quorate /var/lib/quorate /etc/quorate
COPY --from=build /opt/quorate /opt/quorate
# The data is one folder down, since the top of a volume often belongs to root and is open to a group.
ENV PATH=/opt/quorate/bin:/usr/bin:/bin QUORATE_DATA_DIR=/var/lib/quorate/data
# A number, by which Kubernetes can tell that it is not root.
USER 7946:7946
WORKDIR /var/lib/quorate
VOLUME /var/lib/quorate
EXPOSE 7946 7947 2379
# It asks 127.0.0.1:7946, or QUORATE_ADDRESS, with QUORATE_KEY. So it needs no token and no certificate.
HEALTHCHECK --interval=10s --timeout=10s --start-period=60s CMD ["quorate", "health", "--ready"]
# tini passes signals on, and reaps the orphans of event handlers. SIGTERM stops in order, SIGUSR1 reloads.
ENTRYPOINT ["tini", "--", "quorate"]
CMD ["start"]
