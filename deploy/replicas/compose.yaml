# Identical replicas of the booking example on one machine. In this folder:
#
#   docker compose up --wait --scale app=3
#   docker compose port --index 1 app 8000        shows where to open the page
#   docker compose up --wait --scale app=7
#   docker compose up --build --wait              deploys a release
#
# A stop of all, as by `docker compose down`, ends with a final backup. It takes three replicas to restore that,
# and for a first start.
# `docker compose down --volumes` deletes the backups and the keys too.
name: bookings

x-container: &container
  build: {context: ../.., dockerfile: deploy/replicas/Dockerfile}
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  # Makes both keys once, in a volume: the image's user could not read a private file of the host.
  key:
    <<: *container
    command:
      - sh
      - -ec
      - |
        test -e /run/secrets/quorate || quorate keys generate /run/secrets/quorate
        test -e /run/secrets/backup || quorate keys generate /run/secrets/backup
    volumes: ["key:/run/secrets"]
    network_mode: none
    healthcheck: {disable: true}
  app:
    <<: *container
    depends_on:
      key: {condition: service_completed_successfully}
    scale: 3
    # One name for all replicas, ready or not.
    networks:
      default: {aliases: [app.internal]}
    ports: ["127.0.0.1::8000"]
    environment:
      # The name above, or that of `docker compose --project-name`.
      QUORATE_CLUSTER_NAME: ${COMPOSE_PROJECT_NAME}
      # A volume ends with this machine. For a bucket, give its URL here, with AWS_ACCESS_KEY_ID and so on.
      QUORATE_BACKUP_TO: /var/backups/bookings
      # Keep a copy: docker compose cp app:/run/secrets/backup backup.key
      QUORATE_BACKUP_KEY: /run/secrets/backup
      # If the latest backup is from before that key, start once with: QUORATE_RESTORE_PLAIN=true docker compose up
      QUORATE_RESTORE_PLAIN: ${QUORATE_RESTORE_PLAIN:-false}
      # Each container has an unnamed volume, for power cuts. `down` and scaling down would leave the store in it.
      QUORATE_ERASE_ON_STOP: "true"
      # A little less than stop_grace_period.
      QUORATE_GRACE: "25"
      # Streams and other requests that are still open are cancelled after this part of the grace.
      UVICORN_TIMEOUT_GRACEFUL_SHUTDOWN: "10"
    volumes: ["key:/run/secrets:ro", "backups:/var/backups/bookings"]
    # The survivor of a lost majority is not ready for up to a minute. After three checks, `up --wait` would fail.
    healthcheck: {retries: 9}
    restart: unless-stopped
    stop_grace_period: 30s

volumes:
  key:
  backups:
