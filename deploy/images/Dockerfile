# The images of the node and of the orderer. Build them in the root of a checkout:
#
#   docker build -f deploy/images/Dockerfile --target node -t quorate .
#   docker build -f deploy/images/Dockerfile --target orderer -t quorate-orderer .
#
# In an unpacked release archive, add `--build-arg PROGRAM_FROM=archive`, which compiles nothing.
ARG PROGRAM_FROM=""
# The builder's glibc must not be newer than the base's.
ARG BUILDER=rust:1.100-bookworm
ARG BASE=debian:bookworm-slim

FROM $BUILDER AS source
RUN command -v jq || { apt-get update && apt-get install -y --no-install-recommends jq; }
WORKDIR /source
COPY . .

FROM source AS checkout
# The context has no .git, so `quorate --version` takes the commit from this argument.
ARG REVISION=""
RUN QUORATE_REVISION="$REVISION" cargo build --release --locked --package quorate-cli --bin quorate \
    && install -D --strip target/release/quorate /out/bin/quorate \
    && rm -rf target
RUN scripts/notices quorate quorate-cli /out/share/doc/quorate

FROM scratch AS archive
COPY bin/quorate /out/bin/quorate
COPY share/doc/quorate /out/share/doc/quorate

# Podman 4.3 ignores the default of an ARG when it selects the stages to build.
FROM ${PROGRAM_FROM:-checkout} AS program

FROM $BASE AS common
COPY --from=program /out /usr/local
ARG VERSION=""
ARG REVISION=""
ARG SOURCE_URL=""
ARG BOOK_URL=""
ARG MAINTAINER=""
LABEL org.opencontainers.image.version="$VERSION" \
    org.opencontainers.image.revision="$REVISION" \
    org.opencontainers.image.source="$SOURCE_URL" \
    org.opencontainers.image.documentation="$BOOK_URL" \
    org.opencontainers.image.authors="$MAINTAINER" \
    org.opencontainers.image.licenses="Apache-2.0"

# Like Fabric's image, this one has no ENTRYPOINT and no USER. Deployment tools depend on that.
FROM common AS orderer
LABEL org.opencontainers.image.title="quorate-orderer" \
    org.opencontainers.image.description="An ordering service for Hyperledger Fabric"
# bevel-operator-fabric runs `sh -c` with a script that ends in `orderer`. dash would remain
# process 1 and ignore SIGTERM. bash replaces itself with the last command.
RUN ln -sf bash /bin/sh \
    && ln -s quorate /usr/local/bin/orderer \
    && install -d -m 1777 /var/hyperledger /var/hyperledger/production /var/hyperledger/production/orderer
COPY deploy/images/orderer.yaml /etc/hyperledger/fabric/orderer.yaml
ENV FABRIC_CFG_PATH=/etc/hyperledger/fabric
# Compose keeps an anonymous volume of Fabric's image only if the new image declares it too.
VOLUME ["/etc/hyperledger/fabric", "/var/hyperledger"]
EXPOSE 7050
CMD ["orderer"]

# The last stage is the default target.
FROM common AS node
LABEL org.opencontainers.image.title="quorate" \
    org.opencontainers.image.description="A ledger node, or any other quorate command"
# The Helm chart's registration Job needs openssl.
RUN if [ ! -e /etc/ssl/certs/ca-certificates.crt ] || [ ! -e /usr/bin/openssl ]; then \
        apt-get update \
        && apt-get install -y --no-install-recommends ca-certificates openssl \
        && rm -rf /var/lib/apt/lists/*; \
    fi \
    && useradd --uid 1000 --create-home quorate \
    && install -d -o quorate -g quorate /node
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 1000
WORKDIR /node
EXPOSE 10002 10003 10004 10006
HEALTHCHECK --interval=10s --timeout=13s --start-period=5m \
    CMD ["quorate", "node", "health", "--liveness"]
ENTRYPOINT ["quorate"]
CMD ["node"]
