# Three servers on one machine. In this folder:
#
#   docker compose up --wait
#   docker compose exec one quorate kv put greeting hello
#   docker compose run --rm keys 'quorate tokens generate tokens.toml --name me --role write'
#
# The token opens HTTP and the status page at http://127.0.0.1:7947/. Other containers also find etcd's API at
# quorate:2379, a name that stands for all three. `docker compose down --volumes` deletes the data and the key.
name: quorate

x-container: &container
  build: ../..
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-server: &server
  <<: *container
  depends_on:
    keys: {condition: service_completed_successfully}
  networks:
    default: {aliases: [quorate]}
  # A server would also come back after `leave`. To remove one, stop it and run `force-leave` on another.
  restart: unless-stopped
  # A leader hands over first, in nine seconds at most.
  stop_grace_period: 30s

x-settings: &settings
  # The name above, or that of `docker compose --project-name`.
  QUORATE_CLUSTER_NAME: ${COMPOSE_PROJECT_NAME}
  QUORATE_BIND: 0.0.0.0:7946
  QUORATE_PEER: one:7946 two:7946 three:7946
  QUORATE_BOOTSTRAP_EXPECT: "3"
  QUORATE_KEY: /etc/quorate/cluster.key
  QUORATE_HTTP: 0.0.0.0:7947
  QUORATE_ETCD: 0.0.0.0:2379
  QUORATE_HTTP_TOKENS: /etc/quorate/tokens.toml

services:
  # Makes the cluster's key once, in a volume: the image's user could not read a private file of the host.
  keys:
    <<: *container
    entrypoint: [sh, -ec]
    command: ["test -e cluster.key || quorate keys generate cluster.key; touch tokens.toml"]
    working_dir: /etc/quorate
    volumes: ["keys:/etc/quorate"]
    network_mode: none
    healthcheck: {disable: true}
  one:
    <<: *server
    environment: {<<: *settings, QUORATE_NAME: one, QUORATE_ADVERTISE: "one:7946"}
    volumes: ["one:/var/lib/quorate", "keys:/etc/quorate:ro"]
    ports: ["127.0.0.1:7947:7947"]
  two:
    <<: *server
    environment: {<<: *settings, QUORATE_NAME: two, QUORATE_ADVERTISE: "two:7946"}
    volumes: ["two:/var/lib/quorate", "keys:/etc/quorate:ro"]
    ports: ["127.0.0.1:7957:7947"]
  three:
    <<: *server
    environment: {<<: *settings, QUORATE_NAME: three, QUORATE_ADVERTISE: "three:7946"}
    volumes: ["three:/var/lib/quorate", "keys:/etc/quorate:ro"]
    ports: ["127.0.0.1:7967:7947"]

volumes:
  keys:
  one:
  two:
  three:
