# The orderer image's configuration. ORDERER_* variables override it. The values are those of
# Fabric's image, because deployments set only what differs from them.
General:
  ListenAddress: 127.0.0.1
  ListenPort: 7050
  LocalMSPDir: msp
  TLS:
    PrivateKey: tls/server.key
    Certificate: tls/server.crt
    RootCAs: [tls/ca.crt]
  Cluster:
    SendBufferSize: 100
FileLedger:
  Location: /var/hyperledger/production/orderer
# These do not follow FileLedger.Location, so that Quorate finds the WAL that Fabric wrote.
Consensus:
  WALDir: /var/hyperledger/production/orderer/etcdraft/wal
  SnapDir: /var/hyperledger/production/orderer/etcdraft/snapshot
Admin:
  ListenAddress: 127.0.0.1:9443
  TLS:
    ClientAuthRequired: true
Operations:
  ListenAddress: 127.0.0.1:8443
Metrics:
  Statsd:
    WriteInterval: 30s
