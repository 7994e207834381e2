# Web pods that run the jobs, and two store pods that keep them on volumes. Build the image with the Dockerfile, then:
#
#   kubectl create namespace shop
#   kubectl -n shop create secret generic shop --from-literal=ZHERO_SECRET=$(openssl rand -hex 32) \
#     --from-literal=ZHERO_DASHBOARD_TOKEN=$(openssl rand -hex 32) \
#     --from-literal=ZHERO_METRICS_TOKEN=$(openssl rand -hex 32)
#   kubectl -n shop apply -f kubernetes.yaml
#   kubectl -n shop apply -f autoscaling.yaml      # needs KEDA; without it: kubectl -n shop scale deploy/web --replicas=2
apiVersion: v1
kind: ConfigMap
metadata: { name: shop }
data:
  ZHERO_CLUSTER: shop
  ZHERO_BIND: tcp://0.0.0.0:7040
  ZHERO_PORT_COUNT: "32" # the workers of a pod use ports 7040 to 7071, which the network policy allows
  ZHERO_JOIN: tcp://jobs:7040
  ZHERO_MAX_BYTES: 128MiB # for each node; if you raise it, raise the memory limits below
---
# Discovery: the name `jobs` resolves to all pods.
apiVersion: v1
kind: Service
metadata: { name: jobs }
spec:
  clusterIP: None
  publishNotReadyAddresses: true # a pod becomes ready only after it has found the others
  selector: { app: shop }
  ports: [{ name: zhero, port: 7040 }]
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec:
  selector: { app: shop, role: web }
  ports: [{ name: http, port: 80, targetPort: 8000 }]
---
# The dashboard and the metrics of the whole cluster.
apiVersion: v1
kind: Service
metadata: { name: store }
spec:
  selector: { app: shop, role: store }
  ports: [{ name: http, port: 8080, targetPort: 8080 }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  # `replicas` is left out, so that applying this file does not undo the autoscaler's choice.
  selector:
    matchLabels: { app: shop, role: web }
  template:
    metadata:
      labels: { app: shop, role: web }
    spec:
      terminationGracePeriodSeconds: 40 # longer than preStop plus drain_timeout, which is 25 s
      securityContext: { runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000 }
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: { app: shop, role: web }
      containers:
        - name: web
          image: shop:1
          command: [uvicorn, "app:app", --host, 0.0.0.0, --port, "8000", --workers, "2"]
          envFrom:
            - configMapRef: { name: shop }
            - secretRef: { name: shop }
          env:
            - name: ZHERO_ZONE # replicas go to another machine
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
          ports: [{ containerPort: 8000 }]
          startupProbe:
            httpGet: { path: /jobs/live, port: 8000 }
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: { path: /jobs/live, port: 8000 }
            timeoutSeconds: 5
          readinessProbe: # fails until the node has joined, which can take solo_after (30 s)
            httpGet: { path: /jobs/ready, port: 8000 }
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            preStop: { exec: { command: [sleep, "5"] } } # the service needs a moment to stop sending requests
          resources:
            requests: { cpu: 250m, memory: 256Mi }
            limits: { memory: 1Gi } # two workers, each with ZHERO_MAX_BYTES of jobs and as much of replicas
          volumeMounts: [{ name: journal, mountPath: /app/.zhero }]
      volumes:
        - { name: journal, emptyDir: {} } # survives a restart of the container, but not the removal of the pod
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: store }
spec:
  serviceName: jobs
  replicas: 2
  podManagementPolicy: Parallel # after an outage, each store waits for the other before it continues
  minReadySeconds: 10 # in a rollout, a restarted store gets time to copy the data before the other one stops
  selector:
    matchLabels: { app: shop, role: store }
  template:
    metadata:
      labels: { app: shop, role: store }
    spec:
      terminationGracePeriodSeconds: 40
      securityContext: { runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: # remove this to try the example on a single machine
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: shop, role: store }
      containers:
        - name: store
          image: shop:1
          command: [zhero, run, --tasks, jobs.py, --web, "0.0.0.0:8080"]
          envFrom:
            - configMapRef: { name: shop }
            - secretRef: { name: shop }
          env:
            - name: ZHERO_ZONE
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - { name: ZHERO_DURABLE_DISK, value: "1" } # the journal outlives the pod, so this node should hold the data
            - { name: ZHERO_WORKERS, value: "0" } # a job that exhausts its pod's memory never runs here
          ports: [{ containerPort: 8080 }]
          startupProbe:
            httpGet: { path: /live, port: 8080 }
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: { path: /live, port: 8080 }
            timeoutSeconds: 5
          readinessProbe: # fails until the node has joined, which can take solo_after (30 s)
            httpGet: { path: /ready, port: 8080 }
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests: { cpu: 100m, memory: 256Mi }
            limits: { memory: 2Gi } # a store also holds the replicas of many web workers
          volumeMounts: [{ name: journal, mountPath: /app/.zhero }]
  volumeClaimTemplates:
    - metadata: { name: journal }
      spec:
        accessModes: [ReadWriteOnce] # use a block device, never a network file system
        resources: { requests: { storage: 5Gi } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: store }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: shop, role: store }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: web }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: shop, role: web }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: shop }
spec:
  podSelector:
    matchLabels: { app: shop }
  policyTypes: [Ingress]
  ingress:
    - from: # only the application's own pods reach zhero
        - podSelector: { matchLabels: { app: shop } }
      ports: [{ protocol: TCP, port: 7040, endPort: 7071 }]
    - ports: [{ protocol: TCP, port: 8000 }] # anyone reaches the web server
    - from: # the autoscaler reads the metrics; add the namespace of your Prometheus here
        - namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: keda } }
      ports: [{ protocol: TCP, port: 8080 }]
