# A hot-cold node on Kubernetes: a StatefulSet with one active pod and one standby pod. The standby
# never reports ready, so Services and load balancers route only to the active pod.
#
# Prerequisites:
#   * a PostgreSQL server (not defined in this file)
#   * the Secret quorate-node, with database-password, key-store-password and trust-store-password
#   * the Secret quorate-certificates, with the files of the node's certificates directory
#   * the ConfigMap quorate-network, with node.conf, network-parameters and one entry for each
#     file in additional-node-infos
#
# kubectl create secret generic quorate-certificates --from-file=certificates/
# kubectl create configmap quorate-network --from-file=node.conf --from-file=network-parameters \
#     --from-file=additional-node-infos/
#
# The instances are distinguished by machineName, which defaults to the pod name.
apiVersion: v1
kind: Service
metadata:
  name: quorate-node
spec:
  type: LoadBalancer
  selector: { app: quorate-node }
  sessionAffinity: None
  ports:
    - { name: p2p, port: 10002, targetPort: p2p }
    - { name: rpc, port: 10003, targetPort: rpc }
    - { name: web, port: 10004, targetPort: web }
---
# The StatefulSet's headless Service. It gives each pod a DNS name, even if the pod is not ready.
apiVersion: v1
kind: Service
metadata:
  name: quorate-node-pods
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: quorate-node }
  ports:
    - { name: operations, port: 10006, targetPort: operations }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate-node
spec:
  serviceName: quorate-node-pods
  replicas: 2
  # The standby never becomes ready, so pod management must not wait for readiness.
  podManagementPolicy: Parallel
  updateStrategy:
    # Upgrade manually: delete the standby pod, fail over to its replacement, then delete the other
    # pod.
    type: OnDelete
  selector:
    matchLabels: { app: quorate-node }
  template:
    metadata:
      labels: { app: quorate-node }
    spec:
      terminationGracePeriodSeconds: 60
      # Service link variables would start with QUORATE_, the prefix of node.conf overrides.
      enableServiceLinks: false
      securityContext:
        runAsUser: 1000
        runAsGroup: 1000
        runAsNonRoot: true
        fsGroup: 1000
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: quorate-node }
      initContainers:
        # The base directory must be writable: it holds the node's log, its node info file and its
        # control socket.
        - name: base-directory
          image: quorate
          command: ["sh", "-c"]
          args:
            - |
              set -e
              mkdir -p /node/additional-node-infos /node/certificates
              cp -L /network/node.conf /network/network-parameters /node/
              cp -L /network/nodeInfo-* /node/additional-node-infos/
              cp -L /certificates/* /node/certificates/
          volumeMounts:
            - { name: node, mountPath: /node }
            - { name: network, mountPath: /network, readOnly: true }
            - { name: certificates, mountPath: /certificates, readOnly: true }
      containers:
        - name: node
          image: quorate
          args: ["node", "--log-to-console"]
          workingDir: /node
          env:
            - name: DB_PASSWORD
              valueFrom:
                secretKeyRef: { name: quorate-node, key: database-password }
            - name: QUORATE_keyStorePassword
              valueFrom:
                secretKeyRef: { name: quorate-node, key: key-store-password }
            - name: QUORATE_trustStorePassword
              valueFrom:
                secretKeyRef: { name: quorate-node, key: trust-store-password }
          ports:
            - { name: p2p, containerPort: 10002 }
            - { name: rpc, containerPort: 10003 }
            - { name: web, containerPort: 10004 }
            - { name: operations, containerPort: 10006 }
          # Allow time for schema migrations and for restoring flows from their checkpoints.
          startupProbe:
            httpGet:
              path: "/healthz?exclude=lease&exclude=quarantine&exclude=database&exclude=notary-database&exclude=notary-log"
              port: operations
            periodSeconds: 5
            failureThreshold: 60
          # The lease and database checks are excluded. An instance resumes as soon as its database
          # is back, and a restart would only delay that. Nor does a restart end
          # a quarantine.
          livenessProbe:
            httpGet:
              path: "/healthz?exclude=lease&exclude=quarantine&exclude=database&exclude=notary-database&exclude=notary-log"
              port: operations
            periodSeconds: 5
            timeoutSeconds: 6
            failureThreshold: 3
          readinessProbe:
            httpGet: { path: /readyz, port: operations }
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 2
          volumeMounts:
            - { name: node, mountPath: /node }
          resources:
            requests: { cpu: 500m, memory: 512Mi }
            limits: { memory: 2Gi }
      volumes:
        # Replacing a pod deletes its high-water mark, which detects database rollbacks. Use a
        # persistent volume per pod to keep it, above all for a notary.
        - name: node
          emptyDir: {}
        - name: network
          configMap: { name: quorate-network }
        - name: certificates
          secret: { secretName: quorate-certificates, defaultMode: 0400 }
