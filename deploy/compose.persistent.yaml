# Three nodes that keep their keys through `docker compose stop` and `down`; see docs/restart.md.
#
#   docker compose --file compose.persistent.yaml up --detach
#
# Each node is a service of its own, because the replicas of one service would share a volume.
x-container: &container
  image: ${IMAGE:-shoal-cache}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  depends_on:
    init: {condition: service_completed_successfully}
  environment:
    SHOAL_JOIN: node1:8001,node2:8001,node3:8001
    SHOAL_DATA_DIR: /data
    SHOAL_CLUSTER_SECRET_FILE: /run/shoal/cluster-secret
    SHOAL_API_KEYS_FILE: /run/shoal/api-keys
    # Nodes that get their signals within this time stop together.
    SHOAL_STOP_DELAY: 10s
    # For `shoal nodes` and other commands in the container.
    SHOAL_KEY_FILE: /run/shoal/admin-key
  healthcheck: {test: [CMD, /shoal, health], interval: 5s, timeout: 3s, start_period: 10s}
  restart: unless-stopped
  # The 25 s of compose.yaml, plus 30 s to save up to 1.5 GiB.
  stop_grace_period: 55s
  ulimits:
    nofile: ${OPEN_FILES:-65536}
    # A core dump would contain all values and secrets.
    core: 0

services:
  # Creates the cluster secret and the initial API keys if they do not exist.
  init:
    <<: *container
    command: ["init", "/run/shoal"]
    volumes: ["access:/run/shoal"]
    network_mode: none

  node1:
    <<: *node
    command: ["node", "--id", "node1"]
    volumes: ["access:/run/shoal:ro", "data1:/data"]
    ports: ["127.0.0.1:8001:8001"]

  node2:
    <<: *node
    command: ["node", "--id", "node2"]
    volumes: ["access:/run/shoal:ro", "data2:/data"]
    ports: ["127.0.0.1:8002:8001"]

  node3:
    <<: *node
    command: ["node", "--id", "node3"]
    volumes: ["access:/run/shoal:ro", "data3:/data"]
    ports: ["127.0.0.1:8003:8001"]

volumes:
  access:
  data1:
  data2:
  data3:
