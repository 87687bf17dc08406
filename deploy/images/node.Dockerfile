# Runs a ledger node, or any other quorate command. Build it in an unpacked release archive:
#
#   docker build -f deploy/images/node.Dockerfile -t quorate .
ARG BASE=debian:bookworm-slim
FROM $BASE
RUN if [ ! -e /etc/ssl/certs/ca-certificates.crt ]; then \
        apt-get update \
        && apt-get install -y --no-install-recommends ca-certificates \
        && rm -rf /var/lib/apt/lists/*; \
    fi \
    && useradd --uid 1000 --create-home quorate \
    && install -d -o quorate -g quorate /node
COPY bin/quorate /usr/local/bin/quorate
COPY share/doc/quorate /usr/local/share/doc/quorate
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 1000
WORKDIR /node
EXPOSE 10002 10003 10004 10006
HEALTHCHECK --interval=10s --timeout=13s --start-period=5m \
    CMD ["quorate", "node", "health", "--liveness"]
ENTRYPOINT ["quorate"]
CMD ["node"]
