# A group of three members on one machine:
#
#     POSTGRES_PASSWORD=... docker compose up -d
#
# Each member publishes its router's read-write port, its read port and its page, to this machine only. Clients must
# use TLS, as libpq and JDBC do by themselves.

name: pg_ha

x-member: &member
  image: ${IMAGE:-localhost/pg_ha:0.9.0-pg15}
  pull_policy: never
  environment:
    POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?choose a password for the superuser}
    POSTGRES_DB: ${POSTGRES_DB:-postgres}
    PG_HA_PEERS: pg1,pg2,pg3
    # For clients without TLS:
    # PG_HA_HBA: hostnossl all all samenet scram-sha-256
  restart: unless-stopped
  # A primary switches over before it stops.
  stop_grace_period: 60s
  shm_size: 256m

services:
  pg1:
    <<: *member
    # Only if the image does not exist. It serves all three.
    build:
      context: ../..
      dockerfile: packaging/container/Dockerfile
    container_name: pg_ha_1
    hostname: pg1
    volumes: ["pg1:/var/lib/postgresql"]
    ports: ["127.0.0.1:6432:6432", "127.0.0.1:6433:6433", "127.0.0.1:6434:6434"]
  pg2:
    <<: *member
    container_name: pg_ha_2
    hostname: pg2
    volumes: ["pg2:/var/lib/postgresql"]
    ports: ["127.0.0.1:6442:6432", "127.0.0.1:6443:6433", "127.0.0.1:6444:6434"]
  pg3:
    <<: *member
    container_name: pg_ha_3
    hostname: pg3
    volumes: ["pg3:/var/lib/postgresql"]
    ports: ["127.0.0.1:6452:6432", "127.0.0.1:6453:6433", "127.0.0.1:6454:6434"]

volumes:
  pg1:
  pg2:
  pg3:
