# The booking example, with a Quorate server in every replica. At the top of the checkout:
#
#   docker build --file deploy/replicas/Dockerfile --tag bookings .
#
# For your own application, install Quorate with the extra s3, and copy the lines in docs/operations/containers.md.
# The command at the end of this file works only together with GUNICORN_CMD_ARGS and web_worker.py.
# To encrypt the backups, give each replica the secret QUORATE_BACKUP_KEY_TEXT, from `quorate keys generate --text`.
ARG BASE=python:3.15-slim

FROM ${BASE} AS build
COPY . /source
RUN python3 -m venv --without-pip /opt/bookings \
    && python3 -m pip --python /opt/bookings/bin/python install --no-cache-dir "/source[s3]" \
        --requirement /source/deploy/replicas/requirements.txt

FROM ${BASE}
# The base has no bytecode, and the user below cannot write any, so every process would compile the standard library.
RUN python3 -m compileall -q /usr/local/lib
RUN useradd --uid 7946 --user-group --home-dir /var/lib/bookings --shell /usr/sbin/nologin bookings \
    && install --directory --owner bookings --group bookings /var/lib/bookings /var/backups/bookings /run/secrets
COPY --from=build /opt/bookings /opt/bookings
COPY examples/bookings /opt/bookings/src/examples/bookings
COPY deploy/replicas/app.py /opt/bookings/src/app.py
COPY deploy/replicas/web_worker.py /opt/bookings/src/web_worker.py
# PATH leaves out /usr/local/bin, whose pip would install packages where the application does not find them.
ENV PATH=/opt/bookings/bin:/usr/bin:/bin PYTHONPATH=/opt/bookings/src
ENV GUNICORN_CMD_ARGS="--bind 0.0.0.0:8000 --worker-class web_worker.Worker" WEB_CONCURRENCY=2
USER 7946:7946
# The server keeps its data in quorate-data, below this folder.
WORKDIR /var/lib/bookings
VOLUME /var/lib/bookings
EXPOSE 8000 7946
# A replica asks its application, since the server is ready even if that fails to start. A worker asks its cluster.
HEALTHCHECK --interval=10s --timeout=10s --start-period=120s CMD case "$QUORATE_CLIENT_ONLY" in \
    [1TtYy]* | [Oo][Nn]) quorate health --ready ;; \
    *) no_proxy='*' python -c 'import urllib.request as r; r.urlopen("http://127.0.0.1:8000/ready", timeout=8)' ;; \
    esac

ENV QUORATE_BIND=0.0.0.0:7946 QUORATE_PEER=app.internal:7946 QUORATE_BOOTSTRAP_EXPECT=3
ENV QUORATE_KEY=/run/secrets/quorate QUORATE_LEAVE_ON_STOP=true QUORATE_BACKUP_TO=s3://bucket/app
ENV QUORATE_BACKUP_EVERY=1d QUORATE_BACKUP_RETAIN=7d QUORATE_BACKUP_KEEP=2 QUORATE_AUTO_RECOVER=true
CMD ["quorate", "run", "--", "gunicorn", "app:app"]
