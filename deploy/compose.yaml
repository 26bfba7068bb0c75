# Runs a cluster on one host. All nodes use the same command line: `docker compose up --detach --scale node=3`.
#
# The nodes listen on 127.0.0.1:8001 and consecutive ports. Clients need an API key; docs/deploy.md explains how to get one.
services:
  # Creates the cluster secret and the initial API keys if they do not exist.
  init:
    image: &image ${IMAGE:-shoal-cache}
    command: ["init", "/run/shoal"]
    volumes: ["access:/run/shoal"]
    network_mode: none
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  node:
    image: *image
    build:
      context: ..
      dockerfile: deploy/Containerfile
    # The name resolves to all containers of this service. A node that finds only itself starts a new cluster.
    command: ["node", "--join", "node:8001"]
    depends_on:
      init: {condition: service_completed_successfully}
    environment:
      SHOAL_CLUSTER_SECRET_FILE: /run/shoal/cluster-secret
      SHOAL_API_KEYS_FILE: /run/shoal/api-keys
      # Gives a load balancer time to notice that a node is shutting down.
      SHOAL_STOP_DELAY: 10s
      # For `shoal nodes` and other commands in the container.
      SHOAL_KEY_FILE: /run/shoal/admin-key
    volumes: ["access:/run/shoal:ro"]
    ports: ["127.0.0.1:8001-8016:8001"]
    # An image in the OCI format cannot carry a health check.
    healthcheck: {test: [CMD, /shoal, health], interval: 5s, timeout: 3s, start_period: 10s}
    restart: unless-stopped
    # The stop delay, plus 7 s for --drain-timeout, plus 3 s.
    stop_grace_period: 25s
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    ulimits:
      nofile: ${OPEN_FILES:-65536}
      # A core dump would contain all values and secrets.
      core: 0

  # `docker compose --profile monitoring up --detach` also starts these two services: http://127.0.0.1:9090 and http://127.0.0.1:3000.
  prometheus:
    image: ${PROMETHEUS_IMAGE:-docker.io/prom/prometheus:v3.2.1@sha256:6927e0919a144aa7616fd0137d4816816d42f6b816de3af269ab065250859a62}
    profiles: [monitoring]
    volumes: ["./prometheus:/etc/prometheus:ro", "access:/run/shoal:ro"]
    ports: ["127.0.0.1:9090:9090"]

  grafana:
    image: ${GRAFANA_IMAGE:-docker.io/grafana/grafana:11.5.2@sha256:8b37a2f028f164ce7b9889e1765b9d6ee23fec80f871d156fbf436d6198d32b7}
    profiles: [monitoring]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      # Login is disabled: the default password is public, and a logged-in user could make Grafana send requests to the nodes.
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_AUTH_BASIC_ENABLED: "false"
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/shoal.json:/var/lib/grafana/dashboards/shoal.json:ro
    ports: ["127.0.0.1:3000:3000"]

volumes:
  access:
