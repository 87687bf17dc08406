# Replaces hyperledger/fabric-orderer. Build it in an unpacked release archive:
#
#   docker build -f deploy/images/orderer.Dockerfile -t quorate-orderer .
#
# Like Fabric's image, it has no ENTRYPOINT and no USER. Deployment tools depend on that.
ARG BASE=debian:bookworm-slim
FROM $BASE
# bevel-operator-fabric runs `sh -c` with a script that ends in `orderer`. dash would remain
# process 1 and ignore SIGTERM. bash replaces itself with the last command.
RUN ln -sf bash /bin/sh \
    && ln -s quorate /usr/local/bin/orderer \
    && install -d -m 1777 /var/hyperledger /var/hyperledger/production /var/hyperledger/production/orderer
COPY bin/quorate /usr/local/bin/quorate
COPY share/doc/quorate /usr/local/share/doc/quorate
COPY deploy/images/orderer.yaml /etc/hyperledger/fabric/orderer.yaml
ENV FABRIC_CFG_PATH=/etc/hyperledger/fabric
# Compose keeps an anonymous volume of Fabric's image only if the new image declares it too.
VOLUME ["/etc/hyperledger/fabric", "/var/hyperledger"]
EXPOSE 7050
CMD ["orderer"]
