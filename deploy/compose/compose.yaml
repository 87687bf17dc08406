# A sample network: PartyA, a notary, and PartyB as a hot-cold pair behind HAProxy. The two PartyB
# instances share one PostgreSQL database. Do not use it in production: everything runs on one host,
# with development keys.
#
# In an unpacked release archive (see docs/how-to/install.md):
#
#   docker build -f deploy/images/Dockerfile --build-arg PROGRAM_FROM=archive --target node -t quorate .
#   cd deploy/compose
#   export DB_PASSWORD=…
#   ../../bin/quorate network bootstrap --dir network
#   cp -r network/PartyB network/PartyB-2
#   docker compose up
#
# The containers run as user 1000, which must own the directories in network/.

x-node: &node
  image: quorate
  restart: on-failure
  stop_grace_period: 60s

services:
  database:
    image: postgres:15
    environment:
      POSTGRES_USER: party_b
      POSTGRES_PASSWORD: ${DB_PASSWORD:?choose a password}
      POSTGRES_DB: party_b
    volumes:
      - database:/var/lib/postgresql/data
    healthcheck:
      test: ["CMD-SHELL", "pg_isready -U party_b"]
      interval: 2s

  notary:
    <<: *node
    hostname: notary
    volumes: ["./network/Notary:/node"]

  party-a:
    <<: *node
    hostname: party-a
    volumes: ["./network/PartyA:/node"]
    ports: ["10013:10003"]

  party-b-1:
    <<: *node
    hostname: party-b-1
    volumes: ["./network/PartyB:/node"]
    environment:
      DB_PASSWORD: ${DB_PASSWORD:?choose a password}
    depends_on:
      database: { condition: service_healthy }

  party-b-2:
    <<: *node
    hostname: party-b-2
    volumes: ["./network/PartyB-2:/node"]
    environment:
      DB_PASSWORD: ${DB_PASSWORD:?choose a password}
    depends_on:
      database: { condition: service_healthy }

  haproxy:
    image: haproxy:2.6
    hostname: haproxy
    environment:
      NODE1: party-b-1
      NODE2: party-b-2
    volumes: ["../haproxy/quorate.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro"]
    ports: ["10003:10003", "10004:10004"]
    depends_on: [party-b-1, party-b-2]

volumes:
  database:
