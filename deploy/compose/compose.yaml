# Three meta nodes and two data nodes on one machine, for evaluation and fault testing. Run `deploy/compose/init` first
# to generate the keys.
#
#   deploy/container/build && deploy/compose/init
#   podman-compose -f deploy/compose/compose.yaml up -d          (or: docker compose -f ... up -d)
#   podman-compose -f deploy/compose/compose.yaml run --rm bootstrap
#   podman-compose -f deploy/compose/compose.yaml run --rm client namespace create blocks
#   echo hello | podman-compose -f deploy/compose/compose.yaml run --rm -T client put -n blocks greeting -
#
# The status page is at http://localhost:7401/ (meta-1), 7402 and 7403.
name: quarry

x-node: &node
  image: ${QUARRY_IMAGE:-localhost/quarry:latest}
  restart: unless-stopped
  # A node stops within 10 s, and a data node drains for up to 15 s before that.
  stop_grace_period: 30s
  stop_signal: SIGTERM
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-meta: &meta
  <<: *node
  command: [meta, --config, /etc/quarry/config.toml]
  healthcheck: { test: [CMD, quarry-ready, "7401"], interval: 5s, timeout: 4s, retries: 3, start_period: 60s }

x-datanode: &datanode
  <<: *node
  command: [datanode, --config, /etc/quarry/config.toml]
  # For an origin in S3 or Azure, put the AWS_* or AZURE_* variables into this file:
  # env_file: [./files/origin.env]
  healthcheck: { test: [CMD, quarry-ready, "7501"], interval: 5s, timeout: 4s, retries: 3, start_period: 60s }

services:
  meta-1:
    <<: *meta
    hostname: meta-1
    environment: { QUARRY_NODE__ADVERTISE: "meta-1:7400" }
    volumes: [./meta.toml:/etc/quarry/config.toml:ro, ./files/cluster.toml:/etc/quarry/cluster.toml:ro, ./files/meta-1:/etc/quarry/node:ro, meta-1:/var/lib/quarry]
    ports: ["127.0.0.1:7401:7401"]
    networks: { quarry: { ipv4_address: 10.89.74.11 } }
  meta-2:
    <<: *meta
    hostname: meta-2
    environment: { QUARRY_NODE__ADVERTISE: "meta-2:7400" }
    volumes: [./meta.toml:/etc/quarry/config.toml:ro, ./files/cluster.toml:/etc/quarry/cluster.toml:ro, ./files/meta-2:/etc/quarry/node:ro, meta-2:/var/lib/quarry]
    ports: ["127.0.0.1:7402:7401"]
    networks: { quarry: { ipv4_address: 10.89.74.12 } }
  meta-3:
    <<: *meta
    hostname: meta-3
    environment: { QUARRY_NODE__ADVERTISE: "meta-3:7400" }
    volumes: [./meta.toml:/etc/quarry/config.toml:ro, ./files/cluster.toml:/etc/quarry/cluster.toml:ro, ./files/meta-3:/etc/quarry/node:ro, meta-3:/var/lib/quarry]
    ports: ["127.0.0.1:7403:7401"]
    networks: { quarry: { ipv4_address: 10.89.74.13 } }

  # Clients reach a data node's memory at its bind address, so that address is static.
  data-101:
    <<: *datanode
    hostname: data-101
    environment: { QUARRY_NODE__ADVERTISE: "data-101:7500", QUARRY_FABRIC__BIND: 10.89.74.21 }
    volumes: [./datanode.toml:/etc/quarry/config.toml:ro, ./files/cluster.toml:/etc/quarry/cluster.toml:ro, ./files/data-101:/etc/quarry/node:ro, data-101:/var/lib/quarry, origin:/srv/quarry-origin]
    networks: { quarry: { ipv4_address: 10.89.74.21 } }
  data-102:
    <<: *datanode
    hostname: data-102
    environment: { QUARRY_NODE__ADVERTISE: "data-102:7500", QUARRY_FABRIC__BIND: 10.89.74.22 }
    volumes: [./datanode.toml:/etc/quarry/config.toml:ro, ./files/cluster.toml:/etc/quarry/cluster.toml:ro, ./files/data-102:/etc/quarry/node:ro, data-102:/var/lib/quarry, origin:/srv/quarry-origin]
    networks: { quarry: { ipv4_address: 10.89.74.22 } }

  # Run once the meta nodes are up. Repeating it has no effect.
  bootstrap:
    <<: *node
    profiles: [tools]
    restart: "no"
    entrypoint: [/usr/bin/raft-admin]
    command: [bootstrap, --plan, /etc/quarry/bootstrap.toml, --credentials, /etc/quarry/node/admin.pem, --timeout, 120s]
    volumes: [./files/bootstrap.toml:/etc/quarry/bootstrap.toml:ro, ./files/tools:/etc/quarry/node:ro]
    networks: [quarry]
  # A long-running container for `exec client quarry put ...`, with the writer, reader and admin roles.
  client:
    <<: *node
    entrypoint: [/usr/bin/quarry]
    command: [top, --cluster, /etc/quarry/cluster.toml, -o, json]
    profiles: [tools]
    restart: "no"
    environment: { QUARRY_CLUSTER: /etc/quarry/cluster.toml, QUARRY_CREDENTIALS: /etc/quarry/node/tools.pem, QUARRY_NAMESPACE: blocks }
    volumes: [./files/cluster.toml:/etc/quarry/cluster.toml:ro, ./files/tools:/etc/quarry/node:ro]
    networks: [quarry]

# The Raft logs, the journals and the folder origin. `down` keeps them, and `down -v` deletes them.
volumes: { meta-1: {}, meta-2: {}, meta-3: {}, data-101: {}, data-102: {}, origin: {} }

networks:
  quarry:
    ipam: { config: [{ subnet: 10.89.74.0/24 }] }
