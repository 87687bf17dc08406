# See docs/how-to/kubernetes.md and docs/reference/helm-chart.md.
# No value holds a secret: the chart refers to existing Secrets.

# What this release runs: node, notary-cluster or network-services.
component: node

# Set these two only at installation.
# Replaces the release name in the names of all objects, including the volumes.
fullnameOverride: ""
# Replaces `quorate` in the label app.kubernetes.io/name. No object name contains the chart's name.
nameOverride: ""
# Labels for every object and pod. They never enter a selector or a volume claim template.
commonLabels: {}

image:
  # The node image. Required in a checkout; a released chart names the published image.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  # sha256:… If it is set, the tag is ignored.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# HOCON that is appended to node.conf or network.conf. `${NAME}` reads a variable from `env`.
config: ""

node:
  # Required.
  legalName: ""
  # Required. The host:port at which peers reach the Service.
  p2pAddress: ""
  # hot-cold, hot-warm or hot-hot.
  mode: hot-warm
  replicas: 2

notaryCluster:
  # Required. A Secret with the archives worker-N.tgz and orderer-N.tgz.
  secret: ""
  # The numbers of workers and orderers that were generated.
  workers: 3
  orderers: 3
  ordererStorageSize: 50Gi
  # The members' deposits may take three quarters of it, unless `config` sets
  # notary.maxDepositSize.
  workerStorageSize: 100Gi

networkServices:
  replicas: 2

# How a node or a notary cluster finds the other members. Set one of the two.
network:
  # The URL of the network services.
  url: ""
  # A ConfigMap with the bootstrapper's network-parameters and nodeInfo-* files.
  configMap: ""

# Required for a node and the network services.
keys:
  # A Secret with the files of the certificates directory.
  secret: ""
  # A Secret with key-store-password and, for a node, trust-store-password.
  passwordSecret: ""

# A Job that registers a new node with the doorman at network.url. It stores the keys in keys.secret,
# which must exist and be empty. The node's pods wait for them.
registration:
  enabled: false
  # Required. The network's root certificate, in PEM format.
  networkRoot: ""

# The packages for cordapps/ of every node instance, notary worker and migration. List their signers
# in `config`.
apps:
  # Images with .qapp files in /apps. Each needs `sh` and `cp`.
  images: []

tls:
  # Required for a node and the network services. A Secret with tls.crt and tls.key, for RPC and the
  # web console, or for the doorman and the network map.
  secret: ""

operations:
  # Required. A Secret with `token`: at least 32 characters that Prometheus sends to read metrics.
  secret: ""

# Required for a node and the network services.
database:
  # jdbc:postgresql://host:5432/database, without the password.
  url: ""
  # A Secret with the ca.crt of the database's certificate. The default is the system's CAs.
  caSecret: ""
  # A Secret with `username` and `password`.
  secret: ""

migration:
  # Migrate the database of a node or the network services with a Job.
  enabled: true
  # Run the Job as a Helm hook, before any pod changes. If false, it runs beside the update.
  useHelmHooks: true
  # A Secret with the `username` and `password` of the schema's owner. The default is
  # database.secret.
  databaseSecret: ""

# The Service for other members. RPC and the web console have a separate, internal Service.
service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  # 0 lets Kubernetes choose. A notary cluster takes two consecutive ports per Service from here on.
  nodePort: 0
  annotations: {}
  loadBalancerSourceRanges: []

# An Ingress for /console/ of a node. Browsers must use HTTPS.
ingress:
  enabled: false
  className: ""
  # Required.
  host: ""
  # A Secret with the certificate for the host. The default is the controller's certificate.
  tlsSecret: ""
  # With tls.secret, the controller must connect to the node with TLS. Depending on the controller,
  # that takes an annotation on the Ingress or on its Service.
  annotations: {}
  serviceAnnotations: {}

# Restricts incoming connections. Each list has the format of `from` in a NetworkPolicy.
networkPolicy:
  enabled: false
  # The other members. An empty list admits any source.
  peers: []
  # RPC clients, and the Ingress controller. An empty list admits none. The default is the pods of
  # the release's namespace.
  clients: [{ podSelector: {} }]
  # Prometheus, for the operations port. An empty list admits none.
  monitoring: [{ podSelector: {} }]

# HAProxy, which routes connections to the active instance of a hot-cold or hot-warm node.
proxy:
  image: haproxy:3.2
  replicas: 2
  # Also listen on IPv6. HAProxy then fails on a host without it.
  ipv6: false
  # The networks from which the proxies' pods get their addresses.
  podNetworks: [10.0.0.0/8, 100.64.0.0/10, 172.16.0.0/12, 192.168.0.0/16, "fc00::/7"]
  resources:
    requests: { cpu: 50m, memory: 128Mi }
    limits: { memory: 512Mi }
  # Like extraContainers below, for the proxies' pods.
  extraContainers: []

# The base directory of each node instance.
persistence:
  size: 10Gi
  # The logs of each node instance or notary worker: 1.1 GiB, and 1 kB per payment for 400 days.
  logSize: 20Gi
  # Also for notary workers and orderers. The default is the cluster's default class.
  storageClass: ""

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}

# The alert rules for this release. Needs serviceMonitor.enabled.
prometheusRule:
  enabled: false
  labels: {}
  # The URL of the documentation, which a released chart sets. Without it, the alerts have no
  # runbook_url.
  bookUrl: ""

# How long a new pod must be ready before an update replaces the next one.
minReadySeconds: 10

# These apply to every container that runs Quorate, including those of the Jobs.
env: []
volumes: []
volumeMounts: []
resources:
  requests: { cpu: 500m, memory: 512Mi }
  limits: { memory: 2Gi }

# Sidecars for the pods of the servers and the Jobs. They start before Quorate and stop after it.
# They can mount `logs` and the entries of `volumes`.
extraContainers: []

# These apply to every pod, including the proxies, the Jobs and the test.
serviceAccount:
  # With migration.useHelmHooks, this also creates NAME-migration for the Job.
  # The registration always has its own account, with the same annotations.
  create: false
  # The default is the release name with `create`, and otherwise the namespace's default account.
  name: ""
  annotations: {}
podLabels: {}
podAnnotations: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
nodeSelector: {}
tolerations: []
priorityClassName: ""
# A constraint without a labelSelector counts the pods of the same role.
topologySpreadConstraints: []
# The rule of antiAffinityTopologyKey is added to these rules, and a pod must satisfy all of them.
affinity: {}
# Replicas of one role never share a value of this label of Kubernetes nodes. "" removes the rule.
antiAffinityTopologyKey: kubernetes.io/hostname
