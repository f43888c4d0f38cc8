# Three members. Start: docker compose up. Kill one: docker compose kill node1.
# With the fully optimized binary, which takes longer to build: PONTOON_PROFILE=release docker compose up --build.
# With Prometheus and Grafana (http://127.0.0.1:3000): docker compose --profile monitoring up.
# With a continuous archive in the volume `archive`: docker compose --profile archive up.
# With two read replicas (127.0.0.1:32389 and 127.0.0.1:32399): docker compose --profile replicas up.
#
# The cluster has no authentication, so all ports are published on 127.0.0.1. To accept connections from other
# machines, set PONTOON_PUBLISH_ADDRESS to another IP address of this host.
x-node: &node
  image: ${PONTOON_IMAGE:-pontoon:dev}
  # The image is built here, or loaded beforehand.
  pull_policy: never
  init: true
  restart: "no"
  stop_grace_period: 15s
  # As in the image, but only for this container's member, whatever PONTOONCTL_ENDPOINTS has.
  healthcheck:
    test: [CMD, pontoon, health, --endpoints, "127.0.0.1:2379"]

x-env: &env
  PONTOON_DATA_DIR: /var/lib/pontoon
  PONTOON_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  PONTOON_LISTEN_PEER_URLS: http://0.0.0.0:2380
  # With this token, the web page shows the commands for each failure, and starts its canary writes.
  PONTOON_INITIAL_CLUSTER_TOKEN: pontoon-compose
  PONTOON_LOG_FORMAT: pretty
  # The default filter, without each vote of an election. `pontoon events` and the web page still show those.
  PONTOON_LOG_LEVEL: info,openraft=off,sled=warn,h2=warn,pontoon::journal::election=warn

x-voter-env: &voter-env
  <<: *env
  PONTOON_INITIAL_CLUSTER: node1=http://node1:2380,node2=http://node2:2380,node3=http://node3:2380

x-replica-env: &replica-env
  <<: *env
  PONTOON_JOIN: http://node1:2380,http://node2:2380,http://node3:2380
  PONTOON_READ_REPLICA: "true"

services:
  node1:
    <<: *node
    build:
      context: .
      args:
        PROFILE: ${PONTOON_PROFILE:-compose}
        PGO: ${PONTOON_PGO:-0}
    hostname: node1
    environment:
      <<: *voter-env
      PONTOON_NAME: node1
      PONTOON_ADVERTISE_CLIENT_URLS: http://${PONTOON_PUBLISH_ADDRESS:-localhost}:2379
      PONTOON_INITIAL_ADVERTISE_PEER_URLS: http://node1:2380
      PONTOONCTL_ENDPOINTS: node1:2379,node2:2379,node3:2379
    networks: [clients1, default]
    ports: ["${PONTOON_PUBLISH_ADDRESS:-127.0.0.1}:2379:2379"]
    volumes: ["node1:/var/lib/pontoon"]
  node2:
    <<: *node
    hostname: node2
    environment:
      <<: *voter-env
      PONTOON_NAME: node2
      PONTOON_ADVERTISE_CLIENT_URLS: http://${PONTOON_PUBLISH_ADDRESS:-localhost}:22379
      PONTOON_INITIAL_ADVERTISE_PEER_URLS: http://node2:2380
      PONTOONCTL_ENDPOINTS: node2:2379,node1:2379,node3:2379
    networks: [clients2, default]
    ports: ["${PONTOON_PUBLISH_ADDRESS:-127.0.0.1}:22379:2379"]
    volumes: ["node2:/var/lib/pontoon"]
  node3:
    <<: *node
    hostname: node3
    environment:
      <<: *voter-env
      PONTOON_NAME: node3
      PONTOON_ADVERTISE_CLIENT_URLS: http://${PONTOON_PUBLISH_ADDRESS:-localhost}:32379
      PONTOON_INITIAL_ADVERTISE_PEER_URLS: http://node3:2380
      PONTOONCTL_ENDPOINTS: node3:2379,node1:2379,node2:2379
    networks: [clients3, default]
    ports: ["${PONTOON_PUBLISH_ADDRESS:-127.0.0.1}:32379:2379"]
    volumes: ["node3:/var/lib/pontoon"]
  replica1:
    <<: *node
    profiles: [replicas]
    hostname: replica1
    environment:
      <<: *replica-env
      PONTOON_NAME: replica1
      PONTOON_ADVERTISE_CLIENT_URLS: http://${PONTOON_PUBLISH_ADDRESS:-localhost}:32389
      PONTOON_INITIAL_ADVERTISE_PEER_URLS: http://replica1:2380
      PONTOONCTL_ENDPOINTS: replica1:2379
    depends_on: [node1, node2, node3]
    ports: ["${PONTOON_PUBLISH_ADDRESS:-127.0.0.1}:32389:2379"]
    volumes: ["replica1:/var/lib/pontoon"]
  replica2:
    <<: *node
    profiles: [replicas]
    hostname: replica2
    environment:
      <<: *replica-env
      PONTOON_NAME: replica2
      PONTOON_ADVERTISE_CLIENT_URLS: http://${PONTOON_PUBLISH_ADDRESS:-localhost}:32399
      PONTOON_INITIAL_ADVERTISE_PEER_URLS: http://replica2:2380
      PONTOONCTL_ENDPOINTS: replica2:2379
    depends_on: [node1, node2, node3]
    ports: ["${PONTOON_PUBLISH_ADDRESS:-127.0.0.1}:32399:2379"]
    volumes: ["replica2:/var/lib/pontoon"]
  archiver:
    <<: *node
    profiles: [archive]
    command: [archive, run, /var/lib/pontoon/archive]
    environment:
      PONTOONCTL_ENDPOINTS: node1:2379,node2:2379,node3:2379
    depends_on: [node1, node2, node3]
    restart: on-failure
    stop_grace_period: 30s
    # The image's health check is for members.
    healthcheck: {disable: true}
    volumes: ["archive:/var/lib/pontoon"]
  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.16.0}
    profiles: [monitoring]
    ports: ["${PONTOON_PUBLISH_ADDRESS:-127.0.0.1}:9090:9090"]
    volumes:
      - ./deploy/prometheus:/etc/prometheus:ro
      - prometheus:/prometheus
  grafana:
    image: ${GRAFANA_IMAGE:-grafana/grafana:13.3.1}
    profiles: [monitoring]
    environment:
      # Anonymous users can view the dashboards.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/dashboard.json
    ports: ["${PONTOON_PUBLISH_ADDRESS:-127.0.0.1}:3000:3000"]
    volumes:
      - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./deploy/grafana/dashboard.json:/var/lib/grafana/dashboards/dashboard.json:ro

# The members connect over `default`. Each voter's port is published through a network of its own, so that clients still
# reach a voter that is disconnected from its peers.
networks:
  clients1: {}
  clients2: {}
  clients3: {}

volumes:
  node1: {}
  node2: {}
  node3: {}
  replica1: {}
  replica2: {}
  archive: {}
  prometheus: {}
