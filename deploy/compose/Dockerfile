# An image that contains only the quorate binary. Build it from the repository root:
#
#   cargo build --release --bin quorate
#   docker build -f deploy/compose/Dockerfile -t quorate target/release
#
# The commit that `quorate --version` reports is compiled in. Without a git checkout, set
# QUORATE_REVISION for `cargo build`.
FROM debian:bookworm-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 1000 --create-home quorate
COPY quorate /usr/local/bin/quorate
USER quorate
WORKDIR /node
EXPOSE 10002 10003 10004 10006
HEALTHCHECK --interval=10s --timeout=13s --start-period=5m \
    CMD ["quorate", "node", "health"]
ENTRYPOINT ["quorate"]
CMD ["node"]
