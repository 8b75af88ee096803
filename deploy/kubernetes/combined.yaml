# Three nodes, each broker and controller.
#
#   kubectl create namespace kafka
#   kubectl -n kafka create secret generic kafka-cluster --from-literal=id="$(zwirn storage random-uuid)"
#   kubectl -n kafka apply -f combined.yaml
#
# Clients inside Kubernetes use kafka.kafka.svc:9092. docs/install.md explains the choices.
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: kafka
  labels: {app.kubernetes.io/name: kafka}
data:
  server.properties: |
    config.providers=env
    config.providers.env.class=org.apache.kafka.common.config.provider.EnvVarConfigProvider
    process.roles=broker,controller
    node.id=${env:NODE_ID}
    listeners=CLIENTS://:9092,CONTROLLER://:9093
    advertised.listeners=CLIENTS://${env:POD}.kafka-nodes.${env:NAMESPACE}.svc:9092
    inter.broker.listener.name=CLIENTS
    controller.listener.names=CONTROLLER
    listener.security.protocol.map=CLIENTS:PLAINTEXT,CONTROLLER:PLAINTEXT
    controller.quorum.voters=0@kafka-0.kafka-nodes:9093,1@kafka-1.kafka-nodes:9093,2@kafka-2.kafka-nodes:9093
    log.dirs=/var/lib/kafka/data
    zwirn.http.listen=0.0.0.0:9404
    default.replication.factor=3
    min.insync.replicas=2
---
# Each pod has a DNS name from its start, because nodes must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: kafka-nodes
  labels: {app.kubernetes.io/name: kafka}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: kafka, app.kubernetes.io/component: node}
  ports:
    - {name: clients, port: 9092}
    - {name: controller, port: 9093}
---
# Clients bootstrap here and then connect to the brokers' own names.
apiVersion: v1
kind: Service
metadata:
  name: kafka
  labels: {app.kubernetes.io/name: kafka}
spec:
  selector: {app.kubernetes.io/name: kafka, app.kubernetes.io/component: node}
  ports:
    - {name: clients, port: 9092}
---
# No pod is evicted while another one is down or stopping.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kafka
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: kafka, app.kubernetes.io/component: node}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kafka
  labels: {app.kubernetes.io/name: kafka}
spec:
  serviceName: kafka-nodes
  replicas: 3
  # A node becomes ready only with a quorum, so pods start in parallel.
  podManagementPolicy: Parallel
  # A rolling update of parallel pods would delete one while another is down. docs/install.md updates them by eviction.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app.kubernetes.io/name: kafka, app.kubernetes.io/component: node}
  template:
    metadata:
      labels: {app.kubernetes.io/name: kafka, app.kubernetes.io/component: node}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9404"}
    spec:
      # Kubernetes kills the node after this time, even if the preStop hook still waits.
      terminationGracePeriodSeconds: 86400
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: kafka, app.kubernetes.io/component: node}
      initContainers:
        - name: format
          image: zwirn:latest
          command: [zwirn, storage, format, --ignore-formatted, -t, $(CLUSTER_ID), -c, /etc/kafka/server.properties]
          env: &env
            - name: CLUSTER_ID
              valueFrom: {secretKeyRef: {name: kafka-cluster, key: id}}
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # This label needs Kubernetes 1.28.
            - name: NODE_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
          volumeMounts: &mounts
            - {name: data, mountPath: /var/lib/kafka}
            - {name: config, mountPath: /etc/kafka}
          securityContext: &closed
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      containers:
        - name: kafka
          image: zwirn:latest
          # The node runs without a shell, so SIGTERM reaches it.
          command: [zwirn, server, /etc/kafka/server.properties]
          env: *env
          ports:
            - {name: clients, containerPort: 9092}
            - {name: controller, containerPort: 9093}
            - {name: http, containerPort: 9404}
          # A node that serves gets SIGTERM only when its partitions and the quorum can do without it.
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    ask() { timeout 60 wget -q -O /dev/null "http://127.0.0.1:9404/$1"; }
                    while ask readyz && ! ask can-stop; do sleep 2; done
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 1
            failureThreshold: 300
            terminationGracePeriodSeconds: 120
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            failureThreshold: 6
            terminationGracePeriodSeconds: 120
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 1Gi}
          volumeMounts: *mounts
          securityContext: *closed
      volumes:
        - name: config
          configMap: {name: kafka}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
